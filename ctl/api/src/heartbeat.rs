//! Sends the heartbeats of a host.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use crate::Refusal;
use crate::client::AdminClient;
use crate::hosts::HEARTBEAT_INTERVAL;
use crate::request::Heartbeat;

/// After this time without an answer, another node is asked.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
/// A node holds its answer back for about this long, to give it together with those of other hosts.
const ANSWER_DELAY: Duration = Duration::from_millis(25);

/// Sends heartbeats to one node, as long as it can pass them on.
///
/// # Errors
/// No node answers, or it refuses this client.
pub fn beat(folder: &Path) -> Result<(), Refusal> {
    let mut client = AdminClient::connect(folder, ANSWER_TIMEOUT)?;
    loop {
        client.send_with_kinds(&Heartbeat {}.into())?;
        let Some(has_quorum) = client.receive::<bool>()? else { return Ok(()) };
        sleep(HEARTBEAT_INTERVAL - ANSWER_DELAY);
        if !has_quorum {
            return Ok(());
        }
    }
}
