//! Which texts of a description may hold a password.
//!
//! No pattern here has a `..` or a wildcard arm. So a new field or variant does not compile until it is sorted in.

use crate::state::notices::Settings;
use crate::state::services::hooks::SnapshotHooks;
use crate::state::services::ocf::OcfAgent;
use crate::state::services::spec::{HealthCheck, Probe, ServiceSpec, Step, VolumeUse};

/// Why a text is withheld.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secrecy {
    /// A command, a URL, options or a password.
    Secret,
    /// It names a person or a server.
    Private,
}

/// Gets each text that is to be withheld.
pub type Hide<'a> = &'a mut dyn FnMut(&mut String, Secrecy);

/// A value with texts that must not reach strangers.
pub trait Withhold {
    /// Passes each of these texts to `hide`.
    fn withhold(&mut self, hide: Hide<'_>);
}

impl Withhold for ServiceSpec {
    fn withhold(&mut self, hide: Hide<'_>) {
        let Self {
            volumes,
            migrate,
            start,
            stop,
            check: HealthCheck { probe, every_ms: _, timeout_ms: _, tries: _ },
            snapshot: SnapshotHooks { before, after, timeout_ms: _, mounts: _ },
            map: _,
            via: _,
            socket_owner: _,
            addresses: _,
            interface: _,
            domain: _,
            start_timeout_ms: _,
            stop_timeout_ms: _,
            restarts: _,
            nodes: _,
            after: _,
            with: _,
            every_node: _,
        } = self;
        let mut texts = Vec::from_iter([migrate, before, after].into_iter().flatten().chain(stop));
        texts.extend(volumes.iter_mut().flat_map(|VolumeUse { options, name: _, mount: _ }| options));
        match probe {
            Some(Probe::Exec(text) | Probe::Http(text)) => texts.push(text),
            Some(Probe::Tcp(_) | Probe::Unit(_)) | None => {}
        }
        for step in start {
            match step {
                Step::Exec(command) | Step::Daemon(command) => texts.push(command),
                Step::Ocf(OcfAgent { parameters, provider: _, kind: _, instance: _ }) => {
                    texts.extend(parameters.iter_mut().map(|(_, value)| value));
                }
                Step::Unit(_) => {}
            }
        }
        texts.into_iter().for_each(|text| hide(text, Secrecy::Secret));
    }
}

impl Withhold for Settings {
    fn withhold(&mut self, hide: Hide<'_>) {
        let Self { command, webhook, webhook_token, smtp_password, mail, from, smtp, smtp_user, interval: _ } =
            self;
        let secrets =
            [webhook, webhook_token, smtp_password].into_iter().flatten().map(|secret| &mut secret.0);
        secrets.chain(command).for_each(|text| hide(text, Secrecy::Secret));
        [from, smtp, smtp_user]
            .into_iter()
            .flatten()
            .chain(mail)
            .for_each(|text| hide(text, Secrecy::Private));
    }
}
