//! How a pod asks to be admitted: with a CertificateSigningRequest, which the API server stamps with the pod's service
//! account and machine. The controller's answer is the message of its approval, and holds no secret.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, bail};
use base64::prelude::{BASE64_STANDARD, Engine};
use blkrepl_storage::durable;
use blkrepl_tls::Key;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Kube;
use super::objects::{Object, SigningRequest};

pub(crate) const SIGNER: &str = "blkrepl.io/machine";
/// The annotations of a request: its public key, and that its machine shows no trace of a cluster.
pub(crate) const PUBLIC_KEY: &str = "blkrepl.io/public-key";
pub(crate) const IS_EMPTY: &str = "blkrepl.io/empty";
/// The annotation of a machine whose node is to rejoin, whatever it may have lost.
pub(crate) const REJOIN: &str = "blkrepl.io/rejoin";
/// The service accounts of the chart.
pub(crate) const NODE: &str = "blkrepl-node";
pub(crate) const AGENT: &str = "blkrepl-agent";
const MACHINE: &str = "authentication.kubernetes.io/node-name";

/// The answer for a node. That for an agent is the files of a client.
#[derive(Serialize, Deserialize)]
pub(crate) struct Invitation {
    pub token: String,
    pub feature_level: u32,
    /// The cluster has no node of this name.
    pub is_new: bool,
}

/// The key in a file, which is made if there is none.
pub(crate) fn key(file: &Path) -> Result<Key> {
    if !file.try_exists()? {
        durable::replace_private(file, Key::new()?.to_pem().as_bytes())
            .with_context(|| file.display().to_string())?;
    }
    Key::from_pem(&blkrepl_tls::text::read_file(file)?).with_context(|| file.display().to_string())
}

/// Each machine's newest request from one service account of the chart, unless that request has its answer.
pub(crate) fn open_requests<'a>(
    all: impl IntoIterator<Item = &'a SigningRequest>,
    namespace: &str,
    account: &str,
) -> BTreeMap<&'a str, &'a SigningRequest> {
    let user = format!("system:serviceaccount:{namespace}:{account}");
    let mut own = Vec::from_iter(
        all.into_iter().filter(|it| it.spec.signer_name == SIGNER && it.spec.username == user),
    );
    own.sort_by_key(|it| (&it.metadata.creation_timestamp, it.status.conditions.is_empty()));
    let mut newest = BTreeMap::new();
    newest.extend(own.into_iter().filter_map(|it| Some((it.spec.extra.get(MACHINE)?.first()?.as_str(), it))));
    newest.retain(|_, it| it.status.conditions.is_empty());
    newest
}

impl Kube {
    pub(crate) fn ask_admission(&self, account: &str, key: &Key, is_empty: bool) -> Result<SigningRequest> {
        let pem = rcgen::CertificateParams::default()
            .serialize_request(&rcgen::KeyPair::from_pem(&key.to_pem())?)?
            .pem()?;
        let annotations = json!({PUBLIC_KEY: key.public_pem(), IS_EMPTY: is_empty.to_string()});
        let request = json!({
            "metadata": {"generateName": format!("{account}-"), "annotations": annotations},
            "spec": {"signerName": SIGNER, "usages": ["client auth"], "request": BASE64_STANDARD.encode(pem)},
        });
        self.create("", &request)?.context("the name of the request is taken")
    }

    /// `None` while there is no answer.
    pub(crate) fn admission<T: DeserializeOwned>(&self, request: &SigningRequest) -> Result<Option<T>> {
        let now = self
            .get::<SigningRequest>("", request.name())?
            .filter(|it| it.metadata.uid == request.metadata.uid);
        match now.context("the request for admission was deleted")?.status.conditions.first() {
            None => Ok(None),
            Some(answer) if answer.reason == "Admitted" => Ok(Some(serde_json::from_str(&answer.message)?)),
            Some(answer) => bail!("this machine is not admitted: {}", answer.message),
        }
    }

    pub(crate) fn admit(&self, request: &SigningRequest, answer: &impl Serialize) -> Result<()> {
        self.answer(request, ("Approved", "Admitted"), &serde_json::to_string(answer)?)
    }

    pub(crate) fn answer(
        &self,
        request: &SigningRequest,
        (verdict, reason): (&str, &str),
        text: &str,
    ) -> Result<()> {
        let condition = json!({"type": verdict, "status": "True", "reason": reason, "message": text});
        self.patch(request, "/approval", json!({"status": {"conditions": [condition]}})).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_stamped_request_of_the_right_account_counts() {
        let request = |(name, account, machine, answers): (&str, &str, Option<&str>, usize)| {
            let user = format!("system:serviceaccount:{account}");
            let extra = json!({MACHINE: Vec::from_iter(machine)});
            let all = json!({
                "metadata": {"name": name, "creationTimestamp": name},
                "spec": {"signerName": SIGNER, "username": user, "extra": extra},
                "status": {"conditions": vec![json!({}); answers]},
            });
            serde_json::from_value::<SigningRequest>(all).unwrap()
        };
        let all = [
            ("2", "ns:blkrepl-node", Some("a"), 0),
            ("1", "ns:blkrepl-node", Some("a"), 0),
            ("3", "ns:blkrepl-agent", Some("a"), 0),
            ("4", "other:blkrepl-node", Some("a"), 0),
            ("5", "ns:blkrepl-node", None, 0),
            ("6", "ns:blkrepl-node", Some("b"), 0),
            ("7", "ns:blkrepl-node", Some("b"), 1),
        ]
        .map(request);
        assert_eq!(Vec::from_iter(open_requests(&all, "ns", NODE).values().map(|it| it.name())), ["2"]);
    }
}
