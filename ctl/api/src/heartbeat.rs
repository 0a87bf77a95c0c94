//! Sends the heartbeats of a host.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use crate::client::AdminClient;
use crate::hosts::HEARTBEAT_INTERVAL;
use crate::request::Heartbeat;
use crate::{Refusal, RefusalKind};

/// After this time without an answer, another node is asked.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
/// A node holds its answer back for about this long, to give it together with those of other hosts.
const ANSWER_DELAY: Duration = Duration::from_millis(25);

/// Tells this machine from another that has the same certificate. A cloned disk has the same `/etc/machine-id`, but not
/// the same boot. Containers share a boot, but have their own network or their own copy of the certificate.
fn machine(folder: &Path) -> Option<u32> {
    let mut hasher = DefaultHasher::new();
    fs::read("/proc/sys/kernel/random/boot_id").ok()?.hash(&mut hasher);
    // `FOLDER/NODE` names a folder, too.
    for file in [Path::new("/proc/self/ns/net"), folder.ancestors().find(|dir| dir.is_dir())?] {
        let found = fs::metadata(file).ok()?;
        (found.dev(), found.ino()).hash(&mut hasher);
    }
    Some(hasher.finish() as u32)
}

/// Sends heartbeats to one node, as long as it can pass them on.
///
/// # Errors
/// No node answers, or it refuses this client.
pub fn beat(folder: &Path) -> Result<(), Refusal> {
    let mut client = AdminClient::connect(folder, ANSWER_TIMEOUT)?;
    let mut machine = machine(folder);
    loop {
        client.send_with_kinds(&Heartbeat { machine }.into())?;
        let has_quorum = match client.receive::<bool>().map_err(Refusal::from) {
            Ok(Some(has_quorum)) => has_quorum,
            Ok(None) => return Ok(()),
            // The node runs an earlier release.
            Err(why) if why.kind == RefusalKind::Unsupported && machine.is_some() => {
                machine = None;
                continue;
            }
            Err(why) => return Err(why),
        };
        sleep(HEARTBEAT_INTERVAL - ANSWER_DELAY);
        if !has_quorum {
            return Ok(());
        }
    }
}
