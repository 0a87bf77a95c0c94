//! The chart's Job: labels the storage machines, on which the nodes then start.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::kubernetes::Kube;
use crate::kubernetes::objects::{ConfigMap, DATA, Machine, Object, STORAGE_LABEL, WITNESS, ZONE_LABEL};
use crate::threads::within;

/// The ConfigMap with the first storage machines. It is written before any label, so the founder waits for them all.
pub(super) const CHOICE: &str = "blkrepl-machines";
/// The ConfigMap that names the founder.
pub(super) const FOUNDER: &str = "blkrepl-founder";
const CHOSEN_MAX: usize = 3;
const CHOICE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn run(kube: &Kube, data: &[String], witnesses: &[String]) -> Result<()> {
    let named = [(data, DATA), (witnesses, WITNESS)].into_iter();
    let named = BTreeMap::from_iter(
        named.flat_map(|(names, role)| names.iter().map(move |it| (it.clone(), role.into()))),
    );
    ensure!(
        named.len() == data.len() + witnesses.len(),
        "a machine is in both storage.machines and storage.witnesses"
    );
    within(CHOICE_TIMEOUT, || label(kube, named.clone()))
}

fn label(kube: &Kube, mut roles: BTreeMap<String, String>) -> Result<()> {
    let machines = kube.list::<Machine>("")?;
    for name in roles.keys() {
        ensure!(
            machines.iter().any(|it| it.name() == name),
            "there is no machine {name}; see `kubectl get nodes`"
        );
    }
    let is_founded = kube.get::<ConfigMap>(&kube.namespace, FOUNDER)?.is_some();
    roles.extend(machines.iter().filter_map(|it| Some((it.name().into(), it.role()?.into()))));
    match kube.get::<ConfigMap>(&kube.namespace, CHOICE)? {
        Some(_) if is_founded && !roles.is_empty() => {}
        Some(choice) => roles.extend(choice.data),
        None => {
            if roles.values().all(|role| role != DATA) {
                choose(&machines, &mut roles);
            }
            ensure!(
                roles.values().any(|role| role == DATA),
                "no machine takes pods; name some in storage.machines"
            );
            let made = kube.create::<ConfigMap>(
                &kube.namespace,
                &json!({"metadata": {"name": CHOICE}, "data": roles}),
            )?;
            ensure!(made.is_some(), "another Job has chosen meanwhile");
        }
    }
    for machine in machines.iter().filter(|it| it.label(STORAGE_LABEL).is_none()) {
        if let Some(role) = roles.get(machine.name()) {
            kube.patch(machine, "", json!({"metadata": {"labels": {STORAGE_LABEL: role}}}))?;
        }
    }
    Ok(())
}

/// Takes machines for ordinary pods, from as many zones as possible. Two of them get any third as their witness.
fn choose(machines: &[Machine], roles: &mut BTreeMap<String, String>) {
    // Kubernetes' own taints pass, such as that of a machine which has only just joined.
    let is_reserved = |it: &Machine| {
        it.spec
            .taints
            .iter()
            .filter_map(|taint| taint.get("key"))
            .any(|key| !key.starts_with("node.kubernetes.io/"))
    };
    while roles.len() < CHOSEN_MAX {
        let (taken, mut free): (Vec<_>, Vec<_>) =
            machines.iter().partition(|it| roles.contains_key(it.name()));
        free.retain(|it| {
            it.label(STORAGE_LABEL).is_none() && it.label("kubernetes.io/os") != Some("windows")
        });
        let neighbours = |it: &Machine| {
            taken.iter().filter(|other| other.label(ZONE_LABEL) == it.label(ZONE_LABEL)).count()
        };
        match free
            .iter()
            .min_by_key(|it| (is_reserved(it), !it.is_ready() || it.spec.unschedulable, neighbours(it)))
        {
            Some(best) if !is_reserved(best) => roles.insert(best.name().into(), DATA.into()),
            Some(best) if roles.len() == 2 => roles.insert(best.name().into(), WITNESS.into()),
            _ => return,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a machine in that zone, and a capital has a taint.
    fn chosen(zones: &str) -> String {
        let machine = |(name, zone): (usize, char)| {
            let taints = Vec::from_iter(zone.is_uppercase().then(|| json!({"key": "control-plane"})));
            let metadata = json!({"name": name.to_string(), "labels": {ZONE_LABEL: zone}});
            serde_json::from_value(json!({"metadata": metadata, "spec": {"taints": taints}})).unwrap()
        };
        let mut roles = BTreeMap::new();
        choose(&Vec::from_iter(zones.char_indices().map(machine)), &mut roles);
        roles.iter().map(|(name, role)| format!("{name}{role:.1}")).collect()
    }

    #[test]
    fn three_plain_machines_in_different_zones_are_chosen() {
        assert_eq!(
            ["Xaabbc", "aaaa", "Xaa", "Xa", "X"].map(chosen),
            ["1d3d5d", "0d1d2d", "0w1d2d", "1d", ""]
        );
    }
}
