//! Detects *stalled* replicas, which apply nothing although they have committed entries.
//!
//! A replica can stall for many reasons, for example because a file of its state machine cannot be read, or because
//! its own log does not become durable. Operators see this in [`crate::ShardStatus::fault`] and
//! [`crate::MultiRaft::standing_still`]. New requests are rejected immediately, while writes that are already in
//! the log keep waiting for their outcome. A stalled replica is also *barred* from leading: it steps down and does
//! not campaign until it makes progress again ([`floe_raft::Raft::set_wedged`]).

use super::set_wedged;
use crate::message::request::Rejection;
use crate::replica::table::ReplicaTable;
use crate::replica::{ApplyWait, Lifecycle, Replica};
use floe_raft::{Index, Nanos};
use std::collections::BTreeMap;

/// A replica counts as stalled after this long without progress. A disk that is merely slow responds sooner.
const STALLED_AFTER_NS: Nanos = 5_000_000_000;

/// The replicas that have entries to apply, or that are booting or broken, by slot.
#[derive(Default)]
pub(crate) struct ApplyStalls(BTreeMap<usize, ApplyLag>);

struct ApplyLag {
    applied: Index,
    /// The replica has been at `applied` since this time.
    since: Nanos,
    /// Whether the replica was told not to lead.
    is_barred: bool,
    /// Cached here because all replicas boot at once at startup, and a heartbeat has no time to inspect each of
    /// them.
    is_booting: bool,
}

impl ApplyLag {
    fn is_stalled(&self, now: Nanos, replica: &Replica) -> bool {
        let has_failed = || replica.has_failed_fetch() || replica.lifecycle == Lifecycle::Broken;
        self.is_barred
            || now.saturating_sub(self.since) >= STALLED_AFTER_NS
            || (!self.is_booting && has_failed())
    }
}

impl ApplyStalls {
    /// Records the replica's applied index. Returns whether it was barred from leading and no longer is.
    pub(super) fn record_progress(&mut self, now: Nanos, slot: usize, replica: &Replica) -> bool {
        let applied = replica.applied.index;
        let is_behind = match replica.lifecycle {
            Lifecycle::Running => replica.raft.commit() > applied,
            Lifecycle::Booting | Lifecycle::Broken => true,
            Lifecycle::Leaving => false,
        };
        if !is_behind && self.0.is_empty() {
            return false;
        }
        let is_booting = replica.lifecycle == Lifecycle::Booting;

        let before = match self.0.get_mut(&slot) {
            // No progress, so the stall timer keeps running.
            Some(lag) if is_behind && lag.applied == applied => {
                lag.is_booting = is_booting;
                return false;
            }
            // The replica has just fallen behind, or has made progress and is still behind. The timer starts over.
            _ if is_behind => {
                self.0.insert(slot, ApplyLag { applied, since: now, is_barred: false, is_booting })
            }
            Some(_) => self.0.remove(&slot),
            None => None,
        };
        before.is_some_and(|lag| lag.is_barred)
    }

    /// Bars the stalled replicas from leading, and makes them retry the reads that have failed.
    pub(super) fn tick(&mut self, is_log_stalled: bool, table: &mut ReplicaTable) {
        for (&slot, lag) in self.0.iter_mut().filter(|(_, lag)| !lag.is_booting) {
            // If the whole WAL has stalled, `stall.rs` decides whether leaders step down.
            let replica = &table[slot];
            let may_bar =
                replica.is_participating() && (!is_log_stalled || replica.work.apply_wait.is_some());
            if may_bar && !lag.is_barred && lag.is_stalled(table.now(), replica) {
                lag.is_barred = true;
                set_wedged(slot, true, table);
            }

            let now = table.now();
            let work = &mut table[slot].work;
            if matches!(work.apply_wait, Some(ApplyWait::FetchFailed { retry_at, .. }) if retry_at <= now) {
                work.apply_wait = None;
                table.touch(slot);
            }
        }
    }

    /// Whether the replica was told not to lead until it makes progress.
    pub(super) fn is_barred(&self, slot: usize) -> bool {
        self.0.get(&slot).is_some_and(|lag| lag.is_barred)
    }

    /// Rejects a request that needs the newest state, if the replica is stalled.
    pub(crate) fn check(&self, slot: usize, table: &ReplicaTable) -> Result<(), Rejection> {
        if self.0.get(&slot).is_some_and(|lag| lag.is_stalled(table.now(), &table[slot])) {
            return Err(Rejection::Unavailable { reason: self.fault(slot, table).unwrap_or_default() });
        }
        Ok(())
    }

    /// How many replicas are stalled.
    pub(crate) fn count(&self, table: &ReplicaTable) -> usize {
        self.0.iter().filter(|(slot, lag)| lag.is_stalled(table.now(), &table[**slot])).count()
    }

    /// Describes why the replica is making no progress, or returns `None` if it is healthy.
    pub(crate) fn fault(&self, slot: usize, table: &ReplicaTable) -> Option<String> {
        let now = table.now();
        let replica = &table[slot];
        match replica.lifecycle {
            Lifecycle::Running => {}
            Lifecycle::Booting => return Some("its first record is not durable yet".to_owned()),
            // This is the normal end of every move and merge, and nobody needs the replica any more.
            Lifecycle::Leaving => return None,
            Lifecycle::Broken => return Some(replica.work.broken_reason.clone()),
        }

        let lag = self.0.get(&slot).filter(|lag| lag.is_stalled(now, replica))?;
        let awaited = match &replica.work.apply_wait {
            Some(ApplyWait::FetchFailed { why, .. }) => return Some(why.clone()),
            Some(ApplyWait::Fetching(_)) => "its state machine's files",
            Some(ApplyWait::Room) => "memory",
            None => "its own log",
        };
        let seconds = (now - lag.since) / 1_000_000_000;
        let entries = replica.raft.commit().saturating_sub(lag.applied);
        Some(format!(
            "it has applied nothing for {seconds} s: {entries} committed entries wait for {awaited}"
        ))
    }
}
