//! Keeps the superblock and the layer of sums in step with the config, which turns checksums on and off.

use super::Local;
use super::disk::DiskPurpose;
use super::stop_phase::Stop;
use crate::meta::{Part, SumsFileId, SumsImage};
use crate::mutation::{Mutation, mutated};
use crate::replica::io::{DiskOp, Event, Mismatch, Output, SumsOp};
use crate::types::{BlockRange, SuperblockTrust};
use crate::wire::BaseContent;

impl Local {
    /// Takes the tables that a starting replica has found, before the start is recorded in the superblock.
    pub(super) fn open_sums(&mut self, images: [Option<SumsImage>; 2]) {
        let superblock = self.metadata.superblock();
        for (part, image) in Part::ALL.into_iter().zip(images) {
            let id = SumsFileId { volume: superblock.volume, generation: superblock.sums.generation(part) };
            image.into_iter().for_each(|image| self.sums.open(part, id, part.blocks(&self.geometry), image));
        }
        let is_settled = superblock.sums.is_settled && self.metadata.trust == SuperblockTrust::Sound;
        let has_doubt = superblock.sums.is_used() && !is_settled && !mutated(Mutation::C2);
        let mut doubt = has_doubt.then(|| self.metadata.intent_blocks());
        self.sums.open_recent(superblock, self.me.incarnation, self.os_boot, doubt.as_mut());
        if let Some(doubt) = doubt {
            self.sums.begin_doubt(doubt);
        }
    }

    /// Begins and ends the tables as the config says. `has_new_store`: nothing was written to the store yet.
    pub(crate) fn follow_sums(&mut self, has_new_store: bool) {
        let superblock = self.metadata.superblock();
        if !superblock.sums.is_used() && !self.settings().checksums && self.sums.is_idle() {
            return;
        }
        // Rewriting a doubtful superblock would make it look sound [R16].
        let may_change =
            self.metadata.trust == SuperblockTrust::Sound && self.failure.is_none() && self.stop.is_no();
        let config =
            self.config.as_ref().filter(|config| may_change && config.epoch >= superblock.sums.epoch);
        let wanted = config.map(|config| (config.settings.checksums, config.epoch));
        let is_unwritten = superblock.base == BaseContent::Zero
            && superblock.inconsistent.is_none()
            && self.metadata.intent().is_empty();
        let volume = superblock.volume;
        let geometry = superblock.geometry;
        for (part, is_blank) in [(Part::Volume, is_unwritten), (Part::Store, has_new_store)] {
            let generation = self.metadata.superblock().sums.generation(part);
            let blocks = part.blocks(&geometry);
            self.sums.follow(part, generation, blocks);
            match wanted {
                Some((true, epoch))
                    if blocks > 0 && generation == 0 && self.sums.may_begin(part, self.now) =>
                {
                    let generation =
                        (self.me.incarnation.nonce ^ self.now.0).wrapping_add(self.request_id()).max(1);
                    self.metadata.change_superblock(|sb| sb.sums.begin(part, generation, epoch));
                    self.sums.begin(part, SumsFileId { volume, generation }, blocks, is_blank);
                }
                Some((is_on, _)) if !is_on || blocks == 0 => {
                    self.sums.forget_trouble(part);
                    self.end_sums(part);
                }
                _ => {}
            }
        }
    }

    /// Stops keeping the sums of a part. No block is written until the superblock records that.
    pub(crate) fn end_sums(&mut self, part: Part) {
        if self.metadata.superblock().sums.generation(part) != 0 {
            self.change_sizes(|superblock| superblock.sums.end(part));
            self.sums.follow(part, 0, 0);
        }
    }

    pub(crate) fn pump_sums(&mut self) {
        let may_write = self.failure.is_none() && !matches!(self.stop, Stop::Marking { .. } | Stop::Done);
        while let Some((purpose, mut op)) = self.sums.poll_io(may_write) {
            // The only member leaves nothing in a cache, so that it outlasts a failed flush [R36].
            if let DiskOp::Sums { op: SumsOp::Write { durable, .. }, .. } = &mut op {
                *durable |= self.is_only_member();
            }
            self.put_disk(op, DiskPurpose::Sums(purpose), None);
        }
    }

    /// Counts and reports what has become of blocks that failed their checksum. Adjacent reports are merged.
    pub(crate) fn report_mismatch(&mut self, blocks: BlockRange, outcome: Mismatch) {
        self.sums.count(blocks, |counts| match outcome {
            Mismatch::Healed => counts.healed = counts.healed.saturating_add(blocks.count),
            Mismatch::Adopted => counts.adopted = counts.adopted.saturating_add(blocks.count),
            Mismatch::Settled | Mismatch::Bad | Mismatch::Accepted => {}
        });
        if let Some(Output::Event(Event::Mismatch { blocks: last, outcome: same })) = self.out.back_mut()
            && *same == outcome
            && last.end() == blocks.start.0
        {
            last.count += blocks.count;
        } else {
            self.event(Event::Mismatch { blocks, outcome });
        }
    }
}
