//! libvirt's hook: activates a domain's disks before it starts, and deactivates them after its end.
//!
//! The step `prepare` does not say whether a domain starts or migrates in, and a start must never share a disk. So the
//! step `migrate` puts a *ticket* into the incoming definition, which `prepare` accepts once.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result};
use blkrepl_cluster::Via;
use blkrepl_device::activation::{self, Disk, LINK_DIR, Purpose, is_mapped_otherwise, last_use};
use blkrepl_host::activated::RUN_DIR;
use blkrepl_host::random::random_id;
use roxmltree::{Document, Node};

use crate::run::{Invocation, write_out};

const XML_BYTES_MAX: u64 = 32 << 20;
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(120);
/// libvirt keeps only one entry of the metadata for each namespace.
const VIA: (&str, &str) = ("urn:blkrepl:via", "via");
const TICKET: (&str, &str) = ("urn:blkrepl", "ticket");
/// Where libvirt keeps the definitions that `virsh start` uses.
const DEFINITIONS: &str = "/etc/libvirt/qemu";

pub(super) fn run(invocation: &Invocation, domain: &str, operation: &str) -> Result<()> {
    let mut bytes = Vec::new();
    std::io::stdin().take(XML_BYTES_MAX).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let xml = Document::parse(if text.contains(LINK_DIR) { &text } else { "<domain/>" })
        .context("the domain's XML")?;
    let mut disks = disks(&xml);
    disks.retain(|(name, _)| !is_mapped_otherwise(name));
    match operation {
        "migrate" if !disks.is_empty() => {
            let ticket = format!("{:032x}", random_id()?);
            fs::create_dir_all(RUN_DIR).and_then(|()| fs::write(ticket_file(domain), &ticket))?;
            write_out(&with_ticket(&xml, &ticket))
        }
        "prepare" => {
            let incoming = redeem(domain, &xml).then_some(None);
            let deadline = Instant::now() + START_TIMEOUT;
            activation::activate(
                invocation,
                &disks,
                &Purpose { domain: Some(domain.into()), incoming, via: via(&xml)?, deadline },
            )
            .map(drop)
        }
        "restore" if !disks.is_empty() => {
            let uuid = child(xml.root_element(), "uuid").and_then(|it| it.text()).unwrap_or_default();
            let saved = super::saved::time(domain, uuid).unwrap_or(SystemTime::UNIX_EPOCH);
            last_use::check(invocation, &disks, saved, Instant::now() + START_TIMEOUT)
        }
        "started" => {
            last_use::note(invocation, &disks, SystemTime::now());
            Ok(())
        }
        "release" => {
            let all = disks.into_iter().map(|(name, _)| name).chain(activation::disks_of(domain));
            Vec::from_iter(all.map(|name| activation::deactivate(invocation, &name, Some(domain))))
                .into_iter()
                .collect()
        }
        _ => Ok(()),
    }
}

fn child<'a, 'i>(node: Node<'a, 'i>, name: &str) -> Option<Node<'a, 'i>> {
    node.children().find(|it| it.has_tag_name(name))
}

/// A backing store is writable too, for `virsh blockcommit`. A disk that several guests share needs a shared volume,
/// which has no grants.
fn disks(xml: &Document<'_>) -> Vec<Disk> {
    let disk = |source: Node<'_, '_>| {
        let disk = source.ancestors().find(|it| it.has_tag_name("disk") || it.has_tag_name("nvram"))?;
        if child(disk, "shareable").is_some() {
            return None;
        }
        let path = source.attribute("dev").or(source.attribute("file"))?;
        let only_reads = child(disk, "readonly").is_some();
        Some((Path::new(path).strip_prefix(LINK_DIR).ok()?.to_str()?.to_owned(), only_reads))
    };
    let parts = ["os", "devices"].into_iter().filter_map(|name| child(xml.root_element(), name));
    parts
        .flat_map(|part| part.descendants())
        .filter(|it| it.has_tag_name("source"))
        .filter_map(disk)
        .collect()
}

fn via(xml: &Document<'_>) -> Result<Option<Via>> {
    let named = xml.descendants().find(|it| it.has_tag_name(VIA));
    named.map(|it| it.text().unwrap_or_default().parse().context("the domain's metadata")).transpose()
}

fn ticket_file(domain: &str) -> PathBuf {
    Path::new(RUN_DIR).join(format!(".{}.ticket", blake3::hash(domain.as_bytes()).to_hex()))
}

fn with_ticket(xml: &Document<'_>, ticket: &str) -> String {
    let root = xml.root_element();
    let text = xml.input_text();
    let metadata = child(root, "metadata");
    let others =
        metadata.iter().flat_map(Node::children).filter(|it| it.is_element() && !it.has_tag_name(TICKET));
    // The start tag may declare namespaces for the other entries.
    let start = metadata
        .and_then(|it| Some(&text[it.range().start..it.first_child()?.range().start]))
        .unwrap_or("<metadata>");
    let others = String::from_iter(others.map(|it| &text[it.range()]));
    let (space, name) = TICKET;
    let first = root.first_child().map_or(0, |it| it.range().start);
    let old = metadata.map_or(first..first, |it| it.range());
    let before = &text[..old.start];
    let after = &text[old.end..];
    format!(
        "{before}{start}{others}<blkrepl:{name} xmlns:blkrepl='{space}'>{ticket}</blkrepl:{name}></metadata>{after}"
    )
}

/// An offline migration stores its ticket in the definition, and starts nothing.
fn redeem(domain: &str, xml: &Document<'_>) -> bool {
    let Ok(issued) = fs::read_to_string(ticket_file(domain)) else { return false };
    let defined = fs::read_to_string(format!("{DEFINITIONS}/{domain}.xml")).unwrap_or_default();
    let is_shown = xml.descendants().any(|it| it.has_tag_name(TICKET) && it.text() == Some(&issued));
    fs::remove_file(ticket_file(domain)).is_ok() && is_shown && !defined.contains(&issued)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_disks_below_the_directory_of_links_count() {
        let xml = "<domain><metadata><disk><source dev='/dev/blkrepl/no'/></disk></metadata><devices>
            <disk><source dev='/dev/blkrepl//a'/></disk><disk><source dev='/dev/blkrepl2/no'/></disk>
            <disk><source file='/top'/><backingStore><source dev='/dev/blkrepl/b@c'/></backingStore></disk>
            <disk><source file='/dev/blkrepl/d'/><readonly/></disk>
            <disk><source dev='/dev/blkrepl/no'/><shareable/></disk></devices></domain>";
        assert_eq!(
            disks(&Document::parse(xml).unwrap()),
            [("a".into(), false), ("b@c".into(), false), ("d".into(), true)]
        );
    }

    #[test]
    fn a_ticket_replaces_the_last_one_and_keeps_other_metadata() {
        for metadata in ["", "<metadata/>", "<metadata xmlns:o='o'> <o:kept/></metadata>"] {
            let mut text = format!("<domain><name>n</name>{metadata}</domain>");
            for ticket in ["1", "2"] {
                text = with_ticket(&Document::parse(&text).unwrap(), ticket);
            }
            let xml = Document::parse(&text).unwrap();
            assert_eq!(
                Vec::from_iter(xml.descendants().filter(|it| it.has_tag_name(TICKET)).map(|it| it.text())),
                [Some("2")]
            );
            assert_eq!(
                (text.contains("kept"), text.matches("<metadata").count()),
                (metadata.contains("kept"), 1)
            );
        }
    }
}
