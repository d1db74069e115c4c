//! Entries that stay in the log get memory of their own.
//!
//! A payload is a slice of a buffer that it shares with other shards' entries: of a frame on a follower, and of the
//! callers' commands on a leader. An entry that stays in memory would keep all of that buffer. It stays if its shard
//! keeps its log until the next snapshot, if a follower is slow or dead, or if nobody leads.
//!
//! A busy shard drops its entries a few turns after it has applied them, so copying each one would be wasted. Applied
//! entries are *detached* only if they are still there in the replica's first turn of a period, or when it comes to
//! rest. A shard that is known to keep them detaches them at once (`snapshot/log_cut.rs`). Entries that aren't applied
//! are detached when their leader is lost. None of this needs a timer or a turn.

use floe_raft::{Mark, Nanos, Raft};

/// A period has 2^26 ns, about 67 ms.
const PERIOD_BITS: u32 = 26;

/// A replica's applied entries that aren't detached yet. It is small enough to add nothing to a replica's size.
#[derive(Default)]
pub(crate) struct Attached {
    /// How many there are. They are the newest ones, and may have left the log.
    count: u16,
    /// The low bits of the period of the replica's last turn.
    period: u16,
}

impl Attached {
    /// One more entry is applied.
    #[inline]
    pub(super) fn add(&mut self, applied: Mark, raft: &mut Raft) {
        self.count += 1;
        if self.count == u16::MAX {
            self.detach(applied, raft);
        }
    }

    /// A turn begins, and the entries that can be dropped are gone.
    pub(crate) fn detach_once_per_period(&mut self, now: Nanos, applied: Mark, raft: &mut Raft) {
        let period = (now >> PERIOD_BITS) as u16;
        if std::mem::replace(&mut self.period, period) != period {
            self.detach(applied, raft);
        }
    }

    pub(crate) fn detach(&mut self, applied: Mark, raft: &mut Raft) {
        let (end, count) = (applied.index + 1, std::mem::take(&mut self.count));
        raft.detach(end - u64::from(count)..end);
    }
}
