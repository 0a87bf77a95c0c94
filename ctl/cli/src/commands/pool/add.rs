//! `blkrepl pool add`.

use std::ffi::OsString;

use blkrepl_api::intent::IntentView;
use blkrepl_api::{Refusal, RefusalKind, request};
use blkrepl_cluster::pools::check_new_pool;
use clap::Args;

use crate::help::examples;
use crate::run::Invocation;

/// Give nodes a directory or an LVM volume group for their replicas.
///
/// From then on, a node makes, extends and removes the files or logical volumes of new replicas itself. It uses its
/// only pool without being told. Existing replicas stay where they are.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Keep new replicas of n1 and n2 in their volume groups vg0", "blkrepl pool add fast --on n1,n2 --lvm vg0"),
    ("Use a thin pool of LVM", "blkrepl pool add thin --on n1,n2 --lvm vg0/thin"),
    ("Use a directory", "blkrepl pool add bulk --on n1 --dir /srv/bulk"),
]))]
pub(crate) struct PoolAddArgs {
    #[command(flatten)]
    request: request::PoolAdd,
    /// Succeed if the nodes have this pool with this storage. The command does so without this option, too.
    #[arg(long = "if-missing")]
    _if_missing: bool,
}

impl PoolAddArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        invocation.change(&self.request).map_err(|error| match error.downcast::<Refusal>() {
            Ok(refusal) => self.with_promised_kind(invocation, refusal).into(),
            Err(other) => other,
        })
    }

    /// Two releases gave a conflict different kinds, and each spelled the nodes' flag in its own way. So the spelling
    /// decides: `invalid` with `--node`, which is also what the node answers, and `exists` or `no_room` with `--on`.
    fn with_promised_kind(&self, invocation: &Invocation, refusal: Refusal) -> Refusal {
        use RefusalKind::{Exists, Invalid, NoRoom};
        if ![Exists, Invalid, NoRoom].contains(&refusal.kind) {
            return refusal;
        }
        let is_former = |word: OsString| word.to_string_lossy().split('=').next() == Some("--node");
        if std::env::args_os().any(is_former) {
            return Invalid.with(refusal.text);
        }
        let conflict = invocation.ask(&request::Intent {}).ok().and_then(|intent| self.conflict(&intent));
        conflict.unwrap_or(refusal.kind).with(refusal.text)
    }

    /// The kind of refusal that the nodes' present pools cause, if any.
    fn conflict(&self, intent: &IntentView) -> Option<RefusalKind> {
        let name = &self.request.pool;
        let backing = self.request.backing().ok()?;
        self.request.nodes.iter().find_map(|node| {
            let pools = intent.pools.iter().filter_map(|(pool, nodes)| Some((pool, nodes.get(node.trim())?)));
            let refused = check_new_pool(node, pools, name, &backing).err()?;
            Some(RefusalKind::from(&refused))
        })
    }
}
