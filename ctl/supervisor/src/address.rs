//! The IP addresses of a service. Each is added with `ip`, unless another machine on the link already has it.

use std::net::IpAddr;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail, ensure};
use blkrepl_cluster::service::{ServiceAddress, ServiceSpec};
use blkrepl_host::system_text::parse_json;
use serde::Deserialize;

use crate::job::{Job, Timeout, ask};
use crate::neighbours::EthernetInterface;

/// What `ip -json` says of an interface or a route.
#[derive(Default, Deserialize)]
#[serde(default)]
struct IpEntry {
    dev: String,
    gateway: Option<String>,
    ifindex: i32,
    ifname: String,
    link_type: String,
    address: String,
    flags: Vec<String>,
    addr_info: Vec<InterfaceAddress>,
    /// The bond or bridge of which the interface is a port. The key is that of `ip`.
    #[serde(rename = "master")]
    owner: Option<String>,
    stats64: Traffic,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Traffic {
    rx: Received,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Received {
    packets: u64,
}

/// An address of an interface, as `ip -json` prints it. All fields have defaults, because `ip` prints an empty object
/// for each address that does not match the filter on its command line.
#[derive(Default, Deserialize)]
#[serde(default)]
struct InterfaceAddress {
    local: Option<IpAddr>,
    prefixlen: u8,
    scope: String,
}

impl IpEntry {
    fn is_up(&self) -> bool {
        self.flags.iter().any(|flag| flag == "LOWER_UP")
    }

    /// The prefix length of the interface's narrowest subnet that contains `ip`.
    fn nearness(&self, ip: IpAddr) -> Option<u8> {
        self.addr_info.iter().filter(|own| own.contains(ip)).map(|own| own.prefixlen).max()
    }

    /// Whether the interface is down, and has no address like `ip`: network managers take them away with the carrier.
    /// A spare port, which has never received anything, had none. Neither has the port of a bond or a bridge.
    fn may_have_lost(&self, ip: IpAddr) -> bool {
        let is_alike = |own: &InterfaceAddress| {
            own.scope == "global" && own.local.is_some_and(|own| own.is_ipv4() == ip.is_ipv4())
        };
        let was_in_use = self.link_type == "ether" && self.stats64.rx.packets > 0 && self.owner.is_none();
        was_in_use && !self.is_up() && !self.addr_info.iter().any(is_alike)
    }
}

impl InterfaceAddress {
    fn contains(&self, ip: IpAddr) -> bool {
        let common = match (self.local, ip) {
            (Some(IpAddr::V4(own)), IpAddr::V4(ip)) => (own.to_bits() ^ ip.to_bits()).leading_zeros(),
            (Some(IpAddr::V6(own)), IpAddr::V6(ip)) => (own.to_bits() ^ ip.to_bits()).leading_zeros(),
            _ => return false,
        };
        common >= self.prefixlen.into()
    }

    /// Whether this address's subnet is wider than that of `address`, and contains `address`.
    fn surrounds(&self, address: ServiceAddress) -> bool {
        self.prefixlen < address.prefix && self.contains(address.ip)
    }
}

/// The interface for an address of a service that names none: that of its `route`. But an interface that is down has no
/// routes, and the route then leads to another network, where no client would reach the address.
fn choose(address: ServiceAddress, route: Option<IpEntry>, interfaces: &[IpEntry]) -> Result<String> {
    let ip = address.ip;
    let nearest = interfaces.iter().filter_map(|it| Some(((it.nearness(ip)?, it.is_up()), it)));
    if let Some(((_, false), down)) = nearest.max_by_key(|(rank, _)| *rank) {
        bail!("{}, which is on the network of {address}, is down or has no carrier", down.ifname);
    }
    let route = route.with_context(|| format!("no route leads to {address}; name an `interface`"))?;
    // An address without a network may be one that a router sends here.
    let has_network = address.prefix < if ip.is_ipv4() { 32 } else { 128 };
    let down = interfaces.iter().find(|it| it.may_have_lost(ip));
    if let Some(down) = down
        && has_network
        && route.gateway.is_some()
    {
        bail!(
            "no interface is on the network of {address}, and {} is down or has no carrier; bring it up, or name an \
             `interface`",
            down.ifname
        );
    }
    Ok(route.dev)
}

fn show(args: &[&str]) -> Result<Vec<IpEntry>> {
    parse_json(&ask("ip", &[&["-json"], args].concat())?).context("cannot parse the output of `ip -json`")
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
        let ip = address.ip;
        let text = address.to_string();
        let route = || show(&["route", "get", &ip.to_string()]).ok()?.pop();
        let name = match job.spec().interface.clone() {
            Some(name) => name,
            None => choose(*address, route(), &show(&["-stats", "address", "show"])?)?,
        };
        let shown = show(&["address", "show", "dev", &name])?.pop().unwrap_or_default();
        let link = if shown.link_type == "ether" {
            EthernetInterface::new(shown.ifindex, &shown.address)
        } else {
            None
        };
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
        let holder = holder(address.ip)?.with_context(|| format!("address {address} was removed"))?;
        ensure!(holder.is_up(), "{}, which has {address}, is down or has no carrier", holder.ifname);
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

#[cfg(test)]
mod tests {
    use super::*;

    fn interface(name: &str, is_up: bool, addresses: &[&str]) -> IpEntry {
        let own = |text: &&str| {
            let ServiceAddress { ip, prefix } = text.parse().unwrap();
            InterfaceAddress { local: Some(ip), prefixlen: prefix, scope: "global".into() }
        };
        IpEntry {
            ifname: name.into(),
            link_type: "ether".into(),
            flags: Vec::from_iter(is_up.then(|| "LOWER_UP".into())),
            addr_info: addresses.iter().map(own).collect(),
            stats64: Traffic { rx: Received { packets: 1 } },
            ..IpEntry::default()
        }
    }

    #[test]
    fn a_spare_port_or_that_of_a_bond_refuses_no_address() {
        let down = r#""ifname":"eth1","link_type":"ether","flags":["NO-CARRIER","UP"],"addr_info":[]"#;
        for (more, is_refused) in [
            (r#""stats64":{"rx":{"bytes":420,"packets":7}}"#, true),
            (r#""stats64":{"rx":{"bytes":0,"packets":0}}"#, false),
            (r#""stats64":{"rx":{"bytes":420,"packets":7}},"master":"bond0""#, false),
        ] {
            let all = [
                interface("eth0", true, &["10.0.0.1/16"]),
                parse_json(&format!("{{{down},{more}}}")).unwrap(),
            ];
            let route =
                IpEntry { dev: "eth0".into(), gateway: Some("10.0.0.254".into()), ..IpEntry::default() };
            assert_eq!(
                choose("10.1.0.9/24".parse().unwrap(), Some(route), &all).is_err(),
                is_refused,
                "{more}"
            );
        }
    }

    #[test]
    fn an_address_does_not_follow_a_route_past_an_interface_that_is_down() {
        for (address, has_gateway, is_up, addresses, is_refused) in [
            ("10.1.0.9/24", true, false, &["10.1.0.1/24"][..], true),
            ("10.1.0.9", true, false, &["10.1.0.1/24"], true),
            // The route leads to a wider network that is up.
            ("10.0.7.9/24", false, false, &["10.0.7.1/24"], true),
            ("10.1.0.9/24", true, false, &[], true),
            ("fd01::9/64", true, false, &["10.1.0.1/24"], true),
            // A spare interface on the same network, an unused one, and an idle bridge.
            ("10.0.0.9/16", false, false, &["10.0.0.2/16"], false),
            ("10.0.0.9/16", false, false, &[], false),
            ("10.1.0.9/24", true, false, &["172.17.0.1/16"], false),
            // An address that is routed here, and a second network on one cable.
            ("10.1.0.9", true, false, &[], false),
            ("10.1.0.9/24", true, true, &[], false),
        ] {
            let all = [interface("eth0", true, &["10.0.0.1/16"]), interface("eth1", is_up, addresses)];
            let gateway = has_gateway.then(|| "10.0.0.254".into());
            let route = IpEntry { dev: "eth0".into(), gateway, ..IpEntry::default() };
            match choose(address.parse().unwrap(), Some(route), &all) {
                Ok(name) => assert!(!is_refused && name == "eth0", "{address} beside {addresses:?}: {name}"),
                Err(why) => assert!(is_refused && why.to_string().contains("eth1"), "{address}: {why}"),
            }
        }
    }
}
