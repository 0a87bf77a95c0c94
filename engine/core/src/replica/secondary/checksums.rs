//! What a secondary or resync target does with its sums when the primary compares, copies or gives up blocks.

use crate::mutation::{Mutation, mutated};
use crate::replica::io::{DiskErrorKind, Mismatch};
use crate::replica::local::Local;
use crate::replica::sums::SumsTicket;
use crate::types::{BlockRange, BlockSums, Reign, Sum};
use crate::wire::PeerMsg;

/// The answer to a `SumsRequest` of a replica that does not hold the blocks.
pub(super) fn nothing_to_say(reign: Reign, id: u64, blocks: BlockRange) -> PeerMsg {
    PeerMsg::SumsReply {
        reign,
        id,
        same_boot: false,
        sums: blocks.iter().map(|_| BlockSums::NOTHING).collect(),
    }
}

/// Acts on a comparison with the primary, which sends the hash only of content that does not fail there [C6]. So an
/// equal block is right, whatever its sum says [C12]. A block that differs and fails is bad until it is copied.
pub(super) fn compared(local: &mut Local, blocks: BlockRange, checks: &[BlockSums], differ: &[bool]) {
    for ((block, check), differs) in blocks.iter().zip(checks).zip(differ) {
        let is_damaged = check.fails() && !local.sums.is_in_doubt(block.0);
        let block = block.range();
        if is_damaged {
            local.sums.count_damage(block, local.now);
        }
        if *differs && is_damaged && !local.sums.is_bad(block) {
            local.sums.condemn(block, check.stored);
        } else if !check.passes() && (!differs || mutated(Mutation::C12)) {
            if check.fails() {
                local.report_mismatch(block, if is_damaged { Mismatch::Healed } else { Mismatch::Settled });
            }
            local.sums.settle(block, check.found);
        }
    }
}

/// Takes the sums of blocks that the primary cannot supply [C9]. `checks` is empty if the blocks are unreadable here.
/// A replica without room for sums must not join, because it would serve whatever it holds.
pub(super) fn take_sums(
    local: &mut Local,
    blocks: BlockRange,
    checks: &[BlockSums],
    sums: &[Sum],
) -> Result<Option<SumsTicket>, DiskErrorKind> {
    if mutated(Mutation::C9) || !local.settings().checksums {
        return Ok(None);
    }
    if !local.sums.keeps(blocks) {
        return Err(DiskErrorKind::NoSpace);
    }
    for (n, (block, sum)) in blocks.iter().zip(sums).enumerate() {
        if checks.get(n).is_some_and(|check| check.found == *sum) {
            local.sums.settle(block.range(), *sum);
        } else {
            local.sums.condemn(block.range(), *sum);
        }
    }
    Ok(local.sums.save(blocks))
}
