//! [`InflightWrites`] indexes the writes that are in flight: those in the leader's log that have not been applied yet.
//!
//! Such entries have neither taken a lock nor broken an optimistic one, so the leader checks them separately when
//! it validates a range or serves a read with a ticket. The index is built lazily, and each entry is parsed at most
//! once.

use crate::message::command::transaction::{Access, Payload, Span};
use crate::state::context::ReplicaContext;
use crate::state::locks::SpanIndex;
use floe_raft::{EntryKind, Index};
use std::collections::VecDeque;

/// The writes in flight of one shard, within one term.
#[derive(Default)]
pub(super) struct InflightWrites {
    /// In log order.
    writes: VecDeque<(Index, Span)>,
    index: SpanIndex<Index>,
    indexed_to: Index,
}

impl InflightWrites {
    /// Returns the index of an entry in flight that writes to the span.
    pub(super) fn writer(&mut self, span: Span<&[u8]>, cx: &ReplicaContext<'_>) -> Option<Index> {
        self.drop_applied(cx.applied.index);
        for at in self.indexed_to.max(cx.applied.index) + 1..=cx.raft.last_mark().index {
            let entry = cx.raft.entry(at).expect("an entry stays in memory until it is applied");
            self.indexed_to = at;
            if entry.kind == EntryKind::Command {
                let version = cx.system.ownership.versioned(entry.mark).index;
                Payload::parse(&entry.data, &mut None).visit(version, |span, access| {
                    if access == Access::Write {
                        let span = span.copied();
                        self.index.insert(span.clone(), at);
                        self.writes.push_back((at, span));
                    }
                });
            }
        }
        self.index.first(span)
    }

    pub(super) fn drop_applied(&mut self, applied: Index) {
        while let Some((at, span)) = self.writes.pop_front_if(|(at, _)| *at <= applied) {
            self.index.remove(span.borrowed(), at);
        }
        debug_assert_eq!(self.index.is_empty(), self.writes.is_empty(), "the index differs from the writes");
    }
}
