//! Manages the session tables of a core's replicas. It accounts for their memory, rejects writes when that is
//! exhausted, and proposes the entries that end sessions.
//!
//! Only replicas that have sessions are tracked. For each one, the core records the time and the applied index.
//! After `expire_after_ns`, the replica proposes an [`Expiry`] through that index if it is the leader, and both
//! values are recorded again.
//!
//! For example, with 60 s, a replica that had applied index 500 at 12:00:00 ends the sessions last used up to index
//! 500 at 12:01:00. A session therefore lasts at least that long after its last write, whoever leads, and at most
//! about twice as long under a single leader. The entry contains an index and the table's size limit, but no time,
//! so all replicas make the same decisions.

use crate::message::command::Stamp;
use crate::message::config::SessionLimits;
use crate::message::request::{BusyReason, Rejection};
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use crate::state::session::{EXPIRY_VERSION, Expiry};
use floe_raft::{EntryKind, Index, Nanos};
use std::collections::{BTreeMap, BTreeSet};

/// After a restart all tables are due at once, so the core processes this many and then pauses.
const EXPIRIES_PER_BATCH: usize = 64;
const PAUSE_NS: Nanos = 50_000_000;

/// Tracks the non-empty session tables of a core.
#[derive(Default)]
pub struct Sessions {
    limits: SessionLimits,
    /// By slot.
    usage: BTreeMap<usize, TableUsage>,
    /// The `since` time and the slot of each table, oldest first.
    queue: BTreeSet<(Nanos, usize)>,
    paused_until: Nanos,
    /// The total memory of all tables.
    bytes: usize,
}

struct TableUsage {
    bytes: usize,
    /// The replica had applied `applied` by this time.
    since: Nanos,
    applied: Index,
}

impl Sessions {
    /// Replaces the session limits. A shard adopts the new size limit with its next [`crate::Expiry`] entry.
    pub fn set_limits(&mut self, limits: SessionLimits) {
        self.limits = limits;
    }

    /// The approximate memory use of all session tables on this core.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Updates the accounting after the replica's session table may have changed.
    pub(crate) fn count(&mut self, slot: usize, table: &ReplicaTable) {
        let Replica { system, applied, .. } = &table[slot];
        if !system.is_there() {
            return;
        }
        let bytes = system.sessions.memory_bytes();
        if bytes == 0 {
            return self.forget(slot);
        }
        let usage = self.usage.entry(slot).or_insert_with(|| {
            self.queue.insert((table.now(), slot));
            TableUsage { bytes: 0, since: table.now(), applied: applied.index }
        });
        self.bytes = self.bytes + bytes - usage.bytes;
        usage.bytes = bytes;
        debug_assert_eq!(self.queue.len(), self.usage.len(), "each tracked table is queued exactly once");
    }

    pub(crate) fn forget(&mut self, slot: usize) {
        if let Some(usage) = self.usage.remove(&slot) {
            self.queue.remove(&(usage.since, slot));
            self.bytes -= usage.bytes;
            debug_assert_eq!(self.usage.is_empty(), self.bytes == 0, "{} bytes are counted", self.bytes);
        }
    }

    pub(crate) fn deadline(&self) -> Nanos {
        let due_at = |(since, _): &(Nanos, usize)| since.saturating_add(self.limits.expire_after_ns);
        self.queue.first().map_or(Nanos::MAX, due_at).max(self.paused_until)
    }

    /// Proposes an [`Expiry`] on each leader that is due.
    pub(crate) fn expire(&mut self, table: &mut ReplicaTable) {
        for _ in 0..EXPIRIES_PER_BATCH {
            let Some(&(_, slot)) = self.queue.first() else { return };
            if table.now() < self.deadline() {
                return;
            }
            let through = self.usage[&slot].applied;
            self.forget(slot);
            self.count(slot, table);
            if table[slot].is_leading() && Self::may_expire(&table[slot]) {
                // If the proposal is rejected, the next expiry ends these sessions as well.
                _ = self.propose_expiry(slot, through, table);
            }
        }
        self.paused_until = table.now().saturating_add(PAUSE_NS);
    }

    /// Decides whether a leader may propose an exactly-once write. If the shard has had no [`Expiry`] yet, this
    /// proposes one ahead of the write.
    ///
    /// The session table checks the write again when it is applied, because this check does not count the writes
    /// that are still in the log.
    pub(crate) fn admit(&self, slot: usize, stamp: Stamp, table: &mut ReplicaTable) -> Result<(), Rejection> {
        let replica = &table[slot];
        if !Self::may_expire(replica) {
            return Ok(());
        }

        let sessions = &replica.system.sessions;
        let is_full = self.bytes >= self.limits.core_bytes_max || !sessions.has_room(stamp);
        if is_full && !sessions.frees_results(stamp) {
            return Err(Rejection::Busy(BusyReason::LogMemory));
        }

        if sessions.expires() || replica.has_unapplied(EXPIRY_VERSION) {
            return Ok(());
        }
        self.propose_expiry(slot, 0, table)
    }

    fn may_expire(replica: &Replica) -> bool {
        replica.machine.takes_long_results() || replica.system.sessions.expires()
    }

    fn propose_expiry(&self, slot: usize, through: Index, table: &mut ReplicaTable) -> Result<(), Rejection> {
        let now = table.now();
        let data = Expiry::new(through, self.limits.shard_bytes_max).encode();
        let proposed = table[slot].raft.propose(now, EntryKind::Admin, EXPIRY_VERSION, data);
        table.touch(slot);
        proposed.map(drop).map_err(|why| table[slot].descriptor.rejection(why))
    }
}
