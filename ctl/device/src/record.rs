//! Reports a device's state from its keeper: to systemd, and in a file for `blkrepl mapped`.
//!
//! The next keeper can take over without the file, because the kernel knows what is mapped. A failure to write the file
//! is logged once.

mod lock;

use std::io::Write;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blkrepl_nbd::ServerAddress;
use serde::{Deserialize, Serialize};

use self::lock::KeeperLock;
pub(crate) use self::lock::{announce, announced, is_abandoned, keeper};
use crate::device::DeviceIdentity;

/// Where keepers leave their records and locks.
pub const RUN_DIR: &str = "/run/blkrepl/map";

/// What to do about [`KeeperRecord::outgrown`].
pub const CANNOT_GROW: &str = "the volume has grown, but a ublk device grows only from Linux 6.16 on. Unmap it and \
                               map it again, or stop and start its service, guest or pod";

/// What does the TLS of a device's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encryptor {
    Kernel,
    Keeper,
}

/// How the requests of a ublk device reach the primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Route {
    /// The primary takes them from the kernel.
    Direct,
    /// This machine's node relays them, because it was the primary before.
    Node,
    /// The keeper relays them.
    Keeper,
}

/// The connection state of a device, as its keeper records it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeeperRecord {
    /// The address through which the keeper reaches the primary; `None` while the keeper searches for the primary.
    pub primary: Option<String>,
    /// The address that the nodes list for that primary.
    #[serde(default)]
    pub called: Option<String>,
    /// Why the keeper finds no primary, while it is searching.
    pub waiting: Option<String>,
    /// The device waits in vain, because this machine's cache no longer matches the volume.
    #[serde(default)]
    pub outdated: bool,
    /// When the device last got a connection to a primary, in seconds since 1970.
    pub since: u64,
    /// How often new connections were given to the device.
    pub reconnects: u64,
    /// The device's tenure, as the primary last reported it.
    #[serde(default)]
    pub tenure: Option<u64>,
    /// Duration of the last reconnect in milliseconds, from the loss of the old connection to the new one.
    pub last_reconnect_ms: Option<u64>,
    /// The connection that the device was given last has TLS.
    #[serde(default)]
    pub encrypted: bool,
    /// The keeper does that TLS, so the device pauses without a keeper.
    #[serde(default)]
    pub relayed: bool,
    /// The volume is larger than the device, which the kernel cannot grow.
    #[serde(default)]
    pub outgrown: bool,
    /// Only for a ublk device.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<Route>,
    /// The device was mapped with `--read-only`.
    #[serde(default)]
    pub read_only: bool,
    /// The folder of `--tls-certificates`.
    #[serde(default)]
    pub tls_certificates: Option<String>,
    /// A problem that would make a failover fail, in words.
    #[serde(default)]
    pub warning: Option<String>,
}

/// Writes the record of one device.
#[derive(Debug)]
pub(crate) struct Recorder {
    file: PathBuf,
    record: KeeperRecord,
    ready: bool,
    /// The last write has failed.
    failed: bool,
    lock: KeeperLock,
}

impl Recorder {
    /// Creates the recorder for the one keeper of a volume. It continues from an earlier keeper's record.
    ///
    /// # Errors
    /// Another keeper runs, or the lock cannot be made.
    pub(crate) fn locked(dir: &Path, volume: &str) -> anyhow::Result<Self> {
        let lock = lock::lock(dir, volume)?;
        let record = read(dir, volume).unwrap_or_default();
        Ok(Self { file: file_of(dir, volume), record, ready: false, failed: false, lock })
    }

    /// Makes the files again after /run was cleared or full.
    pub(crate) fn remake_files(&mut self) {
        self.lock.remake_files();
        if self.failed || !self.file.exists() {
            self.write();
        }
    }

    /// The current record, which may stem from an earlier keeper.
    pub(crate) fn last(&self) -> &KeeperRecord {
        &self.record
    }

    /// Records that the device is connected to `target`, which the nodes list as `called`.
    pub(crate) fn connected(&mut self, target: &ServerAddress, called: Option<&ServerAddress>) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.record.primary = Some(target.to_string());
        self.record.called = called.map(ServerAddress::to_string);
        self.record.since = now.as_secs();
        self.record.waiting = None;
        self.record.outdated = false;
        self.write();
        self.notify(&format!("STATUS=connected to {target}"));
    }

    /// Records the device's tenure; `None` keeps the previous value.
    pub(crate) fn belongs_to(&mut self, tenure: Option<u64>) {
        if tenure.is_some() && tenure != self.record.tenure {
            self.record.tenure = tenure;
            self.write();
        }
    }

    /// Sets the folder of `--tls-certificates`. It is saved with the next write of the record.
    pub(crate) fn has_certificates(&mut self, folder: Option<&Path>) {
        self.record.tls_certificates = folder.map(|folder| folder.display().to_string());
        self.record.warning = None;
        self.record.outgrown = false;
    }

    /// Sets whether the connection passed to the next call of `connected` is encrypted.
    pub(crate) fn encrypts(&mut self, by: Option<Encryptor>) {
        self.record.encrypted = by.is_some();
        self.record.relayed = by == Some(Encryptor::Keeper);
    }

    /// Sets the route of the connection passed to the next call of `connected`.
    pub(crate) fn routes(&mut self, route: Option<Route>) {
        self.record.route = route;
    }

    /// Sets whether the device cannot follow its volume. It is saved with the warning about that.
    pub(crate) fn is_outgrown(&mut self, outgrown: bool) {
        self.record.outgrown = outgrown;
    }

    /// Records `--read-only` before the device is made, because the next keeper compares it.
    pub(crate) fn only_reads(&mut self, read_only: bool) {
        if std::mem::replace(&mut self.record.read_only, read_only) != read_only {
            self.write();
        }
    }

    /// Records the current warning about failovers. True if it has changed.
    pub(crate) fn warns(&mut self, warning: Option<&str>) -> bool {
        let is_news = self.record.warning.as_deref() != warning;
        if is_news {
            self.record.warning = warning.map(str::to_owned);
            self.write();
        }
        is_news
    }

    /// Tells systemd that this keeper has taken over an existing device.
    pub(crate) fn taken_over(&mut self) {
        self.notify("STATUS=taken over");
    }

    /// Records that the keeper is searching for the primary.
    pub(crate) fn searching(&mut self) {
        self.record.primary = None;
        self.record.called = None;
        self.record.route = None;
        self.write();
    }

    /// Records why the keeper finds no primary, and reports that to systemd.
    pub(crate) fn waiting(&mut self, reason: &str, outdated: bool) {
        self.record.waiting = Some(reason.to_owned());
        self.record.outdated = outdated;
        self.write();
        // A systemd status must be a single line.
        self.notify(&format!("STATUS=waiting for the primary: {}", reason.replace('\n', " ")));
    }

    /// Counts a reconnect, and records its duration.
    pub(crate) fn reconnected(&mut self, took: Duration) {
        self.record.reconnects += 1;
        self.record.last_reconnect_ms = u64::try_from(took.as_millis()).ok();
        self.write();
    }

    /// Sends a status to systemd, the first time together with `READY=1`.
    fn notify(&mut self, status: &str) {
        let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
        let ready = if std::mem::replace(&mut self.ready, true) { "" } else { "READY=1\n" };
        if let Err(error) = send(Path::new(&socket), &format!("{ready}{status}")) {
            tracing::debug!("cannot tell systemd: {error}");
        }
    }

    fn write(&mut self) {
        let text = serde_json::to_vec(&self.record).expect("a record is plain data");
        let new = self.file.with_extension("new");
        let written = std::fs::write(&new, &text).and_then(|()| std::fs::rename(&new, &self.file));
        let written = written.or_else(|error| overwrite(&self.file, text).ok_or(error));
        if !std::mem::replace(&mut self.failed, written.is_err())
            && let Err(error) = written
        {
            tracing::warn!(
                "cannot write {}: {error}; `blkrepl mapped` will lack the state of this device",
                self.file.display()
            );
        }
    }
}

/// Replaces JSON within the page that its file has already, which works while /run is full.
fn overwrite(file: &Path, mut json: Vec<u8>) -> Option<()> {
    const PAGE_LEN: usize = 4096;
    (json.len() <= PAGE_LEN).then(|| json.resize(PAGE_LEN, b' '))?;
    let mut file = std::fs::File::options().write(true).open(file).ok()?;
    file.write_all(&json).and_then(|()| file.set_len(PAGE_LEN as u64)).ok()
}

/// Sends a line to systemd's notify socket. All of that protocol is this one datagram, so no crate is used for it.
fn send(socket: &Path, text: &str) -> std::io::Result<()> {
    use std::os::unix::ffi::OsStrExt;
    let bytes = socket.as_os_str().as_bytes();
    let address = match bytes.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(text.as_bytes(), &address).map(drop)
}

fn file_of(dir: &Path, volume: &str) -> PathBuf {
    dir.join(format!("{volume}.json"))
}

/// The state that the volume's `blkrepl map` process (the keeper) last wrote; `None` if it cannot be read.
pub fn read(dir: &Path, volume: &str) -> Option<KeeperRecord> {
    serde_json::from_slice(&std::fs::read(file_of(dir, volume)).ok()?).ok()
}

/// Notes that a mapping was ended: as long as a device is open, the kernel shows it as if it were still mapped.
///
/// # Errors
/// Names the file that cannot be written.
pub(crate) fn note_end(dir: &Path, identity: &DeviceIdentity) -> anyhow::Result<()> {
    use anyhow::Context;
    let file = end_of(dir, &identity.volume);
    std::fs::create_dir_all(dir)
        .and_then(|()| std::fs::write(&file, identity.to_string()))
        .with_context(|| format!("cannot write {}", file.display()))
}

/// Whether this mapping has been unmapped. The kernel still shows the device while any process has it open.
pub(crate) fn has_ended(dir: &Path, identity: &DeviceIdentity) -> bool {
    std::fs::read_to_string(end_of(dir, &identity.volume)).is_ok_and(|text| text == identity.to_string())
}

/// Undoes [`note_end`] after the disconnect has failed.
pub(crate) fn forget_end(dir: &Path, volume: &str) {
    if let Err(error) = std::fs::remove_file(end_of(dir, volume)) {
        tracing::warn!("cannot remove {}: {error}", end_of(dir, volume).display());
    }
}

/// Records the service that owns a device and will unmap it; `None`: no service owns it any more.
///
/// # Errors
/// The file that names the service cannot be written.
pub fn note_service(dir: &Path, identity: &DeviceIdentity, service: Option<&str>) -> anyhow::Result<()> {
    use anyhow::Context;
    let file = service_of(dir, &identity.volume);
    let text = service.map(|service| format!("{identity} {service}")).unwrap_or_default();
    std::fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))
}

/// The service that owns a device, unless the mapping has already ended.
pub(crate) fn service(dir: &Path, identity: &DeviceIdentity) -> Option<String> {
    let text = std::fs::read_to_string(service_of(dir, &identity.volume)).ok()?;
    let rest = text.strip_prefix(&format!("{identity} "))?;
    if has_ended(dir, identity) { None } else { Some(rest.to_owned()) }
}

fn service_of(dir: &Path, volume: &str) -> PathBuf {
    dir.join(format!("{volume}.owner"))
}

fn end_of(dir: &Path, volume: &str) -> PathBuf {
    dir.join(format!("{volume}.ended"))
}

/// Removes the keeper's record of a volume.
pub(crate) fn forget(dir: &Path, volume: &str) {
    // Ignore errors: the record may never have been written.
    let _absent = std::fs::remove_file(file_of(dir, volume));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_recorded_can_be_read_by_others_and_is_carried_on() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read(dir.path(), "vol0"), None);
        let mut recorder = Recorder::locked(dir.path(), "vol0").unwrap();
        let target = ServerAddress::Tcp { host: "n1".into(), port: 5 };
        recorder.connected(&target, Some(&target));
        recorder.searching();
        recorder.waiting("no node answers", false);
        let record = read(dir.path(), "vol0").unwrap();
        assert_eq!((record.primary, record.waiting.as_deref()), (None, Some("no node answers")));
        recorder.connected(&target, Some(&target));
        recorder.reconnected(Duration::from_millis(40));
        drop(recorder);
        let mut next = Recorder::locked(dir.path(), "vol0").unwrap();
        next.reconnected(Duration::from_millis(60));
        let record = read(dir.path(), "vol0").unwrap();
        assert_eq!((record.reconnects, record.last_reconnect_ms), (2, Some(60)));
        assert_eq!(record.primary.as_deref(), Some("n1:5"));
        forget(dir.path(), "vol0");
        assert_eq!(read(dir.path(), "vol0"), None);
    }

    #[test]
    fn a_record_outlasts_a_lost_directory_and_one_that_takes_no_new_file() {
        let run = tempfile::tempdir().unwrap();
        let volume = "vol0";
        let dir = run.path().join("map");
        let mut recorder = Recorder::locked(&dir, volume).unwrap();
        recorder.waiting("a long reason", true);
        std::fs::remove_dir_all(&dir).unwrap();
        recorder.remake_files();
        assert_eq!(keeper(&dir, volume), Some(std::process::id()));
        assert_eq!(read(&dir, volume).as_ref(), Some(recorder.last()));
        std::fs::create_dir(recorder.file.with_extension("new")).unwrap();
        recorder.waiting("short", false);
        assert_eq!(read(&dir, volume).as_ref(), Some(recorder.last()));
    }

    #[test]
    fn an_end_is_that_of_one_mapping() {
        let dir = tempfile::tempdir().unwrap();
        let identity = |session| DeviceIdentity { volume: "vol0".into(), lineage: 3, session };
        assert!(!has_ended(dir.path(), &identity(1)));
        note_end(dir.path(), &identity(1)).unwrap();
        assert!(has_ended(dir.path(), &identity(1)));
        assert!(!has_ended(dir.path(), &identity(2)), "the next one goes on");
    }
}
