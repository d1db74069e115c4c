//! The merge protocol, in which the *left* shard absorbs its *right* neighbour.
//!
//! The right shard's whole state travels in one entry of the left shard's log. It must therefore be small, but the
//! two shards do not need to be on the same nodes. The engine carries the requests between the leaders
//! (`engine/core/src/merge.rs`).
//!
//! ```text
//! placement driver         right shard                             left shard
//!
//! MayAbsorb  ------------------------------------------------->    has a leader, and ends there
//! Freeze  ------------->   measures its state, and freezes
//!                          whoever leads, until it succeeds:
//!                          Absorb, with a snapshot  ---------->    owns both ranges
//!                          is superseded, and destroys itself
//! ```
//!
//! For example, to merge `[m, z)` into `[a, m)`, the leader of `[m, z)` serializes its state at index 40 to see
//! whether it fits. It then proposes `Freeze(40)`, which takes effect only as entry 41, so no write can come between.
//! From then on, whoever leads the frozen shard resends its snapshot every second, until it sees the left shard's
//! new descriptor.
//!
//! A shard with locks cannot freeze. Blocking its writers helps only against locks that come and go, so the leader
//! first waits for the locks that existed when the request arrived, and blocks writers only afterwards. If it has
//! blocked them without success, it lets them work for [`BACKOFF_NS`] before the next attempt.
//!
//! Invariant: a frozen shard serves no reads of any kind, and never resumes on its own, because it cannot know
//! whether an `Absorb` has been committed. Its keys are therefore unavailable while the left shard has no leader.

use crate::machine::job::job;
use crate::machine::{Dump, DumpHead};
use crate::message::command::BATCH_BYTES_MAX;
use crate::message::command::transaction::TransactionId;
use crate::message::descriptor::Descriptor;
use crate::message::ownership::{Frozen, MERGE_BYTES_MAX, SerializedState, Service};
use crate::message::request::{Rejection, RequestId, ShardResponse};
use crate::state::context::ReplicaContext;
use crate::state::locks::LockTable;
use crate::state::outbox::Waiter;
use crate::state::output::Event;
use crate::state::snapshot_file::SnapshotFile;
use crate::state::system_state::SystemState;
use floe_raft::{Index, Nanos, if_planted};
use std::io::{self, Write};
use std::sync::Arc;

/// The longest time for which a freeze blocks writers.
const WRITERS_BLOCKED_NS_MAX: Nanos = 1_000_000_000;
/// The interval between two `Absorb` requests.
const RESEND_INTERVAL_NS: Nanos = 1_000_000_000;
/// How long an attempt waits for existing locks while writers continue. It is also the pause after an attempt that
/// blocked writers without success.
const BACKOFF_NS: Nanos = 4 * WRITERS_BLOCKED_NS_MAX;
pub(crate) const RETRY_LATER: Rejection = Rejection::Merging;

/// The progress of the right shard's leader in a merge into its left neighbour.
#[derive(Default)]
pub(crate) struct Merge(Option<Box<MergeState>>);

/// The `Freeze` request that is waiting for an answer.
#[derive(Clone, Copy)]
pub(crate) struct FreezeRequest {
    pub(crate) id: RequestId,
    pub(crate) range_epoch: u64,
}

enum MergeState {
    /// Waits for the transactions that had a prepared part or a commit record here when the request arrived.
    AwaitingLocks { request: FreezeRequest, holders: Vec<TransactionId>, until: Nanos },
    /// Measures the state while writers continue. If it fits but has changed, writers are blocked while it is
    /// measured again.
    Measuring(FreezeRequest, Measurement),
    /// No new attempt begins before this time.
    BackingOff(Nanos),
    /// A job is serializing the frozen state. Nothing is sent until it is done.
    Serializing(SerializedState),
    /// The frozen state will be serialized again at this time, and then sent.
    SendDue(Nanos),
}

#[derive(Default)]
struct Measurement {
    /// If set, writers are blocked, and the attempt is given up at this time.
    blocks_writers_until: Option<Nanos>,
    /// The job that is serializing the state, and the index of that state.
    job: Option<(Index, SerializedState)>,
}

enum MeasurementProgress {
    Unfinished,
    /// The state at the end of the log is known to fit into an entry.
    Fits,
}

impl Merge {
    pub(crate) const IDLE: Self = Self(None);

    pub(crate) fn is_in_progress(&self) -> bool {
        self.0.is_some()
    }

    /// Whether commands have to wait for a freeze.
    #[inline]
    pub(crate) fn blocks_writers(&self) -> bool {
        let Some(MergeState::Measuring(_, measurement)) = self.0.as_deref() else { return false };
        measurement.blocks_writers_until.is_some()
    }

    /// Starts an attempt to freeze, unless one is in progress or the shard is backing off.
    pub(crate) fn begin(
        &mut self,
        now: Nanos,
        request: FreezeRequest,
        locks: &LockTable,
    ) -> Result<(), Rejection> {
        if self.0.is_some() {
            return Err(RETRY_LATER);
        }
        let holders = locks.holders().collect();
        let until = now + BACKOFF_NS;
        self.0 = Some(Box::new(MergeState::AwaitingLocks { request, holders, until }));
        Ok(())
    }

    /// Takes all steps that are due. Returns the request for which the caller must now propose `Freeze`.
    pub(crate) fn advance(&mut self, is_splitting: bool, cx: &mut ReplicaContext<'_>) -> Option<RequestId> {
        let now = cx.now;
        let service = cx.system.ownership.service;
        let mut freeze = None;
        // There is no state yet if this replica has become the leader of a shard that is already frozen.
        let state = &mut **self.0.get_or_insert_with(|| Box::new(MergeState::SendDue(now)));

        if let MergeState::AwaitingLocks { request, holders, until } = state {
            while holders.pop_if(|id| !cx.system.locks.has(*id)).is_some() {}
            if holders.is_empty() || may_freeze(cx.system) {
                *state = MergeState::Measuring(*request, Measurement::default());
            } else if now >= *until || !cx.is_leading {
                cx.outbox.answer(request.id, ShardResponse::Rejected(RETRY_LATER));
                self.0 = None;
                return None;
            }
        }

        if let MergeState::Measuring(request, measurement) = state {
            let has_timed_out = measurement.blocks_writers_until.is_some_and(|until| now >= until);
            let serves = service == Service::Serving && request.range_epoch == cx.descriptor.epoch.range;
            let may_continue = cx.is_leading && serves && !has_timed_out && !is_splitting;
            let progress = if may_continue { measurement.advance(cx) } else { Err(RETRY_LATER) };
            match progress {
                Ok(MeasurementProgress::Unfinished) => return None,
                Ok(MeasurementProgress::Fits) => freeze = Some(request.id),
                Err(rejection) => cx.outbox.answer(request.id, ShardResponse::Rejected(rejection)),
            }
            // An earlier `Freeze` may have ended this attempt. Fall through to the sending states, because an idle
            // shard gets no further turn.
            *state = MergeState::BackingOff(if has_timed_out { now + BACKOFF_NS } else { now });
        }

        match state {
            MergeState::AwaitingLocks { .. } | MergeState::Measuring(..) => {}
            MergeState::BackingOff(until) if now < *until && service == Service::Serving => {}
            _ if !cx.is_leading || service != Service::Frozen => self.0 = None,
            MergeState::SendDue(at) if now < *at => {}
            // The limit is above `MERGE_BYTES_MAX`, because this replica's snapshot may be slightly longer than the one
            // that was measured.
            MergeState::BackingOff(_) | MergeState::SendDue(_) => {
                *state = MergeState::Serializing(start_job(BATCH_BYTES_MAX, cx))
            }
            MergeState::Serializing(job) => {
                let Some(serialized) = job.get() else { return freeze };
                // After an error, the next attempt follows at the usual interval.
                if let Ok(snapshot) = serialized {
                    let frozen = Frozen { descriptor: cx.descriptor.clone(), snapshot: snapshot.clone() };
                    cx.outbox.events.push(Event::Frozen(frozen.into()));
                }
                *state = MergeState::SendDue(now + RESEND_INTERVAL_NS);
            }
        }
        freeze
    }
}

impl Measurement {
    /// Evaluates a finished job, and starts the next one if necessary.
    fn advance(&mut self, cx: &mut ReplicaContext<'_>) -> Result<MeasurementProgress, Rejection> {
        let is_stable = cx.applied == cx.raft.last_mark() && may_freeze(cx.system);
        if let Some((index, snapshot)) = self.job.take_if(|(_, snapshot)| snapshot.get().is_some()) {
            if let Some(Err(error)) = snapshot.get() {
                if error.kind() == io::ErrorKind::Interrupted {
                    return Err(RETRY_LATER);
                }
                let reason = format!("the right side, shard {}, {error}", cx.descriptor.shard.0);
                return Err(Rejection::BadCommand { reason });
            }
            if is_stable && index == cx.applied.index {
                return Ok(MeasurementProgress::Fits);
            }
            // The state fits, but it has changed or is still changing. Block writers, so that the next measurement
            // is final.
            self.blocks_writers_until.get_or_insert(cx.now + WRITERS_BLOCKED_NS_MAX);
        }

        if self.job.is_none() && (is_stable || self.blocks_writers_until.is_none()) {
            self.job = Some((cx.applied.index, start_job(MERGE_BYTES_MAX, cx)));
        }
        Ok(MeasurementProgress::Unfinished)
    }
}

/// Whether the shard may freeze. It must have no prepared parts or commit records, because nobody could resolve
/// them in a frozen shard.
pub(crate) fn may_freeze(system: &SystemState) -> bool {
    if !system.ownership.is_serving() {
        return false;
    }
    let has_locks = system.locks.bytes() > 0;
    if_planted!(Bug::FreezeIgnoresLocks if has_locks => return true);
    !has_locks
}

/// Whether the shard may absorb a neighbour that starts at `start` and froze at `range_epoch`.
///
/// A split can leave a prepared range delete here that extends beyond the shard's end. The merge must wait for it,
/// because it would otherwise delete the rows there a second time.
pub(crate) fn may_absorb(left: &Descriptor, system: &SystemState, start: &[u8], range_epoch: u64) -> bool {
    let is_right_neighbour = !start.is_empty() && left.range.end == start;
    if !is_right_neighbour {
        return false;
    }
    let mut was_absorbed_before = range_epoch <= system.ownership.absorb_fence_epoch;
    if_planted!(Bug::AbsorbedTwice if was_absorbed_before => was_absorbed_before = false);
    !was_absorbed_before && !system.locks.writes_from(start)
}

/// Starts a job that serializes the state into memory, and fails if that takes more than `bytes_max`.
fn start_job(bytes_max: usize, cx: &mut ReplicaContext<'_>) -> SerializedState {
    let head = DumpHead::at(cx.applied, cx.descriptor);
    let file = SnapshotFile::new(&head, &cx.system.encode(), cx.machine.dump());
    let (job, result) = job(move || {
        let mut out = BoundedWriter { bytes: Vec::new(), bytes_max };
        match Box::new(file).write(&mut out) {
            Err(error) if error.kind() != io::ErrorKind::FileTooLarge => Err(error.to_string()),
            written => Ok(written.map(|()| out.bytes.into())),
        }
    });
    cx.outbox.start_job(Waiter::Merge(head.shard, Arc::clone(&result)), job);
    result
}

/// An in-memory writer that fails with `FileTooLarge` at a size limit.
struct BoundedWriter {
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl Write for BoundedWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + bytes.len() > self.bytes_max {
            let why = format!(
                "is too large: it has more than {} MiB. Split it, and merge its parts one by one",
                self.bytes_max >> 20
            );
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, why));
        }
        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
