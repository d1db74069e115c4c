//! How a leader serves a [`MergeRequest`], and proposes the entries of a merge. `state/merge.rs` describes the
//! protocol.

use super::state::Replica;
use crate::message::leader_request::LeaderResponse;
use crate::message::ownership::{MergeRequest, OWNERSHIP_VERSION, OwnershipEntry, Service};
use crate::message::request::{Rejection, RequestId, ShardResponse};
use crate::state::merge::{FreezeRequest, RETRY_LATER, may_absorb};
use crate::state::outbox::TurnOutbox;
use crate::state::snapshot_file::open_snapshot;
use floe_raft::{EntryKind, Nanos};

impl Replica {
    /// Serves a merge request that has passed the check of the range epoch.
    pub(crate) fn serve_merge(
        &mut self,
        now: Nanos,
        id: RequestId,
        request: MergeRequest,
        outbox: &mut TurnOutbox,
    ) -> Result<(), Rejection> {
        let range_epoch = self.descriptor.epoch.range;
        let bad_command = |reason| Rejection::BadCommand { reason };
        if !self.machine.can_merge() || !self.keeps_sessions() {
            return Err(bad_command(format!("the state machine of shard {} lacks `merge`", self.shard.0)));
        }

        // A split can also leave a read lock beyond the shard's end. After a merge, another split would copy its part
        // into a range that is already resolved, where it would block writers until it is recovered. Only the leader
        // checks this, because replicas of all releases must agree on whether an `Absorb` entry takes effect.
        let can_absorb = |start: &[u8], epoch| {
            may_absorb(&self.descriptor, &self.system, start, epoch) && !self.system.locks.reads_from(start)
        };
        match request {
            MergeRequest::MayAbsorb(start, epoch) if can_absorb(&start, epoch) => {
                outbox.respond(id, LeaderResponse::Done)
            }
            // The first shard of the key space has no left neighbour.
            MergeRequest::Freeze if !self.descriptor.range.start.is_empty() => {
                self.work.merge.begin(now, FreezeRequest { id, range_epoch }, &self.system.locks)?;
            }
            MergeRequest::Absorb(snapshot) if !self.has_unapplied(OWNERSHIP_VERSION) => {
                let right =
                    open_snapshot(&snapshot).map_err(|error| bad_command(error.to_string()))?.0.descriptor;
                if !can_absorb(&right.range.start, right.epoch.range) {
                    return Err(RETRY_LATER);
                }
                let entry = OwnershipEntry::Absorb(range_epoch, snapshot).encode();
                self.propose(now, id, EntryKind::Admin, OWNERSHIP_VERSION, entry)?;
            }
            _ => return Err(RETRY_LATER),
        }
        Ok(())
    }

    /// Takes the next step of a merge. Returns whether one is in progress, in which case the replica needs a turn
    /// at every heartbeat.
    #[inline]
    pub(crate) fn advance_merge(&mut self, now: Nanos, outbox: &mut TurnOutbox) -> bool {
        // After a forced quorum, the frozen state must not be sent before its versions have been raised.
        let is_frozen =
            self.system.ownership.service == Service::Frozen && !self.has_unapplied(OWNERSHIP_VERSION);
        if self.work.merge.is_in_progress() || is_frozen {
            let is_splitting = self.is_splitting();
            let (mut cx, work) = self.context(now, outbox);
            if let Some(id) = work.merge.advance(is_splitting, &mut cx) {
                let entry = OwnershipEntry::Freeze(self.applied.index).encode();
                if let Err(rejection) = self.propose(now, id, EntryKind::Admin, OWNERSHIP_VERSION, entry) {
                    outbox.answer(id, ShardResponse::Rejected(rejection));
                }
            }
        }
        self.work.merge.is_in_progress()
    }
}
