//! `--services` of `init` and `join`: names the watchdog in `node.toml`, and has its module loaded after each boot.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use blkrepl_host::config::NodeConfig;
use blkrepl_storage::durable;
use blkrepl_supervisor::exchange::Exchange;
use blkrepl_supervisor::watchdog::choice::WatchdogChoice;

use super::{unit, write};

/// What stands between the rest of the file and the watchdog's path.
const SECTION: &str = "\n[services]\nwatchdog = ";
const HEAD: &str =
    "# Written by `blkrepl init` or `blkrepl join` for --services. `blkrepl uninit` removes this file.";

/// The file that has the module loaded, and the text before the module's name.
///
/// The node's unit is the better place: it starts after the drivers of the hardware, so the watchdogs keep their
/// numbers, and its `modprobe` ignores the blacklist on which Ubuntu has all watchdog modules.
fn boot_file(config: &NodeConfig) -> (PathBuf, &'static str) {
    if unit::is_for(&config.file) {
        (
            "/etc/systemd/system/blkrepl.service.d/blkrepl-watchdog.conf".into(),
            "[Service]\nExecStartPre=-+modprobe ",
        )
    } else {
        (format!("/etc/modules-load.d/blkrepl-{}.conf", Exchange::of(config).name()).into(), "")
    }
}

/// Lets the node run services with this watchdog. Returns what the operator should know.
pub(super) fn prepare(config: &NodeConfig, choice: &WatchdogChoice) -> Result<Vec<String>> {
    let name = &config.name;
    let device = &choice.device;
    if config.services.as_ref().is_some_and(|own| own.watchdog.as_ref() != Some(&device.path)) {
        return Ok(vec![format!("{} has a [services] section already, which stays", config.file.display())]);
    }
    if let Some(module) = &device.module {
        let (file, before) = boot_file(config);
        write(&file, &format!("{HEAD}\n{before}{module}\n"))?;
        fs::set_permissions(&file, PermissionsExt::from_mode(0o644))?;
        if unit::is_for(&config.file) {
            unit::systemctl(&["daemon-reload"])?;
        }
    }
    if config.services.is_none() {
        let file = fs::canonicalize(&config.file)?;
        let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        write(&file, &format!("{text}{SECTION}\"{}\"\n", device.path.display()))?;
    }
    let driver = device.module.as_ref().map_or_else(String::new, |module| format!(" ({module})"));
    let used = format!("{name} may run services, with the watchdog {}{driver}", device.path.display());
    Ok([used].into_iter().chain(choice.passed_over.iter().cloned()).collect())
}

/// The text of a config file as it was before [`prepare`].
pub(super) fn without_section(text: &str) -> &str {
    let parts = text.rsplit_once(SECTION).filter(|(_, rest)| rest.lines().count() == 1);
    parts.map_or(text, |(before, _)| before)
}

/// Removes the file that has the module loaded. The module stays until the next boot: others may use it by now.
pub(super) fn forget(config: &NodeConfig) -> Result<()> {
    let (file, _) = boot_file(config);
    if !fs::read_to_string(&file).is_ok_and(|text| text.starts_with(HEAD)) {
        return Ok(());
    }
    durable::remove(&file).with_context(|| format!("cannot remove {}", file.display()))?;
    if let Some(dir) = file.parent()
        && unit::is_for(&config.file)
    {
        fs::remove_dir(dir)
            .or_else(|e| if e.kind() == ErrorKind::DirectoryNotEmpty { Ok(()) } else { Err(e) })?;
        unit::systemctl(&["daemon-reload"])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_section_that_was_appended_is_taken_for_unedited() {
        let appended = format!("[tls]\n{SECTION}\"/dev/watchdog\"\n");
        assert_eq!([without_section(&appended), without_section("[tls]\n")], ["[tls]\n"; 2]);
        let edited = format!("{appended}[nbd]\n");
        assert_eq!(without_section(&edited), edited);
    }
}
