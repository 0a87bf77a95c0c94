//! `blkrepl mirror verify`: asks for a comparison, and watches it. The sites go on without the command.

use blkrepl_api::comparison::{ComparisonState, ComparisonView};
use blkrepl_api::request;
use clap::Args;

use super::wait::{self, Stand};
use crate::help::examples;
use crate::run::Invocation;

/// Compare the volumes of the two sites, and heal either site from the other. Type it at either site.
///
/// Each site reads all blocks, and only their hashes cross the link. Clients and passes go on meanwhile. A block that
/// fails its checksum at one site is healed from the other without --repair. The exit code is 1 if a flaw remains.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Compare the sites", "blkrepl mirror verify shop"),
    ("Make the standby equal to the source", "blkrepl mirror verify shop --repair"),
]))]
pub(crate) struct MirrorVerifyArgs {
    /// Name of the mirror.
    mirror: String,
    /// Where both sites can read a block and differ, overwrite the standby's block with the source's.
    #[arg(long)]
    repair: bool,
    /// Do not wait for the result. `mirror show` has it.
    #[arg(long)]
    no_wait: bool,
    /// Stop the comparison that is running.
    #[arg(long, conflicts_with_all = ["repair", "no_wait"])]
    stop: bool,
}

impl MirrorVerifyArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let name = &self.mirror;
        let request = request::MirrorVerify { mirror: name.clone(), repair: self.repair, stop: self.stop };
        if self.stop || self.no_wait {
            return invocation.change(&request);
        }
        invocation.ask(&request)?;
        let ended = wait::poll(invocation, name, |view| {
            let mirror = view.ok_or_else(|| wait::overtaken(name, view))?;
            Ok(match (mirror.comparison.clone().filter(|last| !last.is_running()), mirror.obstacle()) {
                (Some(ended), _) => Stand::Ended(ended),
                (None, Some((_, why))) => {
                    Stand::Held(format!("the comparison of mirror {name} has not ended: {why}"))
                }
                (None, None) => Stand::Going,
            })
        })?;
        let printed = invocation.print(&ended, || ended.text(name));
        failure(&ended, name).map_or(printed, |why| Err(anyhow::Error::msg(why)))
    }
}

/// Why the exit code is 1, and the next step.
fn failure(ended: &ComparisonView, name: &str) -> Option<String> {
    let differs = ended.advice(name).map(|advice| format!("the sites differ; {advice}"));
    let unreadable = (ended.unreadable_bytes > 0).then(|| {
        "the source has blocks that the standby cannot heal; see `blkrepl health` at the source".to_owned()
    });
    let stopped = (ended.state == ComparisonState::Stopped).then(|| "the comparison was stopped".to_owned());
    differs.or(unreadable).or(stopped)
}
