//! The findings about the certificates of clients.

use std::collections::BTreeSet;

use super::FindingKind as K;
use super::listed;
use crate::issued::Issued;
use crate::security::{SharedCertificate, TlsView};

/// Such as "web (from 10.0.0.7 and 10.0.0.8)".
fn used_from(shared: &SharedCertificate) -> String {
    format!("{} (from {})", shared.client, Vec::from_iter(shared.addresses.iter().cloned()).join(" and "))
}

/// The finding about a volume, with its text and advice.
pub(super) fn of_volume(tls: &TlsView, name: &str) -> Option<(K, String, &'static str)> {
    let shared =
        tls.shared_certificates.iter().find(|it| !it.is_certain && it.volume.as_deref() == Some(name))?;
    let text =
        format!("one certificate may write to volume {name} from several addresses: {}", used_from(shared));
    let advice =
        "if these are two machines, stop one, and give each its own certificate with `blkrepl client add`";
    Some((K::TwoAddresses, text, advice))
}

/// The findings about the whole cluster, each with its text and advice.
pub(super) fn of_cluster(tls: &TlsView) -> Vec<(K, String, &'static str)> {
    let mut found = Vec::new();
    let shared = Vec::from_iter(tls.shared_certificates.iter().filter(|it| it.is_certain).map(used_from));
    if !shared.is_empty() {
        let text = format!(
            "several machines use one certificate, so both may write to its volumes: {}",
            listed(&shared)
        );
        let advice = "stop one of the machines, and check the file systems on that client's volumes. Then give each \
                      machine its own certificate with `blkrepl client add`";
        found.push((K::SharedCertificate, text, advice));
    }
    if !tls.ending_clients.is_empty() {
        let text = format!("the certificate of {} ends soon, or has ended", listed(&tls.ending_clients));
        let advice =
            "see `blkrepl client list`; `blkrepl client add NAME --replace --valid TIME` issues a new one";
        found.push((K::ClientCertificate, text, advice));
    }
    if !tls.outlasting.is_empty() {
        let operators = listed(&Vec::from_iter(tls.outlasting.iter().map(|issued| &issued.by)));
        let left =
            listed(&Vec::from_iter(BTreeSet::from_iter(tls.outlasting.iter().flat_map(Issued::names))));
        let text = format!(
            "the certificate of {operators} has ended, but may have issued access that lasts: {left}"
        );
        let advice =
            "renew that certificate, or type `blkrepl client remove NAME`, which lists what it leaves";
        found.push((K::IssuerExpired, text, advice));
    }
    found
}
