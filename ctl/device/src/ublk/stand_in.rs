//! Keeps a ublk device served until a shutdown has unmounted it. systemd ends a keeper that was started by hand
//! together with its login session, and the device may need that keeper for each request.

use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use anyhow::Result;
use blkrepl_host::tool;

use crate::entry::Entry;
use crate::record::{self, RUN_DIR};
use crate::shutdown::{self, Pace};
use crate::{device, front_end};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The pace of questions to systemd. It is slow, because each device asks.
const QUESTION_PACE: Pace = Pace { factor: 20, min: Duration::from_secs(4), max: Duration::from_secs(60) };

/// What `blkrepl-keep@.service` runs for a device such as ublkb0, beside `blkrepl-unmap@.service`.
///
/// # Errors
/// No keeper can be started.
pub fn keep_at_shutdown(name: &str) -> Result<()> {
    let id = device::parse_node(&format!("/dev/{name}"))?;
    let begun = Instant::now();
    let Some(identity) = device::identity(id)? else { return Ok(()) };
    if !shutdown::is_under_way() {
        return Ok(());
    }
    let unit = format!("blkrepl-unmap@{name}.service");
    let mut keeper = None::<Child>;
    let has_stopped = || {
        shutdown::ask("systemctl", &["is-active", &unit])
            .is_some_and(|it| matches!(it.trim(), "inactive" | "failed"))
    };
    let mut due = next_question(begun);
    while front_end::is_there(id, &identity)? {
        let now = Instant::now();
        if now >= due {
            if has_stopped() {
                break;
            }
            due = next_question(now);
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

fn next_question(asked: Instant) -> Instant {
    Instant::now() + QUESTION_PACE.pause_after(asked.elapsed())
}
