//! `blkrepl mirror join`.

use anyhow::{Context, Result, ensure};
use blkrepl_api::client::ANSWER_TIMEOUT;
use blkrepl_api::mirrors::MirrorView;
use blkrepl_api::snapshots::{PointId, parse_volumes};
use blkrepl_api::{Done, Refusal, RefusalKind, request};
use blkrepl_cluster::fill::Fill;
use blkrepl_host::console;
use blkrepl_host::signals::Interrupt;
use blkrepl_mirror::Token;
use blkrepl_tls::text;
use blkrepl_transfer::{NewVolume, create_volume, retold};
use clap::{Args, ValueHint};

use super::wait::{self, Stand};
use crate::commands::volume::placement::PlacementArgs;
use crate::help::examples;
use crate::run::Invocation;

/// Make this site the standby of a mirror, with the token that `mirror create` has printed.
///
/// The command creates the volumes, with the flags of `volume create`, and returns when the sites have met. The first
/// copy goes on in the background. The volumes admit no client while this site is the standby.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Join, with the token on standard input", "blkrepl mirror join -"),
    ("Start from volumes that were restored from a backup", "blkrepl mirror join - --reuse"),
]))]
pub(crate) struct MirrorJoinArgs {
    /// The token, or - to read it from standard input.
    #[arg(value_hint = ValueHint::Other)]
    token: String,
    /// The names of the volumes here, separated by commas [default: their names at the source].
    #[arg(long = "as", value_name = "NAMES")]
    names: Option<String>,
    /// Take volumes that exist and hold an earlier copy, such as a restored backup. The blocks that differ from the
    /// source's are overwritten, and only these are sent. The present content is kept as a snapshot.
    #[arg(long)]
    reuse: bool,
    #[command(flatten)]
    placement: PlacementArgs,
}

impl MirrorJoinArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        let text = match self.token.as_str() {
            "-" => text::token(&text::read(std::io::stdin()).context("cannot read the token")?),
            token => token.to_owned(),
        };
        // `mirror create --if-missing` prints no token once a site has joined.
        if text.trim().is_empty()
            && self.placement.if_missing
            && !invocation.partial_status(&[])?.mirrors.is_empty()
        {
            let done = Done::of_cluster("there is no token, and a mirror exists already".into());
            return invocation.print(&done, || done.text.clone());
        }
        let token: Token = text.parse().map_err(Refusal::invalid)?;
        let own_names =
            || -> Vec<String> { token.volumes.iter().map(|volume| volume.name.clone()).collect() };
        let volumes = self.names.as_deref().map(parse_volumes).transpose()?.unwrap_or_else(own_names);
        ensure!(
            volumes.len() == token.volumes.len(),
            Refusal::invalid(format!("--as needs a name for each of {}", own_names().join(",")))
        );
        let mut request =
            request::MirrorJoin { token: token.to_string(), volumes, reuse: self.reuse, dry_run: true };
        let is_new = invocation.ask(&request)?.volume.is_none();
        if is_new && !self.reuse {
            self.create_volumes(invocation, &token, &request.volumes)?;
        } else if is_new {
            request.volumes.iter().try_for_each(|volume| self.describe(invocation, volume))?;
        }
        request.dry_run = false;
        let joined = invocation.finish(&request.into(), ANSWER_TIMEOUT, None)?;
        let name = &token.name;
        wait::until(invocation, name, &joined, |view| {
            view.map(meeting).ok_or_else(|| wait::overtaken(name, view))
        })
    }

    /// Gives a volume that exists what the flags ask for.
    fn describe(&self, invocation: &Invocation, volume: &str) -> Result<()> {
        let spec = self.placement.request(volume, 0).whole_spec();
        if !spec.is_empty() {
            invocation.ask(&request::VolumeSet { volume: volume.into(), spec, dry_run: false })?;
        }
        Ok(())
    }

    /// Creates the volumes, except those that an interrupted command has left empty.
    fn create_volumes(&self, invocation: &Invocation, token: &Token, names: &[String]) -> Result<()> {
        let interrupt = Interrupt::default();
        let mut missing = Vec::new();
        for (name, far) in names.iter().zip(&token.volumes) {
            let wanted = self.placement.request(name, far.size);
            let fill = Fill::new(PointId(token.id), String::new());
            let plan = NewVolume::plan(invocation, wanted.clone(), fill, &interrupt);
            let plan = plan.map_err(
                |error| {
                    let exists =
                        error.downcast_ref::<Refusal>().is_some_and(|why| why.kind == RefusalKind::Exists);
                    let advice = if exists {
                        " with --as. If the far site's data is to OVERWRITE these volumes, add --reuse. If these \
                         volumes have the data that counts, type `blkrepl mirror create` here, and join at the far site"
                    } else {
                        ""
                    };
                    retold(&error, |why| why + advice)
                },
            )?;
            missing.extend((!plan.exists()).then_some(wanted));
        }
        missing
            .iter()
            .try_for_each(|wanted| create_volume(invocation, wanted).map(|done| console::err(done.text)))
    }
}

/// Whether the sites have met.
fn meeting(view: &MirrorView) -> Stand {
    let name = &view.name;
    match view.link.node {
        Some(_) if view.is_paused => {
            Stand::Ended(format!("the sites have met; the copy waits for `blkrepl mirror resume {name}`"))
        }
        Some(_) => Stand::Ended(format!(
            "the sites have met; `blkrepl mirror show {name}` shows the copy's progress"
        )),
        None => Stand::Held(format!("the link of mirror {name} is {}", view.link_words())),
    }
}
