//! The connection from the source of a migration to the target's libvirtd. It can fail at the worst moment: the target
//! has the whole guest, and the source does not hear of it.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, mpsc};

use anyhow::Result;

use super::libvirt;

/// The number of the call `DOMAIN_MIGRATE_FINISH3_PARAMS` in libvirt's remote protocol.
const FINISH: u32 = 306;

#[derive(Clone, Default)]
pub(crate) struct Link {
    trap: Arc<Mutex<Option<mpsc::Sender<UnixStream>>>>,
}

impl Link {
    /// Has NODE.link in `dir` lead to that host's libvirtd.
    pub(crate) fn listen(&self, dir: &Path, node: &str) -> Result<()> {
        let listener = UnixListener::bind(dir.join(format!("{node}.link")))?;
        let link = self.clone();
        let socket = libvirt::socket(dir, node);
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let link = link.clone();
                let socket = socket.clone();
                std::thread::spawn(move || link.pass(client, UnixStream::connect(socket)?));
            }
        });
        Ok(())
    }

    /// The last answer of the next migration gets lost. The channel then gives the connection of the source.
    pub(crate) fn lose_last_answer(&self) -> mpsc::Receiver<UnixStream> {
        let (sender, receiver) = mpsc::channel();
        *self.trap.lock().unwrap_or_else(PoisonError::into_inner) = Some(sender);
        receiver
    }

    fn pass(&self, mut client: UnixStream, mut server: UnixStream) -> Result<()> {
        let mut from = client.try_clone()?;
        let mut to = server.try_clone()?;
        std::thread::spawn(move || (io::copy(&mut from, &mut to), to.shutdown(Shutdown::Both)));
        let mut header = [[0; 4]; 4];
        while server.read_exact(header.as_flattened_mut()).is_ok() {
            let [len, _program, _version, call] = header.map(u32::from_be_bytes);
            if call == FINISH
                && let Some(trap) = self.trap.lock().unwrap_or_else(PoisonError::into_inner).take()
            {
                return Ok(trap.send(client)?);
            }
            client.write_all(header.as_flattened())?;
            io::copy(&mut (&server).take(u64::from(len.saturating_sub(16))), &mut client)?;
        }
        Ok(client.shutdown(Shutdown::Both)?)
    }
}
