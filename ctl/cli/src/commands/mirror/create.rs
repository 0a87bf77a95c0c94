//! `blkrepl mirror create`.

use blkrepl_api::client::ANSWER_TIMEOUT;
use blkrepl_api::mirrors::MirrorInvited;
use blkrepl_api::snapshots::parse_volumes;
use blkrepl_api::time::interval;
use blkrepl_api::{Differences, request};
use blkrepl_host::console;
use clap::{Args, ValueHint};

use super::flags::{PaceArgs, TokenArgs};
use crate::help::examples;
use crate::run::Invocation;

/// Make this site the source of a mirror, and print a token for the far site.
///
/// The volumes stay in use, and their clients never wait for the far site. The far site dials the control ports of the
/// nodes here, unless you give --dial.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    ("Mirror two volumes each minute", "blkrepl mirror create shop --volumes db,wal --every 1m"),
    ("The same from behind NAT", "blkrepl mirror create shop --volumes db,wal --dial far.example.org:7100"),
    ("Mirror whichever volumes a service has", "blkrepl mirror create shop --service shop"),
]))]
pub(crate) struct MirrorCreateArgs {
    /// Name of the new mirror.
    #[arg(value_name = "NAME", value_hint = ValueHint::Other)]
    mirror: String,
    /// The volumes, separated by commas. The far site always has them as of one instant.
    #[arg(long, value_name = "VOLUMES", required_unless_present = "service")]
    volumes: Option<String>,
    /// Mirror the volumes of this service, and follow when they change.
    #[arg(long, value_name = "SERVICE", conflicts_with = "volumes")]
    service: Option<String>,
    /// How often the changes are sent.
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = interval(1))]
    every: u64,
    #[command(flatten)]
    pace: PaceArgs,
    #[command(flatten)]
    token: TokenArgs,
    /// Succeed if the mirror exists and has all that this command names. Once a site has joined, print no token.
    #[arg(long)]
    if_missing: bool,
}

impl MirrorCreateArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        self.token.check()?;
        let request = request::MirrorCreate {
            mirror: self.mirror.clone(),
            volumes: self.volumes.as_deref().map(parse_volumes).transpose()?.unwrap_or_default(),
            service: self.service.clone(),
            every_s: self.every,
            alert_after_s: self.pace.alert_after,
            rate: self.pace.rate,
        };
        let all = if self.if_missing {
            invocation.catch_up_or_fail().and_then(|()| invocation.partial_status(&[]))?.mirrors
        } else {
            Vec::new()
        };
        if let Some(has) = all.iter().find(|mirror| mirror.name == self.mirror) {
            let mut found = Differences::default();
            let seconds = |seconds| format!("{seconds}s");
            let volumes = self.volumes.as_ref().map(|_| &request.volumes);
            found.add("the volumes", &has.volumes, volumes, |names| names.join(","));
            let service = has.service.as_deref().unwrap_or("(none)");
            found.add("--service", service, self.service.as_deref(), |name| name.to_string());
            found.add("--every", has.every_s, Some(request.every_s), seconds);
            found.add("--alert-after", has.alert_after_s, request.alert_after_s, seconds);
            found.add("--rate", has.rate.unwrap_or(0), request.rate, |rate| rate.to_string());
            found.check("mirror", &self.mirror)?;
            console::err(format_args!("mirror {} exists already", self.mirror));
            if !has.far_nodes.is_empty() {
                let none = MirrorInvited {
                    mirror: self.mirror.clone(),
                    token: String::new(),
                    expires_s: 0,
                    note: None,
                };
                return invocation.print(&none, String::new);
            }
        } else {
            console::err(invocation.finish(&request.into(), ANSWER_TIMEOUT, None)?.text);
        }
        self.token.print_token(invocation, &self.mirror, false)
    }
}
