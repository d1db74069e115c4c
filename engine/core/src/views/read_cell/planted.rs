//! Deliberately wrong code for the planted bugs, which test that the simulator's checkers detect them.

use super::ReadCells;
use crate::op::Reply;
use floe_raft::Nanos;
use floe_shard::{Consistency, Query, ShardId, ViewId};

impl ReadCells {
    /// Reads a later page from the newest state instead of its view.
    pub(super) fn read_current(&self, shard: ShardId, view: ViewId, query: &Query, now: Nanos) -> Reply {
        match self.load(shard, Consistency::ANY_AGE).map(|open| open.state.read(query)) {
            Some(Ok(answer)) => self.views.hold_rest(now, Some(view), answer.into()),
            _ => self.views.read(now, view, query),
        }
    }
}
