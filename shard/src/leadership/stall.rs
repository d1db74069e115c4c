//! A stalled disk is no reason to elect, unless another node can do better.
//!
//! While the log's disk doesn't answer, the core goes on leading and giving support, and its replicas don't campaign.
//! It *probes*: it proposes an empty entry in a few groups. If one of them commits without this disk, and the disk
//! stays silent for a while longer, the core gives up: its leaders step down, and it stops asking for support. So a
//! stall of all disks costs no election, and callers wait. Writes under way go on waiting for their outcome in either
//! case.
//!
//! An entry from before the stall proves nothing, since the others may have written it just in time.

use super::lists::Lists;
use crate::group::Replica;
use crate::table::Table;
use bytes::Bytes;
use floe_raft::{EntryKind, Mark, Nanos};
use std::collections::BTreeMap;

/// Groups that are probed at a time. Further ones follow, since groups have different members.
const PROBES_MAX: usize = 8;

/// A stall of this core's log.
pub(super) struct Stall {
    /// The pause between probes, and between a probe's commit and giving up.
    patience_ns: Nanos,
    probe_at: Nanos,
    /// The empty entries, by slot.
    probes: BTreeMap<usize, Mark>,
    /// `Nanos::MAX` = nobody is known to do better.
    give_up_at: Nanos,
    /// No slot below this one leads other voters. Searches go on from here, so a stall looks at each replica once.
    first_led: usize,
    /// The same for groups that can be probed.
    first_to_probe: usize,
}

impl Stall {
    pub(super) fn new(now: Nanos, patience_ns: Nanos) -> Self {
        let probes = BTreeMap::new();
        Self { patience_ns, probe_at: now, probes, give_up_at: Nanos::MAX, first_led: 0, first_to_probe: 0 }
    }

    /// The replica has won an election that began before the stall.
    pub(super) fn on_elected(&mut self, slot: usize) {
        (self.first_led, self.first_to_probe) = (self.first_led.min(slot), self.first_to_probe.min(slot));
    }

    /// Probes, and returns whether the core is to give up now. Called with each heartbeat.
    pub(super) fn gives_up(&mut self, lists: &Lists, table: &mut Table) -> bool {
        let after_patience = table.now().saturating_add(self.patience_ns);
        if table.now() >= self.probe_at && self.give_up_at == Nanos::MAX {
            self.probe_at = after_patience;
            self.probe(lists, table);
        }
        self.probes.retain(|&slot, mark| table[slot].is_leading() && table[slot].raft.term() == mark.term);
        let is_committed = |(&slot, mark): (&usize, &Mark)| {
            table[slot].raft.commit() >= mark.index && table[slot].raft.durable() < mark.index
        };
        // A core that has nothing to hand over loses nothing by giving up, and is then offered no leaderships.
        self.first_led = next_leading(table, self.first_led, 2);
        if self.probes.iter().any(is_committed) || self.first_led == table.slot_count() {
            self.give_up_at = self.give_up_at.min(after_patience);
        }
        table.now() >= self.give_up_at
    }

    /// Groups with waiting callers go first. Idle ones serve if there are none: a log that is blocked refuses writes
    /// before anybody waits for them.
    fn probe(&mut self, lists: &Lists, table: &mut Table) {
        // A smaller group commits nothing without its leader.
        let is_new = |slot: &usize| !self.probes.contains_key(slot) && leads(&table[*slot], 3);
        let has_callers = |slot: &usize| table[*slot].proposals.len() > 0;
        let mut slots = Vec::from_iter(lists.retried().filter(has_callers).filter(is_new).take(PROBES_MAX));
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

/// Whether the replica leads a group of at least so many voters.
fn leads(replica: &Replica, voters_min: usize) -> bool {
    replica.is_leading() && replica.raft.membership().voters.len() >= voters_min
}

/// The first slot from `from` on that [`leads`], or the end of the slots.
fn next_leading(table: &Table, from: usize, voters_min: usize) -> usize {
    (from..table.slot_count()).find(|&slot| leads(&table[slot], voters_min)).unwrap_or(table.slot_count())
}
