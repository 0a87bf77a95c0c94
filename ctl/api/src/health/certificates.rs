//! The findings about the certificates of clients.

use std::collections::BTreeSet;

use super::FindingKind as K;
use super::words::listed;
use crate::issued::Issued;
use crate::security::TlsView;

/// The findings about the whole cluster, each with its text and advice.
pub(super) fn of_cluster(tls: &TlsView) -> Vec<(K, String, &'static str)> {
    let mut found = Vec::new();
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
        let advice = "renew that operator's certificate, or type `blkrepl client remove NAME`, which lists what it leaves";
        found.push((K::IssuerExpired, text, advice));
    }
    found
}
