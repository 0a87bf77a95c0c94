//! Spares the volumes that have another owner than the file. A provisioner creates and grows its volumes after the file
//! was written, so a file that lacks such a volume does not ask for its end.

use std::collections::{BTreeMap, BTreeSet};

use blkrepl_api::labels::CSI_PREFIX;
use blkrepl_api::security::ClientRole;

use super::draft::Draft;
use crate::commands::cluster_file::present::Present;
use crate::commands::cluster_file::{Client, Volume};

/// How the labels begin by which the plugin for Proxmox knows its volumes.
const PROXMOX_PREFIX: &str = "proxmox/";
/// The chart's driver and the plugin use a node's own socket, so they are no clients that could own a volume.
const DRIVERS: [(&str, &str); 2] = [(CSI_PREFIX, "the CSI driver"), (PROXMOX_PREFIX, "Proxmox")];

/// True of a name such as `fast_vm-100-disk-0`, which the plugin for Proxmox gives a guest's disk.
fn is_guest_disk(name: &str) -> bool {
    let image_follows = |(at, mark): (usize, &str)| {
        let after_guest = name[at + mark.len()..].split_once('-');
        after_guest.is_some_and(|(guest, _)| guest.parse::<u32>().is_ok())
    };
    ["_vm-", "_base-"].into_iter().flat_map(|mark| name.match_indices(mark)).any(image_follows)
}

fn driver_of(label: &str) -> Option<&'static str> {
    DRIVERS.into_iter().find(|(prefix, _)| label.starts_with(prefix)).map(|(_, driver)| driver)
}

/// The provisioner or driver that manages each volume that has one, by the volume's name.
pub(super) fn of(Present { setup, status, .. }: &Present) -> BTreeMap<&str, &str> {
    let mut owners = setup.provisioners();
    // The removal of a provisioner, as for a new key, does not end the claims that it has served.
    for view in &status.volumes {
        owners.extend(view.life.former_owner.as_deref().map(|owner| (view.name.as_str(), owner)));
    }
    for (name, volume) in &setup.volumes {
        let labelled = volume.labels.keys().find_map(|label| driver_of(label));
        if let Some(driver) = labelled.or(is_guest_disk(name).then_some("Proxmox")) {
            owners.entry(name).or_insert(driver);
        }
    }
    owners
}

/// The volumes of the file, and the owned volumes that the file lacks.
pub(super) fn spare_volumes(draft: &mut Draft<'_>) -> BTreeMap<String, Volume> {
    let mut volumes = draft.wanted.volumes.clone();
    for (name, volume) in &draft.present.setup.volumes {
        if let Some(&owner) = draft.owners.get(name.as_str())
            && !volumes.contains_key(name)
        {
            volumes.insert(name.clone(), volume.clone());
            draft.plan.report.spared.insert(name.clone(), owner.into());
        }
    }
    volumes
}

/// The clients of the file, and those without which owned volumes would be cut off. Follows [`spare_volumes`].
pub(super) fn spare_clients(draft: &mut Draft<'_>) -> BTreeMap<String, Client> {
    let now = &draft.present.setup;
    let mut clients = draft.wanted.clients.clone();
    let owned = draft.present.status.volumes.iter().filter(|view| draft.owners.contains_key(&*view.name));
    let grants = owned.filter_map(|view| view.grants.as_ref());
    let hosts = BTreeSet::from_iter(grants.flat_map(|grants| grants.writers.iter().chain(&grants.readers)));
    for (name, client) in now.clients.iter().filter(|(name, _)| !draft.wanted.clients.contains_key(*name)) {
        // Without their provisioner, the volumes would have no owner, and the next run would delete them.
        let reason = if client.owns.iter().any(|volume| draft.plan.report.spared.contains_key(volume)) {
            "it owns volumes that the file does not name"
        } else if client.role == Some(ClientRole::Host) && hosts.contains(name) {
            "a driver has granted it a volume"
        } else {
            continue;
        };
        clients.insert(name.clone(), client.clone());
        if draft.options.deletes {
            draft.plan.report.notes.push(format!(
                "client {name} stays and keeps its access, because {reason}; `blkrepl client remove {name}` \
                 shuts it out"
            ));
        }
    }
    clients
}

/// What the file asks of an existing volume, without undoing what the volume's owner has done since.
pub(super) fn wanted_of(draft: &mut Draft<'_>, name: &str, old: &Volume, new: &Volume) -> Volume {
    let mut wanted = new.clone();
    let Some(owner) = draft.owners.get(name) else { return wanted };
    for (label, value) in old.labels.iter().filter(|(label, _)| driver_of(label).is_some()) {
        wanted.labels.entry(label.clone()).or_insert_with(|| value.clone());
    }
    if new.size < old.size {
        wanted.size = old.size;
        draft.plan.report.notes.push(format!("volume {name} belongs to {owner}, and keeps its larger size"));
    }
    wanted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_plugin_for_proxmox_names_and_labels_its_volumes_as_expected() {
        let plugin = include_str!("../../../../dist/proxmox/BlkreplPlugin.pm");
        assert!(plugin.contains(r#"my $name = "${storage}_$image";"#));
        assert!(plugin.contains(&format!(r#"'--label', "{PROXMOX_PREFIX}"#)));
    }
}
