//! Deliberately wrong code for the planted bugs, which test that the simulator's checkers detect them.

use super::{Resolver, parts_of};
use crate::routing::task::spawn;
use floe_shard::Route;
use floe_shard::transaction::{SmallBytes, Span, TransactionId};
use std::sync::Arc;

impl Resolver {
    /// Removes all records except the primary's, without waiting until the parts are resolved.
    pub(super) fn forget_receipts_early(self: &Arc<Self>, records: &[(Route, TransactionId)]) {
        let this = Arc::clone(self);
        let receipts = records[1..].to_vec();
        spawn(async move { this.forget(receipts).await });
    }

    /// Adds a witness in every shard that a part's span covers now, even where a split has left nothing of the part.
    pub(super) fn add_witness_per_shard(
        &self,
        witnesses: &mut Vec<SmallBytes>,
        id: TransactionId,
        primary: &SmallBytes,
        spans: &[Span],
    ) {
        let others = spans.iter().filter(|span| !span.overlaps(&Span::Key(primary))).cloned().collect();
        for (_, (_, span)) in self.route(parts_of(id, others).collect()) {
            witnesses.push(span.start().into());
        }
    }
}
