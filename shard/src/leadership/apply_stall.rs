//! *Stalled* replicas: those that apply nothing although entries are committed.
//!
//! Anything may hold a replica up: a file of its machine's that can't be read, or its own log that isn't durable.
//! Operators see it ([`crate::ShardStatus::fault`], [`crate::MultiRaft::standing_still`]). New requests are refused at
//! once; writes in the log wait for their outcome. If the replica leads, it leaves that to others until it gets on
//! ([`floe_raft::Raft::set_wedged`]).

use super::set_wedged;
use crate::group::{Fetching, Lifecycle, Replica};
use crate::request::Refusal;
use crate::table::Table;
use floe_raft::{Index, Nanos};
use std::collections::BTreeMap;

/// After this time without progress a replica is stalled. A slow disk answers earlier.
const STALLED_AFTER_NS: Nanos = 5_000_000_000;

/// The replicas that have something to apply, or that don't take part, by slot.
#[derive(Default)]
pub(crate) struct ApplyStalls(BTreeMap<usize, Behind>);

struct Behind {
    applied: Index,
    /// The replica has been at `applied` since this time.
    since: Nanos,
    /// The replica was told not to lead.
    is_benched: bool,
    /// At a start all replicas boot at once, and no heartbeat has the time to look into each.
    is_booting: bool,
}

impl Behind {
    fn is_stalled(&self, now: Nanos, replica: &Replica) -> bool {
        let has_failed = || {
            matches!(replica.work.fetching, Some(Fetching::Failed { .. }))
                || replica.lifecycle == Lifecycle::Broken
        };
        self.is_benched
            || now.saturating_sub(self.since) >= STALLED_AFTER_NS
            || !self.is_booting && has_failed()
    }
}

impl ApplyStalls {
    /// Notes how far the replica is. Returns whether it was benched, and isn't any more.
    pub(super) fn note_progress(&mut self, now: Nanos, slot: usize, replica: &Replica) -> bool {
        let applied = replica.applied.index;
        let is_behind = match replica.lifecycle {
            Lifecycle::Running => replica.raft.commit() > applied,
            Lifecycle::Booting | Lifecycle::Broken => true,
            Lifecycle::Leaving => false,
        };
        let is_booting = replica.lifecycle == Lifecycle::Booting;
        let before = match self.0.get_mut(&slot) {
            Some(behind) if is_behind && behind.applied == applied => {
                behind.is_booting = is_booting;
                return false;
            }
            _ if is_behind => {
                self.0.insert(slot, Behind { applied, since: now, is_benched: false, is_booting })
            }
            Some(_) => self.0.remove(&slot),
            None => None,
        };
        before.is_some_and(|behind| behind.is_benched)
    }

    /// Benches the stalled replicas, and has them ask again for what couldn't be read.
    pub(super) fn look_after(&mut self, is_log_stalled: bool, table: &mut Table) {
        for (&slot, behind) in self.0.iter_mut().filter(|(_, behind)| !behind.is_booting) {
            // Whether a stalled log ends leaderships is for `stall.rs` to say.
            let replica = &table[slot];
            let may_bench = replica.takes_part() && (!is_log_stalled || replica.work.fetching.is_some());
            if may_bench && !behind.is_benched && behind.is_stalled(table.now(), replica) {
                behind.is_benched = true;
                set_wedged(slot, true, table);
            }
            let (now, work) = (table.now(), &mut table[slot].work);
            if matches!(work.fetching, Some(Fetching::Failed { again_at, .. }) if again_at <= now) {
                work.fetching = None;
                table.touch(slot);
            }
        }
    }

    /// Whether the replica was told not to lead until it gets on.
    pub(super) fn is_benched(&self, slot: usize) -> bool {
        self.0.get(&slot).is_some_and(|behind| behind.is_benched)
    }

    /// Refuses a request that needs the newest state, if the replica is stalled.
    pub(crate) fn check(&self, slot: usize, table: &Table) -> Result<(), Refusal> {
        if self.0.get(&slot).is_some_and(|behind| behind.is_stalled(table.now(), &table[slot])) {
            return Err(Refusal::Unavailable { reason: self.fault(slot, table).unwrap_or_default() });
        }
        Ok(())
    }

    /// How many replicas are stalled.
    pub(crate) fn count(&self, table: &Table) -> usize {
        self.0.iter().filter(|(slot, behind)| behind.is_stalled(table.now(), &table[**slot])).count()
    }

    /// The reason for which the replica does nothing, if that is so.
    pub(crate) fn fault(&self, slot: usize, table: &Table) -> Option<String> {
        let (now, replica) = (table.now(), &table[slot]);
        match replica.lifecycle {
            Lifecycle::Running => {}
            Lifecycle::Booting => return Some("its first record is not durable yet".to_owned()),
            Lifecycle::Leaving => return Some("it was removed from the shard".to_owned()),
            Lifecycle::Broken => return Some(replica.work.broken.clone()),
        }
        let behind = self.0.get(&slot).filter(|behind| behind.is_stalled(now, replica))?;
        let what = match &replica.work.fetching {
            Some(Fetching::Failed { why, .. }) => return Some(why.clone()),
            Some(Fetching::Runs(_)) => "its state machine's files",
            None => "its own log",
        };
        let seconds = (now - behind.since) / 1_000_000_000;
        let entries = replica.raft.commit().saturating_sub(behind.applied);
        Some(format!("it has applied nothing for {seconds} s: {entries} committed entries wait for {what}"))
    }
}
