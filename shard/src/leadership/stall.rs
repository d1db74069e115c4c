//! A stalled disk is no reason to elect, unless another node can do better.
//!
//! While the log's disk doesn't answer, the core goes on leading and giving support, and its replicas don't campaign.
//! It *probes*: it proposes an empty entry in a few groups. If one of them commits without this disk, and the disk
//! stays silent for a while longer, the core gives up: its leaders step down, and it stops asking for support. So a
//! stall of all disks costs no election, and callers wait.
//!
//! An entry from before the stall proves nothing, since the others may have written it just in time.

use crate::multi_raft::MultiRaft;
use bytes::Bytes;
use floe_raft::{EntryKind, Mark, Nanos};
use std::collections::BTreeMap;

/// Groups that are probed at a time. Further ones follow, since groups have different members.
const PROBES_MAX: usize = 8;

/// A stall of this core's log.
pub(crate) struct Stall {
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
    /// The replica has won an election that began before the stall.
    pub(crate) fn on_elected(&mut self, slot: usize) {
        (self.first_led, self.first_to_probe) = (self.first_led.min(slot), self.first_to_probe.min(slot));
    }
}

impl MultiRaft {
    /// Says whether the log's disk is stalled. If it is, and other nodes do better for `patience_ns`, the core gives up
    /// leading until the stall ends. Writes under way go on waiting for their outcome.
    #[doc(hidden)]
    pub fn set_stalled(&mut self, now: Nanos, is_stalled: bool, patience_ns: Nanos) {
        if is_stalled == self.stall.is_some() {
            return;
        }
        self.advance_clock(now);
        let stall = Stall {
            patience_ns,
            probe_at: self.now,
            probes: BTreeMap::new(),
            give_up_at: Nanos::MAX,
            first_led: 0,
            first_to_probe: 0,
        };
        self.stall = is_stalled.then_some(stall);
        if self.wedged && !is_stalled {
            self.set_wedged(now, false);
        }
    }

    /// Probes, and gives up if that is due. Called with each beat.
    pub(crate) fn look_after_stall(&mut self) {
        let Some(mut stall) = self.stall.take_if(|_| !self.wedged) else { return };
        if self.now >= stall.probe_at && stall.give_up_at == Nanos::MAX {
            stall.probe_at = self.now.saturating_add(stall.patience_ns);
            self.probe(&mut stall);
        }
        let leads = |slot: usize, mark: Mark| {
            let replica = &self.replicas[slot];
            replica.takes_part() && replica.raft.is_leader() && replica.raft.term() == mark.term
        };
        let is_committed = |(&slot, mark): (&usize, &Mark)| {
            let raft = &self.replicas[slot].raft;
            raft.commit() >= mark.index && raft.durable() < mark.index
        };
        stall.probes.retain(|&slot, &mut mark| leads(slot, mark));
        // A core that has nothing to hand over loses nothing by giving up, and is then offered no leaderships.
        stall.first_led = self.next_leading(stall.first_led, 2);
        if stall.probes.iter().any(is_committed) || stall.first_led == self.replicas.len() {
            stall.give_up_at = stall.give_up_at.min(self.now.saturating_add(stall.patience_ns));
        }
        if self.now >= stall.give_up_at {
            self.set_wedged(self.now, true);
        }
        self.stall = Some(stall);
    }

    /// Groups with waiting callers go first. Idle ones serve if there are none: a log that is blocked refuses writes
    /// before anybody waits for them.
    fn probe(&mut self, stall: &mut Stall) {
        let probes = &mut stall.probes;
        // A smaller group commits nothing without its leader.
        let is_new = |slot: &usize| !probes.contains_key(slot) && self.voters_led(*slot) > 2;
        let has_callers = |slot: &usize| self.replicas[*slot].proposals.len() > 0;
        let mut slots =
            Vec::from_iter(self.lists.retried().filter(has_callers).filter(is_new).take(PROBES_MAX));
        if slots.is_empty() && probes.is_empty() {
            stall.first_to_probe = self.next_leading(stall.first_to_probe, 3);
            slots.extend((stall.first_to_probe..self.replicas.len()).filter(is_new).take(PROBES_MAX));
        }
        for slot in slots {
            if let Ok(mark) = self.replicas[slot].raft.propose(self.now, EntryKind::Noop, 0, Bytes::new()) {
                probes.insert(slot, mark);
                self.touch(slot);
            }
        }
    }

    /// The first slot from `from` on that leads at least so many voters, or the end of the slots.
    fn next_leading(&self, from: usize, voters_min: usize) -> usize {
        (from..self.replicas.len())
            .find(|&slot| self.voters_led(slot) >= voters_min)
            .unwrap_or(self.replicas.len())
    }

    /// How many voters the group has, if the replica leads it; else 0.
    fn voters_led(&self, slot: usize) -> usize {
        let replica = &self.replicas[slot];
        if replica.takes_part() && replica.raft.is_leader() {
            replica.raft.membership().voters.len()
        } else {
            0
        }
    }
}
