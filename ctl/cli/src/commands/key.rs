//! `blkrepl client key` and `blkrepl node key`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use blkrepl_api::Refusal;
use blkrepl_host::args::path;
use blkrepl_storage::durable;
use blkrepl_tls::{Key, PublicKey, text};
use clap::Args;
use serde_json::json;

use crate::run::Invocation;

/// Make a private key on this machine, and print its public key.
///
/// With --public-key, the cluster then admits this machine, and no secret travels. An existing key stays.
#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// The file of the private key.
    #[arg(value_parser = path())]
    file: PathBuf,
}

impl KeyArgs {
    pub(crate) fn run(&self, invocation: &Invocation) -> Result<()> {
        let file = std::path::absolute(&self.file)?;
        if !file.try_exists()? {
            let pem = Key::new()?.to_pem();
            let made = file.parent().map_or(Ok(()), durable::create_dir_all);
            made.and_then(|()| durable::replace_private(&file, pem.as_bytes()))
                .with_context(|| format!("cannot write {}", file.display()))?;
        }
        let pem = read(&file)?.public_pem();
        // No node would take the public key of another kind.
        PublicKey::from_pem(&pem).map_err(|_| {
            Refusal::invalid(format!(
                "{} is no key of ECDSA P-256; name a new file, and this command makes one",
                file.display()
            ))
        })?;
        invocation.print(&json!({"public_key": pem}), || pem.clone())
    }
}

pub(crate) fn read(file: &Path) -> Result<Key> {
    Key::from_pem(&text_of(file)?)
        .map_err(|why| Refusal::invalid(format!("{}: {why}", file.display())).into())
}

/// Reads a public key in PEM form.
pub(crate) fn read_public(file: &Path) -> Result<String> {
    let pem = text_of(file)?;
    let shown = file.display();
    ensure!(
        !pem.contains("PRIVATE KEY"),
        Refusal::invalid(format!(
            "{shown} is a private key; `blkrepl client key {shown}` prints its public key"
        ))
    );
    PublicKey::from_pem(&pem).map_err(|why| Refusal::invalid(format!("{shown}: {why}")))?;
    Ok(pem)
}

/// The text of a file, or for `-` of standard input.
fn text_of(file: &Path) -> Result<String> {
    let text = text::read_file(if file == "-" { Path::new("/dev/stdin") } else { file });
    text.with_context(|| format!("cannot read the key {}", file.display()))
}
