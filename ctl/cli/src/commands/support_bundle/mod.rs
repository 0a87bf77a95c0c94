//! `blkrepl support-bundle` (docs/how-to/troubleshooting.md#support-bundle).
//!
//! Every part is gathered on its own, and a part that fails is listed as missing, because a bundle is wanted most when
//! things are broken. `cluster` asks the node, `machine` and `log` read this machine, `secrets` removes what may be
//! secret, and `archive` writes the file.

mod archive;
mod cluster;
mod log;
mod machine;
mod secrets;

use std::path::{Path, PathBuf};

use anyhow::Context;
use blkrepl_api::RefusalKind;
use blkrepl_api::events::wall_ms;
use blkrepl_api::verify::date;
use blkrepl_host::args::{local_path, path};
use blkrepl_host::config::CONFIG_DEFAULT;
use clap::Args;
use serde::Serialize;

use crate::help::examples;
use crate::run::Invocation;
use archive::{Bundle, Missing};

/// Collect what is needed to examine a problem in one archive, without secrets.
///
/// The archive has the state and the events of the whole cluster, and the config, log and hardware of this machine. It
/// has no keys, passwords or data of volumes, and neither the commands of services nor their output. The command also
/// works while the node is down, and lists what is missing.
///
/// The exit code is 0 even if parts are missing.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Write an archive into the current directory", "blkrepl support-bundle"),
]))]
pub(crate) struct SupportBundleArgs {
    /// The archive to write [default: ./blkrepl-support-HOST-TIME.tar.gz].
    #[arg(long, short, value_name = "FILE", value_parser = local_path())]
    output: Option<PathBuf>,
    /// Config file of this machine's node [default: the one that the node runs with, else /etc/blkrepl/node.toml].
    #[arg(long, value_name = "FILE", value_parser = path())]
    config: Option<PathBuf>,
    /// The file that gets the node's log, if it does not run under systemd [default: the journal].
    #[arg(long, value_name = "FILE", value_parser = path())]
    log: Option<PathBuf>,
}

/// `support-bundle --json`.
#[derive(Serialize)]
struct Written<'a> {
    file: &'a Path,
    missing: &'a [Missing],
}

impl SupportBundleArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let host = rustix::system::uname().nodename().to_string_lossy().replace('/', "_");
        let name = format!("blkrepl-support-{host}-{}", date(wall_ms() / 1000).replace(['-', ':'], ""));
        let file =
            std::path::absolute(self.output.clone().unwrap_or_else(|| format!("{name}.tar.gz").into()))?;
        let cannot = || format!("cannot write {}; name another file with --output", file.display());
        if file.symlink_metadata().is_ok() {
            return Err(RefusalKind::Exists
                .with(format!("{} exists; name another file", file.display()))
                .into());
        }
        // Only its owner may read this file. It gets its name once it is complete.
        let draft = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(&file)).with_context(cannot)?;

        let mut bundle = Bundle::default();
        let running_with = cluster::gather(&mut bundle, &invocation.socket, self.config.as_deref());
        let config = self.config.clone().or(running_with).unwrap_or_else(|| CONFIG_DEFAULT.into());
        bundle.try_add("node.toml", machine::config(&config));
        bundle.try_add("log.txt", log::recent(self.log.as_deref()));
        machine::gather(&mut bundle);

        let missing = bundle.write(&name, draft.as_file()).with_context(cannot)?;
        draft.persist_noclobber(&file).map_err(|failed| failed.error).with_context(cannot)?;
        invocation.print(&Written { file: &file, missing: &missing }, || {
            let lines: String = missing.iter().map(|missing| format!("{missing}\n")).collect();
            format!("{lines}wrote {}; it shows names and addresses, so look through it first", file.display())
        })
    }
}
