//! The requests that the copier has not passed to the core yet.
//!
//! A write never overtakes an earlier write to the same bytes, and ends with its connection [P13].

use std::collections::BTreeMap;

use blkrepl_core::mutation::{Mutation, mutated};
use blkrepl_core::replica::{ClientOp, ClientRequest, ConnId};

/// The waiting requests, in order of arrival.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    requests: Vec<ClientRequest>,
    /// The bytes that waiting writes cover, as disjoint ranges from start to end.
    covered: BTreeMap<u64, u64>,
}

pub(crate) fn is_write(request: &ClientRequest) -> bool {
    matches!(request.op, ClientOp::Write(_) | ClientOp::Zero)
}

impl Waiting {
    pub(crate) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &ClientRequest> {
        self.requests.iter()
    }

    /// True if the request must wait for a write that waits.
    pub(crate) fn is_behind(&self, request: &ClientRequest) -> bool {
        let before = self.covered.range(..request.offset + request.len).next_back();
        is_write(request) && before.is_some_and(|(_, end)| *end > request.offset) && !mutated(Mutation::P13)
    }

    pub(crate) fn push(&mut self, request: ClientRequest) {
        if is_write(&request) {
            let mut start = request.offset;
            let mut end = request.offset + request.len;
            while let Some((&from, &to)) =
                self.covered.range(..end).next_back().filter(|(_, to)| **to > start)
            {
                self.covered.remove(&from);
                start = start.min(from);
                end = end.max(to);
            }
            self.covered.insert(start, end);
        }
        self.requests.push(request);
    }

    pub(crate) fn take_all(&mut self) -> Vec<ClientRequest> {
        std::mem::take(self).requests
    }

    /// Removes the requests of a connection that has ended.
    pub(crate) fn take_of(&mut self, conn: ConnId) -> Vec<ClientRequest> {
        self.take_if(|request| request.conn == conn && !mutated(Mutation::P13))
    }

    pub(crate) fn take_if(&mut self, is_gone: impl Fn(&ClientRequest) -> bool) -> Vec<ClientRequest> {
        let (gone, others): (_, Vec<_>) = self.take_all().into_iter().partition(is_gone);
        others.into_iter().for_each(|request| self.push(request));
        gone
    }
}
