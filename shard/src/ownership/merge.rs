//! What two leaders do for a merge. The *left* shard takes in its *right* neighbour, whose state must fit into one log
//! entry. They may live on different nodes, and the engine carries the requests.
//!
//! ```text
//! placement driver         right shard                             left shard
//!
//! MayAbsorb  ------------------------------------------------->    has a leader, and ends there
//! Freeze  ------------->   measures its state, and freezes
//!                          whoever leads, again and again:
//!                          Absorb, with a snapshot  ---------->    owns both ranges
//!                          is superseded, and destroys itself
//! ```
//!
//! A shard with locks can't freeze. Its writers are held only once the locks that it had at the request are gone, since
//! only locks that come and go can be waited out. After a hold that came to nothing, they get [`REST_NS`] to work.
//!
//! Invariant: a frozen shard is read in no way, and doesn't go back to work. Nobody there can tell that no `Absorb` is
//! committed. So its keys wait while the left shard has no leader.

use crate::outbox::Event;
use crate::released::job::{JobResult, job};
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

/// The largest snapshot of a shard that merges into its left neighbour.
pub const MERGE_BYTES_MAX: usize = 8 << 20;
/// For how long writers wait for a freeze at the most, and the time between two `Absorb`s.
const PATIENCE_NS: Nanos = 1_000_000_000;
/// For how long an attempt waits for locks while writers go on, and the pause after one that has held them in vain.
const REST_NS: Nanos = 4 * PATIENCE_NS;
pub(super) const NOT_NOW: Refusal = Refusal::Merging;

/// What a leader is asked for a merge. Each may be repeated.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum MergeRequest {
    /// Could the shard take in one that begins at this key, and freezes under this range epoch?
    MayAbsorb(Bytes, u64),
    /// The shard is to freeze, if its state is small enough.
    Freeze,
    /// The shard is to take in this snapshot of its frozen neighbour.
    Absorb(Bytes),
}

/// A frozen shard, for its left neighbour.
#[derive(Clone)]
pub struct Frozen {
    /// Its descriptor.
    pub descriptor: Descriptor,
    /// Its state.
    pub snapshot: Bytes,
}

/// Where a job leaves a snapshot. An error of kind `Interrupted` means that another replica may be able to write it.
pub(crate) type Awaited = JobResult<io::Result<Bytes>>;

/// The merge into its left neighbour that a replica carries out as the leader.
#[derive(Default)]
pub(crate) struct Merge(Option<Box<Stage>>);

/// The request to freeze.
#[derive(Clone, Copy)]
pub(super) struct Asker {
    pub(super) id: RequestId,
    pub(super) range_epoch: u64,
}

enum Stage {
    /// These transactions had a part or a record here when the request came.
    AwaitingLocks { asker: Asker, holders: Vec<TransactionId>, until: Nanos },
    /// The state is measured while writers go on. If it fits but has changed, they wait while it is measured again.
    Measuring(Asker, Measurement),
    /// No attempt begins before this time.
    Resting(Nanos),
    /// A job writes the frozen state.
    Sending(Awaited),
    /// The frozen state is to be sent at this time.
    Due(Nanos),
}

#[derive(Default)]
struct Measurement {
    holds_until: Option<Nanos>,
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

    pub(super) fn begin(&mut self, now: Nanos, asker: Asker, locks: &LockTable) -> Result<(), Refusal> {
        self.0.is_none().then_some(()).ok_or(NOT_NOW)?;
        let (holders, until) = (locks.holders().collect(), now + REST_NS);
        self.0 = Some(Box::new(Stage::AwaitingLocks { asker, holders, until }));
        Ok(())
    }

    /// Takes all steps that are due. Returns the request for which `Freeze` is to be proposed now.
    pub(super) fn advance(&mut self, is_splitting: bool, cx: &mut Context<'_>) -> Option<RequestId> {
        let (now, service, mut freeze) = (cx.now, cx.system.ownership.service, None);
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
            // An earlier `Freeze` may have ended this attempt. An idle shard gets no further turn, so go on.
            *stage = Stage::Resting(if is_late { now + REST_NS } else { now });
        }
        match stage {
            Stage::AwaitingLocks { .. } | Stage::Measuring(..) => {}
            Stage::Resting(until) if now < *until && service == Service::Serving => {}
            _ if !cx.is_leading || service != Service::Frozen => self.0 = None,
            Stage::Due(at) if now < *at => {}
            // Another replica's snapshot may be a little longer than the one that was measured.
            Stage::Resting(_) | Stage::Due(_) => *stage = Stage::Sending(start_job(BATCH_BYTES_MAX, cx)),
            Stage::Sending(job) => {
                let frozen =
                    |snapshot| Event::Frozen(Frozen { descriptor: cx.descriptor.clone(), snapshot }.into());
                cx.outbox.events.extend(job.get()?.iter().cloned().map(frozen));
                if_planted!(Bug::FrozenShardThaws => cx.system.ownership.service = Service::Serving);
                *stage = Stage::Due(now + PATIENCE_NS);
            }
        }
        freeze
    }
}

impl Measurement {
    /// Returns whether the state at the log's end is known to fit.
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
            self.holds_until.get_or_insert(cx.now + PATIENCE_NS);
        }
        if self.job.is_none() && (is_still || self.holds_until.is_none()) {
            self.job = Some((cx.applied.index, start_job(MERGE_BYTES_MAX, cx)));
        }
        Ok(false)
    }
}

/// Nobody could resolve a prepared part or a commit record of a frozen shard.
pub(super) fn may_freeze(system: &SystemState) -> bool {
    system.ownership.is_serving() && (system.locks.bytes() == 0 || Bug::FreezeIgnoresLocks.is_planted())
}

/// Whether the shard may take in one that begins at `start`, and is frozen under `range_epoch`.
///
/// A part that a split has left with a range beyond the shard's end would delete rows there a second time.
pub(super) fn may_absorb(left: &Descriptor, system: &SystemState, start: &[u8], range_epoch: u64) -> bool {
    !start.is_empty()
        && left.range.end == start
        && (range_epoch > system.ownership.end_epoch || Bug::AbsorbedTwice.is_planted())
        && !system.locks.writes_from(start)
}

/// Has a job write the state into memory.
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
