//! Keeps zeroes from taking room, and trims from costing a snapshot.
//!
//! A request that zeroes or trims is *surveyed* first: the holes in its range need no copy. A trim whose copies would
//! crowd the store waits for a larger store, and fails without one [P29]. Zeroes that are about to be overwritten are
//! kept as a stretch, together with the zeroes around them [P28].

use std::ops::Range;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::{ClientOp, ClientRequest, EXTENTS_MAX};
use blkrepl_core::wire::Run;
use blkrepl_core::zeroes::is_zero;

use crate::room::need;
use crate::state::{Action, Loaded, State, Survey, key_of};
use crate::stretches::ZONE_CHUNKS;
use crate::table::Entry;
use crate::tasks::Shared;

/// Where a volume shows no hole, so many bytes around a chunk of zeroes are read to find more of them.
const WINDOW_LEN: u64 = 512 << 10;
/// The most bytes of a trim that are read at a time, to find the zeroes that are no holes.
const SEARCH_LEN_MAX: u64 = 4 << 20;

/// True of a waiting request for which nothing is copied yet, because its range has to be surveyed.
pub(crate) fn awaits_survey(state: &State, request: &ClientRequest) -> bool {
    request.op == ClientOp::Zero
        && !state.zeroings.get(&key_of(request)).is_some_and(|known| matches!(known.survey, Survey::Done(_)))
}

/// The waiting requests whose survey begins now.
pub(crate) fn next_surveys(state: &mut State) -> Vec<ClientRequest> {
    let is_due = |request: &&ClientRequest| {
        request.op == ClientOp::Zero
            && state.loaded == Loaded::All
            && state.zeroings.get(&key_of(request)).is_none_or(|known| known.survey == Survey::Due)
            && state.awaited(request).next().is_some()
    };
    let due: Vec<ClientRequest> = state.waiting.iter().filter(is_due).copied().collect();
    due.iter().for_each(|request| state.zeroings.entry(key_of(request)).or_default().survey = Survey::Begun);
    due
}

/// Ends the survey of a request. Returns false, and changes nothing, for a trim whose copies do not fit.
fn admit(state: &mut State, request: &ClientRequest) -> bool {
    let slots = state.awaited(request).filter(|chunk| state.needs_stable_copy(*chunk)).count() as u32;
    let promised = |survey| if let Survey::Done(slots) = survey { u64::from(slots) } else { 0 };
    let promised: u64 = state.zeroings.values().map(|other| promised(other.survey)).sum();
    let fits =
        slots == 0 || u64::from(state.table.used) + promised + u64::from(slots) <= u64::from(state.comfort());
    let Some(zeroing) = state.zeroings.get_mut(&key_of(request)) else { return true };
    let is_admitted = fits || !zeroing.is_trim || mutated(Mutation::P29);
    if is_admitted {
        zeroing.survey = Survey::Done(slots);
    }
    is_admitted
}

impl Shared {
    /// The task that surveys a request. It was due when there had been so many `cuts`, and a further cut voids it.
    pub(crate) async fn survey(self, request: ClientRequest, cuts: u64) {
        let holes = self.holes(&request).await;
        let is_void = |state: &State| state.cuts != cuts;
        self.with(|state| {
            if !is_void(state) {
                holes.into_iter().for_each(|run| state.blank.insert(run));
            }
        });
        let is_over = || self.with(|state| is_void(state) || admit(state, &request));
        if is_over() {
            return;
        }
        self.find_blank(&request, cuts).await;
        let mut may_grow = true;
        while !is_over() {
            if !may_grow {
                return self.with(|state| state.actions.push_back(Action::FailTrim(key_of(&request))));
            }
            may_grow = self.grow(self.with(|state| need(state, &[]))).await;
            // A primary that is cut off cannot enlarge the store, but its successor may.
            self.until(|state| state.view.may_cut.then_some(())).await;
        }
    }

    /// Reads the chunks that a request waits for, and notes those that hold only zeroes. A device shows no holes.
    async fn find_blank(&self, request: &ClientRequest, cuts: u64) {
        let (layout, size) = self.with(|state| (state.layout, state.view.volume_size));
        let chunks: Vec<u64> = self.with(|state| state.awaited(request).collect());
        let slices = chunks.chunks((SEARCH_LEN_MAX / layout.chunk) as usize);
        for (offset, len) in slices.flat_map(|slice| layout.ranges(slice.iter().copied(), size)) {
            let bytes = self.read(offset, len).await.unwrap_or_default();
            if self.with(|state| state.cuts != cuts) {
                return;
            }
            for (start, content) in (offset / layout.chunk..).zip(bytes.chunks(layout.chunk as usize)) {
                if is_zero(content) {
                    self.with(|state| state.blank.insert(Run { start, count: 1 }));
                }
            }
        }
    }

    /// The chunks of a request that are holes.
    async fn holes(&self, request: &ClientRequest) -> Vec<Run> {
        let (layout, size) = self.with(|state| (state.layout, state.view.volume_size));
        let chunks = layout.chunks(request.offset, request.len);
        let mut at = chunks.start * layout.chunk;
        let end = size.min(chunks.end * layout.chunk);
        let mut holes = Vec::new();
        while at < end {
            let extents = self.extents(at, end - at, EXTENTS_MAX).await;
            if extents.is_empty() {
                break;
            }
            for extent in extents {
                let start = at.div_ceil(layout.chunk);
                let end = (at + extent.len) / layout.chunk;
                holes.extend((extent.hole && start < end).then(|| Run { start, count: end - start }));
                at += extent.len;
            }
        }
        holes
    }

    /// Keeps `chunks`, which hold only zeroes and are being copied, as stretches. Those that no snapshot needs, or for
    /// which there is no room, are left to the caller.
    pub(crate) async fn keep_zeroes(&self, chunks: Vec<u64>) {
        // The chunks around these are not held. So the stretches serve no snapshot that is cut from now on [P28].
        let newest = self.with(|state| if state.has_store_2 { state.newest } else { None });
        let Some((mut last, _)) = newest else { return };
        let mut found: Vec<Range<u64>> = Vec::new();
        for chunk in chunks {
            let is_found = found.last().is_some_and(|before| before.contains(&chunk));
            if !is_found && self.with(|state| state.needs_stable_copy(chunk)) {
                let around = self.zeroes_around(chunk).await;
                match found
                    .last_mut()
                    .filter(|before| before.end == around.start && before.end % ZONE_CHUNKS > 0)
                {
                    Some(before) => before.end = around.end,
                    None => found.push(around),
                }
            }
        }
        let entries: Vec<Entry> = self.with(|state| {
            if mutated(Mutation::P28)
                && let Some((newest, _)) = state.newest
            {
                last = newest;
            }
            // They may take half of the slots that are left for change sets, so that zeroes evict nothing.
            let free = (state.table.slots - state.table.slots / 20).saturating_sub(state.table.used);
            found
                .into_iter()
                .filter_map(|chunks| state.table.stretch_for(chunks, last))
                .take(free as usize)
                .collect()
        });
        if entries.is_empty() {
            return;
        }
        let slots = self.reserve(entries.len()).await;
        let kept = || slots.iter().copied().zip(entries.iter().copied());
        // A write to any of the chunks starts as soon as the table has the stretch, so the store has it first [P3].
        self.with(|state| kept().for_each(|(slot, entry)| state.table.announce(slot, (entry, None))));
        self.write_entries(slots.iter().copied()).await;
        self.with(|state| {
            for (slot, entry) in kept() {
                state.table.take_announced(slot);
                state.table.fill(slot, entry);
            }
        });
    }

    /// A chunk of zeroes, and the chunks beside it in its zone that are zeroes now.
    async fn zeroes_around(&self, chunk: u64) -> Range<u64> {
        let (len, size) = self.with(|state| (state.layout.chunk, state.view.volume_size));
        let offset = chunk * len;
        let zone_end = size.min((chunk + 1).next_multiple_of(ZONE_CHUNKS) * len);
        let hole =
            self.extents(offset, zone_end - offset, 1).await.into_iter().next().filter(|first| first.hole);
        match hole.map(|hole| offset + hole.len) {
            Some(end) if end >= zone_end => return chunk..zone_end.div_ceil(len),
            Some(end) if end >= offset + len => return chunk..end / len,
            _ => {}
        }
        let window = WINDOW_LEN.max(len);
        let from = offset / window * window;
        let bytes = self.read(from, window.min(size - from)).await.unwrap_or_default();
        let zeroes: Vec<bool> = bytes.chunks(len as usize).map(is_zero).collect();
        let at = ((offset - from) / len) as usize;
        let before = zeroes.iter().take(at).rev().take_while(|is_zero| **is_zero).count() as u64;
        let after = zeroes.iter().skip(at + 1).take_while(|is_zero| **is_zero).count() as u64;
        chunk - before..chunk + 1 + after
    }
}
