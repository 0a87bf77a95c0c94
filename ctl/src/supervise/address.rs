//! The addresses of a service: added with `ip`, unless a neighbour has them.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};
use blkrepl_engine::control::service::{Address, ServiceSpec};
use serde::Deserialize;

use super::job::{Job, Limit, ask};
use super::neighbours::Link;

/// What `ip -json` says of an interface or a route.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Shown {
    dev: String,
    ifindex: i32,
    ifname: String,
    link_type: String,
    address: String,
    flags: Vec<String>,
    addr_info: Vec<Assigned>,
}

/// An address of an interface. `ip` prints one that does not match its filter as an empty object.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Assigned {
    local: Option<IpAddr>,
    prefixlen: u8,
}

impl Assigned {
    /// Its network is wider than that of `address`, and has that address.
    fn surrounds(&self, address: Address) -> bool {
        let (Some(IpAddr::V4(own)), IpAddr::V4(other)) = (self.local, address.ip) else { return false };
        let common = (own.to_bits() ^ other.to_bits()).leading_zeros();
        self.prefixlen < address.prefix && common >= self.prefixlen.into()
    }
}

fn show(args: &[&str]) -> Result<Vec<Shown>> {
    serde_json::from_str(&ask("ip", &[&["-json"], args].concat())?)
        .context("cannot read what `ip -json` says")
}

/// The interface that has an address.
fn holder(ip: IpAddr) -> Result<Option<Shown>> {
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

pub(super) fn add(job: &Arc<Job>, limit: Limit) -> Result<()> {
    for address in &job.spec().addresses {
        let (ip, text) = (address.ip, address.to_string());
        let routed = || Some(show(&["route", "get", &ip.to_string()]).ok()?.pop()?.dev);
        let name = job.spec().interface.clone().or_else(routed);
        let name = name.with_context(|| format!("no route leads to {address}; name an `interface`"))?;
        let shown = show(&["address", "show", "dev", &name])?.pop().unwrap_or_default();
        let link = Link::new(shown.ifindex, &shown.address).filter(|_| shown.link_type == "ether");
        if let Some(link) = link {
            let owner = link.probe(ip).with_context(|| format!("cannot ask on {name} who has {ip}"))?;
            owner.map_or(Ok(()), |mac| Err(anyhow!("another machine, {mac}, has {ip} already")))?;
        }
        // Usable at once, and never the source of the node's own connections, by which the cluster knows this host.
        let flags: &[&str] = match ip {
            IpAddr::V6(_) => &["nodad", "preferred_lft", "0"],
            IpAddr::V4(_) if shown.addr_info.iter().any(|own| own.surrounds(*address)) => &["noprefixroute"],
            IpAddr::V4(_) => &[],
        };
        // Else the first address of a subnet takes those of other services with it.
        let _read_only = std::fs::write(format!("/proc/sys/net/ipv4/conf/{name}/promote_secondaries"), "1");
        job.tool(limit, &[&["ip", "address", "add", &text, "dev", &name], flags].concat())?;
        if let Some(link) = link {
            let job = Arc::clone(job);
            std::thread::Builder::new().spawn(move || link.announce(&job, ip))?;
        }
    }
    Ok(())
}

pub(super) fn check(spec: &ServiceSpec) -> Result<()> {
    for address in &spec.addresses {
        let Shown { ifname, flags, .. } =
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
        if let Some(Shown { ifname, .. }) = holder(address.ip)? {
            ask("ip", &["address", "delete", &address.to_string(), "dev", &ifname])?;
        }
    }
    Ok(())
}
