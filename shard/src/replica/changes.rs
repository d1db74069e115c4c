//! How a replica records its writes, and how a leader serves a [`ChangesRequest`].
//!
//! Recording is switched on and off through the log, so that followers record too and a new leader can continue a
//! watch without a gap. The entry has kind `Admin` and version 5, like that of a consistency check:
//!
//! ```text
//! kind 1 u8 | whether to record u8
//! ```

use super::state::Replica;
use crate::machine::job::job;
use crate::message::check::CHECK_VERSION;
use crate::message::command::transaction::{Span, Token};
use crate::message::descriptor::KeyRange;
use crate::message::leader_request::{
    ChangesFound, ChangesRequest, LeaderResponse, PIECES_MAX, Page, WaitPolicy,
};
use crate::message::query::Query;
use crate::message::request::{Rejection, RequestId};
use crate::state::outbox::{TurnOutbox, Waiter};
use crate::state::parked_polls::ParkedPolls;
use crate::state::system_state::SystemState;
use crate::state::watch::ChangeBuffer;
use bytes::Bytes;
use floe_raft::{Entry, EntryKind, Nanos, if_planted};

const STOP_RECORDING: &[u8] = &[1, 0];
const START_RECORDING: &[u8] = &[1, 1];
/// An odd size requests resume markers, which let a page end early in a long run of deleted rows.
const PAGE_BYTES: u32 = (1 << 20) - 1;

impl Replica {
    fn version(&self) -> u64 {
        self.system.ownership.versioned(self.applied).index
    }

    /// Installs state that came from a snapshot or from the parent of a split, rather than from applying writes.
    pub(crate) fn set_system(&mut self, system: SystemState, keeps_buffer: bool) {
        *self.system = system;
        self.last_write = self.version();
        if !keeps_buffer {
            self.forget_changes(self.last_write);
        }
    }

    /// Empties the buffer and raises its floor, because the changes up to this version are unknown.
    pub(crate) fn forget_changes(&mut self, version: u64) {
        self.last_write = version;
        if let Some(buffer) = &mut self.system.recording {
            **buffer = ChangeBuffer::above(version);
        }
    }

    /// Records that a merge has added the keys from `start` on. Their earlier changes are not in the buffer.
    pub(crate) fn on_absorbed(&mut self, start: &[u8], version: u64) {
        self.last_write = version;
        if_planted!(Bug::MergeKeepsFloor => return);
        if let Some(buffer) = &mut self.system.recording {
            buffer.on_absorbed(start, version);
        }
    }

    pub(crate) fn maybe_switch_recording(&mut self, entry: &Entry) {
        match &entry.data[..] {
            START_RECORDING => {
                _ = self.system.recording.get_or_insert(ChangeBuffer::above(self.last_write).into())
            }
            STOP_RECORDING => self.system.recording = None,
            _ => {}
        }
    }

    /// Serves a request. The caller has confirmed the leader's term, and checked the range epoch and the locks.
    pub(crate) fn serve_changes(
        &mut self,
        now: Nanos,
        id: RequestId,
        request: ChangesRequest,
        outbox: &mut TurnOutbox,
    ) -> Result<(), Rejection> {
        if !request.spans().all(|span| span.is_within(&self.descriptor.range)) {
            return Err(self.descriptor.out_of_range());
        }
        if request.spans().count() > PIECES_MAX
            || !request.spans().is_sorted_by(|low, high| !low.reaches(high.start()))
        {
            return Err(Rejection::BadCommand {
                reason: format!("a poll may have at most {PIECES_MAX} pieces, which must be sorted"),
            });
        }

        // Only watches need recording, and expiry does not. The client repeats its request until recording is on
        // and the node knows the cluster's identity, which goes into the cursor.
        if request.wait_policy().is_some() {
            let is_recording = self.system.recording.is_some();
            if outbox.origin == 0 || (!is_recording && self.has_unapplied(CHECK_VERSION)) {
                outbox.respond(id, LeaderResponse::Resend);
                return Ok(());
            }
            if !is_recording {
                return self.propose(now, id, EntryKind::Admin, CHECK_VERSION, START_RECORDING.into());
            }
            self.check_tenure(now, outbox);
            if let Some(polls) = &mut self.work.polls {
                polls.used_at = now;
            }
        }

        let version = self.version();
        match request {
            ChangesRequest::LastWrite => {
                outbox.respond_with_changes(id, self.last_write, ChangesFound::Nothing)
            }
            ChangesRequest::Expired { span, through } => self.read_page(id, span, Some(through), outbox),
            ChangesRequest::Sweep { span, .. } if !span.reaches(span.start()) => {
                return Err(Rejection::BadCommand { reason: "the span of a sweep is empty".into() });
            }
            ChangesRequest::Sweep { .. } => outbox.respond(id, LeaderResponse::Done),
            ChangesRequest::Load { span, with_rows: true, .. } => self.read_page(id, span, None, outbox),
            ChangesRequest::Load { span, .. } => {
                let empty = Page { lock: Token::default(), covered: span, rows: Vec::new() };
                outbox.respond_with_changes(id, version, ChangesFound::Page(empty));
            }
            ChangesRequest::Poll { pieces, wait_policy } => {
                let buffer = self.system.recording.as_ref().expect("the shard is recording changes");
                let (searched_to, found) = buffer.read(&pieces, wait_policy, version);
                let parks = matches!(found, ChangesFound::Nothing) && wait_policy == WaitPolicy::Write;
                match &mut self.work.polls {
                    Some(polls) if parks => polls.park(now, id, pieces, version, outbox),
                    _ => outbox.respond_with_changes(id, searched_to, found),
                }
            }
        }
        Ok(())
    }

    /// Reads a page in a background job. The view and the version are taken together, so the page contains exactly
    /// the writes up to that version.
    fn read_page(&self, id: RequestId, span: Span, expired: Option<u64>, outbox: &mut TurnOutbox) {
        let state = self.view().expect("the built-in stores have views");
        let KeyRange { start, end } = span.to_range();
        let scan = Query::Scan { start, end, limit: 0, bytes_max: PAGE_BYTES, reverse: false, view: None };
        let (job, page) = job(move || {
            let mut page = Page::new(span, false, state.view.read(&scan, &state.range)?);
            if let Some(through) = expired {
                page.rows.retain(|(_, version, _)| *version <= through);
                for (.., value) in page.rows.iter_mut() {
                    *value = "".into();
                }
            }
            Ok(page)
        });
        let version = self.version();
        outbox.start_job(Waiter::Rows(id, version, page), job);
    }

    /// Keeps the parked polls in step with the replica's role. They exist only on a leader that is serving and
    /// recording, and are sent back when its term or range epoch (its *tenure*) ends.
    fn check_tenure(&mut self, now: Nanos, outbox: &mut TurnOutbox) {
        let serves_polls =
            self.is_leading() && self.system.ownership.is_serving() && self.system.recording.is_some();
        let epoch = self.descriptor.epoch.range;
        let tenure = serves_polls.then(|| (self.raft.term(), epoch));
        if self.work.polls.as_ref().map(|polls| polls.tenure) != tenure {
            if let Some(polls) = self.work.polls.take() {
                polls.end_all(outbox);
            }
            let version = self.version();
            self.work.polls = tenure.map(|tenure| ParkedPolls::new(now, tenure, version).into());
        }
    }

    /// Runs at the end of the replica's turn: answers parked polls, and stops recording if nobody has watched for
    /// `keep_for_ns`. Returns when the replica next needs a turn.
    pub(crate) fn tick_polls(
        &mut self,
        now: Nanos,
        keep_for_ns: Nanos,
        outbox: &mut TurnOutbox,
    ) -> Option<Nanos> {
        self.check_tenure(now, outbox);
        // Check through a shared reference first, because a mutable access would allocate the lazy state.
        self.work.polls.as_ref()?;
        let version = self.version();
        let polls = self.work.polls.as_mut()?;
        polls.advance(now, self.system.recording.as_ref()?, version, outbox);
        if self.raft.transfer_target().is_some() {
            polls.before_leadership_transfer(outbox);
        }
        if polls.deadline().is_none() && now >= polls.used_at.saturating_add(keep_for_ns) {
            polls.used_at = now;
            // If the proposal is rejected, it is repeated after the same interval.
            _ = self.raft.propose(now, EntryKind::Admin, CHECK_VERSION, Bytes::from(STOP_RECORDING));
        }
        polls.deadline().or(Some(polls.used_at.saturating_add(keep_for_ns)))
    }
}
