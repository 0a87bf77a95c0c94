//! Keeps a ublk device served until a shutdown has unmounted it. systemd ends a keeper that was started by hand
//! together with its login session, and the device may need that keeper for each request.

use std::path::Path;
use std::process::Child;
use std::time::Duration;

use anyhow::Result;
use blkrepl_host::tool;

use crate::entry::Entry;
use crate::record::{self, RUN_DIR};
use crate::{device, front_end, shutdown};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// systemd is asked only in one of so many rounds.
const ROUNDS_PER_QUESTION: u32 = 8;

/// What `blkrepl-keep@.service` runs for a device such as ublkb0, beside `blkrepl-unmap@.service`.
///
/// # Errors
/// No keeper can be started.
pub fn keep_at_shutdown(name: &str) -> Result<()> {
    let id = device::parse_node(&format!("/dev/{name}"))?;
    let Some(identity) = device::identity(id)?.filter(|_| shutdown::is_under_way()) else { return Ok(()) };
    let (unit, mut keeper) = (format!("blkrepl-unmap@{name}.service"), None::<Child>);
    let has_stopped = || {
        shutdown::ask("systemctl", &["is-active", &unit])
            .is_some_and(|it| matches!(it.trim(), "inactive" | "failed"))
    };
    for round in 1.. {
        if !front_end::is_there(id, &identity)? || round % ROUNDS_PER_QUESTION == 0 && has_stopped() {
            break;
        }
        let runs = keeper.as_mut().is_some_and(|it| matches!(it.try_wait(), Ok(None)));
        if !runs && record::keeper(Path::new(RUN_DIR), &identity.volume).is_none() {
            let (dir, words) = Entry::of(id.index).command()?;
            let dir = Some(Path::new(&dir)).filter(|dir| dir.exists()).unwrap_or(Path::new("/"));
            keeper = Some(
                tool::tied(tool::own_name()).current_dir(dir).args(words).arg("--only-existing").spawn()?,
            );
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
