//! What a core does about its replicas' session tables: it counts their memory, refuses
//! writes when that is used up, and proposes the entries that end sessions.
//!
//! Only a replica with sessions is watched. It notes the time and its applied index. When `expire_after_ns` has passed,
//! it proposes an [`Expiry`] through that index if it leads, and notes both anew. So a session lasts for at least that
//! time after its last write, whoever leads. Under one leader it lasts for about twice that time at the most.
//! The entry names an index and never a time, and it carries the table's bound. So all replicas decide alike.
//!
//! Older releases stop at an `Expiry`. So a shard gets its first one only when the core was told that all nodes know
//! it. From then on the table says so itself, and a leader that can't ask all nodes goes on.

use crate::command::Stamp;
use crate::config::SessionLimits;
use crate::group::Replica;
use crate::request::{BusyReason, Refusal};
use crate::session_table::{EXPIRY_VERSION, Expiry};
use crate::table::Table;
use floe_raft::{EntryKind, Index, Nanos};
use std::collections::{BTreeMap, BTreeSet};

/// After a restart all tables are due at once. So many are looked at, and then there is a pause.
const LOOKS_AT_ONCE: usize = 64;
const PAUSE_NS: Nanos = 50_000_000;

/// The session tables of a core that aren't empty.
#[derive(Default)]
pub(crate) struct Sessions {
    limits: SessionLimits,
    /// All nodes of the cluster know [`Expiry`].
    is_expiry_known: bool,
    /// By slot.
    usage: BTreeMap<usize, Usage>,
    /// `since` and slot of each table.
    queue: BTreeSet<(Nanos, usize)>,
    paused_until: Nanos,
    /// The sum over all tables.
    bytes: usize,
}

struct Usage {
    bytes: usize,
    /// The replica had applied `applied` by this time.
    since: Nanos,
    applied: Index,
}

impl Sessions {
    pub(crate) fn set_limits(&mut self, limits: SessionLimits) {
        self.limits = limits;
    }

    pub(crate) fn allow_expiry(&mut self, is_known: bool) {
        self.is_expiry_known = is_known;
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The replica's session table may have changed.
    pub(crate) fn count(&mut self, slot: usize, table: &Table) {
        let Replica { system, applied, .. } = &table[slot];
        if !system.is_there() {
            return;
        }
        let bytes @ 1.. = system.sessions.memory_bytes() else { return self.forget(slot) };
        let usage = self.usage.entry(slot).or_insert_with(|| {
            self.queue.insert((table.now(), slot));
            Usage { bytes: 0, since: table.now(), applied: applied.index }
        });
        self.bytes = self.bytes + bytes - std::mem::replace(&mut usage.bytes, bytes);
    }

    pub(crate) fn forget(&mut self, slot: usize) {
        if let Some(usage) = self.usage.remove(&slot) {
            self.queue.remove(&(usage.since, slot));
            self.bytes -= usage.bytes;
        }
    }

    pub(crate) fn deadline(&self) -> Nanos {
        let due_at = |(since, _): &(Nanos, usize)| since.saturating_add(self.limits.expire_after_ns);
        self.queue.first().map_or(Nanos::MAX, due_at).max(self.paused_until)
    }

    /// Has the leaders whose time has come propose an [`Expiry`].
    pub(crate) fn expire(&mut self, table: &mut Table) {
        for _ in 0..LOOKS_AT_ONCE {
            let Some(&(_, slot)) = self.queue.first().filter(|_| self.deadline() <= table.now()) else {
                return;
            };
            let through = self.usage[&slot].applied;
            self.forget(slot);
            self.count(slot, table);
            if table[slot].is_leading() && self.may_expire(&table[slot]) {
                // If it is refused, the next one ends these sessions, too.
                _ = self.propose_expiry(slot, through, table);
            }
        }
        self.paused_until = table.now().saturating_add(PAUSE_NS);
    }

    /// Lets a leader take an exactly-once write. The shard's first [`Expiry`] goes ahead of it.
    ///
    /// The session table checks the write again when it is applied, since writes in the log don't count yet.
    pub(crate) fn admit(&self, slot: usize, stamp: Stamp, table: &mut Table) -> Result<(), Refusal> {
        let replica = &table[slot];
        if !self.may_expire(replica) {
            return Ok(());
        }
        let sessions = &replica.system.sessions;
        let is_full = self.bytes >= self.limits.core_bytes_max || !sessions.has_room(stamp);
        if is_full && !sessions.is_relieved_by(stamp) {
            return Err(Refusal::Busy(BusyReason::LogMemory));
        }
        if sessions.expires() || replica.has_unapplied(EXPIRY_VERSION) {
            return Ok(());
        }
        self.propose_expiry(slot, 0, table)
    }

    fn may_expire(&self, replica: &Replica) -> bool {
        self.is_expiry_known && replica.machine.takes_long_results() || replica.system.sessions.expires()
    }

    fn propose_expiry(&self, slot: usize, through: Index, table: &mut Table) -> Result<(), Refusal> {
        let (now, data) = (table.now(), Expiry::new(through, self.limits.shard_bytes_max).encode());
        let proposed = table[slot].raft.propose(now, EntryKind::Admin, EXPIRY_VERSION, data);
        table.touch(slot);
        proposed.map(drop).map_err(|why| table[slot].descriptor.refusal(why))
    }
}
