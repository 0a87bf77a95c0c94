//! Creates a volume and fills it, so that no half-filled volume ever has the wanted name.
//!
//! The volume is created under its name, because its files and its section of node.toml are named after that. While it
//! is filled, it is called `NAME.unfinished-ID`, where ID stands for the content. So `volume list` shows what a killed
//! command has left, no client finds it by accident, and a repeated command knows that it may go on.

use std::time::{Duration, Instant};

use anyhow::Result;
use blkrepl_api::client::{ANSWER_TIMEOUT, time_to_create};
use blkrepl_api::snapshots::PointId;
use blkrepl_api::{Done, Refusal, RefusalKind, VolumeView, request};
use blkrepl_host::config::check_name;
use blkrepl_host::signals::Interrupt;

use super::link::{Link, Role};
use super::{POLL_INTERVAL, VolumeWriter, go_on, points_of, retold, wait_unused};
use crate::run::Invocation;

const UNFINISHED: &str = ".unfinished-";
/// This many bytes of a name, [`UNFINISHED`] and eight digits make the longest name that a volume can have.
const STEM_LEN_MAX: usize = 44;
/// How long the asked node may take to learn of a new name.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an attachment may stay on record after a failover.
const FAILOVER_LEAVE_TIMEOUT: Duration = Duration::from_secs(90);

/// Creates a volume, and waits until it is served.
pub(crate) fn create_volume(invocation: &Invocation, request: &request::VolumeCreate) -> Result<Done> {
    // The extra time counts twice: the node first creates the metadata, and then opens it.
    invocation.finish(&request.clone().into(), ANSWER_TIMEOUT + time_to_create(request.size) * 2, None)
}

/// A volume that is to be created with content.
pub(crate) struct NewVolume<'a> {
    invocation: &'a Invocation,
    interrupt: &'a Interrupt,
    request: request::VolumeCreate,
    working_name: String,
    found: Found,
}

/// What an earlier run of the command has left.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Found {
    Nothing,
    /// A volume with the wanted name and size, which has no data and no points.
    Blank,
    /// The volume under its working name.
    Unfinished,
}

impl<'a> NewVolume<'a> {
    /// Checks that the name can be had, and changes nothing. `content` is the id of the point that the volume will
    /// hold.
    pub(crate) fn plan(
        invocation: &'a Invocation,
        request: request::VolumeCreate,
        content: PointId,
        interrupt: &'a Interrupt,
    ) -> Result<Self> {
        let name = request.volume.clone();
        check_name(&name).map_err(Refusal::invalid)?;
        let prefix = format!("{}{UNFINISHED}", &name[..name.len().min(STEM_LEN_MAX)]);
        // The name counts, too, because two long names may have one prefix.
        let tag = name.bytes().fold(content.0 as u32, |tag, byte| tag.rotate_left(5) ^ u32::from(byte));
        let working_name = format!("{prefix}{tag:08x}");
        let mut new = Self { invocation, interrupt, request, working_name, found: Found::Nothing };
        invocation.catch_up();
        for volume in invocation.status()?.volumes {
            let other = &volume.name;
            let text = if *other == name {
                if new.found == Found::Nothing && new.is_unused(&volume)? {
                    new.found = Found::Blank;
                    continue;
                }
                format!("a volume named '{name}' exists; choose another name")
            } else if !other.starts_with(&prefix) {
                continue;
            } else if *other == new.working_name
                && volume.size == new.request.size
                && new.found == Found::Nothing
            {
                new.found = Found::Unfinished;
                continue;
            } else {
                format!(
                    "another command fills {name} under the name {other}. If that command has ended, remove what it \
                     has left with `blkrepl volume delete {other}`"
                )
            };
            return Err(RefusalKind::Exists.with(text).into());
        }
        Ok(new)
    }

    /// Whether [`Self::fill`] will write to a volume that exists already.
    pub(crate) fn exists(&self) -> bool {
        self.found != Found::Nothing
    }

    /// Creates the volume, and lets `content` write all of it, also its zeroes. Then calls `complete` with the working
    /// name, and gives the volume its name. If `content` fails, a volume that this call has created is deleted.
    pub(crate) fn fill(
        self,
        content: impl FnOnce(&mut VolumeWriter<'_>) -> Result<()>,
        complete: impl FnOnce(&str) -> Result<()>,
    ) -> Result<Done> {
        let (name, working) = (&self.request.volume, &self.working_name);
        let text = match self.found {
            Found::Nothing => create_volume(self.invocation, &self.request)?.text,
            Found::Blank => format!("volume {name} existed already, and held no data"),
            Found::Unfinished => format!("volume {name} was unfinished, and is whole now"),
        };
        if self.found != Found::Unfinished {
            let empty = |why| format!("{why}. Volume {name} exists, but is still empty; repeat the command");
            self.rename(name, working).map_err(|error| retold(&error, empty))?;
        }
        if let Err(error) = self.write(content) {
            if !self.exists() && self.delete().is_ok() {
                return Err(retold(&error, |why| format!("{why}. Volume {name} was not created")));
            }
            return Err(self.unfinished(&error));
        }
        let named =
            complete(working).and_then(|()| self.outwait_writer()).and_then(|()| self.rename(working, name));
        Ok(Done { text, ..named.map_err(|error| self.unfinished(&error))? })
    }

    fn write(&self, content: impl FnOnce(&mut VolumeWriter<'_>) -> Result<()>) -> Result<()> {
        // A volume on a disk begins with whatever the disk held.
        let is_blank = self.is_blank(&self.working_name)?;
        let mut writer = VolumeWriter::open(self.invocation, &self.working_name, self.interrupt)?;
        if is_blank {
            writer.assume_blank();
        }
        content(&mut writer)?;
        writer.flush()?;
        go_on(self.interrupt)
    }

    /// If the primary has died just after the writer left, the new primary keeps the writer's attachment for a minute.
    /// So the writer comes back, and leaves again.
    fn outwait_writer(&self) -> Result<()> {
        let begun = Instant::now();
        while wait_unused(self.invocation, &self.working_name, &Interrupt::default()).is_err() {
            go_on(self.interrupt)?;
            if begun.elapsed() > FAILOVER_LEAVE_TIMEOUT || self.invocation.volume(&self.working_name).is_err()
            {
                break;
            }
            let _ends_by_itself =
                VolumeWriter::open(self.invocation, &self.working_name, self.interrupt).map(drop);
        }
        Ok(())
    }

    /// Deletes the volume as soon as the attachment of this command's writer has ended.
    fn delete(&self) -> Result<Done> {
        let volume = self.working_name.clone();
        wait_unused(self.invocation, &volume, &Interrupt::default())?;
        Ok(self.invocation.ask(&request::VolumeDelete { volume, lost: false, dry_run: false })?)
    }

    /// Renames the volume, and waits until the asked node knows the new name.
    fn rename(&self, from: &str, to: &str) -> Result<Done> {
        wait_unused(self.invocation, from, &Interrupt::default())?;
        let done = self.invocation.ask(&request::VolumeRename { volume: from.into(), to: to.into() })?;
        let begun = Instant::now();
        while self.invocation.volume(to).is_err() && begun.elapsed() < CATCH_UP_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(done)
    }

    fn is_unused(&self, volume: &VolumeView) -> Result<bool> {
        Ok(volume.size == self.request.size
            && volume.serving
            && volume.attached.is_none()
            && points_of(self.invocation, &volume.name)?.points.is_empty()
            && self.is_blank(&volume.name)?)
    }

    /// Whether the primary reports the whole volume as a hole.
    fn is_blank(&self, volume: &str) -> Result<bool> {
        let mut link = Link::new(self.invocation, volume, Role::reader(None, None), self.interrupt)?;
        let mut at = 0;
        while at < self.request.size {
            let status = link.with(|connection| connection.client.block_status(at))?;
            if status.iter().any(|run| !run.zero) {
                break;
            }
            at += status.iter().map(|run| run.len).sum::<u64>();
        }
        link.close();
        Ok(at >= self.request.size)
    }

    fn unfinished(&self, error: &anyhow::Error) -> anyhow::Error {
        let (name, working) = (&self.request.volume, &self.working_name);
        if self.invocation.volume(name).is_ok() && self.invocation.volume(working).is_err() {
            return retold(error, |why| format!("{why}. Another command has made volume {name} meanwhile"));
        }
        retold(error, |why| {
            format!(
                "{why}. Volume {name} is not finished, and has the name {working}. Repeat the command to finish it, or \
                 remove it with `blkrepl volume delete {working}`"
            )
        })
    }
}
