//! Adds a client and writes its files, in a way that can be repeated.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, ensure};
use blkrepl_api::request::ClientAdd;
use blkrepl_api::security::ClientFiles;
use blkrepl_api::{Admin, RefusalKind, remote};
use blkrepl_storage::durable;
use blkrepl_tls::{CA_CERT, CLIENT_CERT, CLIENT_KEY};

/// This file lies in a client's directory until the key is written, and the running command locks it. The cluster keeps
/// no copy of a client's key, so a client whose key never reached the disk needs a new one.
const UNFINISHED: &str = "unfinished";

/// The new client whose command has ended before it wrote the key to `dir`.
pub(crate) fn unfinished(dir: &Path) -> Option<String> {
    let mark = File::open(dir.join(UNFINISHED)).ok()?;
    mark.try_lock().ok().filter(|()| !dir.join(CLIENT_KEY).exists())?;
    io::read_to_string(mark).ok()
}

/// True if `dir` has a file that [`issue`] would replace.
pub(crate) fn holds_certificates(dir: &Path) -> bool {
    [CA_CERT, CLIENT_CERT, CLIENT_KEY].iter().any(|file| dir.join(file).exists())
}

/// Sends the request, and writes the client's files to `dir`, which the option `flag` has named. `is_new`: the cluster
/// does not have the client. Returns the node's notes for the operator.
pub(crate) fn issue(
    admin: &Admin,
    request: &ClientAdd,
    is_new: bool,
    dir: &Path,
    flag: &str,
) -> anyhow::Result<Vec<String>> {
    let (path, shown) = (dir.join(UNFINISHED), dir.display());
    let (had_dir, had_mark) = (dir.exists(), path.exists());
    let unwritable = || format!("cannot write to {shown}; name another directory with {flag}");
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    let mut mark =
        made.and_then(|()| File::options().create(true).append(true).open(&path)).with_context(unwritable)?;
    let is_taken = matches!(mark.try_lock(), Err(fs::TryLockError::WouldBlock));
    ensure!(
        !is_taken,
        RefusalKind::InUse.with(format!("another command writes to {shown}; wait for its end"))
    );
    if is_new {
        mark.set_len(0).and_then(|()| mark.write_all(request.client.as_bytes())).with_context(unwritable)?;
    }
    let files = admin.ask(request).inspect_err(|refusal| {
        let may_exist = matches!(refusal.kind, RefusalKind::Uncertain | RefusalKind::Unreachable);
        if !(may_exist || had_mark) && fs::remove_file(&path).is_ok() && !had_dir {
            let _not_empty = fs::remove_dir(dir);
        }
    })?;
    let written = write(dir, &files).and_then(|()| durable::remove(&path));
    written.with_context(|| format!("cannot write to {shown}; fix that, and repeat the command"))?;
    Ok(files.notes)
}

/// Writes a client's files, its key last.
fn write(dir: &Path, files: &ClientFiles) -> io::Result<()> {
    if !files.nodes.is_empty() {
        durable::replace(&dir.join(remote::NODES_FILE), remote::lines(&files.nodes).as_bytes())?;
    }
    durable::replace(&dir.join(CA_CERT), files.ca_cert.as_bytes())?;
    durable::replace(&dir.join(CLIENT_CERT), files.client_cert.as_bytes())?;
    if files.client_key.is_empty() {
        return Ok(());
    }
    durable::replace_private(&dir.join(CLIENT_KEY), files.client_key.as_bytes())
}
