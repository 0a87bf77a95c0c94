//! `blkrepl why`.

use blkrepl_api::groups::Groups;
use blkrepl_api::recovery::{self, Recovery};
use blkrepl_api::why::{self, WhyView};
use blkrepl_api::{RefusalKind, request};
use clap::Args;
use serde::Serialize;

use crate::help::examples;
use crate::run::Invocation;

/// Explain a volume or a service, and what a failure would leave of it.
///
/// The command says what is left if a node dies, the data is ruined, or the site is lost.
/// The answer names the newest point to return to, and when that point was last proven. For a volume, it first explains
/// why the volume is served or not, and which nodes may take over.
///
/// The forecast assumes that every service starts, and ignores future resyncs. On a node that is cut off, it may be out
/// of date.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Show a line for each service, and for each other volume", "blkrepl why"),
    ("Explain the state of vol0", "blkrepl why vol0"),
    ("Explain only the role of n2 for vol0", "blkrepl why vol0 n2"),
]))]
pub(crate) struct WhyArgs {
    /// Name of a volume or a service [default: a table of all].
    volume: Option<String>,
    /// Explain only this node [default: all nodes].
    node: Option<String>,
}

/// The result for one name, as `--json` prints it.
#[derive(Serialize)]
struct Explained {
    #[serde(flatten)]
    volume: Option<WhyView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    recovery: Option<Recovery>,
}

impl WhyArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let Some(name) = &self.volume else {
            invocation.catch_up_or_warn();
            let all = Recovery::all(&invocation.status()?);
            return invocation.print(&all, || recovery::list(&all));
        };
        let explained = match invocation.ask(&request::Why { volume: name.clone(), node: self.node.clone() })
        {
            Err(unknown) if unknown.kind == RefusalKind::NotFound && self.node.is_none() => {
                let status = invocation.status()?;
                let bare = status.services.iter().find(|service| service.name == *name);
                let bare =
                    bare.map(|_| format!("service {name} has no volume; see `blkrepl service show {name}`"));
                let recovery = Recovery::of_service(&status, name)
                    .ok_or(bare.map_or(unknown, |text| RefusalKind::NotFound.with(text)))?;
                Explained { volume: None, recovery: Some(recovery) }
            }
            view => {
                let mut view = view?;
                let status = self.node.is_none().then(|| invocation.status()).transpose()?;
                let way = status
                    .as_ref()
                    .and_then(|it| recovery::way_back(it, &Groups::of(it), it.volume(&view.volume)?));
                view.reason.extend(way.map(|way| format!("; {way}")));
                let volume = Some(view);
                Explained { volume, recovery: status.and_then(|status| Recovery::of_volume(&status, name)) }
            }
        };
        let parts =
            explained.volume.iter().map(why::render).chain(explained.recovery.iter().map(Recovery::text));
        invocation.print(&explained, || Vec::from_iter(parts).join("\n"))
    }
}
