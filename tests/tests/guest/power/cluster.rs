//! Two machines under qemu, each a data node with a kernel of its own: what a cut of power does to the page cache, the
//! file system's journal and the disk's cache happens to them for real.
//!
//! They reach each other and the witness, which runs on this machine, over its loopback.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use blkrepl_tests::binary::blkrepl;
use blkrepl_tests::claims::free_ports;
use blkrepl_tests::cluster::{COMMAND_LIMIT, scratch_dir};
use blkrepl_tests::disk::Disk;
use blkrepl_tests::plan::{self, NodePlan};
use blkrepl_tests::proc::{self, Finished, Proc, run_ok};
use blkrepl_tests::report::{human, measured};
use blkrepl_tests::status::{Status, VolumeStatus};
use blkrepl_tests::verify::connect_any;
use blkrepl_tests::vm::{
    BOOT_LIMIT, DiskKind, Drive, GUEST_ADDRESS, HOST_ADDRESS, Job, Kind, Vm, VmOptions, text_of,
};
use blkrepl_tests::wait::wait_for;
use tempfile::TempDir;

/// Longest time until all replicas are in sync.
pub(super) const SYNC_LIMIT: Duration = Duration::from_secs(180);
const STEP_LIMIT: Duration = Duration::from_secs(60);
/// Disk of a node's own state.
const STATE_LEN: u64 = 96 << 20;
/// Lease of the cluster, which also scales Raft's timeouts. On a busy host, a guest with an emulated processor needs
/// 150 ms for one flush, and may not answer for seconds. With the default timeouts, no election and no resync ends.
const LEASE_MS: u64 = 6000;
/// The volume's peer timeout, for the same reason.
const PEER_TIMEOUT: &str = "8s";
/// What a machine does after each boot. Its node keeps everything on the first of its further disks.
const SERVE: &str = "set -e
exec >/dev/vm-log 2>&1
mkdir -p /n
mount /dev/vdb /n
modprobe virtio_net
ip address add $address/24 dev eth0
ip link set eth0 up
[ -e /n/control.redb ] || blkrepl init --config /host/node.toml
exec blkrepl serve --config /host/node.toml";
/// No node outlives this.
const SERVE_LIMIT: Duration = Duration::from_secs(3600);

/// One machine.
struct Guest {
    plan: NodePlan,
    vm: Vm,
    /// The command that runs the node, while the machine is on.
    node: Option<Job>,
}

impl Guest {
    /// One that is off.
    fn new(plan: NodePlan, config: &str, size: u64, seed: u64) -> Result<Self> {
        let ports = vec![plan.control, plan.peer, plan.nbd];
        let mut options = VmOptions { memory_mib: 320, cpus: 1, ports, ..VmOptions::new(Kind::Qemu) }
            .disk(STATE_LEN, DiskKind::Volatile { seed: seed ^ plan.id });
        if plan.data_path.is_some() {
            options = options.disk(size, DiskKind::Volatile { seed: seed ^ plan.id ^ 0x100 });
        }
        let guest = Self { plan, vm: Vm::new(options)?, node: None };
        let state = guest.disks().next().context("no disk")?.image().as_os_str();
        // ext4's superblock spans two sectors, and is checked before the journal is replayed. With checksums, a cut
        // that keeps only one of these sectors would leave a file system that cannot be mounted.
        run_ok("mkfs.ext4", &["-qFO^metadata_csum".as_ref(), state], STEP_LIMIT)?;
        guest.vm.put_program(blkrepl()?)?;
        fs::write(guest.vm.share().join("node.toml"), config)?;
        Ok(guest)
    }

    fn disks(&self) -> impl Iterator<Item = &Disk> {
        self.vm.drives().iter().filter_map(|drive| match drive {
            Drive::Volatile(disk) => Some(disk),
            Drive::File(_) => None,
        })
    }

    fn boot(&mut self) -> Result<()> {
        self.vm.boot()?;
        self.node = Some(self.vm.start(&format!("address={GUEST_ADDRESS}\n{SERVE}"), SERVE_LIMIT)?);
        Ok(())
    }

    /// Fails if the machine is on, and its node has ended.
    fn check_node_runs(&self) -> Result<()> {
        let ended = self.node.as_ref().map(|node| self.vm.finished(node)).transpose()?.flatten();
        ended.map_or(Ok(()), |node| bail!("{} has ended with exit code {}", self.plan.name, node.code()))
    }

    /// The last line of its kernel's console, and the last line of its node's log.
    fn last_words(&self) -> String {
        let last_line = |path: &Path| text_of(path).lines().last().unwrap_or_default().to_owned();
        let name = &self.plan.name;
        format!(
            "{name}'s kernel: {}\n{name}'s node: {}\n",
            last_line(self.vm.console()),
            last_line(self.vm.log())
        )
    }
}

/// Two guests with a replica each, and a witness on this machine.
pub(super) struct GuestCluster {
    guests: Vec<Guest>,
    witness: NodePlan,
    witness_process: Option<Proc>,
    size: u64,
    dir: TempDir,
}

impl GuestCluster {
    /// A cluster that is off, for a volume of `size` bytes.
    pub(super) fn new(size: u64, seed: u64) -> Result<Self> {
        let dir = scratch_dir()?;
        let mut plans = plans(dir.path())?;
        let witness = plans.pop().ok_or_else(|| anyhow!("no witness"))?;
        let all = [&plans[..], std::slice::from_ref(&witness)].concat();
        let timing = plan::timing(Some(LEASE_MS));
        let config = |plan: &NodePlan| plan.config(&all, &timing, "vol0");
        fs::create_dir_all(&witness.dir)?;
        fs::write(witness.dir.join("node.toml"), config(&witness)).context("write the witness's config")?;
        let guests = plans.iter().map(|plan| Guest::new(plan.clone(), &config(plan), size, seed));
        let guests = guests.collect::<Result<_>>()?;
        Ok(Self { guests, witness, witness_process: None, size, dir })
    }

    /// Boots both machines and makes the volume `vol0`. One replica lies on a disk without a file system, the other in
    /// a file on ext4.
    pub(super) fn start(&mut self) -> Result<()> {
        self.start_witness()?;
        let begun = Instant::now();
        self.boot(&self.names())?;
        self.create_volume()?;
        measured("vm_power", &format!("two guests booted, a volume made in {}", human(begun.elapsed())));
        self.wait_in_sync(SYNC_LIMIT).map(drop)
    }

    /// Names of the guests' nodes.
    pub(super) fn names(&self) -> Vec<String> {
        self.guests.iter().map(|guest| guest.plan.name.clone()).collect()
    }

    /// NBD addresses of both, on loopback.
    pub(super) fn targets(&self) -> Vec<String> {
        self.guests.iter().filter_map(|guest| guest.plan.entry("vol0").nbd_tcp).collect()
    }

    /// The disks of both.
    pub(super) fn disks(&self) -> impl Iterator<Item = &Disk> {
        self.guests.iter().flat_map(Guest::disks)
    }

    /// Turns machines on, side by side, and starts their nodes.
    pub(super) fn boot(&mut self, names: &[String]) -> Result<()> {
        std::thread::scope(|scope| {
            let named = self.guests.iter_mut().filter(|guest| names.contains(&guest.plan.name));
            let boots: Vec<_> = named.map(|guest| scope.spawn(|| guest.boot())).collect();
            boots.into_iter().try_for_each(|boot| boot.join().map_err(|_| anyhow!("a boot panicked"))?)
        })
    }

    /// Cuts the power of machines at once.
    pub(super) fn cut_power(&mut self, names: &[String]) -> Result<()> {
        let named = self.guests.iter_mut().filter(|guest| names.contains(&guest.plan.name));
        let machines = named.map(|guest| {
            guest.node = None;
            &mut guest.vm
        });
        Vm::cut_power_of_all(&mut machines.collect::<Vec<_>>())
    }

    /// What the machines said: first the last words of each guest, then the ends of all consoles and logs.
    pub(super) fn logs(&self) -> String {
        let last_words = self.guests.iter().map(Guest::last_words);
        let consoles =
            self.guests.iter().map(|guest| format!("{}: {}\n", guest.plan.name, guest.vm.consoles()));
        let witness =
            self.witness_process.iter().map(|node| format!("witness:\n{}", proc::tail(&node.output())));
        last_words.chain(consoles).chain(witness).collect()
    }

    /// Runs a command on the witness.
    pub(super) fn cli(&self, args: &[&str]) -> Result<Finished> {
        let mut command = Command::new(blkrepl()?);
        command.arg("--admin").arg(self.witness.dir.join("admin.sock")).args(args);
        proc::run(&mut command, COMMAND_LIMIT)
    }

    /// The volume's status, as the witness collects it from the nodes that it can reach.
    pub(super) fn volume(&self) -> Result<VolumeStatus> {
        Status::of(&self.witness.dir.join("admin.sock"))?.volume("vol0").cloned()
    }

    /// Waits until both replicas are in sync.
    pub(super) fn wait_in_sync(&self, limit: Duration) -> Result<VolumeStatus> {
        wait_for("both guests in sync", limit, || {
            // Waiting does not bring back a node that has ended.
            if let Err(ended) = self.guests.iter().try_for_each(Guest::check_node_runs) {
                return Ok(Err(ended));
            }
            let volume = self.volume()?;
            volume.all_in_sync().with_context(|| format!("note: {:?}", volume.more.get("note")))?;
            Ok(Ok(volume))
        })?
    }

    /// Waits until a move to that node is done: only replicas in sync take it.
    pub(super) fn move_to(&self, name: &str) -> Result<()> {
        wait_for("the move", SYNC_LIMIT, || self.cli(&["move", "vol0", "--to", name])?.ok().map(drop))
    }

    /// Reads the whole volume once from each replica as primary, and compares. No client may write meanwhile.
    pub(super) fn compare_replicas(&self) -> Result<()> {
        let mut contents = Vec::new();
        for name in self.names() {
            self.move_to(&name)?;
            let mut link = connect_any(&self.targets(), BOOT_LIMIT)?;
            let mut content = Vec::new();
            const PIECE: u32 = 1 << 20;
            while (content.len() as u64) < self.size {
                content.extend(link.read(content.len() as u64, PIECE)?);
            }
            contents.push(content);
        }
        let blocks = |at: usize| contents[at].chunks(4096);
        match blocks(0).zip(blocks(1)).position(|(one, other)| one != other) {
            Some(block) => bail!("the replicas differ, first in block {block}"),
            None => Ok(()),
        }
    }

    fn start_witness(&mut self) -> Result<()> {
        let config = self.witness.dir.join("node.toml");
        let mut init = Command::new(blkrepl()?);
        proc::run(init.arg("init").arg("--config").arg(&config), COMMAND_LIMIT)?.ok()?;
        let mut serve = Command::new(blkrepl()?);
        serve.arg("serve").arg("--config").arg(&config);
        let log = self.dir.path().join("witness.log");
        self.witness_process = Some(Proc::spawn("witness", &mut serve, &log)?);
        Ok(())
    }

    fn create_volume(&self) -> Result<()> {
        let size = self.size.to_string();
        let replicas = self.names().join(",");
        wait_for("the cluster to take the volume", BOOT_LIMIT, || {
            if self.volume().is_ok() {
                return Ok(());
            }
            self.cli(&["volume", "create", "vol0", "--size", &size, "--replicas", &replicas])?.ok().map(drop)
        })?;
        wait_for("the cluster to take the peer timeout", BOOT_LIMIT, || {
            self.cli(&["volume", "set", "vol0", "--peer-timeout", PEER_TIMEOUT])?.ok().map(drop)
        })
    }
}

/// Two data nodes in guests and a witness here, each with the addresses at which it sees the others.
fn plans(dir: &Path) -> Result<Vec<NodePlan>> {
    let ports = free_ports::<9>()?;
    let at = |host: &str, port: u16| -> Result<SocketAddr> { Ok(SocketAddr::new(host.parse()?, port)) };
    let mut plans = Vec::new();
    for (id, ports) in (1u64..).zip(ports.as_chunks::<3>().0) {
        let guest = id <= 2;
        let home = if guest { "/n".into() } else { dir.join(format!("n{id}")) };
        let mut plan = NodePlan::new(id, guest, home, [ports[0], ports[1], ports[2]]);
        if guest {
            plan.listen = GUEST_ADDRESS.parse()?;
            plan.peer_at = Some(at(HOST_ADDRESS, plan.peer)?);
            plan.nbd_at = Some(at("127.0.0.1", plan.nbd)?);
            plan.control_at.insert(3 - id, at(HOST_ADDRESS, plan.control)?);
            plan.control_at.insert(3, at("127.0.0.1", plan.control)?);
        } else {
            plan.control_at.insert(1, at(HOST_ADDRESS, plan.control)?);
            plan.control_at.insert(2, at(HOST_ADDRESS, plan.control)?);
        }
        plans.push(plan);
    }
    plans[0].data_path = Some("/dev/vdc".into());
    Ok(plans)
}
