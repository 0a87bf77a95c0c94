//! The flags that several commands of `mirror` have, and the printing of a token.

use blkrepl_api::size::parse_rate;
use blkrepl_api::time::{interval, seconds, span, with_unit};
use blkrepl_api::{Refusal, request};
use blkrepl_cluster::mirrors::{Dials, FarSite};
use blkrepl_host::config::address::Address;
use blkrepl_host::console;
use clap::Args;

use crate::run::Invocation;

/// The seconds of a year.
const YEAR: u64 = 366 * 24 * 3600;

#[derive(Debug, Args)]
pub(super) struct PaceArgs {
    /// The age of the far site's copy above which the mirror counts as behind, such as 10m [default: three times
    /// --every, and at least 10m].
    #[arg(long, value_name = "TIME", value_parser = interval(2))]
    pub(super) alert_after: Option<u64>,
    /// The most that is sent in a second, such as 20MB or 100Mbit, or `none` [default: none].
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    pub(super) rate: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct TokenArgs {
    /// Where the far site reaches the control port of a node here, if not at the node's own address. May be repeated.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', conflicts_with = "dial")]
    address: Vec<Address>,
    /// Let this site dial, because it is behind NAT: the control port of a node at the far site. May be repeated.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    dial: Vec<Address>,
    /// How long the token is valid.
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_valid)]
    valid: u64,
}

/// `--valid 30M` is refused here too, because a client's certificate may last 30 months.
fn parse_valid(text: &str) -> Result<u64, Refusal> {
    with_unit(text)?;
    seconds(1..=YEAR)(text)
}

pub(super) fn texts(addresses: &[Address]) -> Vec<String> {
    addresses.iter().map(|address| address.as_str().to_owned()).collect()
}

impl TokenArgs {
    /// Fails if the node would refuse the token for its addresses.
    pub(super) fn check(&self) -> Result<(), Refusal> {
        let dials = Dials::At([texts(&self.address), texts(&self.dial)].concat());
        Ok(FarSite { nodes: Vec::new(), dials, pairing: None }.check()?)
    }

    /// Has the node make a token. Only the token goes to standard output, so that a script can take it.
    pub(super) fn print_token(
        &self,
        invocation: &Invocation,
        mirror: &str,
        replace: bool,
    ) -> anyhow::Result<()> {
        let addresses = texts(&self.address);
        let dial = texts(&self.dial);
        let invited = invocation.ask(&request::MirrorToken {
            mirror: mirror.into(),
            addresses,
            dial,
            valid_s: self.valid,
            replace,
        })?;
        if !invocation.json {
            invited.note.iter().for_each(|note| console::err(format_args!("{note}.")));
            console::err(format_args!(
                "At the far site, type `blkrepl mirror join TOKEN` with this token. It is a secret, works once, and \
                 expires in {}:",
                span(invited.expires_s)
            ));
        }
        invocation.print(&invited, || invited.token.clone())
    }
}
