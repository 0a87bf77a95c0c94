//! The description of a volume, which every command takes that creates or changes one.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_core::types::VolumeSettings;
use clap::Args;
use serde::{Deserialize, Serialize};

use crate::checksums::{parse_switch, switch_word};
use crate::differences::Differences;
use crate::labels::LabelChange;
use crate::refusal::Refusal;
use crate::request::VolumeCreate;
use crate::security::{Access, grants, parse_grants};
use crate::settings::{SettingsChange, SettingsView, SharingWord};
use crate::status::VolumeView;
use crate::time::span;
use crate::word;

/// What a volume shall be like, apart from its size and its place. A field that is not given stays as it is, or has its
/// initial value. The comment of a field is the help of its flag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Args)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct VolumeSpec {
    /// The settings of the replicas.
    #[command(flatten)]
    #[serde(skip_serializing_if = "SettingsChange::is_empty")]
    pub change: SettingsChange,
    /// How many client hosts may be attached at once. `exclusive` is refused while several hosts that may write are
    /// connected. If only one is connected, it stays attached [initially: exclusive].
    #[arg(long, value_enum)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sharing: Option<SharingWord>,
    /// The complete list of the clients with a certificate that may use the volume, such as `db,backup:ro`, or `none`.
    /// `:ro` allows only reading. The node closes the connections of clients that are not in the list [initially:
    /// none].
    #[arg(long, value_name = "CLIENTS", value_parser = parse_grants)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<BTreeMap<String, Access>>,
    /// Once a replica has failed, or its node has been away, for this long, such as 30m, restore that copy on another
    /// data node [initially: never].
    #[arg(long = "restore-after", value_name = "TIME|never", value_parser = parse_restore_after)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore_after_s: Option<u64>,
    /// Move the primary to the machine of the host that writes, whenever a replica there is in sync [initially: off].
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub follow_writer: Option<bool>,
    /// The client with the role provisioner that may manage the volume [initially: the one that has created it].
    #[arg(long, value_name = "CLIENT|none", value_hint = clap::ValueHint::Other)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The new value of each label that changes; `null` removes a label.
    #[arg(skip)]
    #[serde(skip_serializing_if = "LabelChange::is_empty")]
    pub labels: LabelChange,
}

/// Parses a time with a unit as seconds, and `never` as 0.
///
/// # Errors
/// The text is neither, or the time is out of range.
pub fn parse_restore_after(text: &str) -> Result<u64, Refusal> {
    match text {
        _ if crate::keywords::is_off(text) => Ok(0),
        _ if text.trim().parse::<u64>().is_ok() => Err(Refusal::invalid("give a time such as 30m, or never")),
        _ => crate::time::seconds(blkrepl_cluster::pools::RESTORE_AFTER_S)(text),
    }
}

impl VolumeSpec {
    /// The names of the fields in JSON.
    pub(crate) const FIELDS: [&str; 7] =
        ["sharing", "change", "allow", "restore_after_s", "follow_writer", "owner", "labels"];

    /// True if no field is given.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn compare(&self, volume: &VolumeView, found: &mut Differences) {
        let Self { change, sharing, allow, restore_after_s, follow_writer, owner, labels } = self;
        if let Some(has) = volume.settings {
            let wanted = SettingsView::from(change.of(has.as_change().of(VolumeSettings::default())));
            found.add("the settings", has, Some(wanted), |settings| format!("({settings})"));
        }
        found.add("checksums", volume.checksums, change.checksums, |is_on| switch_word(is_on).into());
        found.add("sharing", volume.sharing, *sharing, word);
        found.add("the clients", &volume.allow, allow.as_ref(), grants);
        let after =
            |seconds| if seconds == 0 { "never".into() } else { format!("{} ({seconds} s)", span(seconds)) };
        found.add("restore-after", volume.restore_after_s.unwrap_or(0), *restore_after_s, after);
        found.add("follow-writer", volume.follow_writer, *follow_writer, |is_on| switch_word(is_on).into());
        found.add(
            "the owner",
            volume.life.owner.as_deref().unwrap_or("none"),
            owner.as_deref(),
            String::from,
        );
        for (key, value) in labels {
            let text = |value: Option<&String>| value.map_or("unset".into(), |value| format!("'{value}'"));
            found.add(&format!("the label {key}"), volume.labels.get(key), Some(value.as_ref()), text);
        }
    }
}

impl VolumeCreate {
    /// The description, including the field `checksums`.
    pub fn whole_spec(&self) -> VolumeSpec {
        let change =
            SettingsChange { checksums: self.checksums.or(self.spec.change.checksums), ..self.spec.change };
        VolumeSpec { change, ..self.spec.clone() }
    }

    /// Fails unless an existing volume has all that this request names. Does not look at its content.
    ///
    /// # Errors
    /// As [`Differences::check`], with each difference.
    pub fn check_same(&self, volume: &VolumeView) -> Result<(), Refusal> {
        let mut found = Differences::default();
        found.add("the size", volume.size, Some(self.size).filter(|size| *size > 0), |size| {
            format!("{size} bytes")
        });
        found.add("durability", volume.durability, Some(self.durability), word);
        let nodes = BTreeSet::from_iter(volume.replicas.iter().map(|replica| replica.node.as_str()));
        let named = (!self.replicas.is_empty()).then(|| self.replicas.iter().map(String::as_str).collect());
        found.add("copies:", nodes.len(), self.copies.map(usize::from), |count| count.to_string());
        found.add("replicas on", nodes, named, |nodes| Vec::from_iter(nodes).join(","));
        for disk in &self.disks {
            let replica = volume.replicas.iter().find(|replica| replica.node == disk.node);
            let has = replica.map_or(Some("nothing"), |replica| Some(&replica.place.as_ref()?.path));
            has.into_iter().for_each(|has| {
                found.add(&format!("on {}:", disk.node), has, disk.path.to_str(), String::from)
            });
        }
        for replica in
            volume.replicas.iter().filter(|one| self.disks.iter().all(|disk| disk.node != one.node))
        {
            let has = replica.place.as_ref().and_then(|place| place.pool.as_deref()).unwrap_or("none");
            found.add(&format!("on {} the pool", replica.node), has, self.pool.as_deref(), String::from);
        }
        self.whole_spec().compare(volume, &mut found);
        found.check("volume", &self.volume)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::RefusalKind;
    use crate::fixture::sample;

    #[test]
    fn each_part_of_a_description_is_compared_and_none_that_is_left_open() {
        let volume = VolumeView { settings: Some(VolumeSettings::default().into()), ..sample() };
        let check = |key: &str, value| {
            let mut request = json!({"volume": "db", "size": volume.size, "durability": volume.durability});
            request[key] = value;
            serde_json::from_value::<VolumeCreate>(request).unwrap().check_same(&volume)
        };
        assert_eq!([check("replicas", json!(["n2", "n1"])), check("copies", json!(2))], [Ok(()), Ok(())]);
        for (key, value, words) in [
            ("size", json!(4096), "not 4096 bytes"),
            ("copies", json!(3), "copies: 2, not 3"),
            ("replicas", json!(["n1"]), "replicas on n1,n2, not n1"),
            ("pool", json!("fast"), "on n1 the pool none, not fast"),
            ("disks", json!(["n3:/dev/sdb"]), "on n3: nothing, not /dev/sdb"),
            ("checksums", json!(true), "checksums off, not on"),
            ("change", json!({"peer_timeout_ms": 7000}), "peer-timeout 7000 ms"),
            ("sharing", json!("shared"), "sharing exclusive, not shared"),
            ("allow", json!({"web": "read_write"}), "not web"),
            ("restore_after_s", json!(60), "never, not 60 s"),
            ("labels", json!({"a": "b"}), "the label a unset, not 'b'"),
        ] {
            let refusal = check(key, value).unwrap_err();
            assert!(refusal.kind == RefusalKind::Exists && refusal.text.contains(words), "{refusal}");
        }
        assert!(
            serde_json::from_value::<VolumeCreate>(json!({"volume": "db", "size": 1, "shared": true}))
                .is_err()
        );
    }
}
