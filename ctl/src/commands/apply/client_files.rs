//! Adds a client and writes its files, in a way that can be repeated.

use std::fs;
use std::path::Path;

use anyhow::Context;
use blkrepl_api::client::{ANSWER_TIMEOUT, ask};
use blkrepl_api::request::ClientAdd;
use blkrepl_api::{Refusal, RefusalKind};
use blkrepl_tls::CLIENT_KEY;

use crate::commands::client::add;

/// This file lies in a client's directory until the key is written. The cluster keeps no copy of a client's key, so a
/// client whose key never reached the disk needs a new one.
const UNFINISHED: &str = "unfinished";

/// True if an earlier run has ended before it wrote the key to `dir`.
pub(super) fn is_unfinished(dir: &Path) -> bool {
    dir.join(UNFINISHED).exists() && !dir.join(CLIENT_KEY).exists()
}

/// Adds a client, and writes its files to `dir`.
pub(super) fn add(admin: &Path, request: &ClientAdd, dir: &Path) -> anyhow::Result<String> {
    let (mark, shown) = (dir.join(UNFINISHED), dir.display());
    add::make_dir(dir)
        .and_then(|()| fs::write(&mark, ""))
        .with_context(|| format!("cannot write to {shown}; name another directory with --client-dir"))?;
    let files = ask(admin, request, ANSWER_TIMEOUT).map_err(Refusal::from).inspect_err(|refusal| {
        if !request.replace && refusal.kind != RefusalKind::Uncertain {
            let _stays = fs::remove_file(&mark).and_then(|()| fs::remove_dir(dir));
        }
    })?;
    add::write(dir, &files)
        .and_then(|()| blkrepl_storage::durable::remove(&mark))
        .with_context(|| format!("cannot write to {shown}"))?;
    Ok(format!("wrote {shown}; move it to the machine of {}, and to no other", request.client))
}
