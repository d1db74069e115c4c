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

use std::io::{self, Write};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use floe_raft::{Bug, EntryKind, Index, Nanos};
use rkyv::{Archive, Deserialize, Serialize};

use super::{OWNERSHIP_VERSION, OwnershipEntry, Service};
use crate::command::BATCH_BYTES_MAX;
use crate::descriptor::Descriptor;
use crate::group::Replica;
use crate::machine::{Dump, DumpHead, JobDone};
use crate::outbox::{Outbox, Waiter};
use crate::request::{Answer, BusyReason, Refusal, RequestId};
use crate::snapshot::{SnapshotFile, open_dump};
use crate::transaction::{LeaderReply, LockTable, TransactionId};

/// The largest snapshot of a shard that merges into its left neighbour.
pub const MERGE_BYTES_MAX: usize = 8 << 20;
/// For how long writers wait for a freeze at the most, and the time between two `Absorb`s.
const PATIENCE_NS: Nanos = 1_000_000_000;
/// For how long an attempt waits for locks while writers go on, and the pause after one that has held them in vain.
const REST_NS: Nanos = 4 * PATIENCE_NS;
const NOT_NOW: Refusal = Refusal::Busy(BusyReason::MemberChange);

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

/// Where a job leaves a snapshot.
pub(crate) type Awaited = Arc<OnceLock<io::Result<Bytes>>>;

/// What the right shard's leader has under way.
pub(crate) enum Merging {
    /// These transactions had a part or a record here when the request came.
    AwaitingLocks {
        asker: RequestId,
        range_epoch: u64,
        holders: Vec<TransactionId>,
        until: Nanos,
    },
    /// The state is measured while writers go on. If it fits but has changed, they wait while it is measured again.
    Measuring {
        asker: RequestId,
        range_epoch: u64,
        holds_until: Option<Nanos>,
        job: Option<(Index, Awaited)>,
    },
    /// No attempt begins before this time.
    Resting(Nanos),
    Sending(Awaited),
    Sent {
        again_at: Nanos,
    },
}

impl Replica {
    /// Serves a request that has passed the range epoch.
    pub(crate) fn serve_merge(
        &mut self,
        now: Nanos,
        id: RequestId,
        request: MergeRequest,
        outbox: &mut Outbox,
    ) -> Result<(), Refusal> {
        let (range_epoch, never) = (self.descriptor.epoch.range, |reason| Refusal::BadCommand { reason });
        if !self.machine.can_merge() || !self.keeps_sessions() {
            return Err(never(format!("the state machine of shard {} lacks `merge`", self.shard.0)));
        }
        match request {
            MergeRequest::MayAbsorb(start, epoch) if self.may_absorb(&start, epoch) => {
                outbox.reply(id, LeaderReply::Done)
            }
            MergeRequest::Freeze
                if self.work.merging.is_none() && !self.descriptor.range.start.is_empty() =>
            {
                let holders = self.sessions.locks().into_iter().flat_map(LockTable::holders).collect();
                let merging =
                    Merging::AwaitingLocks { asker: id, range_epoch, holders, until: now + REST_NS };
                self.work.merging = Some(Box::new(merging));
            }
            MergeRequest::Absorb(snapshot) if !self.has_unapplied(OWNERSHIP_VERSION) => {
                let right = open_dump(&snapshot).map_err(|error| never(error.to_string()))?.0.descriptor;
                self.may_absorb(&right.range.start, right.epoch.range).then_some(()).ok_or(NOT_NOW)?;
                let entry = OwnershipEntry::Absorb(range_epoch, snapshot).encode();
                self.propose(now, id, EntryKind::Admin, OWNERSHIP_VERSION, entry)?;
            }
            _ => return Err(NOT_NOW),
        }
        Ok(())
    }

    /// Whether commands have to wait for a freeze.
    #[inline]
    pub(crate) fn holds_writers(&self) -> bool {
        matches!(self.work.merging.as_deref(), Some(Merging::Measuring { holds_until: Some(_), .. }))
    }

    /// Takes the next step of a merge. Returns whether one is under way, so that each heartbeat has to bring a turn.
    #[inline]
    pub(crate) fn advance_merge(&mut self, now: Nanos, outbox: &mut Outbox) -> bool {
        if self.work.merging.is_some() || self.service() == Service::Frozen {
            let merging = self.work.merging.take().map_or(Merging::Sent { again_at: now }, |it| *it);
            self.work.merging = self.next_step(now, merging, outbox).map(Box::new);
        }
        self.work.merging.is_some()
    }

    fn next_step(&mut self, now: Nanos, mut merging: Merging, outbox: &mut Outbox) -> Option<Merging> {
        match &mut merging {
            &mut Merging::AwaitingLocks { asker, range_epoch, ref mut holders, until } => {
                while holders.pop_if(|id| self.sessions.locks().is_none_or(|locks| !locks.has(*id))).is_some()
                {
                }
                if holders.is_empty() || self.may_freeze() {
                    let next = Merging::Measuring { asker, range_epoch, holds_until: None, job: None };
                    return self.next_step(now, next, outbox);
                } else if now >= until || !self.is_leading() {
                    outbox.answer(asker, Answer::Refused(NOT_NOW));
                    return None;
                }
            }
            Merging::Measuring { asker, range_epoch, holds_until, job } => {
                let is_late = holds_until.is_some_and(|until| now >= until);
                let is_measured = match self.is_leading() && self.serves(*range_epoch) && !is_late {
                    true => self.measure(now, holds_until, job, outbox),
                    false => Err(NOT_NOW),
                };
                if is_measured != Ok(false) {
                    let entry = OwnershipEntry::Freeze(self.applied.index).encode();
                    is_measured
                        .and_then(|_| self.propose(now, *asker, EntryKind::Admin, OWNERSHIP_VERSION, entry))
                        .unwrap_or_else(|refusal| outbox.answer(*asker, Answer::Refused(refusal)));
                    // An earlier `Freeze` may have ended this attempt, and an idle shard gets no further turn.
                    return self.next_step(
                        now,
                        Merging::Resting(if is_late { now + REST_NS } else { now }),
                        outbox,
                    );
                }
            }
            Merging::Resting(until) if now < *until && self.service() == Service::Serving => {}
            Merging::Resting(_) => return self.next_step(now, Merging::Sent { again_at: now }, outbox),
            _ if !self.is_leading() || self.service() != Service::Frozen => return None,
            // Another replica's snapshot may be a little longer than the one that was measured.
            Merging::Sent { again_at } if now >= *again_at => {
                merging = Merging::Sending(self.start_job(BATCH_BYTES_MAX, outbox))
            }
            Merging::Sending(job) if job.get().is_some() => {
                let snapshot = job.get().into_iter().flatten().cloned();
                outbox.frozen.extend(
                    snapshot.map(|snapshot| Frozen { descriptor: self.descriptor.clone(), snapshot }),
                );
                if Bug::FrozenShardThaws.is_planted() {
                    self.sessions.ownership.service = Service::Serving;
                }
                merging = Merging::Sent { again_at: now + PATIENCE_NS };
            }
            _ => {}
        }
        Some(merging)
    }

    /// Whether the state at the log's end is known to fit.
    fn measure(
        &self,
        now: Nanos,
        holds_until: &mut Option<Nanos>,
        job: &mut Option<(Index, Awaited)>,
        outbox: &mut Outbox,
    ) -> Result<bool, Refusal> {
        let is_still = self.applied == self.raft.last_mark() && self.may_freeze();
        if self.is_splitting() {
            return Err(NOT_NOW);
        }
        if let Some((index, snapshot)) = job.take_if(|(_, snapshot)| snapshot.get().is_some()) {
            if let Some(Err(error)) = snapshot.get() {
                return Err(Refusal::BadCommand {
                    reason: format!("the right side, shard {}, {error}", self.shard.0),
                });
            }
            if is_still && index == self.applied.index {
                return Ok(true);
            }
            holds_until.get_or_insert(now + PATIENCE_NS);
        }
        if job.is_none() && (is_still || holds_until.is_none()) {
            *job = Some((self.applied.index, self.start_job(MERGE_BYTES_MAX, outbox)));
        }
        Ok(false)
    }

    /// Has a job write the state into memory.
    fn start_job(&self, bytes_max: usize, outbox: &mut Outbox) -> Awaited {
        let (descriptor, awaited) = (self.descriptor.clone(), Awaited::default());
        let head = DumpHead {
            shard: self.shard,
            mark: self.applied,
            membership: descriptor.membership(),
            descriptor,
        };
        let (file, result) =
            (SnapshotFile::new(&head, &self.sessions.encode(), self.machine.dump()), Arc::clone(&awaited));
        let job = move || {
            let mut out = Bounded { bytes: Vec::new(), bytes_max };
            match result.get_or_init(|| Box::new(file).write(&mut out).map(|()| out.bytes.into())) {
                Err(error) if error.kind() != io::ErrorKind::FileTooLarge => Err(error.to_string()),
                _ => Ok(JobDone::Done),
            }
        };
        outbox.start_job(Waiter::Merge(self.shard, Arc::clone(&awaited)), Box::new(job));
        awaited
    }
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
