//! Stands in for `blkrepl map` and the kernel's nbd on one machine: a loop device on a FUSE file, whose requests go to
//! the volume's primary. Like the real device, it outlives its keeper, names its session and tenure, lets requests
//! wait, and grows. `tests/kubernetes/bin/blkrepl` passes the commands on.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{sleep, spawn};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use blkrepl_nbd::{ClientNegotiation, ClientOptions, Membership, NbdClient, NbdError, NbdUri};
use blkrepl_reactor::ClientSession;
use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, FopenFlags, INodeNo, LockOwner, OpenFlags,
    ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite, Request, WriteFlags,
};
use serde_json::json;

use crate::cluster::COMMAND_LIMIT;
use crate::proc::run_ok;

const OPTIONS: ClientOptions =
    ClientOptions { connect_timeout: Duration::from_secs(1), io_timeout: Duration::from_secs(3) };
/// Detaches a device, and the loop devices with which a kubelet holds it. `losetup --associated` would also ask the
/// stand-ins, whose backing file is `/`, and hang on one that waits for a primary.
const DETACH: &str = r#"
    for other in $(grep -Lx / /sys/block/loop*/loop/backing_file | cut -d / -f 4); do
        backing=$(losetup --noheadings --output BACK-MAJ:MIN,BACK-INO /dev/$other | xargs)
        [ "$backing" != "$(stat --format '%Hd:%Ld %i' $0)" ] || losetup --detach /dev/$other
    done
    losetup --detach $0"#;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn refuse(mut stream: &TcpStream, kind: &str, text: &str) -> std::io::Result<()> {
    writeln!(stream, "{}", json!({"error": {"kind": kind, "text": text}}))
}

/// The devices of one machine. Dropping this, or the command `off`, is the machine's end: it tells no primary.
pub struct Devices(Arc<Machine>);

struct Machine {
    /// Its /run/blkrepl, and the folder with its certificate.
    run: PathBuf,
    keys: PathBuf,
    /// Counts the losses of power.
    boot: AtomicU64,
    devices: Mutex<BTreeMap<String, (Arc<Volume>, String)>>,
}

struct Volume {
    name: String,
    machine: Arc<Machine>,
    boot: u64,
    nodes: Mutex<Vec<NbdUri>>,
    size: AtomicU64,
    has_ended: AtomicBool,
    link: Mutex<(Membership, Option<(NbdUri, NbdClient)>)>,
}

impl Devices {
    /// Serves the calling thread's network namespace.
    pub fn start(run: &Path, keys: &Path) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        fs::create_dir_all(run.join("map"))?;
        fs::write(run.join("stand-in"), listener.local_addr()?.port().to_string())?;
        let machine = Arc::new(Machine {
            run: run.into(),
            keys: keys.into(),
            boot: 0.into(),
            devices: Mutex::default(),
        });
        let served = Arc::clone(&machine);
        spawn(move || {
            for stream in listener.incoming().flatten() {
                let machine = Arc::clone(&served);
                spawn(move || {
                    machine.serve(&stream).or_else(|why| refuse(&stream, "failed", &format!("{why:#}")))
                });
            }
        });
        Ok(Self(machine))
    }

    /// The names of the mapped volumes.
    pub fn mapped(&self) -> Vec<String> {
        lock(&self.0.devices).keys().cloned().collect()
    }
}

impl Drop for Devices {
    fn drop(&mut self) {
        self.0.power_off();
    }
}

impl Machine {
    fn power_off(&self) {
        self.boot.fetch_add(1, SeqCst);
        let devices = std::mem::take(&mut *lock(&self.devices));
        for (_, device) in devices.values() {
            let _swept_later = run_ok("sh", &["-c", DETACH, device], COMMAND_LIMIT);
        }
    }

    fn serve(self: &Arc<Self>, mut stream: &TcpStream) -> Result<()> {
        let line = BufReader::new(stream).lines().next().context("no command")??;
        if line == "off" {
            self.power_off();
            return Ok(());
        }
        let [verb, name, options @ ..] = &Vec::from_iter(line.split(' '))[..] else { bail!("no volume") };
        let old = lock(&self.devices).get(*name).cloned();
        if *verb == "map" {
            let (volume, device) = old.map_or_else(|| self.map(name, options), Ok)?;
            *lock(&volume.nodes) = self.nodes(name, options)?;
            writeln!(stream, "{}", json!({"volume": name, "device": device}))?;
            while volume.lives() {
                sleep(Duration::from_millis(200));
            }
            return Ok(());
        }
        let Some((volume, device)) = old else { return Ok(refuse(stream, "not_found", "it has no device")?) };
        if !options.contains(&"--force") {
            File::options().read(true).custom_flags(libc::O_EXCL).open(&device).context("it is in use")?;
        }
        volume.has_ended.store(true, SeqCst);
        let _may_be_broken = lock(&volume.link).1.take().map(|(_, client)| client.disconnect());
        lock(&self.devices).remove(*name);
        fs::remove_file(volume.record())?;
        run_ok("losetup", &["--detach", &device], COMMAND_LIMIT)?;
        Ok(writeln!(stream, "{}", json!({"volume": name, "device": device}))?)
    }

    /// The real keeper also learns of further nodes by itself.
    fn nodes(&self, name: &str, options: &[&str]) -> Result<Vec<NbdUri>> {
        let uri =
            |node| Ok(format!("nbds://{node}/{name}?tls-certificates={}", self.keys.display()).parse()?);
        options.iter().filter_map(|it| it.strip_prefix("--node=")).map(uri).collect()
    }

    fn map(self: &Arc<Self>, name: &str, options: &[&str]) -> Result<(Arc<Volume>, String)> {
        let session = Some(ClientSession { id: UNIX_EPOCH.elapsed()?.as_nanos(), generation: 0 });
        let membership = Membership {
            session,
            tenure: None,
            only_reads: options.contains(&"--read-only") || name.contains('@'),
        };
        let volume = Arc::new(Volume {
            name: name.into(),
            machine: Arc::clone(self),
            boot: self.boot.load(SeqCst),
            nodes: self.nodes(name, options)?.into(),
            size: 0.into(),
            has_ended: false.into(),
            link: Mutex::new((membership, None)),
        });
        volume.size.store(volume.request(|_, client| Ok(client.size()))?, SeqCst);
        let file = tempfile::NamedTempFile::new_in(&self.run)?.into_temp_path().keep()?;
        let session = fuser::Session::new(Shown(Arc::clone(&volume)), &file, &fuser::Config::default())?;
        spawn(move || session.run());
        let file = file.to_string_lossy();
        let sector = options.iter().find_map(|it| it.strip_prefix("--block-size=")).unwrap_or("4096");
        let flags = if membership.only_reads { "-rf" } else { "-f" };
        let device = run_ok("losetup", &["--show", "-b", sector, flags, &file], COMMAND_LIMIT)?
            .stdout
            .trim()
            .to_owned();
        crate::sweep::enter_loop(&device);
        run_ok("umount", &["--lazy", "--no-canonicalize", &file], COMMAND_LIMIT)?;
        lock(&self.devices).insert(name.into(), (Arc::clone(&volume), device.clone()));
        let kept = Arc::clone(&volume);
        let grown = device.clone();
        spawn(move || kept.keep(&grown));
        Ok((volume, device))
    }
}

impl Volume {
    fn lives(&self) -> bool {
        !self.has_ended.load(SeqCst) && self.machine.boot.load(SeqCst) == self.boot
    }

    fn record(&self) -> PathBuf {
        self.machine.run.join(format!("map/{}.json", self.name))
    }

    fn note(&self, key: &str, text: &str) -> Result<()> {
        let new = self.record().with_extension("new");
        ensure!(self.lives(), "the device has ended");
        fs::write(&new, json!({"since": 0, "reconnects": 0, key: text}).to_string())?;
        Ok(fs::rename(new, self.record())?)
    }

    /// Stays connected while idle, and follows the volume's size.
    fn keep(&self, device: &str) -> Result<()> {
        loop {
            sleep(Duration::from_secs(1));
            let size = self.request(|uri, client| {
                client.read(0, &mut [0; 512]).and_then(|()| blkrepl_nbd::size_of(uri, OPTIONS))
            })?;
            if self.size.swap(size, SeqCst) != size {
                lock(&self.link).1 = None;
                run_ok("losetup", &["--set-capacity", device], COMMAND_LIMIT)?;
            }
        }
    }

    /// Repeats a request on new connections until a primary has answered it.
    fn request<T>(&self, mut send: impl FnMut(&NbdUri, &mut NbdClient) -> Result<T, NbdError>) -> Result<T> {
        let (membership, link) = &mut *lock(&self.link);
        loop {
            ensure!(self.lives(), "the device has ended");
            match link.as_mut().map(|(uri, client)| send(uri, client)) {
                Some(Err(error)) if error.is_transient() || matches!(error, NbdError::Refused { .. }) => {}
                Some(answer) => return Ok(answer?),
                None => {}
            }
            membership.session.iter_mut().for_each(|session| session.generation += 1);
            let (tell, told) = mpsc::channel();
            let nodes = lock(&self.nodes).clone();
            for uri in nodes {
                let tell = tell.clone();
                let name = self.name.clone();
                let membership = *membership;
                let connect = move || {
                    Ok::<_, NbdError>((
                        uri.clone(),
                        ClientNegotiation::to(&uri, OPTIONS)?.into_client(&name, membership, OPTIONS)?,
                    ))
                };
                spawn(move || connect().is_ok_and(|found| tell.send(found).is_ok()));
            }
            drop(tell);
            *link = told.recv().ok();
            if let Some((uri, client)) = link {
                membership.tenure = client.facts().tenure.or(membership.tenure);
                self.note("primary", &uri.target.to_string())?;
            } else {
                self.note("waiting", "no node admits this machine")?;
                sleep(Duration::from_millis(100));
            }
        }
    }
}

/// A file system that is one file.
struct Shown(Arc<Volume>);

impl Shown {
    fn done(&self, reply: ReplyEmpty, send: impl Fn(&mut NbdClient) -> Result<(), NbdError>) {
        match self.0.request(|_, client| send(client)) {
            Ok(()) => reply.ok(),
            Err(_) => reply.error(Errno::EIO),
        }
    }
}

impl fuser::Filesystem for Shown {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let [atime, mtime, ctime, crtime] = [UNIX_EPOCH; 4];
        let [uid, gid, rdev, flags] = [0; 4];
        let size = self.0.size.load(SeqCst);
        let kind = FileType::RegularFile;
        let perm = 0o600;
        let nlink = 1;
        let blksize = 4096;
        let blocks = 0;
        let all = FileAttr {
            ino,
            size,
            blocks,
            atime,
            mtime,
            ctime,
            crtime,
            kind,
            perm,
            nlink,
            uid,
            gid,
            rdev,
            blksize,
            flags,
        };
        reply.attr(&Duration::ZERO, &all);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        at: u64,
        len: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut data = vec![0; len as usize];
        match self.0.request(|_, client| client.read(at, &mut data)) {
            Ok(()) => reply.data(&data),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        at: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.0.request(|_, client| client.write(at, data)) {
            Ok(()) => reply.written(data.len() as u32),
            Err(_) => reply.error(Errno::EIO),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.done(reply, NbdClient::flush);
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        at: u64,
        len: u64,
        _: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        self.done(reply, |client| client.write_zeroes(at, len as u32));
    }
}
