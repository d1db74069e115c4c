//! Decides whether a core gives up its leaderships when the disk of its WAL stalls. It does so only if other nodes
//! can do better.
//!
//! While the disk does not respond, the core keeps leading and keeps giving support, and its replicas do not
//! campaign. It *probes* by proposing an empty entry in a few groups. If one of them commits without this disk, the
//! followers' disks are working. If this disk then stays silent for a while longer, the core gives up: its leaders
//! step down, and it stops asking for support.
//!
//! A stall of all disks therefore causes no elections, and callers simply wait. In either case, writes that are in
//! flight keep waiting for their outcome.
//!
//! The probe must be a new entry. One from before the stall proves nothing, because the followers may have written
//! it just before their own disks stalled.

use super::lists::LeaderLists;
use crate::replica::Replica;
use crate::replica::table::ReplicaTable;
use bytes::Bytes;
use floe_raft::{EntryKind, Mark, Nanos};
use std::collections::BTreeMap;

/// The maximum number of groups that are probed at a time. More follow later, because groups have different
/// members.
const PROBES_MAX: usize = 8;

/// A stall of this core's WAL.
pub(super) struct WalStall {
    /// The pause between probes, and between a probe's commit and giving up.
    timeout_ns: Nanos,
    probe_at: Nanos,
    /// The marks of the probe entries, by slot.
    probes: BTreeMap<usize, Mark>,
    /// When the core gives up, or `Nanos::MAX` while no other node is known to do better.
    give_up_at: Nanos,
    /// No slot below this one leads a group with other voters. Searches resume here, so that a stall visits each
    /// replica only once.
    first_led: usize,
    /// The same for groups that can be probed.
    first_to_probe: usize,
}

impl WalStall {
    pub(super) fn new(now: Nanos, timeout_ns: Nanos) -> Self {
        let probes = BTreeMap::new();
        Self { timeout_ns, probe_at: now, probes, give_up_at: Nanos::MAX, first_led: 0, first_to_probe: 0 }
    }

    /// Moves the search positions back for a replica that has won an election that began before the stall.
    pub(super) fn on_elected(&mut self, slot: usize) {
        self.first_led = self.first_led.min(slot);
        self.first_to_probe = self.first_to_probe.min(slot);
    }

    /// Sends probes when they are due, and returns whether the core should give up now. Called with each heartbeat.
    pub(super) fn should_give_up(&mut self, lists: &LeaderLists, table: &mut ReplicaTable) -> bool {
        let deadline = table.now().saturating_add(self.timeout_ns);
        if table.now() >= self.probe_at && self.give_up_at == Nanos::MAX {
            self.probe_at = deadline;
            self.probe(lists, table);
        }

        // A probe counts only while its leadership lasts, because another leader may commit a different entry at
        // that index.
        self.probes.retain(|&slot, mark| table[slot].is_leading() && table[slot].raft.term() == mark.term);
        let is_committed = |(&slot, mark): (&usize, &Mark)| {
            table[slot].raft.commit() >= mark.index && table[slot].raft.durable() < mark.index
        };

        // A core that leads no group with other voters loses nothing by giving up, and is then offered no
        // leaderships.
        self.first_led = next_leading(table, self.first_led, 2);
        if self.probes.iter().any(is_committed) || self.first_led == table.slot_count() {
            self.give_up_at = self.give_up_at.min(deadline);
        }
        table.now() >= self.give_up_at
    }

    /// Proposes probe entries, preferably in groups with waiting callers. If there are none, it uses idle groups,
    /// because a blocked WAL rejects writes before anybody waits for them.
    fn probe(&mut self, lists: &LeaderLists, table: &mut ReplicaTable) {
        // A group with fewer than three voters cannot commit without its leader's disk.
        let is_new = |slot: &usize| !self.probes.contains_key(slot) && leads(&table[*slot], 3);
        let has_callers = |slot: &usize| table[*slot].proposals.len() > 0;
        let mut slots =
            Vec::from_iter(lists.retry_slots().filter(has_callers).filter(is_new).take(PROBES_MAX));
        if slots.is_empty() && self.probes.is_empty() {
            self.first_to_probe = next_leading(table, self.first_to_probe, 3);
            slots.extend((self.first_to_probe..table.slot_count()).filter(is_new).take(PROBES_MAX));
        }

        let now = table.now();
        for slot in slots {
            if let Ok(mark) = table[slot].raft.propose(now, EntryKind::Noop, 0, Bytes::new()) {
                self.probes.insert(slot, mark);
                table.touch(slot);
            }
        }
    }
}

/// Proposes an empty entry in the first group that this core leads and that has other voters.
pub(crate) fn probe_wal(table: &mut ReplicaTable) {
    let now = table.now();
    let slot = next_leading(table, 0, 2);
    if slot < table.slot_count() && table[slot].raft.propose(now, EntryKind::Noop, 0, Bytes::new()).is_ok() {
        table.touch(slot);
    }
}

/// Whether the replica leads a group of at least `voters_min` voters.
fn leads(replica: &Replica, voters_min: usize) -> bool {
    replica.is_leading() && replica.raft.membership().voters.len() >= voters_min
}

/// The first slot from `from` on that [`leads`], or the end of the slots.
fn next_leading(table: &ReplicaTable, from: usize, voters_min: usize) -> usize {
    (from..table.slot_count()).find(|&slot| leads(&table[slot], voters_min)).unwrap_or(table.slot_count())
}
