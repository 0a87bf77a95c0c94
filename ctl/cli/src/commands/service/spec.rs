//! The flags that describe a service, for `service create`, `update` and `set`.

use std::path::PathBuf;

use blkrepl_api::Refusal;
use blkrepl_cluster::service::{Probe, ServiceAddress, ServiceSpec, Step, VolumeUse};
use blkrepl_host::args::path;
use clap::Args;

use super::file;

/// The description of a service: a file, or flags.
#[derive(Debug, Args)]
pub(super) struct SpecArgs {
    /// Read the whole description of the service from a TOML file; see docs/how-to/services.md. The file can say more
    /// than the other options can.
    #[arg(long, value_name = "FILE", value_parser = path(), conflicts_with = "SpecFlags")]
    file: Option<PathBuf>,
    #[command(flatten)]
    flags: SpecFlags,
}

/// The parts of a description that have flags.
#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct SpecFlags {
    /// The volume that is mapped for the service.
    #[arg(long)]
    volume: Option<String>,
    /// Where the volume's file system is mounted.
    #[arg(long, value_name = "DIR", requires = "volume")]
    mount: Option<String>,
    /// An IP address that moves with the service, such as 10.0.0.100/24; may be repeated.
    #[arg(long)]
    address: Vec<ServiceAddress>,
    /// What to start: a systemd unit, exec:COMMAND for a command that exits, daemon:COMMAND for a command that keeps
    /// running, or 'ocf:PROVIDER:AGENT NAME=VALUE ...' for an OCF resource agent. May be repeated.
    #[arg(long, value_name = "STEP")]
    start: Vec<Step>,
    /// The libvirt domain (virtual machine) that the service runs.
    #[arg(long)]
    domain: Option<String>,
    /// A shell command that exits with 0 while the service is healthy.
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,
    /// A shell command that runs before a snapshot with --freeze. If it fails, no snapshot is made.
    #[arg(long, value_name = "COMMAND")]
    before_snapshot: Option<String>,
    /// A shell command that runs after a snapshot with --freeze, also if that has failed.
    #[arg(long, value_name = "COMMAND")]
    after_snapshot: Option<String>,
    /// How often the service is restarted on one node within an hour, before it moves to another node [default: 3].
    #[arg(long, value_name = "COUNT")]
    restarts: Option<u32>,
    /// How long a start may take. A bare number is seconds [default: 10m].
    #[arg(long, value_name = "TIME", value_parser = file::parse_millis)]
    start_timeout: Option<u64>,
    /// How long a stop may take before the service is ended by force. A bare number is seconds [default: 90s].
    #[arg(long, value_name = "TIME", value_parser = file::parse_millis)]
    stop_timeout: Option<u64>,
    /// The nodes that may run the service [default: all that run services].
    #[arg(long = "on", alias = "nodes", value_name = "NODE,...", value_delimiter = ',')]
    nodes: Vec<String>,
    /// Services that start before this service and stop after it.
    #[arg(long, value_name = "SERVICE,...", value_delimiter = ',')]
    after: Vec<String>,
    /// Services that must run on the same node as this service.
    #[arg(long, value_name = "SERVICE,...", value_delimiter = ',')]
    with: Vec<String>,
    /// Run the service on all its nodes at once. It then has no volume, address or domain.
    #[arg(long)]
    every_node: bool,
}

impl SpecArgs {
    /// The flags, unless a file gives the whole description.
    pub(super) fn flags(&self) -> Option<&SpecFlags> {
        self.file.is_none().then_some(&self.flags)
    }

    pub(super) fn read(&self) -> Result<Box<ServiceSpec>, Refusal> {
        if let Some(path) = &self.file {
            return file::load(path).map(Box::new).map_err(Refusal::invalid);
        }
        self.flags.applied_to(ServiceSpec::default())
    }
}

impl SpecFlags {
    /// Returns `spec` with the parts that the flags name replaced. An empty value, as in `--on ''`, clears that
    /// list.
    pub(super) fn applied_to(&self, mut spec: ServiceSpec) -> Result<Box<ServiceSpec>, Refusal> {
        if let Some(name) = &self.volume {
            if spec.volumes.len() > 1 {
                let text = "the service has several volumes; edit what `service show --toml` prints, and give that to \
                            `service set --file`";
                return Err(Refusal::invalid(text));
            }
            let old = spec.volumes.pop().unwrap_or_default();
            spec.volumes.push(VolumeUse {
                name: name.clone(),
                mount: self.mount.clone().or(old.mount),
                ..old
            });
        }
        if !self.address.is_empty() {
            spec.addresses.clone_from(&self.address);
        }
        if !self.start.is_empty() {
            spec.start.clone_from(&self.start);
        }
        for (given, names) in
            [(&self.nodes, &mut spec.nodes), (&self.after, &mut spec.after), (&self.with, &mut spec.with)]
        {
            if !given.is_empty() {
                *names =
                    given.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()).collect();
            }
        }
        spec.every_node |= self.every_node;
        spec.domain = self.domain.clone().or(spec.domain);
        spec.check.probe = self.check.clone().map(Probe::Exec).or(spec.check.probe);
        spec.snapshot.before = self.before_snapshot.as_deref().map_or(spec.snapshot.before, file::hook);
        spec.snapshot.after = self.after_snapshot.as_deref().map_or(spec.snapshot.after, file::hook);
        spec.restarts = self.restarts.unwrap_or(spec.restarts);
        spec.start_timeout_ms = self.start_timeout.unwrap_or(spec.start_timeout_ms);
        spec.stop_timeout_ms = self.stop_timeout.unwrap_or(spec.stop_timeout_ms);
        Ok(Box::new(spec))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_change_only_what_they_name() {
        let spec = |text: &str| file::parse(text.as_bytes()).unwrap();
        let rest = "mount = '/srv'\noptions = 'noatime'\nstart = 'pg'\ncheck = { tcp = 'a:1', tries = 5 }\nafter = 'x'";
        let old = spec(&format!("volume = 'a'\nnodes = 'n1'\n{rest}"));
        assert_eq!(*SpecFlags::default().applied_to(old.clone()).unwrap(), old);
        let volume = Some("b".into());
        let nodes = vec![String::new()];
        let flags = SpecFlags { volume, nodes, stop_timeout: Some(7000), ..SpecFlags::default() };
        assert_eq!(*flags.applied_to(old).unwrap(), spec(&format!("volume = 'b'\nstop_timeout = 7\n{rest}")));
        assert!(flags.applied_to(spec("volumes = ['a', 'c']")).unwrap_err().text.contains("several volumes"));
    }
}
