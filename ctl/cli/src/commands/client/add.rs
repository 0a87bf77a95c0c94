//! `blkrepl client add`.

use std::path::{Path, PathBuf};

use blkrepl_api::request::{ClientAdd, Clients};
use blkrepl_api::security::{Access, ClientRole, parse_role};
use blkrepl_api::time::{parse_period, span};
use blkrepl_api::{Differences, Refusal, RefusalKind, word};
use blkrepl_cluster::Level;
use blkrepl_host::args::{local_path, path};
use blkrepl_host::config::check_name;
use blkrepl_tls::{CLIENT_CERT, PublicKey};
use clap::{Args, ValueHint};
use serde::Serialize;

use super::files;
use crate::commands::key::read_public;
use crate::help::examples;
use crate::run::Invocation;

/// Issue a certificate with which a machine may use volumes, or send commands.
///
/// The command writes a directory that qemu, libnbd and `blkrepl map` can use directly. Add one client for each
/// machine.
#[derive(Debug, Args)]
#[command(after_help = examples(&[
    (
        "Let the machine web1 use vol0; this writes the directory web1",
        "blkrepl client add web1 --volume vol0",
    ),
    (
        "Let the machine backup read vol0 for 90 days",
        "blkrepl client add backup --volume vol0 --read-only --valid 90d",
    ),
]))]
pub(crate) struct ClientAddArgs {
    /// Name of the client.
    #[arg(value_hint = ValueHint::Other)]
    client: String,
    /// A volume that the client may use; may be repeated [default: only those of `volume grant`].
    #[arg(long, value_delimiter = ',')]
    volume: Vec<String>,
    /// Give the client read-only access to these volumes.
    #[arg(long, requires = "volume")]
    read_only: bool,
    /// Let the client send commands: viewer, host, provisioner or operator (docs/reference/roles.md).
    #[arg(long, value_parser = parse_role, value_hint = ValueHint::Other)]
    role: Option<ClientRole>,
    /// Certify the public key that `blkrepl client key` has printed. The directory then holds no secret.
    #[arg(long, value_name = "FILE", value_parser = path())]
    public_key: Option<PathBuf>,
    /// The directory to write [default: ./CLIENT].
    #[arg(long, value_parser = local_path())]
    dir: Option<PathBuf>,
    /// How long the certificate is valid, such as 90d [default: until the client is removed].
    #[arg(long, value_name = "TIME", value_parser = parse_period)]
    valid: Option<u64>,
    /// Give an existing client a new key. The old key stops working at once. Without --valid, the new certificate
    /// expires when the old one would have.
    #[arg(long)]
    replace: bool,
    /// Succeed, and write nothing, if the client exists and may use these volumes.
    #[arg(long, conflicts_with = "replace")]
    if_missing: bool,
}

impl ClientAddArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> anyhow::Result<()> {
        let added = add(invocation, self)?;
        invocation.print(&added, || added.text.clone())
    }
}

/// `client add --json`.
#[derive(Debug, Serialize)]
struct Added {
    client: String,
    dir: PathBuf,
    text: String,
}

/// Asks the node to add a client, and writes the client's certificate directory.
fn add(invocation: &Invocation, args: &ClientAddArgs) -> anyhow::Result<Added> {
    let name = &args.client;
    check_name(name).map_err(Refusal::invalid)?;
    let dir = std::path::absolute(args.dir.as_deref().unwrap_or(Path::new(name)))?;
    let shown = dir.display();
    let access = if args.read_only { Access::ReadOnly } else { Access::ReadWrite };
    if args.if_missing {
        invocation.catch_up_or_fail()?;
    } else {
        invocation.catch_up();
    }
    let old = invocation.ask(&Clients {})?.into_iter().find(|client| client.name == *name);
    if args.replace && args.valid.is_none() && old.as_ref().is_some_and(|old| old.certificate_ends.is_some())
    {
        invocation.check_level(Level::REJOINING, "keep the end of a certificate without --valid")?;
    }
    let public_key = args.public_key.as_deref().map(read_public).transpose()?;
    let key =
        public_key.as_deref().map(PublicKey::from_pem).transpose()?.map(|key| key.fingerprint().to_string());
    let was_cut_short = files::unfinished(&dir).as_ref() == Some(name);
    if let Some(client) = old.as_ref()
        && (args.if_missing || was_cut_short && !args.replace)
    {
        let mut found = Differences::default();
        for volume in args.volume.iter().map(|volume| volume.trim()) {
            let text = |access: Option<&Access>| access.map_or("none".into(), word);
            found.add(
                &format!("for {volume} the access"),
                client.volumes.get(volume),
                Some(Some(&access)),
                text,
            );
        }
        let text = |ends: bool| if ends { "with an end" } else { "without an end" }.into();
        found.add("a certificate", client.certificate_ends.is_some(), Some(args.valid.is_some()), text);
        found.add("the role", client.role, args.role.map(Some), |role| role.map_or("none".into(), word));
        found.add("the key", &client.key, key.as_ref(), String::clone);
        found.check("client", name)?;
        if !was_cut_short {
            let text = format!(
                "client {name} exists already; if its files are lost, use --replace in place of --if-missing"
            );
            return Ok(Added { client: name.clone(), dir, text });
        }
    }
    let replace = args.replace || was_cut_short && old.is_some();
    let is_taken = match &key {
        Some(key) => dir.join(CLIENT_CERT).exists() && old.as_ref().is_none_or(|old| old.key != *key),
        None => files::holds_certificates(&dir),
    };
    if !replace && is_taken {
        let text = format!("{shown} holds certificates already; choose another directory with --dir");
        return Err(RefusalKind::Exists.with(text).into());
    }
    let volumes = args.volume.iter().map(|volume| (volume.trim().to_owned(), access)).collect();
    let role = args.role.or(old.as_ref().and_then(|old| old.role));
    let request = ClientAdd { client: name.clone(), volumes, valid_s: args.valid, replace, role, public_key };
    let mut notes = files::issue(invocation, &request, old.is_none(), &dir, "--dir")?;
    let volume = args.volume.first().map_or("VOLUME", String::as_str);
    let there = match role {
        Some(ClientRole::Host) => "blkrepl client heartbeat --admin DIR".into(),
        Some(_) => "blkrepl status --admin DIR".into(),
        None => format!(
            "blkrepl map {volume} --node NODE --tls-certificates DIR\n  \
             nbdinfo 'nbds://NODE/{volume}?tls-certificates=DIR'"
        ),
    };
    let how = if key.is_some() { "beside its client-key.pem" } else { "and to no other" };
    let text = format!("wrote {shown}; move it to the machine of {name}, {how}. There:\n  {there}");
    notes.extend(args.valid.map(|seconds| format!("The certificate is valid for {}.", span(seconds))));
    Ok(Added { client: name.clone(), dir, text: [vec![text], notes].concat().join("\n") })
}
