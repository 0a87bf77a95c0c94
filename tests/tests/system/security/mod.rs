//! Only authorized nodes, clients and users get in. All others are refused, logged and counted.

mod change_over;
mod clients;
mod issuers;
mod local_users;
mod nodes;
mod revocations;
mod rights;

use std::path::Path;

use anyhow::{Context, Result, ensure};
use blkrepl_tests::cluster::FAILOVER_LIMIT;
use blkrepl_tests::status::Status;
use blkrepl_tests::wait::wait_for;
use blkrepl_tls::{Authority, CA_KEY, Key};
use serde_json::Value;

/// What `status` says of a node.
fn node<'a>(status: &'a Status, name: &str) -> Result<&'a Value> {
    status.nodes.iter().find(|node| node["name"] == name).with_context(|| format!("no node {name}"))
}

/// A node that turns others away.
struct Doorman<'a> {
    name: &'a str,
    status: &'a dyn Fn() -> Result<Status>,
    log: &'a dyn Fn() -> String,
}

impl Doorman<'_> {
    fn count(&self, reason: &str) -> Result<u64> {
        Ok(node(&(self.status)()?, self.name)?["refusals"][reason].as_u64().unwrap_or(0))
    }

    /// Runs `attempt`, which checks that it gets nothing. The node has to count and log it under `reason`.
    fn refuses(&self, reason: &str, attempt: impl FnOnce() -> Result<()>) -> Result<()> {
        let before = self.count(reason)?;
        attempt().with_context(|| format!("what is to be refused as {reason}"))?;
        wait_for("the refusal to be counted", FAILOVER_LIMIT, || {
            ensure!(
                self.count(reason)? > before,
                "no {reason} in {}",
                node(&(self.status)()?, self.name)?["refusals"]
            );
            Ok(())
        })?;
        ensure!((self.log)().contains(&format!("reason=\"{reason}\"")), "{reason} is not logged");
        Ok(())
    }
}

fn key(node_dir: &Path, file: &str) -> Result<Key> {
    Ok(Key::from_pem(&std::fs::read_to_string(node_dir.join("tls").join(file))?)?)
}

/// The authority, as every node has it that does more than vote.
fn authority(node_dir: &Path) -> Result<Authority> {
    Ok(Authority::new(key(node_dir, CA_KEY)?)?)
}

/// The first record of a client that knows nothing newer than TLS 1.2.
fn hello_of_tls_1_2() -> Vec<u8> {
    // Groups, point formats, signature algorithms.
    let extensions = [0, 10, 0, 4, 0, 2, 0, 23, 0, 11, 0, 2, 1, 0, 0, 13, 0, 4, 0, 2, 4, 3];
    // No session, ECDHE-ECDSA-AES128-GCM-SHA256, no compression.
    let hello = [&[3, 3][..], &[7; 32], &[0, 0, 2, 0xc0, 0x2b, 1, 0, 0, 22], &extensions].concat();
    let len = hello.len() as u8;
    [&[22, 3, 1, 0, len + 4, 1, 0, 0, len][..], &hello].concat()
}
