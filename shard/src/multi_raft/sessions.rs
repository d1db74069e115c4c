//! What a core does about its replicas' session tables ([`Results`](crate::Results)): it counts their memory, refuses
//! writes when that is used up, and proposes the entries that end sessions.
//!
//! Only a replica with sessions is watched. It notes the time and its applied index. When `expire_after_ns` has passed,
//! it proposes an [`Expiry`] through that index if it leads, and notes both anew. So a session lasts for at least that
//! time after its last write, whoever leads. Under one leader it lasts for about twice that time at the most.
//!
//! Older releases stop at an `Expiry`. So a shard gets its first one only when the core was told that all nodes know
//! it. From then on the table says so itself, and a leader that can't ask all nodes goes on.

use super::MultiRaft;
use crate::command::Stamp;
use crate::config::SessionLimits;
use crate::request::{BusyReason, Refusal};
use crate::results::{EXPIRY_VERSION, Expiry};
use floe_raft::{EntryKind, Index, Nanos};
use std::collections::{BTreeMap, BTreeSet};

/// After a restart all tables are due at once. So many are looked at, and then there is a pause.
const LOOKS_AT_ONCE: usize = 64;
const PAUSE_NS: Nanos = 50_000_000;

/// The tables of a core that have sessions.
#[derive(Default)]
pub(crate) struct Sessions {
    limits: SessionLimits,
    /// All nodes of the cluster know [`Expiry`].
    is_expiry_known: bool,
    /// By slot.
    tables: BTreeMap<usize, Table>,
    /// `since` and slot of each table.
    queue: BTreeSet<(Nanos, usize)>,
    paused_until: Nanos,
    /// The sum over all tables.
    bytes: usize,
}

struct Table {
    bytes: usize,
    /// The replica had applied `applied` by this time.
    since: Nanos,
    applied: Index,
}

impl Sessions {
    /// The table of the replica in `slot` takes so many bytes now.
    fn count(&mut self, slot: usize, bytes: usize, now: Nanos, applied: Index) {
        if bytes == 0 {
            return self.forget(slot);
        }
        let table = self.tables.entry(slot).or_insert_with(|| {
            self.queue.insert((now, slot));
            Table { bytes: 0, since: now, applied }
        });
        self.bytes = self.bytes + bytes - std::mem::replace(&mut table.bytes, bytes);
    }

    pub(super) fn forget(&mut self, slot: usize) {
        if let Some(table) = self.tables.remove(&slot) {
            self.queue.remove(&(table.since, slot));
            self.bytes -= table.bytes;
        }
    }

    pub(super) fn deadline(&self) -> Nanos {
        let due_at = |(since, _): &(Nanos, usize)| since.saturating_add(self.limits.expire_after_ns);
        self.queue.first().map_or(Nanos::MAX, due_at).max(self.paused_until)
    }

    /// Forgets the next table that is due. Returns its slot, and the index through which its sessions may end.
    fn pop_due(&mut self, now: Nanos) -> Option<(usize, Index)> {
        let &(_, slot) = self.queue.first().filter(|_| self.deadline() <= now)?;
        let through = self.tables[&slot].applied;
        self.forget(slot);
        Some((slot, through))
    }
}

impl MultiRaft {
    /// Replaces the limits of sessions. A shard takes its new bound with its next [`Expiry`].
    pub fn limit_sessions(&mut self, limits: SessionLimits) {
        self.sessions.limits = limits;
    }

    /// Says whether all nodes that have a replica, or may get one, know [`Expiry`]. While they may not, no shard gets
    /// its first one from this core.
    pub fn allow_expiry(&mut self, is_known: bool) {
        self.sessions.is_expiry_known = is_known;
    }

    /// About what the session tables of all replicas of this core take in memory.
    pub fn session_bytes(&self) -> usize {
        self.sessions.bytes
    }

    /// The replica's table may have changed.
    pub(super) fn count_sessions(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        if replica.results.is_there() {
            self.sessions.count(slot, replica.results.memory_bytes(), self.now, replica.applied.index);
        }
    }

    /// Has the leaders whose time has come propose an [`Expiry`].
    pub(super) fn expire_sessions(&mut self) {
        for _ in 0..LOOKS_AT_ONCE {
            let Some((slot, through)) = self.sessions.pop_due(self.now) else { return };
            self.count_sessions(slot);
            let replica = &self.replicas[slot];
            if replica.takes_part() && replica.raft.is_leader() && self.may_expire(slot) {
                // If it is refused, the next one ends these sessions, too.
                _ = self.propose_expiry(slot, through);
            }
        }
        self.sessions.paused_until = self.now.saturating_add(PAUSE_NS);
    }

    /// Lets a leader take a write that counts once. The shard's first [`Expiry`] goes ahead of it.
    ///
    /// The table judges the write again when it is applied, since results of writes in the log don't count yet.
    pub(super) fn admit_stamp(&mut self, slot: usize, stamp: Stamp) -> Result<(), Refusal> {
        if !self.may_expire(slot) {
            return Ok(());
        }
        let replica = &self.replicas[slot];
        let is_full =
            self.sessions.bytes >= self.sessions.limits.core_bytes_max || !replica.results.has_room(stamp);
        if is_full && !replica.results.is_relieved_by(stamp) {
            return Err(Refusal::Busy(BusyReason::LogMemory));
        }
        if replica.results.expires() || replica.has_unapplied(EXPIRY_VERSION) {
            return Ok(());
        }
        self.propose_expiry(slot, 0)
    }

    fn may_expire(&self, slot: usize) -> bool {
        let replica = &self.replicas[slot];
        self.sessions.is_expiry_known && replica.machine.takes_long_results() || replica.results.expires()
    }

    fn propose_expiry(&mut self, slot: usize, through: Index) -> Result<(), Refusal> {
        let data = Expiry::new(through, self.sessions.limits.shard_bytes_max).encode();
        let replica = &mut self.replicas[slot];
        let proposed = replica.raft.propose(self.now, EntryKind::Admin, EXPIRY_VERSION, data);
        self.touch(slot);
        proposed.map(drop).map_err(|why| self.replicas[slot].refusal(why))
    }
}
