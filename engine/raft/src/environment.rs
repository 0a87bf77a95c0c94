//! The control plane's interface to the outside: the lease clock, random numbers, connections, the database's
//! directory, and the executor of the database's jobs. [`System`] implements it with the operating system; the
//! simulator has its own implementation. Tasks and timers come from `runtime`.
//!
//! This module makes no decisions.

use std::fs::{self, File, OpenOptions};
use std::future::Future;
use std::net::SocketAddr;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::UNIX_EPOCH;
use std::{fmt, io, thread};

use blkrepl_cluster::state::ClusterState;
use blkrepl_core::types::{Nanos, NodeId};
use blkrepl_storage::durable;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use crate::database::DatabaseWorker;
use crate::names;

/// A boxed future. Public functions return it to save build time: an `async fn` is compiled again by each crate that
/// awaits it, together with everything that it awaits. For [`crate::start_in`], that is all of Raft.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A stream of bytes to another node.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Says whether the peer of a connection is currently authenticated as the given node. Called for each request, because
/// the node may be removed while the connection is open.
pub type Credentials = Box<dyn Fn(NodeId) -> bool + Send + Sync>;

/// An incoming connection from another node.
pub struct IncomingConnection {
    /// The byte stream.
    pub stream: Box<dyn Stream>,
    /// The remote address.
    pub from: String,
    /// `None`: the node id that the peer claims is not authenticated.
    pub credentials: Option<Credentials>,
}

/// Accepts control-plane connections from other nodes.
pub trait ControlListener: Send {
    /// The next connection.
    fn accept(&mut self) -> BoxFuture<'_, io::Result<IncomingConnection>>;
}

/// The file of the database's database.
pub enum DatabaseFile {
    /// A file, locked against other processes.
    Os(File),
    /// Any other byte store, such as a simulated file.
    Other(Box<dyn RawFile>),
}

/// The file operations that the database needs. A power loss may drop any part of what was written since the last sync.
pub trait RawFile: fmt::Debug + Send + Sync {
    /// Length in bytes.
    ///
    /// # Errors
    /// The disk fails.
    fn size(&self) -> io::Result<u64>;
    /// Fills `out` with the bytes at `offset`.
    ///
    /// # Errors
    /// The disk fails, or the range is not within the file.
    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// Truncates the file, or extends it with zeroes.
    ///
    /// # Errors
    /// The disk fails.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes everything written durable.
    ///
    /// # Errors
    /// The disk fails.
    fn sync(&self) -> io::Result<()>;
    /// Writes `data` at `offset`.
    ///
    /// # Errors
    /// The disk fails.
    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()>;
}

/// The directory of a node's database.
pub trait DatabaseDir {
    /// The path of a file, for messages.
    fn path(&self, name: &str) -> PathBuf;
    /// Creates the directory durably, if it does not exist.
    ///
    /// # Errors
    /// The file system reports an error.
    fn create_dir(&self) -> io::Result<()>;
    /// True if the directory has an entry of that name.
    fn exists(&self, name: &str) -> bool;
    /// Length of a file.
    ///
    /// # Errors
    /// The file system reports an error.
    fn len(&self, name: &str) -> io::Result<u64>;
    /// Content of a file.
    ///
    /// # Errors
    /// The file system reports an error.
    fn read(&self, name: &str) -> io::Result<Vec<u8>>;
    /// Replaces a file's content atomically and durably.
    ///
    /// # Errors
    /// The file system reports an error. The file then has either its old or its new content.
    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()>;
    /// Creates an empty file, or truncates an existing file.
    ///
    /// # Errors
    /// The file system reports an error.
    fn create(&self, name: &str) -> io::Result<DatabaseFile>;
    /// Opens an existing file.
    ///
    /// # Errors
    /// The file system reports an error.
    fn open(&self, name: &str) -> io::Result<DatabaseFile>;
    /// Renames a file durably.
    ///
    /// # Errors
    /// The file system reports an error.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file durably, if it is there.
    ///
    /// # Errors
    /// The file system reports an error.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// The clock, randomness, network and disk of a node.
pub trait Environment: Send + Sync {
    /// The clock for leases: CLOCK_BOOTTIME. Never goes back within an incarnation.
    fn now(&self) -> Nanos;
    /// The wall clock in milliseconds since 1970, for the history. Nothing is decided by it.
    fn wall_ms(&self) -> u64 {
        u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
    }
    /// A random number for ids and nonces. Decision logic never draws one.
    ///
    /// # Errors
    /// The source of randomness fails.
    fn random(&self) -> io::Result<u128>;
    /// Connects to a node.
    fn connect(&self, node: NodeId, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>;
    /// Listens on `addr` for connections from other nodes.
    fn listen(&self, addr: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn ControlListener>>>;
    /// Gives access to the database's files in the directory `dir`.
    fn database_dir(&self, dir: &Path) -> Box<dyn DatabaseDir>;
    /// Starts the worker that runs the database's jobs.
    ///
    /// # Errors
    /// The worker cannot be started.
    fn start_database(&self, worker: DatabaseWorker) -> io::Result<()>;
    /// A hook for the simulator's checks. Called with the state after each committed entry, before this node stores and
    /// publishes that state.
    fn applied(&self, _state: &ClusterState) {}
}

/// The operating system: tokio's sockets, files, a thread for the database.
#[derive(Clone, Copy, Debug)]
pub struct System {
    now: fn() -> Nanos,
}

impl System {
    /// Creates the environment. `now` must read CLOCK_BOOTTIME.
    #[must_use]
    pub fn new(now: fn() -> Nanos) -> Self {
        Self { now }
    }
}

impl Environment for System {
    fn now(&self) -> Nanos {
        (self.now)()
    }

    fn random(&self) -> io::Result<u128> {
        let mut bytes = [0; 16];
        getrandom::fill(&mut bytes)?;
        Ok(u128::from_le_bytes(bytes))
    }

    fn connect(&self, _node: NodeId, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            let stream = TcpStream::connect(&*names::lookup(&addr).await?).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn listen(&self, addr: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn ControlListener>>> {
        Box::pin(async move { Ok(Box::new(TcpListener::bind(addr).await?) as Box<dyn ControlListener>) })
    }

    fn database_dir(&self, dir: &Path) -> Box<dyn DatabaseDir> {
        Box::new(OsDir(dir.into()))
    }

    fn start_database(&self, worker: DatabaseWorker) -> io::Result<()> {
        // A thread of its own, so that a slow disk cannot delay the runtime that sends heartbeats.
        thread::Builder::new().name("blkrepl-store".into()).spawn(move || worker.run_blocking())?;
        Ok(())
    }
}

impl ControlListener for TcpListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<IncomingConnection>> {
        Box::pin(async move {
            let (stream, from) = Self::accept(self).await?;
            // Ignore the error: if the connection is already closed, the first read reports that.
            let _ = stream.set_nodelay(true);
            Ok(IncomingConnection { stream: Box::new(stream), from: from.to_string(), credentials: None })
        })
    }
}

/// A directory of the file system.
struct OsDir(PathBuf);

/// Restricts the file to its owner, because the cluster state holds secrets of notifications and services. An existing
/// database may be world-readable.
fn private(file: File) -> DatabaseFile {
    if let Err(error) = file.set_permissions(fs::Permissions::from_mode(durable::PRIVATE)) {
        tracing::warn!(%error, "cannot keep other users from reading the cluster state");
    }
    DatabaseFile::Os(file)
}

impl DatabaseDir for OsDir {
    fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    fn create_dir(&self) -> io::Result<()> {
        durable::create_dir_all(&self.0)
    }

    fn exists(&self, name: &str) -> bool {
        self.path(name).symlink_metadata().is_ok()
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.path(name))?.len())
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        fs::read(self.path(name))
    }

    fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        durable::replace(&self.path(name), bytes)
    }

    fn create(&self, name: &str) -> io::Result<DatabaseFile> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(true).mode(durable::PRIVATE);
        Ok(private(options.open(self.path(name))?))
    }

    fn open(&self, name: &str) -> io::Result<DatabaseFile> {
        Ok(private(OpenOptions::new().read(true).write(true).open(self.path(name))?))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        durable::rename(&self.path(from), &self.path(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        durable::remove(&self.path(name))
    }
}
