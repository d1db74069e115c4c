//! The deliberately wrong logic of a planted bug. `raft/src/planted.rs` lists them.

use crate::message::command::transaction::Change;
use crate::message::descriptor::KeyRange;

/// Clips each range delete to a shard's range, without merging those that overlap.
pub(crate) fn clip_singly(changes: Vec<Change>, range: &KeyRange) -> Vec<Change> {
    let clip = |change: Change| match change.span().copied().clip(range) {
        Some(own) if matches!(change, Change::DeleteRange(..)) => {
            Change::DeleteRange(own.start.into(), own.end.into())
        }
        _ => change,
    };
    changes.into_iter().map(clip).collect()
}
