//! The difference between the cluster and the file, as JSON and for people.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::health::{FEW_VOLUMES_MAX, listed};
use blkrepl_cluster::notify::Settings;
use serde::Serialize;
use toml::{Table, Value};

use crate::commands::cluster_file::print::sections;
use crate::commands::cluster_file::{HIDDEN, Setup, secrets};

/// `apply --json`.
#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    pub(super) changes: Vec<Change>,
    /// The running services that are restarted, moved or stopped.
    pub(super) interrupted: BTreeSet<String>,
    /// What only `--delete` would delete.
    pub(super) kept: Vec<String>,
    /// The volumes that the file lacks and `--delete` leaves alone, each with its owner.
    pub(super) spared: BTreeMap<String, String>,
    pub(super) notes: Vec<String>,
    /// This run has changed the cluster.
    pub(super) applied: bool,
    /// Kind, name and text of the remarks, until `compare` gives them to the changes.
    #[serde(skip)]
    remarks: Vec<(&'static str, String, String)>,
}

/// What happens to one table.
#[derive(Debug, Serialize)]
pub(super) struct Change {
    /// `create`, `change` or `delete`.
    action: &'static str,
    kind: &'static str,
    name: Option<String>,
    keys: Vec<KeyChange>,
    remarks: Vec<String>,
}

/// What happens to one key. `None` is the default.
#[derive(Debug, Serialize)]
struct KeyChange {
    key: String,
    old: Option<Value>,
    new: Option<Value>,
}

/// What happens to a running service.
#[derive(Clone, Copy)]
pub(super) enum Interruption {
    Restart,
    Move,
    /// A service on every node stops on some of them.
    Leave,
    Stop,
}

impl Report {
    pub(super) fn remark(&mut self, kind: &'static str, name: &str, text: String) {
        self.remarks.push((kind, name.into(), text));
    }

    /// Reports an interruption of the first of `services`. The others start after it.
    pub(super) fn interrupt(&mut self, what: Interruption, services: Vec<String>) {
        let Some((name, others)) = services.split_first() else { return };
        let (text, verb) = match what {
            Interruption::Restart => ("restarts the service", "restarts"),
            Interruption::Move => ("moves the service to another node", "restarts"),
            Interruption::Leave => ("stops the service on the nodes that it loses", "interrupts"),
            Interruption::Stop => ("stops the service", "stops"),
        };
        self.remark("service", name, text.into());
        if !others.is_empty() {
            self.remark("service", name, format!("also {verb} what starts after it: {}", others.join(", ")));
        }
        self.interrupted.extend(services);
    }

    /// Lists the changes that lead from `old` to `new`.
    pub(super) fn compare(&mut self, old: &Setup, new: &Setup) {
        let tables = |setup| {
            sections(setup).into_iter().map(|one| (one.table(), one)).map(|(t, s)| ((s.kind, s.name), t))
        };
        let mut old: BTreeMap<_, _> = tables(old).collect();
        let new: Vec<_> = tables(new).collect();
        let mut pairs: Vec<_> = new.into_iter().map(|(id, new)| (old.remove(&id), Some(new), id)).collect();
        pairs.extend(old.into_iter().map(|(id, old)| (Some(old), None, id)));
        for (old, new, (kind, name)) in pairs {
            let action = match (&old, &new) {
                (None, _) => "create",
                (_, None) => "delete",
                _ => "change",
            };
            let mine =
                self.remarks.iter().filter(|remark| remark.0 == kind && Some(&remark.1) == name.as_ref());
            let remarks: Vec<String> = mine.map(|remark| remark.2.clone()).collect();
            if old != new || !remarks.is_empty() {
                let keys = keys(&old.unwrap_or_default(), &new.unwrap_or_default());
                self.changes.push(Change { action, kind, name, keys, remarks });
            }
        }
    }

    /// True if something is deleted, or a service is interrupted.
    pub(super) fn needs_consent(&self) -> bool {
        let loses_entry = |key: &KeyChange| match (&key.old, &key.new) {
            (Some(Value::Array(old)), Some(Value::Array(new))) => old.iter().any(|one| !new.contains(one)),
            (Some(Value::Table(_)), None) => key.key != "labels",
            (Some(_), None) => key.key == "snapshot_space",
            _ => false,
        };
        let deletes = |change: &Change| {
            change.action == "delete" || (change.kind != "service" && change.keys.iter().any(loses_entry))
        };
        !self.interrupted.is_empty() || self.changes.iter().any(deletes)
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for Change { action, kind, name, keys, remarks } in &self.changes {
            text += &format!(
                "{action} {kind}{}\n",
                name.as_ref().map(|name| format!(" {name}")).unwrap_or_default()
            );
            for KeyChange { key, old, new } in keys {
                for (sign, value) in [('-', old), ('+', new)] {
                    let entry = value.as_ref().map(|value| format!("{key} = {value}")).unwrap_or_default();
                    text.extend(entry.lines().map(|line| format!("  {sign} {line}\n")));
                }
            }
            text.extend(remarks.iter().map(|remark| format!("  ! {remark}\n")));
        }
        if self.changes.is_empty() {
            text += "Nothing to change.\n";
        }
        let spared =
            Vec::from_iter(self.spared.iter().map(|(name, owner)| format!("volume {name} ({owner})")));
        for (what, all) in [("kept without --delete", &self.kept), ("left to its owner", &spared)] {
            if !all.is_empty() {
                let all = if all.len() > FEW_VOLUMES_MAX { listed(all) } else { all.join(", ") };
                text += &format!("\nNot in the file, and {what}: {all}\n");
            }
        }
        text.extend(self.notes.iter().map(|note| format!("\nNote: {note}\n")));
        text
    }
}

/// The keys that differ, without the values of secrets.
fn keys(old: &Table, new: &Table) -> Vec<KeyChange> {
    let secret_keys = secrets(&mut Settings::default()).map(|(key, _)| key);
    let all: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let changed = all.into_iter().filter(|key| old.get(*key) != new.get(*key)).map(|key| {
        let is_secret = secret_keys.contains(&key.as_str());
        let shown =
            |table: &Table| table.get(key).map(|value| if is_secret { HIDDEN.into() } else { value.clone() });
        KeyChange { key: key.clone(), old: shown(old), new: shown(new) }
    });
    changed.collect()
}
