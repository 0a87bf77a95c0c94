//! A command of this program that a key has started, and its output so far.

use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use blkrepl_host::sync::lock;

/// Maximum bytes of output that are kept. Older output is dropped.
const OUTPUT_BYTES_MAX: usize = 64 << 10;

/// A `blkrepl` command in a child process. Dropping this value kills the process with SIGKILL.
pub(super) struct ChildCommand {
    child: Child,
    said: Arc<Mutex<Vec<u8>>>,
    reader: JoinHandle<()>,
}

impl ChildCommand {
    pub(super) fn start(socket: &Path, words: &[String]) -> std::io::Result<Self> {
        let (mut output, into) = std::io::pipe()?;
        let said = Arc::new(Mutex::new(Vec::new()));
        let kept = Arc::clone(&said);
        let reader = std::thread::Builder::new().name("job".into()).spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = output.read(&mut bytes) {
                let mut kept = lock(&kept);
                kept.extend(&bytes[..count]);
                let too_old = kept.len().saturating_sub(OUTPUT_BYTES_MAX);
                kept.drain(..too_old);
            }
        })?;
        // `/proc/self/exe` runs this same binary, even if an upgrade has replaced its file.
        let child = Command::new("/proc/self/exe")
            .arg0("blkrepl")
            .arg("--admin")
            .arg(socket)
            .args(words)
            .stdin(Stdio::null())
            .stdout(into.try_clone()?)
            .stderr(into)
            .spawn()?;
        Ok(Self { child, said, reader })
    }

    /// Returns the command's output so far, and, once it has ended, whether it succeeded.
    pub(super) fn look(&mut self) -> (String, Option<bool>) {
        let ended = self.reader.is_finished().then(|| self.child.wait().is_ok_and(|end| end.success()));
        let said = lock(&self.said);
        (String::from_utf8_lossy(&said).into_owned(), ended)
    }
}

impl Drop for ChildCommand {
    fn drop(&mut self) {
        let _ended = self.child.kill().and_then(|()| self.child.wait());
    }
}
