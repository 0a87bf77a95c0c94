//! The IP addresses of a service. Each is added with `ip`, unless another machine on the link already has it.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_cluster::service::{ServiceAddress, ServiceSpec};
use serde::Deserialize;

use crate::job::{Job, Timeout, ask};
use crate::neighbours::EthernetInterface;

/// What `ip -json` says of an interface or a route.
#[derive(Default, Deserialize)]
#[serde(default)]
struct IpEntry {
    dev: String,
    ifindex: i32,
    ifname: String,
    link_type: String,
    address: String,
    flags: Vec<String>,
    addr_info: Vec<InterfaceAddress>,
}

/// An address of an interface, as `ip -json` prints it. All fields have defaults, because `ip` prints an empty object
/// for each address that does not match the filter on its command line.
#[derive(Default, Deserialize)]
#[serde(default)]
struct InterfaceAddress {
    local: Option<IpAddr>,
    prefixlen: u8,
}

impl InterfaceAddress {
    /// Whether this address's subnet is wider than that of `address`, and contains `address`.
    fn surrounds(&self, address: ServiceAddress) -> bool {
        let (Some(IpAddr::V4(own)), IpAddr::V4(other)) = (self.local, address.ip) else { return false };
        let common = (own.to_bits() ^ other.to_bits()).leading_zeros();
        self.prefixlen < address.prefix && common >= self.prefixlen.into()
    }
}

fn show(args: &[&str]) -> Result<Vec<IpEntry>> {
    serde_json::from_str(&ask("ip", &[&["-json"], args].concat())?)
        .context("cannot parse the output of `ip -json`")
}

/// The interface that has the address `ip`, if any.
fn holder(ip: IpAddr) -> Result<Option<IpEntry>> {
    let shown = show(&["address", "show", "to", &ip.to_string()])?;
    Ok(shown.into_iter().find(|interface| !interface.ifname.is_empty()))
}

pub(super) fn check_free(spec: &ServiceSpec) -> Result<()> {
    for address in &spec.addresses {
        ensure!(
            holder(address.ip)?.is_none(),
            "this node has {address} already; a service needs an address of its own"
        );
    }
    Ok(())
}

pub(super) fn add(job: &Arc<Job>, timeout: Timeout) -> Result<()> {
    for address in &job.spec().addresses {
        let (ip, text) = (address.ip, address.to_string());
        let routed = || Some(show(&["route", "get", &ip.to_string()]).ok()?.pop()?.dev);
        let name = job.spec().interface.clone().or_else(routed);
        let name = name.with_context(|| format!("no route leads to {address}; name an `interface`"))?;
        let shown = show(&["address", "show", "dev", &name])?.pop().unwrap_or_default();
        let link =
            EthernetInterface::new(shown.ifindex, &shown.address).filter(|_| shown.link_type == "ether");
        if let Some(link) = link {
            let owner = link
                .probe(ip)
                .with_context(|| format!("cannot probe on {name} whether another machine has {ip}"))?;
            owner.map_or(Ok(()), |mac| Err(anyhow!("another machine, {mac}, has {ip} already")))?;
        }
        // These flags make the address usable at once, and keep it from becoming the source address of the node's own
        // connections: the cluster identifies this host by that source address.
        let flags: &[&str] = match ip {
            IpAddr::V6(_) => &["nodad", "preferred_lft", "0"],
            IpAddr::V4(_) if shown.addr_info.iter().any(|own| own.surrounds(*address)) => &["noprefixroute"],
            IpAddr::V4(_) => &[],
        };
        // Enable `promote_secondaries`. Without it, removing the first address of a subnet also removes the addresses
        // of other services in that subnet.
        let _read_only = std::fs::write(format!("/proc/sys/net/ipv4/conf/{name}/promote_secondaries"), "1");
        job.tool(timeout, &[&["ip", "address", "add", &text, "dev", &name], flags].concat())?;
        if let Some(link) = link {
            let job = Arc::clone(job);
            std::thread::Builder::new().spawn(move || link.announce(&job, ip))?;
        }
    }
    Ok(())
}

pub(super) fn check(spec: &ServiceSpec) -> Result<()> {
    for address in &spec.addresses {
        let IpEntry { ifname, flags, .. } =
            holder(address.ip)?.with_context(|| format!("address {address} was removed"))?;
        ensure!(
            flags.iter().any(|flag| flag == "LOWER_UP"),
            "{ifname}, which has {address}, is down or has no carrier"
        );
    }
    Ok(())
}

pub(super) fn remove(spec: &ServiceSpec) -> Result<()> {
    for address in spec.addresses.iter().rev() {
        if let Some(IpEntry { ifname, .. }) = holder(address.ip)? {
            ask("ip", &["address", "delete", &address.to_string(), "dev", &ifname])?;
        }
    }
    Ok(())
}
