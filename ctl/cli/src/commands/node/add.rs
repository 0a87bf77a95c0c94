//! `blkrepl node add`.

use std::path::PathBuf;

use blkrepl_api::jobs::JobState;
use blkrepl_api::{Differences, Invited, NodeKind, Refusal, RefusalKind, request, word};
use blkrepl_cluster::Duty;
use blkrepl_host::args::path;
use blkrepl_host::console;
use clap::Args;

use crate::commands::key::read_public;
use crate::help::examples;
use crate::run::Invocation;

/// Invite a new node, and print the token with which it joins.
///
/// Give the token to `blkrepl join` on the new machine. It works once. Keep it secret, in a file too (`umask 077`).
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Invite the data node n4, and save its token", "blkrepl node add n4 > n4.token"),
    ("Invite a witness, with a token that is valid for a day", "blkrepl node add n5 --witness --valid 1d"),
]))]
pub(crate) struct NodeAddArgs {
    #[command(flatten)]
    request: request::NodeAdd,
    /// Admit only the machine with this public key, which `blkrepl node key` prints. The token is then no secret.
    #[arg(long, value_name = "FILE", value_parser = path())]
    public_key: Option<PathBuf>,
    /// Succeed, and print no token, if the cluster has this node already.
    #[arg(long)]
    if_missing: bool,
}

impl NodeAddArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let found = self.if_missing.then(|| self.existing(invocation)).transpose()?.flatten();
        let public_key = self.public_key.as_deref().map(read_public).transpose()?;
        let request = request::NodeAdd { public_key, ..self.request.clone() };
        let invited = found.map_or_else(|| invocation.ask(&request), Ok)?;
        invocation.print(&invited, || invited.token.clone())
    }

    /// The answer for a node that has joined. Fails if it is of another kind.
    fn existing(&self, invocation: &Invocation) -> Result<Option<Invited>, Refusal> {
        let request::NodeAdd { node: name, witness, vote_only, valid_s: _, public_key: _ } = &self.request;
        invocation.catch_up_or_fail()?;
        let status = invocation.partial_status(&[])?;
        let Some(node) = status.nodes.iter().find(|node| node.name == *name) else { return Ok(None) };
        // A node of an earlier release has no jobs.
        let is_removed = invocation.ask(&request::Jobs {}).unwrap_or_default().iter().any(|job| {
            job.node.as_ref() == Some(name)
                && matches!(job.state, JobState::Running | JobState::Stuck)
                && job.removes_node
        });
        if is_removed || node.duty == Some(Duty::Leaving) {
            return Err(RefusalKind::InUse.with(format!(
                "node {name} exists, but is leaving the cluster; see `blkrepl job list`. To keep it, type \
                 `blkrepl node undrain {name}`"
            )));
        }
        let mut found = Differences::default();
        let kind = if *witness || *vote_only { NodeKind::Witness } else { NodeKind::Data };
        found.add("the kind", node.kind, Some(kind), word);
        found.add("--vote-only", node.vote_only, Some(*vote_only), |is| is.to_string());
        found.check("node", name)?;
        console::err(format_args!("node {name} exists already"));
        Ok(Some(Invited { node: name.clone(), id: node.id, token: String::new(), expires_s: 0 }))
    }
}
