//! The node that one command or job asks, and the questions that many of them share.

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use blkrepl_cluster::{Level, older};

use crate::client::{self, ANSWER_TIMEOUT, ClientError};
use crate::services::ServiceAction;
use crate::snapshots::VolumeSnapshots;
use crate::{Done, Refusal, RefusalKind, Request, StatusView, TypedRequest, VolumeView, request};

/// Pause between two steps of a change: initial value and maximum.
const STEP_INTERVAL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// A node knows the command of a cancelled job for 2 s. This is safely below that.
const LATE_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's admin socket. Make one for each command or job, because it [catches up](Self::catch_up) only once.
pub struct Admin {
    /// The path of the socket.
    pub socket: PathBuf,
    outdated: OnceLock<Option<String>>,
}

fn refusal_of(error: ClientError) -> Refusal {
    match Refusal::from(error) {
        why if older::knows_no_such_request(&why.text) => why.reworded(|_| {
            "the asked node runs an earlier release, which lacks this command; upgrade that node".into()
        }),
        why => why,
    }
}

impl Admin {
    /// Each request opens a connection of its own.
    #[must_use]
    pub fn new(socket: PathBuf) -> Self {
        Self { socket, outdated: OnceLock::new() }
    }

    /// Sends one request.
    pub fn ask<R: TypedRequest>(&self, request: &R) -> Result<R::Reply, Refusal> {
        let request = request.clone().into();
        self.check_kept(&request)?;
        client::ask_as(&self.socket, &request, ANSWER_TIMEOUT).map_err(refusal_of)
    }

    /// Fails if a node of an earlier release would accept the request, but not keep all of it. Such a node refuses the
    /// unknown fields of every request, except in the description of a service.
    fn check_kept(&self, request: &Request) -> Result<(), Refusal> {
        match request {
            Request::Service(request::Service {
                action: ServiceAction::Create { spec, .. } | ServiceAction::Update(spec),
                ..
            }) => spec.needed_levels().try_for_each(|(level, what)| self.check_level(level, what)),
            _ => Ok(()),
        }
    }

    /// Waits until the node knows every change from before this command, so that the command builds on no old status.
    /// Says why the node's view may be out of date all the same. Only the first call asks.
    pub fn catch_up(&self) -> Option<&str> {
        // An earlier release does not know the request. Any other error meets the command's next request, too.
        self.outdated.get_or_init(|| self.ask(&request::CatchUp {}).ok()?.outdated).as_deref()
    }

    /// Marks a refusal as doubtful, if [`Self::catch_up`] has found the node's view out of date.
    #[must_use]
    pub fn doubted(&self, why: Refusal) -> Refusal {
        match self.outdated.get() {
            Some(Some(outdated)) => why.when_cut_off(outdated),
            _ => why,
        }
    }

    /// [Catches up](Self::catch_up) for a command that computes a change from the status.
    pub fn catch_up_or_fail(&self) -> Result<(), Refusal> {
        self.catch_up().map_or(Ok(()), |why| Err(RefusalKind::NoQuorum.with(why)))
    }

    /// Fails unless all nodes, and so also the asked one, know the feature level.
    pub fn check_level(&self, level: Level, what: &str) -> Result<(), Refusal> {
        self.catch_up();
        Refusal::unless_level(self.partial_status(&[])?.feature_level, level, what)
    }

    /// The status of the whole cluster.
    pub fn status(&self) -> Result<StatusView, Refusal> {
        self.ask(&request::Status {})
    }

    /// A status that has at least these volumes, if they exist. Its health is not to be used.
    pub fn partial_status(&self, volumes: &[&str]) -> Result<StatusView, Refusal> {
        Ok(client::partial_status(&self.socket, volumes, ANSWER_TIMEOUT)?)
    }

    /// The status of one volume.
    pub fn volume(&self, name: &str) -> Result<VolumeView, Refusal> {
        if request::id_in(name).is_some() {
            return Err(Refusal::invalid(format!(
                "this command takes the name of a volume; `blkrepl volume show {name}` tells it"
            )));
        }
        let mut volumes = self.partial_status(&[name])?.volumes;
        if volumes.is_empty() {
            // The refusal names the volumes that exist.
            volumes = self.status()?.volumes;
        }
        volumes
            .iter()
            .find(|volume| volume.name == name)
            .cloned()
            .ok_or_else(|| Refusal::unknown_volume(name, volumes.iter().map(|volume| volume.name.as_str())))
    }

    /// As [`Self::volume`], for a command that passes `text` on only in requests, which also take an id.
    pub fn volume_by_name_or_id(&self, text: &str) -> Result<VolumeView, Refusal> {
        let Some(id) = request::id_in(text) else { return self.volume(text) };
        let found = self.partial_status(&[text])?.volumes.into_iter().find(|it| it.id == id.to_string());
        found.ok_or_else(|| Refusal::unknown_volume_id(id))
    }

    /// The snapshots and bookmarks of a volume.
    pub fn snapshots(&self, volume: &str) -> Result<VolumeSnapshots, Refusal> {
        let mut view = self.ask(&request::SnapshotList { volume: Some(volume.to_owned()) })?;
        view.volumes.pop().ok_or_else(|| Refusal::failed(format!("the node has not listed volume {volume}")))
    }

    /// Repeats a request until all its steps are done, and tells `progress` of each step. Fails if the name `volume`
    /// passes to another volume between two steps.
    pub fn ask_until_done(
        &self,
        request: &Request,
        timeout: Duration,
        volume: Option<&str>,
        progress: &mut dyn FnMut(&Done),
    ) -> Result<Done, Refusal> {
        self.check_kept(request)?;
        let mut pause = STEP_INTERVAL.0;
        let mut first = None;
        let mut reached = (None, None);
        loop {
            let sent = Instant::now();
            let done: Done = client::ask_as(&self.socket, request, timeout).map_err(refusal_of)?;
            if !done.again {
                return Ok(done);
            }
            progress(&done);
            // Back off only while there is no progress: a node with many volumes needs many steps.
            let at = (done.volume, done.epoch);
            // A node that watches a job waits by itself.
            pause = if at == reached && done.job.is_none() {
                (pause * 2).min(STEP_INTERVAL.1)
            } else {
                STEP_INTERVAL.0
            };
            reached = at;
            std::thread::sleep(pause);
            // After a pause, as by Ctrl-Z, the node would take the request for a new command. So ask for the job by its
            // id, which fails if it was cancelled meanwhile.
            if let Some(job) = done.job
                && sent.elapsed() >= LATE_TIMEOUT
            {
                self.ask(&request::JobWatch { job: job.id })?;
            }
            // Fail if the name no longer refers to the same volume: between two steps, another command may give the
            // name to another volume.
            if let Some(name) = volume {
                let now =
                    self.partial_status(&[name])?.volumes.into_iter().find(|volume| volume.name == name);
                let now = now.map(|volume| volume.id);
                if *first.get_or_insert_with(|| now.clone()) != now {
                    let text =
                        format!("volume {name} was renamed or deleted meanwhile; see `blkrepl volume list`");
                    return Err(RefusalKind::NotFound.with(text));
                }
            }
        }
    }
}
