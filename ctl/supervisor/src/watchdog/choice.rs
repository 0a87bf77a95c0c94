//! Chooses the watchdog of a new node: a hardware watchdog if one is usable, or else the kernel's `softdog`.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use blkrepl_host::child;

use super::{Watchdog, attribute, check_free, watchdog_at};

const SOFTDOG: &str = "softdog";
const CLASS: &str = "/sys/class/watchdog";
/// How long loading a module may take.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// A watchdog of this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchdogDevice {
    /// The device node.
    pub path: PathBuf,
    /// The kernel module of its driver, if that is known.
    pub module: Option<String>,
}

impl WatchdogDevice {
    fn is_soft(&self) -> bool {
        self.module.as_deref() == Some(SOFTDOG)
    }
}

/// The watchdog that was chosen.
#[derive(Debug, PartialEq, Eq)]
pub struct WatchdogChoice {
    /// The watchdog to use.
    pub device: WatchdogDevice,
    /// A sentence for each watchdog that would have been preferred, with the reason why it cannot be used.
    pub passed_over: Vec<String>,
}

/// Finds a usable watchdog, and loads `softdog` if there is none.
///
/// # Errors
/// No watchdog is usable, and why.
pub fn choose() -> Result<WatchdogChoice> {
    choose_among(devices, try_out, || {
        let said =
            child::ask("modprobe", &[SOFTDOG.as_ref()], LOAD_TIMEOUT).context("cannot run modprobe")?;
        ensure!(said.status.success(), "{}", said.err.trim());
        Ok(())
    })
}

fn choose_among(
    devices: impl Fn() -> Vec<WatchdogDevice>,
    try_out: impl Fn(&Path) -> Result<()>,
    load_softdog: impl FnOnce() -> Result<()>,
) -> Result<WatchdogChoice> {
    let mut passed_over = Vec::new();
    let mut first_usable = |is_soft: bool| {
        devices().into_iter().filter(|device| device.is_soft() == is_soft).find(|device| {
            let tell = |why| passed_over.push(format!("{} is not usable: {why:#}", device.path.display()));
            try_out(&device.path).map_err(tell).is_ok()
        })
    };
    let found = match first_usable(false) {
        Some(hardware) => Ok(hardware),
        None => load_softdog().and_then(|()| first_usable(true).context("softdog gives no usable device")),
    };
    match found {
        Ok(device) => Ok(WatchdogChoice { device, passed_over }),
        Err(error) => {
            passed_over.push(format!("{error:#}"));
            anyhow::bail!("this machine has no watchdog for services: {}", passed_over.join("; "))
        }
    }
}

/// Checks a watchdog as far as that is harmless. Some flaws show only when it is armed, so it is armed for a moment if
/// the kernel says that it can be stopped again.
fn try_out(path: &Path) -> Result<()> {
    let device = watchdog_at(path)?;
    check_free(path)?;
    if attribute(&device, "nowayout") == "0" {
        Watchdog::open(path)?.disarm();
    }
    Ok(())
}

/// The watchdogs of this machine, in the order of their names.
fn devices() -> Vec<WatchdogDevice> {
    let entries = fs::read_dir(CLASS).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries.map(|entry| of_class(&entry.path())).collect();
    // A driver that is not in the class, such as IPMI's, has only this device.
    let usual = PathBuf::from("/dev/watchdog");
    if usual.exists() && found.iter().all(|device| device.path != usual) {
        let module = Path::new("/sys/module/ipmi_watchdog").exists().then(|| "ipmi_watchdog".into());
        found.push(WatchdogDevice { path: usual, module });
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    found
}

/// The watchdog with this directory in sysfs.
fn of_class(dir: &Path) -> WatchdogDevice {
    let name = dir.file_name().unwrap_or_default();
    let path = Path::new("/dev").join(if name == "watchdog0" { "watchdog".as_ref() } else { name });
    // A kernel without CONFIG_WATCHDOG_SYSFS shows no identity. softdog is then the one that belongs to no device.
    let is_soft = match fs::read_to_string(dir.join("identity")) {
        Ok(identity) => identity.trim() == "Software Watchdog",
        Err(_) => !dir.join("device").exists(),
    };
    let driver = fs::read_link(dir.join("device/driver/module")).ok();
    let driver = driver.and_then(|module| Some(module.file_name()?.to_str()?.to_owned()));
    WatchdogDevice { path, module: if is_soft { Some(SOFTDOG.into()) } else { driver } }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    fn device(path: &str, module: &str) -> WatchdogDevice {
        WatchdogDevice { path: path.into(), module: Some(module.into()) }
    }

    /// The choice on a machine with this hardware, where the devices with `bad` in their name are not usable. Also
    /// returns whether softdog was loaded.
    fn chosen(hardware: &[&str], softdog: Option<&str>) -> (Result<WatchdogChoice>, bool) {
        let all = RefCell::new(Vec::from_iter(hardware.iter().map(|path| device(path, "iTCO_wdt"))));
        let try_out = |path: &Path| {
            ensure!(!path.to_string_lossy().contains("bad"), "it only raises an alarm");
            Ok(())
        };
        let load = || {
            all.borrow_mut().push(device(softdog.context("no such module")?, SOFTDOG));
            Ok(())
        };
        let choice = choose_among(|| all.borrow().clone(), try_out, load);
        (choice, all.into_inner().len() > hardware.len())
    }

    #[test]
    fn softdog_is_loaded_only_if_no_hardware_is_usable() {
        let (choice, is_loaded) = chosen(&["bad", "good"], Some("soft"));
        let WatchdogChoice { device, passed_over } = choice.unwrap();
        assert_eq!((device.path.to_str(), is_loaded), (Some("good"), false));
        assert_eq!(passed_over, ["bad is not usable: it only raises an alarm"]);
        assert!(chosen(&["bad"], Some("soft")).0.unwrap().device.is_soft());
        for (softdog, reason) in [(None, "no such module"), (Some("bad1"), "bad1 is not usable")] {
            let said = chosen(&["bad"], softdog).0.unwrap_err().to_string();
            assert!(said.contains("bad is not usable") && said.contains(reason), "{said}");
        }
    }

    #[test]
    fn a_watchdog_is_told_by_its_directory() {
        let class = tempfile::tempdir().unwrap();
        let [hard, soft, bare] = [0, 1, 2].map(|number| class.path().join(format!("watchdog{number}")));
        for dir in [&hard.join("device/driver"), &soft, &bare] {
            fs::create_dir_all(dir).unwrap();
        }
        std::os::unix::fs::symlink("../../module/iTCO_wdt", hard.join("device/driver/module")).unwrap();
        fs::write(soft.join("identity"), "Software Watchdog\n").unwrap();
        assert_eq!(of_class(&hard), device("/dev/watchdog", "iTCO_wdt"));
        assert_eq!(of_class(&soft), device("/dev/watchdog1", SOFTDOG));
        assert!(of_class(&bare).is_soft());
    }
}
