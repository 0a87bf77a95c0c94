//! The commands about notifications: their settings, and the outbox.

use blkrepl_core::types::LogIndex;

use crate::level::Level;
use crate::notify::findings::repeat_open;
use crate::refused::Refused;
use crate::state::ClusterState;
use crate::state::notices::{NoticeOp, Outbox};

pub(super) fn apply(state: &mut ClusterState, index: LogIndex, op: NoticeOp) -> Result<(), Refused> {
    if state.level < Level::SERVICES {
        return Err(Refused::NeedsLevel);
    }
    match (op, &mut state.outbox) {
        (NoticeOp::Set(settings), outbox) => {
            settings.validate()?;
            let outbox = outbox.get_or_insert_with(|| Outbox::new(index));
            let are_all_new = settings.channels().all(|channel| !outbox.queues.contains_key(&channel));
            outbox.configure(*settings, index);
            if are_all_new {
                repeat_open(state);
            }
        }
        (NoticeOp::Off, outbox) => *outbox = None,
        (_, None) => return Err(Refused::WrongState("notifications are off".into())),
        (NoticeOp::Post { by, serial, notice }, Some(outbox)) => {
            outbox.post(by, serial, &notice);
            outbox.posted.retain(|node, _| state.nodes.contains_key(node));
        }
        (NoticeOp::Claim { channel, turn, by, seen }, Some(outbox)) => {
            let queue = outbox.next_turn(channel, turn, index)?;
            queue.sender = Some(by);
            queue.claimed = true;
            for (number, notice) in &mut outbox.notices {
                notice.time = notice.time.or_else(|| seen.get(number).copied());
            }
        }
        (NoticeOp::Release { channel, turn, result }, Some(outbox)) => {
            let result = result.map(|sent| sent.min(outbox.last));
            outbox.next_turn(channel, turn, index)?.release(result);
            outbox.forget_sent();
        }
    }
    Ok(())
}
