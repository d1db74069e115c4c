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
//! For example, to merge `[m, z)` into `[a, m)`, the right leader serializes its state at index 40 to see whether
//! it fits. It then proposes `Freeze(40)`, which takes effect only as entry 41, so no write can slip in between.
//! From then on, whoever leads the frozen shard resends its snapshot every second, until it sees the left shard's
//! new descriptor.
//!
//! A shard with locks cannot freeze. Blocking its writers helps only against locks that come and go, so the leader
//! first waits for the locks that existed when the request arrived, and blocks writers only afterwards. If it has
//! blocked them in vain, it lets them work for [`REST_NS`] before the next attempt.
//!
//! Invariant: a frozen shard serves no reads of any kind, and never resumes on its own, because it cannot know
//! whether an `Absorb` has been committed. Its keys are therefore unavailable while the left shard has no leader.

use crate::job::{JobResult, job};
use crate::outbox::Event;
use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use floe_raft::{Bug, Index, Nanos, if_planted};
use rkyv::{Archive, Deserialize, Serialize};

use super::Service;
use crate::command::BATCH_BYTES_MAX;
use crate::descriptor::Descriptor;
use crate::group::{Context, SystemState};
use crate::machine::{Dump, DumpHead};
use crate::outbox::Waiter;
use crate::request::{Answer, Refusal, RequestId};
use crate::snapshot::SnapshotFile;
use crate::transaction::{LockTable, TransactionId};

/// The largest snapshot of a shard that can merge into its left neighbour.
pub const MERGE_BYTES_MAX: usize = 8 << 20;
/// The longest time for which a freeze blocks writers. It is also the interval between two `Absorb` requests.
const TIMEOUT_NS: Nanos = 1_000_000_000;
/// How long an attempt waits for existing locks while writers continue. It is also the pause after an attempt that
/// blocked writers in vain.
const REST_NS: Nanos = 4 * TIMEOUT_NS;
pub(super) const NOT_NOW: Refusal = Refusal::Merging;

/// A request to a leader during a merge. All of them are safe to retry.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MergeRequest {
    /// Asks whether the shard could absorb a neighbour that starts at this key and freezes at this range epoch.
    MayAbsorb(Bytes, u64),
    /// Freezes the shard, if its state is small enough.
    Freeze,
    /// Absorbs this snapshot of the frozen right neighbour.
    Absorb(Bytes),
}

/// The state of a frozen shard, to be sent to its left neighbour.
#[derive(Clone)]
pub struct Frozen {
    /// The frozen shard's descriptor.
    pub descriptor: Descriptor,
    /// A complete snapshot of it.
    pub snapshot: Bytes,
}

/// The result of the job that serializes the state. An error of kind `Interrupted` means that another replica may
/// succeed.
pub(crate) type Awaited = JobResult<io::Result<Bytes>>;

/// The right leader's progress in a merge into its left neighbour.
#[derive(Default)]
pub(crate) struct Merge(Option<Box<Stage>>);

/// The `Freeze` request that is waiting for an answer.
#[derive(Clone, Copy)]
pub(super) struct Asker {
    pub(super) id: RequestId,
    pub(super) range_epoch: u64,
}

enum Stage {
    /// Waits for the transactions that had a prepared part or a commit record here when the request arrived.
    AwaitingLocks { asker: Asker, holders: Vec<TransactionId>, until: Nanos },
    /// Measures the state while writers continue. If it fits but has changed, writers are blocked while it is
    /// measured again.
    Measuring(Asker, Measurement),
    /// No new attempt begins before this time.
    Resting(Nanos),
    /// A job is serializing the frozen state.
    Sending(Awaited),
    /// The frozen state will be sent at this time.
    Due(Nanos),
}

#[derive(Default)]
struct Measurement {
    /// If set, writers are blocked, and the attempt is given up at this time.
    holds_until: Option<Nanos>,
    /// The job that is serializing the state, and the index of that state.
    job: Option<(Index, Awaited)>,
}

impl Merge {
    pub(crate) const IDLE: Self = Self(None);

    pub(crate) fn is_under_way(&self) -> bool {
        self.0.is_some()
    }

    /// Whether commands have to wait for a freeze.
    #[inline]
    pub(crate) fn holds_writers(&self) -> bool {
        matches!(self.0.as_deref(), Some(Stage::Measuring(_, it)) if it.holds_until.is_some())
    }

    /// Starts an attempt to freeze, unless one is in progress or the shard is resting.
    pub(super) fn begin(&mut self, now: Nanos, asker: Asker, locks: &LockTable) -> Result<(), Refusal> {
        self.0.is_none().then_some(()).ok_or(NOT_NOW)?;
        let holders = locks.holders().collect();
        let until = now + REST_NS;
        self.0 = Some(Box::new(Stage::AwaitingLocks { asker, holders, until }));
        Ok(())
    }

    /// Takes all steps that are due. Returns the request for which the caller must now propose `Freeze`.
    pub(super) fn advance(&mut self, is_splitting: bool, cx: &mut Context<'_>) -> Option<RequestId> {
        let now = cx.now;
        let service = cx.system.ownership.service;
        let mut freeze = None;
        // There is no stage yet if this replica has become the leader of a shard that is already frozen.
        let stage = &mut **self.0.get_or_insert_with(|| Box::new(Stage::Due(now)));

        if let Stage::AwaitingLocks { asker, holders, until } = stage {
            while holders.pop_if(|id| !cx.system.locks.has(*id)).is_some() {}
            if holders.is_empty() || may_freeze(cx.system) {
                *stage = Stage::Measuring(*asker, Measurement::default());
            } else if now >= *until || !cx.is_leading {
                cx.outbox.answer(asker.id, Answer::Refused(NOT_NOW));
                self.0 = None;
                return None;
            }
        }

        if let Stage::Measuring(asker, measurement) = stage {
            let is_late = measurement.holds_until.is_some_and(|until| now >= until);
            let serves = service == Service::Serving && asker.range_epoch == cx.descriptor.epoch.range;
            let may_go_on = cx.is_leading && serves && !is_late && !is_splitting;
            match if may_go_on { measurement.advance(cx) } else { Err(NOT_NOW) } {
                Ok(false) => return None,
                Ok(true) => freeze = Some(asker.id),
                Err(refusal) => cx.outbox.answer(asker.id, Answer::Refused(refusal)),
            }
            // An earlier `Freeze` may have ended this attempt. Fall through to the sending stages, because an idle
            // shard gets no further turn.
            *stage = Stage::Resting(if is_late { now + REST_NS } else { now });
        }

        match stage {
            Stage::AwaitingLocks { .. } | Stage::Measuring(..) => {}
            Stage::Resting(until) if now < *until && service == Service::Serving => {}
            _ if !cx.is_leading || service != Service::Frozen => self.0 = None,
            Stage::Due(at) if now < *at => {}
            // Use the larger limit, because this replica's snapshot may be slightly longer than the one that was
            // measured.
            Stage::Resting(_) | Stage::Due(_) => *stage = Stage::Sending(start_job(BATCH_BYTES_MAX, cx)),
            Stage::Sending(job) => {
                let frozen =
                    |snapshot| Event::Frozen(Frozen { descriptor: cx.descriptor.clone(), snapshot }.into());
                cx.outbox.events.extend(job.get()?.iter().cloned().map(frozen));
                if_planted!(Bug::FrozenShardThaws => cx.system.ownership.service = Service::Serving);
                *stage = Stage::Due(now + TIMEOUT_NS);
            }
        }
        freeze
    }
}

impl Measurement {
    /// Returns whether the state at the end of the log is known to fit into an entry.
    fn advance(&mut self, cx: &mut Context<'_>) -> Result<bool, Refusal> {
        let is_still = cx.applied == cx.raft.last_mark() && may_freeze(cx.system);
        if let Some((index, snapshot)) = self.job.take_if(|(_, snapshot)| snapshot.get().is_some()) {
            if let Some(Err(error)) = snapshot.get() {
                if error.kind() == io::ErrorKind::Interrupted {
                    return Err(NOT_NOW);
                }
                let reason = format!("the right side, shard {}, {error}", cx.descriptor.shard.0);
                return Err(Refusal::BadCommand { reason });
            }
            if is_still && index == cx.applied.index {
                return Ok(true);
            }
            // The state fits, but it has changed or is still changing. Block writers, so that the next measurement
            // is final.
            self.holds_until.get_or_insert(cx.now + TIMEOUT_NS);
        }

        if self.job.is_none() && (is_still || self.holds_until.is_none()) {
            self.job = Some((cx.applied.index, start_job(MERGE_BYTES_MAX, cx)));
        }
        Ok(false)
    }
}

/// Whether the shard may freeze. It must have no prepared parts or commit records, because nobody could resolve
/// them in a frozen shard.
pub(super) fn may_freeze(system: &SystemState) -> bool {
    system.ownership.is_serving() && (system.locks.bytes() == 0 || Bug::FreezeIgnoresLocks.is_planted())
}

/// Whether the shard may absorb a neighbour that starts at `start` and froze at `range_epoch`.
///
/// A split can leave a prepared range delete here that extends beyond the shard's end. The merge must wait for it,
/// because it would otherwise delete the rows there a second time.
pub(super) fn may_absorb(left: &Descriptor, system: &SystemState, start: &[u8], range_epoch: u64) -> bool {
    !start.is_empty()
        && left.range.end == start
        && (range_epoch > system.ownership.end_epoch || Bug::AbsorbedTwice.is_planted())
        && !system.locks.writes_from(start)
}

/// Starts a job that serializes the state into memory, and fails if that takes more than `bytes_max`.
fn start_job(bytes_max: usize, cx: &mut Context<'_>) -> Awaited {
    let head = DumpHead::at(cx.applied, cx.descriptor);
    let file = SnapshotFile::new(&head, &cx.system.encode(), cx.machine.dump());
    let (job, awaited) = job(move || {
        let mut out = Bounded { bytes: Vec::new(), bytes_max };
        match Box::new(file).write(&mut out) {
            Err(error) if error.kind() != io::ErrorKind::FileTooLarge => Err(error.to_string()),
            written => Ok(written.map(|()| out.bytes.into())),
        }
    });
    cx.outbox.start_job(Waiter::Merge(head.shard, Arc::clone(&awaited)), job);
    awaited
}

/// An in-memory writer that fails with `FileTooLarge` at a size limit.
struct Bounded {
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl Write for Bounded {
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
