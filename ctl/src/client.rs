//! `blkrepl client`: NBD clients that have a certificate.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use blkrepl_engine::durable;
use blkrepl_engine::tls::{CA_CERT, CLIENT_CERT, CLIENT_KEY};
use clap::{Args, Subcommand};
use serde::Serialize;

use crate::admin::client::{ANSWER_TIMEOUT, ask};
use crate::admin::security::{Access, ClientFiles, NewClient};
use crate::admin::{Refusal, RefusalKind, Request};
use crate::config::check_name;
use crate::process::args::path;

/// `blkrepl client ...`.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Give a client a certificate, in a directory that qemu, libnbd and `blkrepl map` take as it is. One for each
    /// machine.
    Add(AddArgs),
    /// List clients, and the volumes that they may use.
    List,
    /// Shut a client out. Its connections are closed.
    Remove {
        /// Name of the client.
        client: String,
    },
}

/// `blkrepl client add`.
#[derive(Debug, Args)]
pub struct AddArgs {
    /// Name of the client.
    client: String,
    /// A volume that it may use; may be repeated.
    #[arg(long, value_delimiter = ',', required_unless_present = "replace")]
    volume: Vec<String>,
    /// It may only read these volumes.
    #[arg(long, requires = "volume")]
    read_only: bool,
    /// The directory to write [default: ./CLIENT].
    #[arg(long, value_parser = path())]
    dir: Option<PathBuf>,
    /// How long the certificate is valid, such as 90d [default: until the client is removed].
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    valid: Option<Duration>,
    /// Give an existing client a new key. The old one is shut out at once. Without --valid, the new certificate ends
    /// when the old one would have.
    #[arg(long)]
    replace: bool,
}

/// What `client add` did.
#[derive(Debug, Serialize)]
pub struct Added {
    /// Name of the client.
    pub client: String,
    /// Its directory.
    pub dir: PathBuf,
    /// For people.
    pub text: String,
}

/// Has a client added, and writes its directory.
///
/// # Errors
/// The node refuses, or the directory cannot be written.
pub fn add(admin: &Path, args: &AddArgs) -> anyhow::Result<Added> {
    let name = &args.client;
    check_name(name).map_err(|why| RefusalKind::Invalid.with(why))?;
    let dir = std::path::absolute(args.dir.as_deref().unwrap_or(Path::new(name)))?;
    let shown = dir.display();
    if !args.replace && [CA_CERT, CLIENT_CERT, CLIENT_KEY].iter().any(|file| dir.join(file).exists()) {
        let text = format!("{shown} holds certificates already; choose another directory with --dir");
        return Err(RefusalKind::Exists.with(text).into());
    }
    // Before the cluster changes.
    let is_new = !dir.exists();
    let writable = fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir);
    let writable = writable.and_then(|()| tempfile::tempfile_in(&dir));
    writable.with_context(|| format!("cannot write to {shown}; choose another directory with --dir"))?;
    let access = if args.read_only { Access::ReadOnly } else { Access::ReadWrite };
    let request = Request::ClientAdd(NewClient {
        client: name.clone(),
        volumes: args.volume.iter().map(|volume| (volume.trim().to_owned(), access)).collect(),
        valid_s: args.valid.map(|time| time.as_secs()),
        replace: args.replace,
    });
    let files: ClientFiles =
        ask(admin, &request, ANSWER_TIMEOUT).map_err(Refusal::from).inspect_err(|_| {
            if is_new {
                let _not_empty = fs::remove_dir(&dir);
            }
        })?;
    durable::replace(&dir.join(CA_CERT), files.ca_cert.as_bytes())
        .and_then(|()| durable::replace(&dir.join(CLIENT_CERT), files.client_cert.as_bytes()))
        .and_then(|()| durable::replace_private(&dir.join(CLIENT_KEY), files.client_key.as_bytes()))
        .with_context(|| {
            format!("cannot write to {shown}; mend that, and repeat the command with --replace")
        })?;
    let volume = args.volume.first().map_or("VOLUME", String::as_str);
    let text = format!(
        "wrote {shown}; move it to the machine of {name}, and to no other. There:\n  \
         blkrepl map {volume} --node NODE --tls-certificates DIR\n  \
         nbdinfo 'nbds://NODE/{volume}?tls-certificates=DIR'"
    );
    Ok(Added { client: name.clone(), dir, text })
}
