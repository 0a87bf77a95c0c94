//! Ends the devices that would wait for ever: those whose grant has moved on, and all of them at shut-down.

use std::fs::File;
use std::sync::Arc;
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

use blkrepl_api::heartbeat;
use blkrepl_host::sync::lock;

use super::Stager;
use super::device::Device;
use crate::fault::Result;
use crate::threads::within;

const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const SWEEP_INTERVAL: Duration = Duration::from_secs(3);
/// After so long without a heartbeat, the host's certificate or its list of nodes may be at fault.
const LOST_TIMEOUT: Duration = Duration::from_secs(30);
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);

impl Stager {
    fn live_devices(&self) -> Vec<Arc<Device>> {
        lock(&self.devices).values().filter(|device| !device.mapping().has_ended).cloned().collect()
    }

    /// Sends heartbeats and ends stale devices, on threads of their own. Calls `is_lost` now and then while no node
    /// takes the heartbeats.
    pub(crate) fn stay_in_touch(self: &Arc<Self>, is_lost: impl Fn() + Send + 'static) {
        let beating = Arc::clone(self);
        let sweeping = Arc::clone(self);
        let mut heard = Instant::now();
        spawn(move || {
            loop {
                // A host that returns sweeps first, so its heartbeat says that it is ready for pods.
                match beating.sweep() {
                    Ok(()) => {
                        let _tries_another_node = heartbeat::beat(&beating.storage.admin.socket);
                        heard = Instant::now();
                    }
                    Err(why) if heard.elapsed() >= LOST_TIMEOUT => {
                        tracing::warn!("no heartbeat can be sent: {why}");
                        heard = Instant::now();
                        is_lost();
                    }
                    Err(_) => {}
                }
                sleep(RETRY_INTERVAL);
            }
        });
        spawn(move || {
            let waits =
                |device: &Arc<Device>| device.mapping().connection().is_some_and(|it| it.primary.is_none());
            let mut is_told = false;
            loop {
                sleep(SWEEP_INTERVAL);
                if sweeping.live_devices().iter().any(waits) || !is_told {
                    is_told = sweeping.sweep().and_then(|()| sweeping.tell_keepers()).is_ok();
                }
            }
        });
    }

    fn tell_keepers(&self) -> Result<()> {
        let options = self.learn_addresses().map(|()| self.node_options())?;
        Ok(self.live_devices().iter().try_for_each(|device| device.add_options(&options))?)
    }

    /// Ends a device only on the word of a quorum.
    fn sweep(&self) -> Result<()> {
        let devices = self.live_devices();
        let granted = self.storage.volumes()?;
        for (mapping, device) in devices.iter().map(|device| (device.mapping(), device)) {
            if granted.iter().all(|it| it.id != mapping.id)
                || mapping.connection().is_some_and(|it| it.outdated)
            {
                tracing::warn!("this machine has lost volume {}, so its device ends", mapping.name);
                device.end(true)?;
            }
        }
        Ok(())
    }

    /// Writes out what the volumes still take, and ends all devices. Without a keeper they would block the reboot.
    pub(crate) fn shut_down(&self) {
        let devices = self.live_devices();
        let flushes = Vec::from_iter(devices.iter().map(|device| device.mapping()).map(|mapping| {
            spawn(move || {
                mapping
                    .staged_at
                    .iter()
                    .try_for_each(|at| std::io::Result::Ok(rustix::fs::syncfs(File::open(at)?)?))?;
                mapping.path.iter().try_for_each(|device| File::open(device)?.sync_all())
            })
        }));
        let _told_below =
            within(FLUSH_TIMEOUT, || flushes.iter().all(|it| it.is_finished()).then_some(()).ok_or(()));
        for (device, flush) in devices.iter().zip(flushes) {
            if !(flush.is_finished() && matches!(flush.join(), Ok(Ok(())))) {
                tracing::warn!("unwritten data of volume {} is lost", device.mapping().name);
            }
            device.end(true).unwrap_or_else(|why| tracing::warn!("{why}"));
        }
    }
}
