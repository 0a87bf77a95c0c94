//! Mirrors between two clusters of real processes.

mod choices;
mod disaster;
mod life;
mod link;
mod manual;
mod restore;
mod rot;
mod switch;
mod volumes;

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, ensure};
use blkrepl_tests::bits::Random;
use blkrepl_tests::claims::free_ports;
use blkrepl_tests::cluster::SYNC_LIMIT;
use blkrepl_tests::depth;
use blkrepl_tests::fleet::{Fleet, with_fleet};
use blkrepl_tests::proxy::{Blow, Condition, Proxy, Traffic};
use blkrepl_tests::sites::{CONTROL_PORT, Site, VOLUMES};
use blkrepl_tests::wait::wait_for;

const MIB: usize = 1 << 20;
const BLOCK: usize = 4096;

/// Runs `body` with two sites, of which the first has the volumes, each with `size` bytes.
fn with_sites(name: &str, [near, far]: [Site; 2], size: usize, body: impl FnOnce(&mut Fleet) -> Result<()>) {
    with_fleet(name, |fleet| {
        near.found(fleet)?;
        far.found(fleet)?;
        near.create_volumes(fleet, size as u64)?;
        body(fleet)
    });
}

/// What the volumes must hold.
#[derive(Clone)]
struct Model {
    content: [Vec<u8>; 2],
    draws: u64,
}

impl Model {
    fn blank(size: usize) -> Self {
        Self { content: [vec![0; size], vec![0; size]], draws: depth::seed() << 32 }
    }

    fn random(&mut self) -> Random {
        self.draws += 1;
        Random::new(self.draws)
    }

    /// Writes noise to these pieces of each volume, which are given by offset and length.
    fn write(&mut self, fleet: &Fleet, site: Site, pieces: &[(usize, usize)]) -> Result<()> {
        let mut random = self.random();
        for (volume, content) in VOLUMES.iter().zip(&mut self.content) {
            let mut client = site.connect(fleet, volume)?;
            for &(at, len) in pieces {
                content[at..at + len].copy_from_slice(&random.bytes(len));
                client.write(at as u64, &content[at..at + len])?;
            }
            client.flush()?;
        }
        Ok(())
    }

    /// Overwrites the first `len` bytes of each volume.
    fn fill(&mut self, fleet: &Fleet, site: Site, len: usize) -> Result<()> {
        self.write(fleet, site, &Vec::from_iter((0..len).step_by(MIB).map(|at| (at, MIB))))
    }

    /// Overwrites `count` scattered blocks of each volume. Returns the bytes of all.
    fn touch(&mut self, fleet: &Fleet, site: Site, count: usize) -> Result<u64> {
        let mut random = self.random();
        let stride = self.content[0].len() / BLOCK / count;
        let pieces = (0..count).map(|n| ((n * stride + random.below(stride as u64) as usize) * BLOCK, BLOCK));
        self.write(fleet, site, &Vec::from_iter(pieces))?;
        Ok((VOLUMES.len() * count * BLOCK) as u64)
    }

    /// Checks the exports that are named like the volumes with a `suffix`, such as `@monday`.
    fn check(&self, fleet: &Fleet, site: Site, suffix: &str) -> Result<()> {
        for (volume, content) in VOLUMES.iter().zip(&self.content) {
            let mut client = site.connect(fleet, &format!("{volume}{suffix}"))?;
            ensure!(client.size() == content.len() as u64, "{volume}{suffix} has {} bytes", client.size());
            for (at, wanted) in (0..).step_by(MIB).zip(content.chunks(MIB)) {
                ensure!(
                    client.read(at, wanted.len() as u32)? == wanted,
                    "{volume}{suffix} differs after {at}"
                );
            }
        }
        Ok(())
    }

    /// Checks the standby's present recovery point.
    fn check_recovery(&self, fleet: &Fleet, standby: Site) -> Result<()> {
        standby.must(fleet, "snapshot create db,wal@look")?;
        self.check(fleet, standby, "@look")?;
        standby.must(fleet, "snapshot delete db,wal@look --yes").map(drop)
    }

    /// Waits for a recovery point that has all writes, and checks it.
    fn check_arrives(&self, fleet: &Fleet, standby: Site) -> Result<()> {
        standby.wait_caught_up(fleet)?;
        self.check_recovery(fleet, standby)
    }
}

/// A port forward to the first node of a site, which can be slow or cut.
struct Gate(Proxy);

impl Gate {
    fn to(fleet: &Fleet, site: Site) -> Result<Self> {
        let at = SocketAddr::from((Ipv4Addr::LOCALHOST, free_ports::<1>()?[0]));
        let to = SocketAddr::new(fleet.address(site.0[0]).parse()?, CONTROL_PORT);
        Proxy::start("gate", Traffic::Control, at, to, depth::seed()).map(Self)
    }

    fn cut(&self) {
        self.0.set(Condition { refused: true, ..Condition::black_hole() });
        self.0.strike(Blow::Reset);
    }

    fn open(&self, condition: Condition) {
        self.0.set(condition);
    }
}

/// Waits until health reports a finding of this kind, or none if `is_wanted` is false.
fn wait_finding(fleet: &Fleet, site: Site, kind: &str, is_wanted: bool) -> Result<()> {
    wait_for(&format!("{kind} to be {is_wanted}"), SYNC_LIMIT, || {
        let health: serde_json::Value = serde_json::from_str(&site.ask(fleet, "health --json")?.stdout)?;
        let has = health["findings"].as_array().into_iter().flatten().any(|finding| finding["kind"] == kind);
        ensure!(has == is_wanted, "{health}");
        Ok(())
    })
}
