//! The rules about clients: which client host a volume is attached to.
//!
//! At most one host is attached, unless the volume is shared. Only the primary attaches a host, and only if no other
//! host is attached. The attachment survives a change of primary, so that the next primary admits no other host either.
//! It ends when the primary has seen the client leave, or when an operator evicts the client. The primary's `Detach`
//! names the exact attachment, because the command may arrive after the client has attached again. These commands
//! change neither the volume's config nor its epoch: replicas need not know of attachments, and a client that connects
//! cannot make a replica's proposal fail.
//!
//! A tenure is the period in which one client host is the volume's only writer, even if it detaches and returns. The
//! next tenure begins when another client host is attached, or when the volume becomes shared. Data cached by a client
//! of an earlier tenure stays valid until a client writes in a later tenure, so the primary has the cluster record the
//! first write of each tenure. The tenure of a shared volume belongs to no client. After the sharing has ended, any
//! client of that tenure may return, until one host is attached.

use blkrepl_core::types::{LogIndex, Member, VolumeId};

use super::{Effect, grants};
use crate::refused::Refused;
use crate::state::mirrors::ROLLBACK_CLIENT;
use crate::state::{Attachment, CLIENT_LEN_MAX, ClusterState, VolumeRecord};

pub(super) fn attach(
    state: &mut ClusterState,
    index: LogIndex,
    volume: VolumeId,
    client: String,
    by: Member,
    tenure: Option<u64>,
    writes: bool,
) -> Effect {
    let barred = if client == ROLLBACK_CLIENT { None } else { state.mirror_bars(volume) };
    let record = find(state, volume)?;
    check_primary(record, by)?;
    check_client(&client)?;
    if let Some(why) = barred
        && record.holder() != Some(&client)
    {
        return Err(Refused::Busy(why));
    }
    // A job that connects late would stand in the way of the deletion that has stopped it.
    if let Some(why) = record.unfinished().and_then(|fill| fill.job.as_ref()?.failure.as_ref()) {
        return Err(Refused::Busy(format!("the copy into {} has ended: {why}", record.name)));
    }
    let outlived = tenure.and_then(|mine| record.outlived(&client, mine));
    let ungranted =
        if client != ROLLBACK_CLIENT || record.pair().is_some() { record.grant_bars(&client) } else { None };
    if let Some(refusal) = ungranted.or(record.refusal(&client)).or(outlived) {
        return Err(Refused::Busy(refusal));
    }
    record.evicted = None;
    if !record.admits_several() {
        if let Some(now) = record.tenure.as_mut() {
            now.attach(&client, writes);
        }
        record.attached = Some(Attachment { client, index });
    }
    Ok(Some(record.epoch))
}

pub(super) fn detach(
    state: &mut ClusterState,
    volume: VolumeId,
    attachment: &Attachment,
    by: Member,
) -> Effect {
    let record = find(state, volume)?;
    check_primary(record, by)?;
    if record.attached.as_ref() != Some(attachment) {
        return Err(Refused::WrongState(format!(
            "volume {} has another attachment now, or none",
            record.name
        )));
    }
    record.attached = None;
    Ok(Some(record.epoch))
}

pub(super) fn evict(state: &mut ClusterState, volume: VolumeId, client: String) -> Effect {
    let record = find(state, volume)?;
    check_client(&client)?;
    match record.holder() {
        Some(holder) if holder == client => {
            record.attached = None;
            record.evicted = Some(client);
        }
        Some(other) => {
            return Err(Refused::NotFound(format!(
                "volume {} is attached by {other}, not by {client}",
                record.name
            )));
        }
        None if record.shared => {
            return Err(Refused::NotFound(format!(
                "volume {} is shared: no client holds it alone",
                record.name
            )));
        }
        None => {
            return Err(Refused::NotFound(format!("volume {} is not attached by any client", record.name)));
        }
    }
    Ok(Some(record.epoch))
}

pub(super) fn share(state: &mut ClusterState, volume: VolumeId, shared: bool) -> Effect {
    let record = find(state, volume)?;
    if shared {
        grants::check_none(record, "you share it")?;
        record.attached = None;
        record.evicted = None;
        if let Some(tenure) = record.tenure.as_mut()
            && !record.shared
        {
            tenure.share();
        }
    }
    record.shared = shared;
    Ok(Some(record.epoch))
}

pub(super) fn find(state: &mut ClusterState, volume: VolumeId) -> Result<&mut VolumeRecord, Refused> {
    state.volumes.get_mut(&volume).ok_or_else(|| Refused::NoSuchVolume(volume.to_string()))
}

/// Refuses a client name that is empty, or too long to be stored in the cluster state.
pub(super) fn check_client(client: &str) -> Result<(), Refused> {
    if client.is_empty() || client.len() > CLIENT_LEN_MAX {
        return Err(Refused::Invalid(format!(
            "a client's name has 1 to {CLIENT_LEN_MAX} bytes, not {}",
            client.len()
        )));
    }
    Ok(())
}

/// Refuses unless `by` is the incarnation that the config names as primary. Only that incarnation knows the volume's
/// clients: a client that left a former primary may have reconnected to the new primary since.
pub(super) fn check_primary(record: &VolumeRecord, by: Member) -> Result<(), Refused> {
    if record.primary == Some(by) {
        return Ok(());
    }
    Err(Refused::WrongState(format!(
        "{} run {} is not primary of volume {}",
        by.node, by.incarnation, record.name
    )))
}

#[cfg(test)]
mod tests {
    use blkrepl_core::types::{NodeId, ProposalKind};

    use super::*;
    use crate::command::ClusterOp;
    use crate::fixture::{Cluster, VOL, member};
    use crate::level::Level;

    fn attach_by(client: &str, node: u64) -> ClusterOp {
        let client = client.into();
        let by = member(node, 1);
        ClusterOp::Attach { volume: VOL, client, by, tenure: None, writes: false }
    }

    /// The command with which `node`, as primary, ends the present attachment.
    fn detach_by(c: &Cluster, node: u64) -> ClusterOp {
        let attachment = c.vol().attached.clone().unwrap();
        ClusterOp::Detach { volume: VOL, attachment, by: member(node, 1) }
    }

    fn evict(client: &str) -> ClusterOp {
        ClusterOp::Evict { volume: VOL, client: client.into() }
    }

    #[test]
    fn one_client_is_attached_and_the_next_is_told_who_is() {
        let mut c = Cluster::pair();
        let before = c.vol().clone();
        c.must(attach_by("a", 1));
        // Attaching the same host again is allowed, because a client has several connections.
        c.must(attach_by("a", 1));
        let why = c.refused(attach_by("b", 1));
        assert!(why.contains("attached by a") && why.contains("blkrepl detach vol0 --client a"), "{why}");
        assert_eq!((c.vol().epoch, c.vol().index), (before.epoch, before.index), "no config changes");
        c.must(detach_by(&c, 1));
        c.must(attach_by("b", 1));
        assert_eq!(c.vol().holder(), Some("b"));
    }

    #[test]
    fn an_attachment_outlives_its_primary_which_has_no_say_any_more() {
        let mut c = Cluster::pair();
        c.must(attach_by("a", 1));
        c.propose_ok(member(1, 1), ProposalKind::Move(member(2, 1)));
        // The old primary has lost its client connections along with its role, and tries to detach the client.
        assert!(c.refused(detach_by(&c, 1)).contains("is not primary"));
        assert!(c.refused(attach_by("b", 1)).contains("is not primary"));
        assert!(c.refused(attach_by("b", 2)).contains("attached by a"));
        c.must(attach_by("a", 2));
        c.must(detach_by(&c, 2));
        assert_eq!(c.vol().attached, None);
    }

    /// The primary's `Detach` was still in flight when the client attached again.
    #[test]
    fn a_late_detach_does_not_end_the_attachment_that_its_client_has_come_back_to() {
        let mut c = Cluster::pair();
        c.must(attach_by("a", 1));
        let late = detach_by(&c, 1);
        c.must(attach_by("a", 1));
        assert!(c.refused(late).contains("another attachment"));
        assert_eq!(c.vol().holder(), Some("a"));
    }

    #[test]
    fn another_run_of_the_primary_has_no_say() {
        let mut c = Cluster::pair();
        let by = Member { node: NodeId(1), ..member(1, 2) };
        let op = ClusterOp::Attach { volume: VOL, client: "a".into(), by, tenure: None, writes: false };
        assert!(c.refused(op).contains("is not primary"));
    }

    #[test]
    fn an_operator_detaches_exactly_the_client_that_is_named() {
        let mut c = Cluster::pair();
        assert!(c.refused(evict("a")).contains("not attached by any client"));
        c.must(attach_by("a", 1));
        assert!(c.refused(evict("b")).contains("attached by a, not by b"));
        c.must(evict("a"));
        assert_eq!((c.vol().holder(), c.vol().evicted.as_deref()), (None, Some("a")));
        c.must(attach_by("b", 1));
        assert_eq!(c.vol().evicted, None);
    }

    #[test]
    fn a_shared_volume_lets_everybody_in_and_is_attached_to_nobody() {
        let mut c = Cluster::pair();
        c.must(attach_by("a", 1));
        c.must(ClusterOp::Share { volume: VOL, shared: true });
        c.must(attach_by("b", 1));
        c.must(attach_by("a", 1));
        assert_eq!(c.vol().attached, None);
        assert!(c.refused(evict("a")).contains("shared"));
        c.must(ClusterOp::Share { volume: VOL, shared: false });
        c.must(attach_by("b", 1));
        assert!(c.refused(attach_by("a", 1)).contains("attached by b"));
    }

    fn tenures(level: Level) -> Cluster {
        let mut c = Cluster::pair();
        c.must(ClusterOp::RaiseLevel(level));
        c
    }

    fn tenure(c: &Cluster) -> (u64, Option<&str>) {
        let tenure = c.vol().tenure.as_ref().unwrap();
        (tenure.number, tenure.client.as_deref())
    }

    /// A client host that loses its connection may send its pending writes when it returns, unless another host wrote
    /// in between.
    #[test]
    fn a_tenure_ends_when_another_client_is_attached_and_not_before() {
        let mut c = tenures(Level::TENURES);
        c.must(attach_by("a", 1));
        let first = tenure(&c).0;
        assert_eq!(tenure(&c), (first, Some("a")));
        c.must(detach_by(&c, 1));
        c.must(attach_by("a", 1));
        c.must(evict("a"));
        assert_eq!((tenure(&c), c.vol().tenure_of("a")), ((first, Some("a")), Some(first)));
        assert_eq!(c.vol().tenure_of("b"), Some(first + 1));
        c.must(attach_by("b", 1));
        assert_eq!(tenure(&c), (first + 1, Some("b")));
        c.must(detach_by(&c, 1));
        c.must(attach_by("a", 1));
        assert_eq!(tenure(&c), (first + 2, Some("a")), "it does not get its old tenure back");
    }

    #[test]
    fn a_time_of_sharing_is_a_tenure_of_its_own() {
        let mut c = tenures(Level::TENURES);
        c.must(attach_by("a", 1));
        let before = tenure(&c).0;
        let share = |shared| ClusterOp::Share { volume: VOL, shared };
        c.must(share(true));
        c.must(share(true));
        c.must(attach_by("a", 1));
        c.must(attach_by("b", 1));
        assert_eq!(tenure(&c), (before + 1, None));
        assert_eq!((c.vol().tenure_of("a"), c.vol().tenure_of("b")), (Some(before + 1), Some(before + 1)));
        c.must(share(false));
        assert_eq!(c.vol().tenure_of("a"), Some(before + 2), "others could write");
        c.must(attach_by("a", 1));
        assert_eq!(tenure(&c), (before + 2, Some("a")));
    }

    fn attach_in(client: &str, tenure: u64) -> ClusterOp {
        let client = client.into();
        let by = member(1, 1);
        ClusterOp::Attach { volume: VOL, client, by, tenure: Some(tenure), writes: false }
    }

    fn write_by(client: &str) -> ClusterOp {
        ClusterOp::Attach { volume: VOL, client: client.into(), by: member(1, 1), tenure: None, writes: true }
    }

    /// All clients of the shared volume know the tenure's number, so the first client to return must get a new number.
    #[test]
    fn the_first_that_comes_back_from_a_time_of_sharing_is_let_in_and_no_other() {
        let mut c = tenures(Level::TENURES);
        let share = |shared| ClusterOp::Share { volume: VOL, shared };
        c.must(share(true));
        let shared = tenure(&c).0;
        c.must(share(false));
        c.must(attach_in("a", shared));
        assert_eq!((tenure(&c), c.vol().holder()), ((shared + 1, Some("a")), Some("a")));
        c.must(evict("a"));
        assert!(c.refused(attach_in("b", shared)).contains("written to by others"));
        c.must(attach_in("a", shared + 1));
    }

    #[test]
    fn a_connection_of_an_earlier_tenure_attaches_nothing_once_others_have_written() {
        let mut c = tenures(Level::TENURES);
        c.must(attach_by("a", 1));
        let first = tenure(&c).0;
        c.must(detach_by(&c, 1));
        c.must(attach_in("a", first));
        c.must(detach_by(&c, 1));
        // Host b attaches and detaches without writing, so the tenure of host a stays valid.
        c.must(attach_by("b", 1));
        assert!(c.vol().is_unwritten());
        c.must(detach_by(&c, 1));
        c.must(attach_in("a", first));
        let mine = tenure(&c).0;
        assert_eq!(mine, first + 2, "b has to be told apart from it");
        c.must(write_by("a"));
        assert!(!c.vol().is_unwritten());
        c.must(detach_by(&c, 1));
        assert!(c.refused(attach_in("b", first + 1)).contains("written to by others"));
        c.must(attach_by("b", 1));
        c.must(write_by("b"));
        c.must(detach_by(&c, 1));
        let why = c.refused(attach_in("a", mine));
        assert!(why.contains(&format!("attachment number {mine}, now {}", mine + 1)), "{why}");
        assert_eq!((c.vol().holder(), tenure(&c).1), (None, Some("b")));
    }

    /// Nodes of the first release do not count tenures, so no node counts them until all nodes can.
    #[test]
    fn tenures_are_counted_from_the_level_that_has_them() {
        let mut c = Cluster::pair();
        c.must(attach_by("a", 1));
        assert_eq!((&c.vol().tenure, c.vol().tenure_of("a"), c.vol().outlived("a", 9)), (&None, None, None));
        c.must(ClusterOp::RaiseLevel(Level::TENURES));
        assert_eq!(tenure(&c), (1, Some("a")));
        assert!(c.refused(ClusterOp::RaiseLevel(Level::TENURES)).contains("already"));
        assert!(c.refused(ClusterOp::RaiseLevel(Level::FIRST)).contains("already"));
        assert_eq!(c.state.level, Level::TENURES);
    }

    #[test]
    fn names_of_clients_are_bounded() {
        let mut c = Cluster::pair();
        assert!(c.refused(attach_by("", 1)).contains("1 to 64 bytes"));
        assert!(c.refused(attach_by(&"x".repeat(65), 1)).contains("1 to 64 bytes"));
        assert!(c.refused(evict(&"x".repeat(65))).contains("1 to 64 bytes"));
        c.must(attach_by(&"x".repeat(64), 1));
    }
}
