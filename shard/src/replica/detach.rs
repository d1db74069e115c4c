//! Copies long-lived log entries out of shared buffers, which is called *detaching* them.
//!
//! An entry's payload is a slice of a buffer that it shares with the entries of other shards: a network frame on a
//! follower, or a buffer of callers' commands on a leader. One entry that stays in memory would keep that whole
//! buffer alive. Entries stay if the shard keeps its log until the next snapshot, if a follower is slow or dead, or
//! if there is no leader.
//!
//! A busy shard drops its entries a few turns after applying them, so copying every entry would be wasted work.
//! Applied entries are therefore detached only if they are still in the log at the replica's first turn in a new
//! period, or when the replica becomes idle. A shard that is known to keep its entries detaches them immediately
//! (`multi_raft/snapshot/log_truncation.rs`). Unapplied entries are detached when the leader is lost. None of this
//! needs a timer or an extra turn.

use floe_raft::{Mark, Nanos, Raft};

/// A period lasts 2^26 ns, or about 67 ms.
const PERIOD_BITS: u32 = 26;

/// Tracks the applied entries that are not detached yet. It is small enough not to increase the size of a replica.
#[derive(Default)]
pub(crate) struct AttachedEntries {
    /// The number of such entries. They are the most recently applied ones, and may already have left the log.
    count: u16,
    /// The low bits of the period of the replica's last turn.
    period: u16,
}

impl AttachedEntries {
    /// Counts one more applied entry.
    #[inline]
    pub(super) fn add(&mut self, applied: Mark, raft: &mut Raft) {
        self.count += 1;
        if self.count == u16::MAX {
            self.detach(applied, raft);
        }
    }

    /// Detaches the entries if a new period has begun. Call it at the start of a turn, after dropping the entries
    /// that are no longer needed.
    #[inline]
    pub(crate) fn detach_once_per_period(&mut self, now: Nanos, applied: Mark, raft: &mut Raft) {
        let period = (now >> PERIOD_BITS) as u16;
        if std::mem::replace(&mut self.period, period) != period {
            self.detach(applied, raft);
        }
    }

    pub(crate) fn detach(&mut self, applied: Mark, raft: &mut Raft) {
        let end = applied.index + 1;
        let count = std::mem::take(&mut self.count);
        raft.detach(end - u64::from(count)..end);
    }
}
