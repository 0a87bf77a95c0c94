//! `blkrepl snapshot create`.

use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use blkrepl_api::client::ANSWER_TIMEOUT;
use blkrepl_api::snapshots::{PointId, PointKind, PointName, check_one_instant, dated_name, parse_volumes};
use blkrepl_api::{Differences, Done, Refusal, RefusalKind, render, request, word};
use blkrepl_host::random::random_id;
use blkrepl_transfer::done_with;
use clap::Args;
use serde::Serialize;

use crate::help::examples;
use crate::run::Invocation;

/// How often a name from the date is tried. Another point may have been made in the same second.
const DATED_TRIES_MAX: usize = 5;

/// Take a snapshot of a volume, or of several volumes at one instant.
///
/// The volumes may be in use. A snapshot holds what a volume would hold after a power cut. The first snapshot of a
/// volume reserves snapshot space beside each replica. If that space is full and cannot grow, the oldest snapshot is
/// evicted.
///
/// A name has up to 64 letters, digits, `-`, `_` and `.`, and begins with a letter or digit. If only the command
/// `snapshot.after` fails, the snapshot stays and the exit code is 1.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Take a snapshot of vol0", "blkrepl snapshot create vol0@before-upgrade"),
    ("Take one that is named after the date and time", "blkrepl snapshot create vol0"),
    ("Take a snapshot of two volumes at one instant", "blkrepl snapshot create vol0,data@monday"),
    ("Only track which blocks change from now on", "blkrepl snapshot create vol0@mark --bookmark"),
]))]
pub(crate) struct SnapshotCreateArgs {
    /// The volumes, separated by commas, and the name of the snapshot [default name: the time in UTC].
    #[arg(value_name = "VOLUMES[@NAME]")]
    point: Wanted,
    /// Make a bookmark. It keeps no content, and serves as the start of an incremental backup.
    #[arg(long)]
    bookmark: bool,
    /// Freeze the file systems or the guest of the volumes' service meanwhile, between the service's commands
    /// `snapshot.before` and `snapshot.after`.
    #[arg(long)]
    freeze: bool,
    /// Pin the snapshot, as `snapshot pin` does.
    #[arg(long, conflicts_with = "bookmark")]
    pin: bool,
    /// Succeed, and change nothing, if the volumes have a snapshot of this name and of one instant.
    #[arg(long)]
    if_missing: bool,
}

/// A new point, with or without a name.
#[derive(Clone, Debug)]
struct Wanted {
    volumes: Vec<String>,
    name: Option<String>,
}

impl FromStr for Wanted {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        if text.contains('@') {
            return text.parse().map(|PointName { volumes, name }| Self { volumes, name: Some(name) });
        }
        Ok(Self { volumes: parse_volumes(text)?, name: None })
    }
}

/// The result, as `--json` prints it.
#[derive(Serialize)]
struct Created {
    #[serde(flatten)]
    done: Done,
    name: String,
    id: PointId,
}

impl SnapshotCreateArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        if self.if_missing && self.point.name.is_none() {
            return Err(Refusal::invalid("--if-missing needs the snapshot's name, as in VOLUME@NAME").into());
        }
        let is_taken = |error: &anyhow::Error| {
            error.downcast_ref::<Refusal>().is_some_and(|refusal| refusal.kind == RefusalKind::Exists)
        };
        let mut created = self.create(invocation);
        for _ in 1..DATED_TRIES_MAX {
            if self.point.name.is_some() || !created.as_ref().is_err_and(is_taken) {
                break;
            }
            std::thread::sleep(Duration::from_secs(1));
            created = self.create(invocation);
        }
        let created = match (created, &self.point.name) {
            (Err(error), Some(name)) if self.if_missing && is_taken(&error) => {
                self.existing(invocation, name)?
            }
            (created, _) => created?,
        };
        invocation.print(&created, || render::done(&created.done))
    }

    /// The answer for a point that all volumes have. Fails if it differs.
    fn existing(&self, invocation: &Invocation, name: &str) -> Result<Created, Refusal> {
        let all = self
            .point
            .volumes
            .iter()
            .map(|volume| invocation.snapshots(volume))
            .collect::<Result<Vec<_>, _>>()?;
        let points = all.iter().map(|has| Ok((has.volume.as_str(), has.point(name)?)));
        let points = points.collect::<Result<Vec<_>, Refusal>>()?;
        check_one_instant(&points)?;
        let mut found = Differences::default();
        let (volume, point) = points[0];
        found.add(
            "the kind",
            point.kind,
            Some(if self.bookmark { PointKind::Bookmark } else { PointKind::Snapshot }),
            word,
        );
        found.add("--pin", point.is_pinned, self.pin.then_some(true), |is| is.to_string());
        found.check(&word(point.kind), name)?;
        let text = format!("{}@{name} exists already", self.point.volumes.join(","));
        Ok(Created { done: done_with(&invocation.volume(volume)?, text), name: name.into(), id: point.id })
    }

    fn create(&self, invocation: &Invocation) -> anyhow::Result<Created> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let name = self.point.name.clone().unwrap_or_else(|| dated_name(now));
        let id = PointId(random_id()?);
        let request = request::SnapshotCreate {
            volumes: self.point.volumes.clone(),
            name: name.clone(),
            bookmark: self.bookmark,
            freeze: self.freeze,
            pin: self.pin,
            id: Some(id),
            ..Default::default()
        };
        let done = invocation.finish(&request.into(), ANSWER_TIMEOUT, None)?;
        Ok(Created { done, name, id })
    }
}
