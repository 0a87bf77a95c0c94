//! What `init` and `join` do for the machine beside setting up its node: `--services` and `--start`.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use blkrepl_host::config::{self, NodeConfig};
use blkrepl_supervisor::watchdog::choice;

use super::{SetUp, unit, watchdog};

/// The wishes of the operator.
#[derive(Clone, Copy, Debug)]
pub struct Extras {
    /// Prepare a watchdog, and let the node run services.
    pub services: bool,
    /// Start the node now and at each boot.
    pub start: bool,
}

impl Extras {
    /// Runs `set_up`, which sets up the node with the config file `file`, and adds the extras. Whatever can be checked
    /// is checked first, so that a machine that cannot have them gets no node and uses up no token.
    ///
    /// # Errors
    /// The error of `set_up`, or why an extra failed.
    pub fn around(self, file: &Path, set_up: impl FnOnce() -> Result<SetUp>) -> Result<SetUp> {
        if !self.services && !self.start {
            return set_up();
        }
        ensure!(
            rustix::process::geteuid().is_root(),
            "--services and --start need root; nothing was changed"
        );
        if self.start {
            unit::check(file)?;
        }
        let watchdog = self.services.then(choice::choose).transpose().map_err(|why| {
            anyhow::anyhow!("{why}. Nothing was set up; see docs/how-to/services.md#prepare-the-nodes")
        })?;
        let mut made = set_up()?;
        let config = config::load(file)?;
        let node = made.node.clone();
        if let Some(choice) = watchdog {
            let lines = watchdog::prepare(&config, &choice).with_context(|| {
                format!("{node} is set up, but you have to prepare it for services by hand (docs/how-to/services.md)")
            })?;
            made.remark(lines.join("\n"));
        }
        if self.start {
            unit::start(&config).with_context(|| format!("{node} is set up, but is not up"))?;
            made.note_start();
        }
        Ok(made)
    }
}

/// Undoes both extras. Returns a line for the operator, or nothing.
pub(super) fn undo(config: &NodeConfig) -> Result<&'static str> {
    watchdog::forget(config)?;
    Ok(if unit::disable(config)? { "\nblkrepl.service is disabled" } else { "" })
}
