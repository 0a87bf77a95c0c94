//! A request may name a volume by its id, as `id:` and 32 hexadecimal digits. No name has a colon.

use std::collections::BTreeMap;

use blkrepl_core::types::VolumeId;

const PREFIX: &str = "id:";

/// What names the volume with this id in a request.
#[must_use]
pub fn by_id(id: impl std::fmt::Display) -> String {
    format!("{PREFIX}{id}")
}

/// The id, if `text` names a volume by it.
#[must_use]
pub fn id_in(text: &str) -> Option<VolumeId> {
    let digits = text.strip_prefix(PREFIX)?;
    // An id that was cut off names no volume.
    if digits.chars().filter(char::is_ascii_hexdigit).count() == 32 { digits.parse().ok() } else { None }
}

/// The type of a field `volume` or `volumes`.
pub(super) trait Names {
    /// Calls `change` for each text that names a volume.
    fn change_each(&mut self, change: &mut dyn FnMut(&mut String));
}

impl Names for String {
    fn change_each(&mut self, change: &mut dyn FnMut(&mut String)) {
        change(self);
    }
}

impl<T: Names> Names for Option<T> {
    fn change_each(&mut self, change: &mut dyn FnMut(&mut String)) {
        self.iter_mut().for_each(|names| names.change_each(change));
    }
}

impl Names for Vec<String> {
    fn change_each(&mut self, change: &mut dyn FnMut(&mut String)) {
        self.iter_mut().for_each(change);
    }
}

impl<T> Names for BTreeMap<String, T> {
    fn change_each(&mut self, change: &mut dyn FnMut(&mut String)) {
        for old in Vec::from_iter(self.keys().cloned()) {
            let mut new = old.clone();
            change(&mut new);
            // Of two entries for one volume, neither may replace the other.
            if !self.contains_key(&new) {
                let value = self.remove(&old);
                self.extend(value.map(|value| (new, value)));
            }
        }
    }
}

/// Calls `$change` for the names in `$value`, if the field of a request is one that names volumes.
macro_rules! change_names {
    (volume, $value:expr, $change:ident) => {
        $value.change_each($change)
    };
    (volumes, $value:expr, $change:ident) => {
        $value.change_each($change)
    };
    ($other:ident, $value:expr, $change:ident) => {
        _ = $value
    };
}
pub(super) use change_names;

impl super::Request {
    /// Replaces each id by the name that `name_of` gives. An id without a name stays, and so names no volume.
    pub fn replace_ids(&mut self, mut name_of: impl FnMut(VolumeId) -> Option<String>) {
        let mut replace = |text: &mut String| {
            // The source of a clone may be a snapshot.
            let end = text.find('@').unwrap_or(text.len());
            if let Some(name) = id_in(&text[..end]).and_then(&mut name_of) {
                text.replace_range(..end, &name);
            }
        };
        self.change_volume_names(&mut replace);
        match self {
            Self::VolumeCreate(create) => create.from.change_each(&mut replace),
            Self::BackupPlan(request) => request.plan.volumes.change_each(&mut replace),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::Request;

    #[test]
    fn known_ids_of_volumes_become_names_and_nothing_else_changes() {
        let known = by_id(VolumeId(7));
        let unknown = by_id(VolumeId(8));
        let lines = |name: &str| {
            [
                json!({"op": "move", "volume": name, "to": known}),
                json!({"op": "backup_plan", "name": "nightly", "plan": {"volumes": [name]}}),
                json!({"op": "snapshot_list", "volume": name}),
                json!({"op": "partial_status", "volumes": [name, unknown, "id:x", "other"]}),
                json!({"op": "client_add", "client": "web", "volumes": {name: "read_only"}}),
                json!({"op": "client_add", "client": "web", "volumes": {&known: "read_write", "db": "read_only"}}),
                json!({"op": "volume_create", "volume": "copy", "size": 0, "from": format!("{name}@monday")}),
            ]
        };
        let parse = |line: Value| serde_json::from_value::<Request>(line).unwrap();
        for (line, expected) in lines(&known).into_iter().zip(lines("db")) {
            let mut request = parse(line);
            request.replace_ids(|id| (id == VolumeId(7)).then(|| "db".into()));
            assert_eq!(request, parse(expected));
        }
    }
}
