//! The description of a volume, which every command takes that creates or changes one.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::LazyLock;

use clap::Args;
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::checksums::switch_word;
use crate::differences::Differences;
use crate::labels::LabelChange;
use crate::refusal::Refusal;
use crate::request::VolumeCreate;
use crate::security::{Access, grants, parse_grants};
use crate::settings::{OptionsChange, SettingsChange};
use crate::status::VolumeView;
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
    /// The options, which stand beside the other fields in JSON.
    #[command(flatten)]
    #[serde(flatten)]
    pub options: OptionsChange,
    /// The complete list of the clients with a certificate that may use the volume, such as `db,backup:ro`, or `none`.
    /// `:ro` allows only reading. The node closes the connections of clients that are not in the list [initially:
    /// none].
    #[arg(long, value_name = "CLIENTS", value_parser = parse_grants)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow: Option<BTreeMap<String, Access>>,
    /// The client with the role provisioner that may manage the volume [initially: the one that has created it].
    #[arg(long, value_name = "CLIENT|none", value_hint = clap::ValueHint::Other)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The new value of each label that changes; `null` removes a label.
    #[arg(skip)]
    #[serde(skip_serializing_if = "LabelChange::is_empty")]
    pub labels: LabelChange,
}

impl VolumeSpec {
    /// The names of the fields in JSON.
    pub(crate) fn fields() -> &'static [&'static str] {
        static ALL: LazyLock<Vec<&str>> =
            LazyLock::new(|| [OptionsChange::FIELDS, &["change", "allow", "owner", "labels"]].concat());
        &ALL
    }

    /// Takes its fields out of a request in which it is flattened.
    ///
    /// Serde takes only the fields that a type lists, and a type with a flattened part lists none. The request would
    /// then refuse them all as unknown.
    pub(crate) fn take<'de, D: Deserializer<'de>>(request: D) -> Result<Self, D::Error> {
        struct Fields;

        impl<'de> Visitor<'de> for Fields {
            type Value = VolumeSpec;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("the description of a volume")
            }

            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<VolumeSpec, A::Error> {
                VolumeSpec::deserialize(MapAccessDeserializer::new(fields))
            }
        }

        request.deserialize_struct("VolumeSpec", Self::fields(), Fields)
    }

    /// True if no field is given.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    fn compare(&self, volume: &VolumeView, found: &mut Differences) {
        let Self { change, options, allow, owner, labels } = self;
        if let Some(has) = volume.settings {
            change.compare(has, found);
        }
        found.add("checksums", volume.checksums, change.checksums, |is_on| switch_word(is_on).into());
        options.compare(volume.options, found);
        found.add("the clients", &volume.allow, allow.as_ref(), grants);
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
        // The cluster may have moved a replica since, or not have found a place for each yet.
        let wish = volume.wish.as_ref();
        let named = if wish.is_some_and(|wish| wish.names(&self.replicas)) { None } else { named };
        found.add(
            "copies:",
            wish.map_or(nodes.len(), |wish| wish.copies),
            self.copies.map(usize::from),
            |count| count.to_string(),
        );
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
            if wish.is_none_or(|wish| wish.pool != self.pool) {
                found.add(&format!("on {} the pool", replica.node), has, self.pool.as_deref(), String::from);
            }
        }
        self.whole_spec().compare(volume, &mut found);
        found.check("volume", &self.volume)
    }
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::VolumeSettings;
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
            ("change", json!({"peer_timeout_ms": 7000}), "peer-timeout 1s, not 7s"),
            ("sharing", json!("shared"), "sharing exclusive, not shared"),
            ("allow", json!({"web": "read_write"}), "not web"),
            ("restore_after_s", json!(60), "restore-after never, not 1m"),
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
