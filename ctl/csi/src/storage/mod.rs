//! The blkrepl cluster as the driver uses it. The CSI services and the controller's loops share these functions, and
//! each of them can be repeated. A platform knows a volume by its id, because a name can pass to another volume.

pub(crate) mod snapshots;
pub(crate) mod volumes;
pub(crate) mod wish;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use blkrepl_api::changes::{VolumeBrief, VolumeChange};
use blkrepl_api::client::{ANSWER_TIMEOUT, AdminClient};
use blkrepl_api::request::{CatchUp, CaughtUp, VolumeGrant, VolumeWatch, by_id};
use blkrepl_api::{Admin, Request};
use blkrepl_cluster::Level;

use crate::fault::{Code, Fault, Result, require};

/// Longer than the quiet interval of a stream of changes.
const STREAM_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Storage {
    pub admin: Admin,
    /// At the last lookup, all nodes took ids in requests.
    knows_ids: AtomicBool,
}

/// A change of the grants of one volume, for one host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Grant {
    Write,
    Also,
    Read,
    Release,
}

/// A stream of changes that begins no earlier than the last committed one.
pub(crate) struct Changes(AdminClient);

impl Changes {
    /// The changes up to the next whole state. At first, these are all volumes.
    pub(crate) fn batch(&mut self) -> Result<Vec<VolumeChange>> {
        let mut batch = Vec::new();
        loop {
            match self.0.receive()?.ok_or_else(stopped)? {
                VolumeChange::Current { .. } => return Ok(batch),
                change => batch.push(change),
            }
        }
    }

    /// The volumes of the first batch.
    fn present(mut self) -> Result<Vec<VolumeBrief>> {
        let added = |change| if let VolumeChange::Added(volume) = change { Some(volume) } else { None };
        Ok(self.batch()?.into_iter().filter_map(added).collect())
    }
}

fn stopped() -> Fault {
    Fault(Code::Unavailable, "the blkrepl node has stopped".into())
}

impl Storage {
    /// `admin` is an admin socket, or the folder of a client.
    pub(crate) fn new(admin: impl Into<PathBuf>) -> Self {
        Self { admin: Admin::new(admin.into()), knows_ids: AtomicBool::new(false) }
    }

    /// Fails without a quorum.
    pub(crate) fn changes(&self) -> Result<Changes> {
        self.watch(Vec::new())
    }

    /// The changes of at least the volumes with these names or ids. One connection serves both requests, so that one
    /// node answers them.
    fn watch(&self, volumes: Vec<String>) -> Result<Changes> {
        let mut client = AdminClient::connect(&self.admin.socket, STREAM_TIMEOUT)?;
        client.send_with_kinds(&CatchUp {}.into())?;
        let CaughtUp { outdated, feature_level } = client.receive()?.ok_or_else(stopped)?;
        require!(outdated.is_none(), Unavailable, "{}", outdated.unwrap_or_default());
        let knows_ids = feature_level >= Level::VOLUME_IDS.into();
        self.knows_ids.store(knows_ids, Ordering::Relaxed);
        let volumes = if knows_ids { volumes } else { Vec::new() };
        client.send_with_kinds(&VolumeWatch { labels: Vec::new(), volumes }.into())?;
        Ok(Changes(client))
    }

    /// All volumes that this client may see, including the retired ones.
    pub(crate) fn volumes(&self) -> Result<Vec<VolumeBrief>> {
        self.changes()?.present()
    }

    /// The volume with this id, also if it is retired.
    fn with_id(&self, id: &str) -> Result<Option<VolumeBrief>> {
        Ok(self.watch(vec![by_id(id)])?.present()?.into_iter().find(|it| it.id == id))
    }

    pub(crate) fn volume(&self, id: &str) -> Result<VolumeBrief> {
        let found = self.with_id(id)?.filter(|it| it.life.retired.is_none());
        found.ok_or_else(|| Fault(Code::NotFound, format!("blkrepl has no volume with the id {id}")))
    }

    pub(crate) fn named(&self, name: &str) -> Result<Option<VolumeBrief>> {
        Ok(self.watch(vec![name.into()])?.present()?.into_iter().find(|it| it.name == name))
    }

    /// What names a volume in a request: its id, or its name while some nodes run an earlier release.
    pub(crate) fn naming(&self, volume: &VolumeBrief) -> String {
        if self.knows_ids.load(Ordering::Relaxed) { by_id(&volume.id) } else { volume.name.clone() }
    }

    /// Takes all steps of a change.
    pub(crate) fn change(&self, request: impl Into<Request>) -> Result<()> {
        step_taken(&self.admin.ask_until_done(&request.into(), ANSWER_TIMEOUT, None, &mut |_| {})?.text);
        Ok(())
    }

    /// Never takes a volume from another host.
    pub(crate) fn grant(&self, volume: &VolumeBrief, how: Grant, host: &str) -> Result<()> {
        let mut request = VolumeGrant { volume: self.naming(volume), ..Default::default() };
        let host = Some(host.into());
        match how {
            Grant::Write => request.to = host,
            Grant::Also => request.also = host,
            Grant::Read => {
                request.to = host;
                request.read_only = true;
            }
            Grant::Release => request.release = host,
        }
        self.change(request)
    }
}

/// The hosts with a grant, beginning with those that may write.
pub(crate) fn holders(volume: &VolumeBrief) -> Vec<&str> {
    volume.grants.iter().flat_map(|grants| grants.hosts()).collect()
}

pub(crate) fn writers(volume: &VolumeBrief) -> &[String] {
    volume.grants.as_ref().map_or(&[], |grants| &grants.writers)
}

/// Logs a change of blkrepl or Kubernetes. In a build for tests, a file can make the process die here.
pub(crate) fn step_taken(what: &str) {
    tracing::info!("{what}");
    if cfg!(debug_assertions) && std::path::Path::new("/run/blkrepl/die-at-each-step").exists() {
        std::process::exit(86);
    }
}
