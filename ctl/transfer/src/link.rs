//! The NBD connection to a volume's primary, which is opened again after a failover or a move.
//!
//! The node that the command asks names the primary. If that node is gone, the addresses that it gave last are tried in
//! turn, so a transfer outlives the node on which it runs.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use blkrepl_api::remote::Folder;
use blkrepl_api::snapshots::{PointId, PointView};
use blkrepl_api::{Admin, Refusal, RefusalKind, StatusView};
use blkrepl_cluster::fill::EXPORT_MARK;
use blkrepl_host::progress::ProgressLine;
use blkrepl_host::random::random_id;
use blkrepl_host::signals::Interrupt;
use blkrepl_nbd::{ClientOptions, Completion, Membership, NbdClient, NbdError, OptionErrorKind};
use blkrepl_reactor::ClientSession;

use crate::route::{Dialer, Route};
use crate::{POLL_INTERVAL, go_on, points_of};

/// How long the volume may be without a primary that admits this client.
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the search for the primary stays silent.
const SEARCH_DELAY: Duration = Duration::from_secs(3);
/// A primary that is silent for `io_timeout` counts as gone.
const OPTIONS: ClientOptions =
    ClientOptions { connect_timeout: Duration::from_secs(5), io_timeout: Duration::from_secs(30) };

/// What a link is for.
pub(crate) enum Role {
    /// Reads the snapshot with this name and id, or else the live volume. Block status tells the changes `since`.
    Reads { snapshot: Option<(String, PointId)>, since: Option<String> },
    /// Writes the live volume. A client session keeps a request of a lost connection from undoing a later one.
    Writes { session: ClientSession, tenure: Option<u64> },
}

impl Role {
    pub(crate) fn reader(snapshot: Option<&PointView>, since: Option<&PointView>) -> Self {
        let snapshot = snapshot.map(|point| (point.name.clone(), point.id));
        Self::Reads { snapshot, since: since.map(|point| point.name.clone()) }
    }

    pub(crate) fn writer() -> Result<Self> {
        Ok(Self::Writes { session: ClientSession { id: random_id()?, generation: 0 }, tenure: None })
    }
}

pub(crate) struct Link<'a> {
    admin: &'a Admin,
    interrupt: &'a Interrupt,
    volume: String,
    export: String,
    role: Role,
    dialer: Dialer,
    /// The addresses of the nodes with a replica, beginning with the last known primary.
    addresses: Vec<Route>,
    /// What every connection must report: the snapshot's id, or the volume's lineage at the first connection.
    lineage: Option<u128>,
    client: Option<NbdClient>,
}

impl<'a> Link<'a> {
    /// Makes a link, which connects when it is first used. `volume` may be the export of a fill.
    pub(crate) fn new(admin: &'a Admin, volume: &str, role: Role, interrupt: &'a Interrupt) -> Result<Self> {
        let (export, lineage) = match &role {
            Role::Reads { snapshot: Some((name, id)), .. } => (format!("{volume}@{name}"), Some(id.0)),
            _ => (volume.to_owned(), None),
        };
        let volume = volume.split(EXPORT_MARK).next().unwrap_or(volume);
        let volume = volume.to_owned();
        let dialer = Dialer::new(admin)?;
        let addresses = Vec::new();
        let mut link =
            Self { admin, interrupt, volume, export, role, dialer, addresses, lineage, client: None };
        link.learn(&admin.partial_status(&[&link.volume])?)?;
        Ok(link)
    }

    /// Does `work` with the connection. If the connection breaks, `work` is called again with a new one.
    pub(crate) fn with<T>(
        &mut self,
        mut work: impl FnMut(Connection<'_>) -> Result<T, NbdError>,
    ) -> Result<T> {
        let mut troubled = None;
        let mut progress = ProgressLine::default();
        let mut barred: Option<Instant> = None;
        loop {
            go_on(self.interrupt)?;
            let is_new = self.client.is_none();
            let error = match self.client.take().map_or_else(|| self.connect(), Ok) {
                Ok(mut client) => {
                    self.check_lineage(&client)?;
                    match work(Connection { client: &mut client, is_new, interrupt: self.interrupt }) {
                        Ok(result) => {
                            self.client = Some(client);
                            return Ok(result);
                        }
                        Err(error) => error,
                    }
                }
                Err(error) => error,
            };
            go_on(self.interrupt)?;
            let status = match self.admin.partial_status(&[&self.volume]) {
                Err(why) if why.kind == RefusalKind::Denied => return Err(why.into()),
                status => status.ok(),
            };
            status.iter().try_for_each(|status| self.learn(status))?;
            let lasting = status.and_then(|status| self.lasting_cause(&status, &error));
            barred = lasting.is_some().then(|| barred.unwrap_or_else(Instant::now));
            self.check_points()?;
            let waited = troubled.get_or_insert_with(Instant::now).elapsed();
            if !may_pass(&error)
                || waited > PRIMARY_TIMEOUT
                || barred.is_some_and(|since| since.elapsed() > SEARCH_DELAY)
            {
                let verb = if matches!(self.role, Role::Writes { .. }) { "write" } else { "read" };
                let why = lasting.unwrap_or_else(|| error.to_string());
                bail!("cannot {verb} {}: {why}", self.export.split(EXPORT_MARK).next().unwrap_or_default());
            }
            if waited > SEARCH_DELAY {
                progress.tell(&format!("waiting for the primary of {}: {error}", self.volume));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Why waiting for the primary would not help.
    fn lasting_cause(&self, status: &StatusView, error: &NbdError) -> Option<String> {
        if let Some(node) = self.primary_without_address(status) {
            return Some(format!("its primary {node} has no listen.nbd_tcp; set that, and restart the node"));
        }
        self.is_barred(status, error).then(|| error.to_string())
    }

    /// The name of the primary, if it serves, and has no address that can be reached from here.
    fn primary_without_address(&self, status: &StatusView) -> Option<String> {
        let primary = status.volume(&self.volume).filter(|volume| volume.serving)?.primary.as_ref()?;
        let node = status.nodes.iter().find(|node| node.name == *primary && node.reachable)?;
        self.dialer.routes(node, node.name == status.asked).is_empty().then(|| primary.clone())
    }

    /// True if the primary serves, and yet refuses a reader with a certificate of its own.
    fn is_barred(&self, status: &StatusView, error: &NbdError) -> bool {
        matches!((&self.role, error), (Role::Reads { .. }, NbdError::Refused { .. }))
            && Folder::of(&self.admin.socket).is_some()
            && status.volume(&self.volume).is_some_and(|volume| volume.serving)
    }

    /// The bytes of an export of this `size` that are no holes. Stops counting at `enough`.
    pub(crate) fn data_bytes(&mut self, size: u64, enough: u64) -> Result<u64> {
        let mut at = 0;
        let mut data = 0;
        while at < size && data < enough {
            for run in self.with(|connection| connection.client.block_status(at))? {
                at += run.len;
                data += if run.zero { 0 } else { run.len };
            }
        }
        Ok(data)
    }

    /// Ends the connection in good order, so that a writer's attachment ends at once.
    pub(crate) fn close(&mut self) {
        let _ends_by_itself = self.client.take().map(NbdClient::disconnect);
    }

    /// Drops the connection as if it had broken. A writer's attachment then waits for the next one.
    pub(crate) fn abandon(&mut self) {
        self.client = None;
    }

    fn learn(&mut self, status: &StatusView) -> Result<(), Refusal> {
        let volume = status.volumes.iter().find(|volume| volume.name == self.volume);
        let name = &self.volume;
        let volume = volume
            .ok_or_else(|| RefusalKind::NotFound.with(format!("no volume is named '{name}' any more")))?;
        if self.export.contains(EXPORT_MARK) && volume.unfinished().is_none() {
            return Err(RefusalKind::Exists.with(format!("volume {name} is no longer being filled")));
        }
        let mut nodes = Vec::from_iter(&status.nodes);
        nodes.retain(|node| volume.replicas.iter().any(|replica| replica.node == node.name));
        nodes.sort_by_key(|node| volume.primary.as_ref() != Some(&node.name));
        self.addresses =
            nodes.iter().flat_map(|node| self.dialer.routes(node, node.name == status.asked)).collect();
        Ok(())
    }

    /// Fails if a point that is read is known to be gone. That is a better reason than any error of NBD.
    fn check_points(&self) -> Result<(), Refusal> {
        let Role::Reads { snapshot, since } = &self.role else { return Ok(()) };
        let Ok(points) = points_of(self.admin, &self.volume) else { return Ok(()) };
        snapshot.iter().try_for_each(|(name, _)| points.snapshot(name).map(drop))?;
        since.iter().try_for_each(|name| points.point(name).map(drop))
    }

    fn check_lineage(&mut self, client: &NbdClient) -> Result<()> {
        let told = client.facts().lineage;
        self.lineage = self.lineage.or(told);
        let text = || format!("{} was replaced by other content meanwhile", self.export);
        ensure!(self.lineage == told, RefusalKind::NotFound.with(text()));
        Ok(())
    }

    /// Tries each address once. The error is that of the last known primary.
    fn connect(&mut self) -> Result<NbdClient, NbdError> {
        let mut first = None;
        for address in self.addresses.clone() {
            match self.connect_to(&address) {
                Ok(client) => return Ok(client),
                Err(error) => first = first.or(Some(error)),
            }
        }
        Err(first.unwrap_or_else(|| NbdError::Usage("none of its nodes has an NBD address".into())))
    }

    fn connect_to(&mut self, address: &Route) -> Result<NbdClient, NbdError> {
        let open = self.dialer.open(address, OPTIONS)?;
        match &mut self.role {
            Role::Reads { since, .. } => open.into_reader(&self.export, since.as_deref(), OPTIONS),
            Role::Writes { session, tenure } => {
                session.generation += 1;
                let membership = Membership { session: Some(*session), tenure: *tenure, only_reads: false };
                let client = open.into_client(&self.export, membership, OPTIONS)?;
                *tenure = client.facts().tenure.or(*tenure);
                Ok(client)
            }
        }
    }
}

/// Whether another attempt may succeed. A node may not know a new volume yet, or not yet its snapshots.
fn may_pass(error: &NbdError) -> bool {
    error.is_transient() || matches!(error, NbdError::Refused { kind: OptionErrorKind::Unknown, .. })
}

/// The connection during one call of [`Link::with`].
pub(crate) struct Connection<'c> {
    pub(crate) client: &'c mut NbdClient,
    /// No earlier call has had this connection, so the requests of earlier calls will never be answered.
    pub(crate) is_new: bool,
    interrupt: &'c Interrupt,
}

impl Connection<'_> {
    /// Waits for the next answer.
    pub(crate) fn answer(&mut self) -> Result<Completion, NbdError> {
        let begun = Instant::now();
        while begun.elapsed() < OPTIONS.io_timeout && !self.interrupt.is_set() {
            if let Some(completion) = self.client.poll(POLL_INTERVAL)? {
                return Ok(completion);
            }
        }
        Err(NbdError::TimedOut("an answer"))
    }
}
