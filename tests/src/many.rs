//! Hundreds of volumes on the nodes n1 and n2: creates them, and waits for all of them at once.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use crate::Cluster;
use crate::status::VolumeStatus;
use crate::wait::wait_for;

/// How many `volume create` commands run at the same time.
pub const CREATORS: usize = 4;

/// The name of a volume.
#[must_use]
pub fn name(number: usize) -> String {
    format!("v{number:04}")
}

impl Cluster {
    /// Creates the volumes with these numbers, with n1 as their primary and one command for each.
    ///
    /// # Errors
    /// If a command fails. None is repeated.
    pub fn create_many(&self, numbers: Range<usize>, size: u64) -> Result<()> {
        self.create_many_on(numbers, size, |_| "n1,n2".into())
    }

    /// As [`Self::create_many`], on the nodes that `replicas` lists for each number.
    ///
    /// # Errors
    /// If a command fails. None is repeated.
    pub fn create_many_on(
        &self,
        numbers: Range<usize>,
        size: u64,
        replicas: impl Fn(usize) -> String + Sync,
    ) -> Result<()> {
        let size = size.to_string();
        let create = |number| {
            let args = ["volume", "create", &name(number), "--size", &size, "--replicas", &replicas(number)];
            self.cli("n1", &args)?.ok().map(drop)
        };
        std::thread::scope(|scope| {
            let share = |at| numbers.clone().skip(at).step_by(CREATORS);
            let creators =
                (0..CREATORS).map(share).map(|mut share| scope.spawn(move || share.try_for_each(create)));
            let creators: Vec<_> = creators.collect();
            creators
                .into_iter()
                .try_for_each(|creator| creator.join().map_err(|_| anyhow!("a creator panicked"))?)
        })
    }

    /// Waits until `node` shows `count` volumes, and serves all of them itself.
    ///
    /// # Errors
    /// After `limit`.
    pub fn wait_all_served_by(&self, node: &str, count: usize, limit: Duration) -> Result<()> {
        self.wait_all(node, count, limit, |volume| {
            ensure!(volume.primary.as_deref() == Some(node), "{} is on {:?}", volume.name, volume.primary);
            Ok(())
        })
    }

    /// Waits until `node` shows `count` volumes that are served, and whose replicas are all in sync.
    ///
    /// # Errors
    /// After `limit`.
    pub fn wait_all_in_sync(&self, node: &str, count: usize, limit: Duration) -> Result<()> {
        self.wait_all(node, count, limit, VolumeStatus::all_in_sync)
    }

    fn wait_all(
        &self,
        node: &str,
        count: usize,
        limit: Duration,
        check: impl Fn(&VolumeStatus) -> Result<()>,
    ) -> Result<()> {
        wait_for(&format!("{count} volumes"), limit, || {
            let volumes = self.status_of(node)?.volumes;
            ensure!(volumes.len() == count, "{node} shows {} volumes", volumes.len());
            volumes.iter().try_for_each(|volume| {
                ensure!(volume.more.get("serving") == Some(&true.into()), "{} is not served", volume.name);
                check(volume)
            })
        })
    }
}
