//! Dispatches a [`LeaderRequest`] to the feature that serves it.

use super::state::Replica;
use crate::machine::job::job;
use crate::message::descriptor::KeyRange;
use crate::message::leader_request::{LeaderRequest, LeaderResponse};
use crate::message::ownership::{OWNERSHIP_VERSION, OwnershipEntry};
use crate::message::request::{Rejection, RequestId};
use crate::state::outbox::{TurnOutbox, Waiter};
use bytes::Bytes;
use floe_raft::{EntryKind, Nanos};

/// The highest floor that `RaiseVersions` accepts, so that versions cannot overflow.
const VERSION_FLOOR_MAX: u64 = 1 << 62;

impl Replica {
    /// Serves a request that has passed the checks of the range epoch and the locks. The reply follows as an
    /// `Event`, or as an answer if the request is proposed.
    pub(crate) fn serve_as_leader(
        &mut self,
        now: Nanos,
        id: RequestId,
        request: LeaderRequest,
        outbox: &mut TurnOutbox,
    ) -> Result<(), Rejection> {
        self.check_leads()?;
        match request {
            LeaderRequest::Changes(request) => self.serve_changes(now, id, request, outbox)?,
            LeaderRequest::Merge(request) => self.serve_merge(now, id, request, outbox)?,
            LeaderRequest::RaiseVersions(floor) if floor > VERSION_FLOOR_MAX => {
                return Err(Rejection::BadCommand {
                    reason: format!("versions cannot be raised to {floor}"),
                });
            }
            LeaderRequest::RaiseVersions(floor)
                if floor > self.system.ownership.versioned(self.applied).index =>
            {
                let entry = OwnershipEntry::RaiseVersions(floor).encode();
                self.propose(now, id, EntryKind::Admin, OWNERSHIP_VERSION, entry)?;
            }
            LeaderRequest::Ping if !self.has_transactions() => outbox.respond(id, LeaderResponse::Done),
            LeaderRequest::Renew(_) | LeaderRequest::RaiseVersions(_) => {
                outbox.respond(id, LeaderResponse::Done)
            }
            LeaderRequest::Size(start, end) => {
                let (start, end) =
                    self.descriptor.range.clip(&start, &end).ok_or_else(|| self.descriptor.out_of_range())?;
                let [start, end] = [start, end.unwrap_or_default()].map(Bytes::copy_from_slice);
                let (job, size) = job(self.machine.internals().size_of(KeyRange { start, end }));
                outbox.start_job(Waiter::Size(id, size), job);
            }
            LeaderRequest::Cleanup(cleanup) => self.clean_up(now, id, cleanup, outbox)?,
            _ => self.with_participant(now, outbox, |participant, cx| participant.serve(id, request, cx))?,
        }
        Ok(())
    }
}
