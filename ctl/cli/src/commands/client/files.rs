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
    let path = dir.join(UNFINISHED);
    let shown = dir.display();
    let had_dir = dir.exists();
    let had_mark = path.exists();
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
    let old_cert = fs::read(dir.join(CLIENT_CERT)).ok();
    let files = admin.ask(request).inspect_err(|refusal| {
        let may_exist = matches!(refusal.kind, RefusalKind::Uncertain | RefusalKind::Unreachable);
        if !(may_exist || had_mark) && fs::remove_file(&path).is_ok() && !had_dir {
            let _not_empty = fs::remove_dir(dir);
        }
    })?;
    let written = write(dir, &files, old_cert.as_deref()).and_then(|()| durable::remove(&path));
    written.with_context(|| format!("cannot write to {shown}; fix that, and repeat the command"))?;
    Ok(files.notes)
}

/// Writes a client's files, its key last. `old_cert` is the certificate that `dir` had before the request: a command
/// that waits for its answer may lose its lock, as on NFS.
fn write(dir: &Path, files: &ClientFiles, old_cert: Option<&[u8]>) -> io::Result<()> {
    if fs::read(dir.join(CLIENT_CERT)).ok().as_deref() != old_cert {
        return Err(io::Error::other("another command has written a certificate there in the meantime"));
    }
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_command_that_has_lost_its_lock_replaces_no_newer_key() {
        let dir = tempfile::tempdir().unwrap();
        let files = |text: &str| -> ClientFiles {
            serde_json::from_value(json!({"ca_cert": "ca", "client_cert": text, "client_key": text})).unwrap()
        };
        let key = || fs::read_to_string(dir.path().join(CLIENT_KEY)).unwrap();
        write(dir.path(), &files("quick"), None).unwrap();
        write(dir.path(), &files("late"), None).unwrap_err();
        assert_eq!(key(), "quick");
        write(dir.path(), &files("renewed"), Some(b"quick")).unwrap();
        assert_eq!(key(), "renewed");
    }
}
