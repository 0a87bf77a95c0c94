//! The chart's containers other than the controller.

pub(crate) mod agent;
pub(crate) mod choose;
pub(crate) mod node;

use std::thread::sleep;
use std::time::Duration;

use anyhow::Result;

use crate::kubernetes::Kube;
use crate::kubernetes::events::About;
use crate::kubernetes::objects::Machine;

/// The machine's directory, as the containers see it, and the agent's part of it.
const DIR: &str = "/var/lib/blkrepl";
const HOST_DIR: &str = "/var/lib/blkrepl/host";
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The machine that a pod runs on.
#[derive(Clone)]
pub(crate) struct Here {
    pub kube: Kube,
    pub machine: String,
}

impl Here {
    fn object(&self) -> Option<Machine> {
        self.kube.get("", &self.machine).ok().flatten()
    }

    fn warn(&self, reason: &str, text: &str) {
        self.kube.warn(&About::machine(&self.machine), reason, text);
    }

    /// Repeats `attempt` until it succeeds. Each failure is an Event of the machine.
    fn insist<T>(&self, reason: &str, mut attempt: impl FnMut() -> Result<T>) -> T {
        loop {
            match attempt() {
                Ok(result) => return result,
                Err(why) => self.warn(reason, &format!("{why:#}")),
            }
            sleep(RETRY_INTERVAL);
        }
    }
}

/// Waits before the next look for an answer: briefly at first, and then ever longer.
fn pause(waited: Duration) {
    sleep((waited / 10).clamp(Duration::from_millis(250), RETRY_INTERVAL));
}
