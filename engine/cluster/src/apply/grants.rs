//! The commands that change a volume's grants [R37]. They change no config and no epoch.

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use blkrepl_core::types::{LogIndex, VolumeId};

use super::Effect;
use super::clients::{check_client, check_primary};
use crate::level::Level;
use crate::refused::{Refused, User};
use crate::state::grants::{GrantOp, Grants, READERS_MAX};
use crate::state::security::Access;
use crate::state::{ClusterState, VolumeRecord};

pub(super) fn apply(state: &mut ClusterState, index: LogIndex, volume: VolumeId, op: GrantOp) -> Effect {
    if state.level < Level::FLEET {
        return Err(Refused::NeedsLevel);
    }
    let missing = || Refused::NoSuchVolume(volume.to_string());
    let mut record = state.volumes.get(&volume).ok_or_else(missing)?.clone();
    if let Some(User::Service(service)) = state.users(&record).next() {
        return Err(Refused::Busy(format!(
            "service {service} decides which node writes to volume {}; see `blkrepl service move --help`",
            record.name
        )));
    }
    if let GrantOp::Give { to: host, .. } | GrantOp::Also(host) | GrantOp::Read(host) = &op {
        check_grantable(state, &record, host)?;
    }
    let was_barred = bars_last_writer(&record);
    match op {
        GrantOp::Give { to, from } => give(&mut record, index, to, from)?,
        GrantOp::Also(host) => also(&mut record, host)?,
        GrantOp::Read(host) => read(&mut record, host)?,
        GrantOp::Release(_) if record.grants.is_none() => {
            return Err(in_the_way(&record, "it has no grants, so that host is not locked out; use --to"));
        }
        GrantOp::Release(host) if record.grant_of(&host).is_none() => state.check_host(&host)?,
        GrantOp::Release(host) => record.release(index, &host),
        GrantOp::Lapse { host, pair, by } => {
            check_primary(&record, by)?;
            if record.pair().and(record.tenure.as_ref()).and_then(|tenure| tenure.lent) != Some(pair) {
                return Err(Refused::WrongState("that pair of hosts has ended".into()));
            }
            record.release(index, &host);
        }
        GrantOp::Off if record.pair().is_some() => return Err(in_the_way(&record, RELEASE_FIRST)),
        GrantOp::Off if needs_its_grant(state, &record) => {
            return Err(in_the_way(
                &record,
                "that host would be cut off; first --release it, or add it to --allow",
            ));
        }
        GrantOp::Off => record.grants = None,
    }
    if was_barred
        && !bars_last_writer(&record)
        && let Some(tenure) = &mut record.tenure
    {
        tenure.renewals = Some(tenure.renewals.unwrap_or(0).saturating_add(1));
    }
    let epoch = record.epoch;
    state.volumes.insert(volume, record);
    Ok(Some(epoch))
}

/// True if the host of the present tenure may not write.
fn bars_last_writer(record: &VolumeRecord) -> bool {
    let host = record.tenure.as_ref().and_then(|tenure| tenure.client.as_ref());
    host.zip(record.grants.as_ref()).is_some_and(|(host, grants)| !grants.writers.contains(host))
}

const RELEASE_FIRST: &str = "first end a grant with --release HOST";

fn check_grantable(state: &ClusterState, record: &VolumeRecord, host: &str) -> Result<(), Refused> {
    check_client(host)?;
    record.check_finished()?;
    state.check_host(host)?;
    if record.shared {
        let name = &record.name;
        return Err(Refused::Busy(format!(
            "volume {name} is shared; first type `blkrepl volume set {name} --sharing exclusive`"
        )));
    }
    Ok(())
}

/// True if the attached host may write only because of its grant.
fn needs_its_grant(state: &ClusterState, record: &VolumeRecord) -> bool {
    let holder = record.holder().filter(|host| record.grant_of(host).is_some());
    let client = holder.and_then(|host| state.security.as_ref()?.clients.get(host));
    client.is_some_and(|client| client.volumes.get(&record.id) != Some(&Access::ReadWrite))
}

/// The hosts that may write now.
fn writers(record: &VolumeRecord) -> Vec<String> {
    record
        .grants
        .as_ref()
        .map_or_else(|| Vec::from_iter(record.holder().map(Into::into)), |it| it.writers.clone())
}

fn in_the_way(record: &VolumeRecord, advice: &str) -> Refused {
    let attached = || format!("attached by {}", record.holder().unwrap_or("no host"));
    let words = record.grants.as_ref().map_or_else(attached, Grants::words);
    Refused::Busy(format!("volume {} is {words}; {advice}", record.name))
}

fn give(record: &mut VolumeRecord, index: LogIndex, to: String, from: Option<String>) -> Result<(), Refused> {
    let grants = record.grants.clone().unwrap_or_default();
    if grants.writers == [&*to] && (from.is_none() || from == grants.former) {
        return Ok(());
    }
    let others = Vec::from_iter(writers(record).into_iter().filter(|host| *host != to));
    if others.len() > 1 || grants.readers.iter().any(|host| *host != to) {
        return Err(in_the_way(record, RELEASE_FIRST));
    }
    match others.first() {
        other if other == from.as_ref() => other.into_iter().for_each(|host| record.release(index, host)),
        Some(other) => return Err(in_the_way(record, &format!("to take it away, use --from {other}"))),
        None => return Err(in_the_way(record, "leave --from out")),
    }
    record.attached.take_if(|attachment| attachment.client != to);
    record.grants = Some(Grants { writers: vec![to], former: from, ..Grants::default() });
    Ok(())
}

fn also(record: &mut VolumeRecord, host: String) -> Result<(), Refused> {
    match &writers(record)[..] {
        [] => return Err(in_the_way(record, "name the first host with --to")),
        [first] if *first == host => return Err(in_the_way(record, "--also names a second host")),
        [first] => begin_pair(record, first.clone(), host),
        pair if pair.contains(&host) => {}
        _ => return Err(in_the_way(record, RELEASE_FIRST)),
    }
    Ok(())
}

/// Lets two hosts write. The first keeps its tenure, so that its connections stay.
pub(super) fn begin_pair(record: &mut VolumeRecord, first: String, second: String) {
    if let Some(tenure) = &mut record.tenure {
        tenure.attach(&first, true);
        tenure.lent = Some(tenure.next());
    }
    record.attached = None;
    record.grants = Some(Grants { writers: vec![first, second], ..Grants::default() });
}

fn read(record: &mut VolumeRecord, host: String) -> Result<(), Refused> {
    if !writers(record).is_empty() {
        return Err(in_the_way(record, "it can have read-only grants only while no host may write"));
    }
    let readers = &mut record.grants.get_or_insert_default().readers;
    readers.insert(host);
    if readers.len() > READERS_MAX {
        return Err(Refused::NoRoom(format!(
            "a volume has at most {READERS_MAX} read-only grants; {RELEASE_FIRST}"
        )));
    }
    Ok(())
}

/// Fails if a volume has grants, which do not go with `what`.
pub(super) fn check_none(record: &VolumeRecord, what: &str) -> Result<(), Refused> {
    let advice = || format!("before {what}, type `blkrepl volume grant {} --off`", record.name);
    record.grants.as_ref().map_or(Ok(()), |_| Err(in_the_way(record, &advice())))
}
