//! What the operator does. Each play leaves three nodes, and two replicas or more of each of the three volumes.
//!
//! Left out are the commands that give data up (`promote --force`, `cluster recover`), and those that need more than a
//! node has here: `map`, `volume release`, and services that run.

use std::fs;

use anyhow::{Context, Result};
use blkrepl_tests::files;
use blkrepl_tests::fleet::volumes;
use blkrepl_tests::status::{Status, VolumeStatus};

use super::MACHINES;
use super::operator::Effect::{Lasting, Role, Unseen};
use super::operator::Operator;

type Play = fn(&mut Operator<'_>) -> Result<()>;

pub(super) const PLAYS: [Play; 13] = [
    look,
    move_volume,
    demote_and_promote,
    drain,
    change_volume,
    move_replica,
    renew_replica,
    life_of_a_volume,
    life_of_a_service,
    clients_and_notices,
    replace_node,
    add_and_remove_node,
    mistakes,
];

/// One of the volumes that clients write to, its primary, and a secondary.
fn volume(operator: &mut Operator<'_>) -> Result<(VolumeStatus, String, String)> {
    let (name, _) = operator.pick(&volumes().collect::<Vec<_>>());
    let volume = operator.status.volume(name)?.clone();
    let primary = volume.primary.clone().context("no primary")?;
    let others: Vec<String> = volume.in_sync.iter().filter(|node| **node != primary).cloned().collect();
    let secondary = operator.pick(&others);
    Ok((volume, primary, secondary))
}

fn is(status: &Status, name: &str, so: impl Fn(&VolumeStatus) -> bool) -> bool {
    status.volume(name).is_ok_and(so)
}

fn has_node(status: &Status, name: &str) -> bool {
    status.nodes.iter().any(|node| node["name"] == name)
}

fn look(operator: &mut Operator<'_>) -> Result<()> {
    let name = volume(operator)?.0.name;
    let (show, why) = (format!("volume show {name}"), format!("why {name}"));
    let lines = ["status", "node list", "volume list", &show, &why, "events", "doctor", "check", "log info"];
    lines.into_iter().try_for_each(|line| operator.must(line, Unseen))
}

fn move_volume(operator: &mut Operator<'_>) -> Result<()> {
    let (VolumeStatus { name, .. }, _, to) = volume(operator)?;
    operator
        .must(&format!("move {name} --to {to}"), Role(&|s| is(s, &name, |v| v.primary.as_ref() == Some(&to))))
}

fn demote_and_promote(operator: &mut Operator<'_>) -> Result<()> {
    let (VolumeStatus { name, .. }, ..) = volume(operator)?;
    operator.must(&format!("demote {name}"), Lasting(&|s| is(s, &name, |v| v.primary.is_none())))?;
    // A fault may have cost a replica its place.
    let members = operator.status.volume(&name)?.in_sync.clone();
    let to = operator.pick(&members);
    operator.must_on(
        &to,
        &format!("promote {name}"),
        Role(&|s| is(s, &name, |v| v.primary.as_ref() == Some(&to))),
    )
}

fn drain(operator: &mut Operator<'_>) -> Result<()> {
    let (_, node, _) = volume(operator)?;
    let serves_nothing = |s: &Status| s.volumes.iter().all(|v| v.primary.as_ref() != Some(&node));
    operator.must(&format!("node drain {node}"), Role(&serves_nothing))?;
    operator.must(
        &format!("node undrain {node}"),
        Lasting(&|s| s.nodes.iter().all(|node| node["duty"].is_null())),
    )
}

fn change_volume(operator: &mut Operator<'_>) -> Result<()> {
    let (VolumeStatus { name, size, .. }, ..) = volume(operator)?;
    let latency = 5 + operator.draw(50);
    let is_set = |v: &VolumeStatus| v.more["settings"]["resync_latency_ms"] == latency;
    operator
        .must(&format!("volume set {name} --resync-latency {latency}"), Lasting(&|s| is(s, &name, is_set)))?;
    // The neighbours keep their sizes.
    let size = if name == "vol0" { size + 4096 * (1 + operator.draw(300) as u64) } else { size };
    operator.must(
        &format!("volume resize {name} --size {size}"),
        Lasting(&|s| is(s, &name, |v| v.size == size)),
    )?;
    operator.must(&format!("volume verify {name}"), Unseen)?;
    operator.must(&format!("volume verify {name} --repair"), Unseen)
}

fn add_replica(operator: &mut Operator<'_>, name: &str, on: &str) -> Result<()> {
    operator.must(
        &format!("volume add-replica {name} --on {on}"),
        Lasting(&|s| is(s, name, |v| v.replica(on).is_ok())),
    )
}

fn move_replica(operator: &mut Operator<'_>) -> Result<()> {
    let name = volume(operator)?.0.name;
    let nodes = operator.nodes();
    nodes.iter().try_for_each(|on| add_replica(operator, &name, on))?;
    let on = operator.pick(&nodes);
    let is_gone = |v: &VolumeStatus| v.replica(&on).is_err();
    operator.must(&format!("volume remove-replica {name} --on {on}"), Lasting(&|s| is(s, &name, is_gone)))
}

fn renew_replica(operator: &mut Operator<'_>) -> Result<()> {
    let (VolumeStatus { name, .. }, primary, secondary) = volume(operator)?;
    let on = operator.pick(&[primary, secondary]);
    operator.must_on(&on, &format!("volume recreate {name} --discard-data"), Unseen)
}

fn life_of_a_volume(operator: &mut Operator<'_>) -> Result<()> {
    let [first, second] = [0, 1].map(|_| format!("t{}", operator.draw(1_000_000)));
    let node = operator.pick(&operator.nodes());
    let image = operator.fleet.home(&format!("{first}.img"));
    files::make_random(&image, 1 << 20, 1)?;
    let how = operator.pick(&["--size 1MiB".to_owned(), format!("--adopt {node}:{}", image.display())]);
    operator.must(&format!("volume create {first} {how}"), Lasting(&|s| s.volume(&first).is_ok()))?;
    let grown = |v: &VolumeStatus| v.size == 2 << 20;
    operator.must(&format!("volume resize {first} --size 2MiB"), Lasting(&|s| is(s, &first, grown)))?;
    operator
        .must(&format!("volume rename {first} --to {second}"), Lasting(&|s| s.volume(&second).is_ok()))?;
    operator.must(&format!("volume delete {second}"), Lasting(&|s| s.volume(&second).is_err()))?;
    Ok(fs::remove_file(image)?)
}

fn life_of_a_service(operator: &mut Operator<'_>) -> Result<()> {
    let exists = |s: &Status| s.more["services"][0]["name"] == "job";
    operator.must("service create job --start exec:true --stopped", Lasting(&exists))?;
    for line in
        ["service list", "service show job", "service pause job", "service resume job", "service reset job"]
    {
        operator.must(line, Unseen)?;
    }
    operator.must("service delete job", Lasting(&|s| !exists(s)))
}

fn clients_and_notices(operator: &mut Operator<'_>) -> Result<()> {
    let (VolumeStatus { name, .. }, ..) = volume(operator)?;
    let dir = operator.fleet.home("client");
    // If the answer is lost, nothing is written there.
    fs::create_dir_all(&dir)?;
    let add = format!("client add web --volume {name} --dir {}", dir.display());
    operator.must(&add, Lasting(&|s| is(s, &name, |v| !v.more["allow"]["web"].is_null())))?;
    for line in ["client list", "secure", "notify set --command true", "notify show", "notify off"] {
        operator.must(line, Unseen)?;
    }
    operator.must("client remove web", Lasting(&|s| is(s, &name, |v| v.more["allow"]["web"].is_null())))?;
    Ok(fs::remove_dir_all(dir)?)
}

/// Lets a machine join that is not in the cluster.
fn join(operator: &mut Operator<'_>) -> Result<&'static str> {
    let nodes = operator.nodes();
    let free: Vec<&str> =
        MACHINES.into_iter().filter(|machine| !nodes.iter().any(|node| node == machine)).collect();
    let (new, asked) = (operator.pick(&free), operator.pick(&nodes));
    operator.note(&format!("{new} joins"));
    operator.fleet.join(new, &asked, &[])?;
    operator.settle()?;
    Ok(new)
}

/// Gives a command that takes `old` out, and throws that machine away: before the command, if it is `lost`.
fn take_out(operator: &mut Operator<'_>, old: &str, line: &str) -> Result<()> {
    if operator.draw(3) == 0 {
        operator.note(&format!("{old} is lost"));
        operator.fleet.destroy(old)?;
        return operator.must_soon(&format!("{line} --lost"));
    }
    operator.leaving = Some(old.into());
    operator.must(line, Lasting(&|s| !has_node(s, old)))?;
    operator.leaving = None;
    operator.fleet.destroy(old)
}

fn replace_node(operator: &mut Operator<'_>) -> Result<()> {
    let old = operator.pick(&operator.nodes());
    let new = join(operator)?;
    take_out(operator, &old, &format!("node replace {old} --by {new}"))
}

fn add_and_remove_node(operator: &mut Operator<'_>) -> Result<()> {
    let new = join(operator)?;
    volumes().try_for_each(|(name, _)| add_replica(operator, name, new))?;
    let old = operator.pick(&operator.nodes());
    take_out(operator, &old, &format!("node remove {old}"))
}

fn mistakes(operator: &mut Operator<'_>) -> Result<()> {
    let (VolumeStatus { name, .. }, primary, _) = volume(operator)?;
    for (line, kind) in [
        (format!("volume create {name} --size 1MiB"), "exists"),
        (format!("volume delete {name}"), "in_use"),
        (format!("volume rename {name} --to other"), "in_use"),
        (format!("volume resize {name} --size 1MiB"), "invalid"),
        (format!("move {name} --to none"), "not_found"),
        (format!("detach {name} --client none"), "not_found"),
        (format!("node remove {primary} --lost"), "invalid"),
    ] {
        operator.must_not(&line, kind)?;
    }
    Ok(())
}
