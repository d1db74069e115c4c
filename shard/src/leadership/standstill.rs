//! Replicas that apply nothing although entries are committed.
//!
//! Anything may hold a replica up: a file of its machine's that can't be read, or its own log that isn't durable.
//! Operators see it ([`crate::ShardStatus::fault`], [`MultiRaft::standing_still`]). New requests are refused at once;
//! writes in the log wait for their outcome. If the replica leads, it leaves that to others until it gets on
//! ([`floe_raft::Raft::set_wedged`]).

use crate::group::{Fetching, Lifecycle};
use crate::multi_raft::MultiRaft;
use crate::request::Refusal;
use floe_raft::{Index, Nanos};

/// After this time without progress a replica stands still. A slow disk answers earlier.
const STANDSTILL_NS: Nanos = 5_000_000_000;

/// A replica that has something to apply, or that doesn't take part.
pub(crate) struct Behind {
    applied: Index,
    /// The replica has stood at `applied` since this time.
    since: Nanos,
    /// The replica was told not to lead.
    is_benched: bool,
}

impl MultiRaft {
    /// Notes how far the replica is. Called after each of its turns.
    pub(crate) fn note_progress(&mut self, slot: usize) {
        let replica = &self.replicas[slot];
        let applied = replica.applied.index;
        let is_behind = match replica.lifecycle {
            Lifecycle::Running => replica.raft.commit() > applied,
            Lifecycle::Booting | Lifecycle::Broken => true,
            Lifecycle::Leaving => false,
        };
        if self.behind.get(&slot).is_some_and(|behind| is_behind && behind.applied == applied) {
            return;
        }
        if self.behind.remove(&slot).is_some_and(|behind| behind.is_benched) {
            self.set_slot_wedged(slot, self.wedged);
        }
        if is_behind {
            self.behind.insert(slot, Behind { applied, since: self.now, is_benched: false });
        }
    }

    /// Once per beat: replicas that stand still leave leading to others, and ask again for what couldn't be read.
    pub(crate) fn look_after_standing(&mut self) {
        let slots: Vec<usize> = self.behind.keys().copied().collect();
        for slot in slots {
            // Whether a stalled log ends leaderships is for `stall.rs` to say.
            let replica = &self.replicas[slot];
            let may_bench = replica.takes_part() && (self.stall.is_none() || replica.work.fetching.is_some());
            if self.stands_still(slot) && !self.is_benched(slot) && may_bench {
                self.behind.entry(slot).and_modify(|behind| behind.is_benched = true);
                self.set_slot_wedged(slot, true);
            }
            let work = &mut self.replicas[slot].work;
            if matches!(work.fetching, Some(Fetching::Failed { again_at, .. }) if again_at <= self.now) {
                work.fetching = None;
                self.touch(slot);
            }
        }
    }

    /// Whether the replica applies nothing although entries are committed, or takes no part any more.
    fn stands_still(&self, slot: usize) -> bool {
        let Some(behind) = self.behind.get(&slot) else { return false };
        behind.is_benched
            || self.now.saturating_sub(behind.since) >= STANDSTILL_NS
            || matches!(self.replicas[slot].work.fetching, Some(Fetching::Failed { .. }))
            || self.replicas[slot].lifecycle == Lifecycle::Broken
    }

    /// Whether the replica was told not to lead until it gets on.
    pub(crate) fn is_benched(&self, slot: usize) -> bool {
        self.behind.get(&slot).is_some_and(|behind| behind.is_benched)
    }

    /// The reason for which the replica does nothing, if that is so.
    pub(crate) fn fault(&self, slot: usize) -> Option<String> {
        let replica = &self.replicas[slot];
        match replica.lifecycle {
            Lifecycle::Running => {}
            Lifecycle::Booting => return Some("its first record is not durable yet".to_owned()),
            Lifecycle::Leaving => return Some("it was removed from the shard".to_owned()),
            Lifecycle::Broken => return Some(replica.work.broken.clone()),
        }
        let behind = self.behind.get(&slot).filter(|_| self.stands_still(slot))?;
        let what = match &replica.work.fetching {
            Some(Fetching::Failed { why, .. }) => return Some(why.clone()),
            Some(Fetching::Runs(_)) => "its state machine's files",
            None => "its own log",
        };
        let seconds = (self.now - behind.since) / 1_000_000_000;
        let entries = replica.raft.commit().saturating_sub(behind.applied);
        Some(format!("it has applied nothing for {seconds} s: {entries} committed entries wait for {what}"))
    }

    /// Refuses a request that needs the newest state, if the replica doesn't get there.
    pub(crate) fn refuse_if_standing(&self, slot: usize) -> Result<(), Refusal> {
        if !self.stands_still(slot) {
            return Ok(());
        }
        Err(Refusal::Unavailable { reason: self.fault(slot).unwrap_or_default() })
    }

    /// How many replicas here apply nothing although entries are committed, or take no part any more.
    pub fn standing_still(&self) -> usize {
        self.behind.keys().filter(|slot| self.stands_still(**slot)).count()
    }
}
