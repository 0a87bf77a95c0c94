//! Shares the process's limit of open files between the node's own connections, its replicas and its clients. Replicas
//! and clients are refused before they can take the files that the node needs to stay in its cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::ensure;
use blkrepl_core::types::Geometry;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Files that are never given to replicas or clients: connections of other nodes and operators (128 each, and 128
/// handshakes), those to up to 63 other nodes (4 each), and the node's own files.
pub(crate) const DESCRIPTORS_KEPT: u64 = 768;
/// The limit that `blkrepl.service` sets. It is enough for the most replicas and the default number of clients.
const LIMIT_ADVISED: u64 = 131_072;

/// Raises the soft limit to the hard limit.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum })
    {
        tracing::debug!("the limit of open files stays at {:?}: {error}", limit.current);
    }
}

fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// The highest descriptor number that a client's connection may have.
pub fn highest_for_clients() -> i32 {
    i32::try_from(for_clients(limit())).unwrap_or(i32::MAX)
}

/// Clients leave an eighth free, for the sessions that the replicas open when another node returns.
fn for_clients(limit: u64) -> u64 {
    for_replicas(limit).min(limit - limit / 8)
}

fn for_replicas(limit: u64) -> u64 {
    limit - DESCRIPTORS_KEPT.min(limit / 2)
}

/// The files of one replica: data, metadata and checksums, the same for its snapshot space, and a session to each other
/// replica.
pub fn of_replica(geometry: &Geometry, replicas: usize, has_checksums: bool) -> u64 {
    (2 + u64::from(has_checksums)) * (1 + u64::from(geometry.store().is_some()))
        + replicas.saturating_sub(1) as u64
}

/// Counts the open replicas and their files.
#[derive(Default)]
pub struct Descriptors {
    replicas: AtomicU64,
    files: AtomicU64,
}

/// The share of one open replica.
pub struct Share(Arc<Descriptors>, u64);

impl Drop for Share {
    fn drop(&mut self) {
        self.0.replicas.fetch_sub(1, Ordering::Relaxed);
        self.0.files.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Descriptors {
    /// The files of all open replicas.
    pub fn taken(&self) -> u64 {
        self.files.load(Ordering::Relaxed)
    }

    /// Fails unless a new replica with so many files leaves room for a client of each replica. This is stricter than
    /// [`Self::take`], so that a replica that was created can be opened again.
    pub fn check_new(&self, files: u64) -> anyhow::Result<()> {
        self.check_new_within(files, limit())
    }

    fn check_new_within(&self, files: u64, limit: u64) -> anyhow::Result<()> {
        self.check(files + self.replicas.load(Ordering::Relaxed) + 1, for_clients(limit), limit)
    }

    /// Counts a replica that is about to be opened, if its files fit.
    pub fn take(self: &Arc<Self>, files: u64) -> anyhow::Result<Share> {
        self.take_within(files, limit())
    }

    fn take_within(self: &Arc<Self>, files: u64, limit: u64) -> anyhow::Result<Share> {
        self.check(files, for_replicas(limit), limit)?;
        self.replicas.fetch_add(1, Ordering::Relaxed);
        self.files.fetch_add(files, Ordering::Relaxed);
        Ok(Share(Arc::clone(self), files))
    }

    fn check(&self, more: u64, room: u64, limit: u64) -> anyhow::Result<()> {
        let replicas = self.replicas.load(Ordering::Relaxed);
        let advised = LIMIT_ADVISED.max(limit.saturating_mul(2));
        ensure!(
            self.taken() + more <= room,
            "the node's limit of {limit} open files is too low for more than its {replicas} replicas; start the node \
             with LimitNOFILE={advised}, or after `ulimit -n {advised}`"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_cluster::state::VOLUMES_MAX;

    use super::*;

    /// Creates replicas with so many files until one is refused, up to the most that a cluster has.
    fn fill(files: u64, limit: u64) -> (Arc<Descriptors>, Vec<Share>) {
        let all = Arc::<Descriptors>::default();
        let create =
            |_| all.check_new_within(files, limit).ok().map(|()| all.take_within(files, limit).unwrap());
        let shares = (0..VOLUMES_MAX).map_while(create).collect();
        (all, shares)
    }

    #[test]
    fn a_new_replica_is_refused_sooner_than_one_that_exists() {
        let (all, mut shares) = fill(3, 1024);
        assert_eq!(shares.len(), 128);
        let why = all.check_new_within(3, 1024).unwrap_err().to_string();
        assert!(why.contains("1024 open files") && why.contains("its 128 replicas"), "{why}");
        shares.extend(std::iter::from_fn(|| all.take_within(3, 1024).ok()));
        assert_eq!(all.taken(), 510);
        shares.clear();
        assert_eq!((all.taken(), all.check_new_within(3, 1024).is_ok()), (0, true));
    }

    #[test]
    fn the_advised_limit_is_enough_for_everything() {
        let (all, shares) = fill(6 + 7, LIMIT_ADVISED);
        assert_eq!(shares.len(), VOLUMES_MAX);
        assert!(
            all.taken() + blkrepl_nbd::CONNECTIONS_MAX as u64 + DESCRIPTORS_KEPT
                <= for_clients(LIMIT_ADVISED)
        );
    }
}
