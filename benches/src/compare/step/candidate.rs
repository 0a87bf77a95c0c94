//! A server that `step` measures: its connections, and the threads that carry its data.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use blkrepl_nbd::proto::{self, RequestHeader, SIMPLE_REPLY_LEN};
use blkrepl_nbd::{ClientOptions, NbdUri, connect_raw};
use blkrepl_tests::cluster::{START_LIMIT, SYNC_LIMIT};
use blkrepl_tests::proc::run_ok;
use blkrepl_tests::wait::wait_for;
use blkrepl_tests::{Cluster, ClusterOptions};

use crate::compare::jobs::NamedJob;
use crate::compare::own::{PRIMARY, start_floor};
use crate::compare::subject::Subject;
use crate::compare::{CompareOptions, Transport, fill};

/// Bytes of all volumes of a candidate together.
const SIZE: u64 = 32 << 20;
/// How the names of the event loops begin: today, in the second release, and in the floor.
const LOOPS: [&str; 3] = ["blkrepl-reactor", "vol-", "floor"];
/// The same for the kernel's workers, which inherit their place from the loop that starts them.
const WORKERS: [&str; 1] = ["iou-wrk"];

pub(super) struct Candidate {
    pub(super) name: String,
    /// One for each volume.
    connections: Vec<File>,
    size: u64,
    requests: u64,
    subject: Subject,
}

/// Binds a thread to the first processor, at real-time priority.
pub(super) fn pin(thread: u32) -> Result<()> {
    run_ok("taskset", &["-p", "1", &thread.to_string()], START_LIMIT)?;
    run_ok("chrt", &["--fifo", "-p", "1", &thread.to_string()], START_LIMIT).map(drop)
}

impl Candidate {
    pub(super) fn cluster(
        name: &str,
        dir: &Path,
        program: &Path,
        volumes: u8,
        checksums: bool,
    ) -> Result<Self> {
        let size = (SIZE / u64::from(volumes)).next_multiple_of(1 << 20);
        let plain = ClusterOptions::plain(size, 2).long_lease();
        let mut cluster =
            Cluster::prepare(ClusterOptions { create_volume: false, base: Some(dir.into()), ..plain })?;
        cluster.nodes()?.iter().for_each(|node| cluster.install(&node.name, Some(program)));
        cluster.start_all()?;
        cluster.wait_formed()?;
        wait_for("the change-over to TLS", START_LIMIT, || cluster.cli(PRIMARY, &["secure"])?.ok())?;
        let knows_checksums =
            cluster.cli(PRIMARY, &["volume", "create", "--help"])?.stdout.contains("--checksums");
        let mut uris = Vec::new();
        for export in (0..volumes).map(|number| format!("v{number}")) {
            let mut create = format!("volume create {export} --size {size} --replicas n1,n2");
            if knows_checksums {
                create += if checksums { " --checksums on" } else { " --checksums off" };
            }
            wait_for("a volume", START_LIMIT, || {
                cluster.cli(PRIMARY, &Vec::from_iter(create.split(' ')))?.ok()
            })?;
            cluster.wait_volumes_in_sync(PRIMARY, &[&export], SYNC_LIMIT)?;
            uris.push(NbdUri { export, ..cluster.node(PRIMARY)?.unix()?.parse()? });
        }
        let pids = vec![cluster.process(PRIMARY)?, cluster.process("n2")?];
        let subject = Subject {
            pids,
            cluster: Some(cluster),
            ..Subject::ready("blkrepl", uris[0].clone(), Vec::new())?
        };
        Self::connect(name, subject, &uris, size)
    }

    pub(super) fn duty_floor(dir: &Path) -> Result<Self> {
        let rounds = 0;
        let time = Duration::ZERO;
        let size = SIZE;
        let fresh = false;
        let transport = Transport::Unix;
        let options = CompareOptions {
            rounds,
            time,
            only: Default::default(),
            places: Default::default(),
            size,
            fresh,
            transport,
            json: Default::default(),
            against: Default::default(),
            sums_cache: Default::default(),
        };
        let subject = start_floor("floor-duty", dir, &options)?;
        let uris = [subject.uri.clone()];
        Self::connect("duty floor", subject, &uris, size)
    }

    fn connect(name: &str, subject: Subject, uris: &[NbdUri], size: u64) -> Result<Self> {
        let connect = |uri| {
            fill(uri, size)?;
            let (socket, _) = connect_raw(uri, ClientOptions::default())?;
            rustix::io::ioctl_fionbio(&socket, false)?;
            Ok(File::from(socket))
        };
        let connections = uris.iter().map(connect).collect::<Result<_>>()?;
        Ok(Self { name: name.into(), connections, size, requests: 0, subject })
    }

    /// The threads whose names begin in one of these ways.
    fn threads(&self, names: &[&str]) -> impl Iterator<Item = u32> {
        let all =
            self.subject.pids.iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task"))).flatten();
        all.flatten().filter_map(move |entry| {
            let name = fs::read_to_string(entry.path().join("comm")).ok()?;
            names
                .iter()
                .any(|begin| name.starts_with(begin))
                .then(|| entry.file_name().to_str()?.parse().ok())?
        })
    }

    pub(super) fn pin(&self) -> Result<()> {
        // A worker may have ended meanwhile.
        self.threads(&WORKERS).for_each(|thread| _ = pin(thread));
        self.threads(&LOOPS).try_for_each(pin)
    }

    /// The nanoseconds for which each data thread has run.
    pub(super) fn run_times(&self) -> BTreeMap<u32, u64> {
        let time = |thread| {
            fs::read_to_string(format!("/proc/{thread}/schedstat")).ok()?.split(' ').next()?.parse().ok()
        };
        self.threads(&LOOPS)
            .chain(self.threads(&WORKERS))
            .filter_map(|thread| Some((thread, time(thread)?)))
            .collect()
    }

    /// Makes the next request go to the place of the last one.
    pub(super) fn step_back(&mut self) {
        self.requests -= 1;
    }

    /// Sends as many requests as the job has in flight, to scattered places, and awaits all answers.
    pub(super) fn batch(&mut self, NamedJob { job, depth, .. }: &NamedJob) -> Result<()> {
        let len = job.block_size;
        let used = self.connections.len().min(*depth);
        let (command, sent, received) = if job.writes() {
            (proto::NBD_CMD_WRITE, len as usize, 0)
        } else {
            (proto::NBD_CMD_READ, 0, len as usize)
        };
        let flags = if job.fua { proto::NBD_CMD_FLAG_FUA } else { 0 };
        let content = vec![self.requests as u8 | 1; sent];
        let share = |number: usize| (depth - number).div_ceil(used);
        for (number, connection) in self.connections[..used].iter_mut().enumerate() {
            let mut bytes = Vec::with_capacity(share(number) * (proto::REQUEST_LEN + sent));
            for _ in 0..share(number) {
                self.requests += 1;
                let offset =
                    self.requests.wrapping_mul(2_654_435_761) % (self.size / u64::from(len)) * u64::from(len);
                bytes.extend_from_slice(
                    &RequestHeader { flags, command, handle: self.requests, offset, len }.encode(),
                );
                bytes.extend_from_slice(&content);
            }
            connection.write_all(&bytes)?;
        }
        for (number, connection) in self.connections[..used].iter_mut().enumerate() {
            let mut answers = vec![0; share(number) * (SIMPLE_REPLY_LEN + received)];
            connection.read_exact(&mut answers)?;
            for head in answers.chunks(SIMPLE_REPLY_LEN + received).filter_map(<[u8]>::first_chunk) {
                ensure!(
                    matches!(proto::decode_simple_reply(head), Ok((None, _))),
                    "{} has failed a request",
                    self.name
                );
            }
        }
        Ok(())
    }
}
