//! Decides when a write may pass from its caller, through the mailbox, to a core's worker.
//!
//! A write meets three checks in this order:
//!
//! | check | applies when | what happens to the write |
//! |---|---|---|
//! | [`LoadShedder`] | the core is under sustained overload | rejected as `Busy`, before it enters the mailbox |
//! | `WritePacer` | earlier writes are in flight | stays in the mailbox briefly, to join a larger batch |
//! | `Backlog` | a burst exceeds what the worker may have in flight | is taken, but waits for earlier writes |
//!
//! The pacer has two rules. With tens of writes in flight it follows `BatchWindows`, and takes one batch at a time.
//! With hundreds, it takes the next batch once that is as large as the one in flight. Windows alone cannot do both
//! jobs, because transactions suspend them. A single rule was measured, and cost more CPU time for transfers and on
//! nodes with several cores.
//!
//! `AdmissionController` is not a check, but supplies their numbers. It counts the writes in the worker for the pacer,
//! and measures the core's throughput, from which it derives the load shedder's budget and the room in the worker.
//! Shedding starts only once a queue has been full: the mailbox, the backlog, or a queue further on.
//!
//! The load shedder runs on the callers' threads, so it is a field of the [`Mailbox`]. Everything else runs on the
//! core's thread, where the driver uses it only through [`WriteAdmission`]. The worker then applies its own limits,
//! which `worker/admission.rs` in `floe-core` lists.
//!
//! Invariant: writes reach the worker in the order in which they entered the mailbox.

mod backlog;
mod batch_windows;
mod load_shedder;
mod pacer;

pub(crate) use self::load_shedder::{Arrival, LoadShedder};

use self::backlog::Backlog;
use self::load_shedder::AdmissionController;
use self::pacer::WritePacer;
use super::{Mailbox, Posting};
use floe_core::op::Response;
use floe_core::seam::Input;
use floe_core::tuning::CoreTuning;
use floe_raft::Nanos;
use floe_shard::{BusyReason, Rejection};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The core's side of write admission. Its methods are listed in the order in which a turn calls them.
///
/// `in_flight` is always the number of requests that the core has taken and not yet answered, including those in the
/// backlog, but not those that wait for a lock. `siblings` are the mailboxes of all of the node's cores.
pub(crate) struct WriteAdmission {
    controller: AdmissionController,
    backlog: Backlog,
    pacer: WritePacer,
    /// The maximum number of requests taken from the mailbox in one turn.
    posts_max: usize,
    backlog_bytes_max: usize,
}

impl WriteAdmission {
    pub(crate) fn new(tuning: &CoreTuning) -> Self {
        Self {
            controller: AdmissionController::default(),
            backlog: Backlog::default(),
            pacer: WritePacer::new(tuning.write_wait_ns_max),
            posts_max: tuning.turn_requests_max,
            backlog_bytes_max: tuning.memory.command_bytes / 2,
        }
    }

    pub(crate) fn tune(&mut self, tuning: &CoreTuning) {
        self.posts_max = tuning.turn_requests_max;
        self.backlog_bytes_max = tuning.memory.command_bytes / 2;
        self.pacer.wait_ns_max = tuning.write_wait_ns_max;
    }

    /// Records that this node has sent the cleanup of a transaction.
    pub(crate) fn on_cleanup(&mut self, now: Nanos) {
        self.pacer.on_cleanup(now);
    }

    /// Decides what enters the worker in this turn. It moves writes from the backlog to `inputs`, and returns how many
    /// requests the core may take from the mailbox, or `None` if none are due.
    pub(crate) fn begin_turn(
        &mut self,
        now: Nanos,
        in_flight: usize,
        mailbox: &Arc<Mailbox>,
        siblings: &[Arc<Mailbox>],
        inputs: &mut Vec<Input>,
    ) -> Option<usize> {
        if mailbox.is_full() {
            self.controller.on_bound_reached(now);
        }
        // Writes from the backlog go first, so that new writes cannot overtake them.
        self.backlog.release(self.worker_room(in_flight), inputs);
        self.pace(now, in_flight, mailbox, siblings);
        mailbox.has_requests_due().then_some(self.posts_max)
    }

    /// Returns how many of a posting's requests fit, if the table of requests has `room` for that many more. The caller
    /// must reject the rest.
    pub(crate) fn accept(&mut self, now: Nanos, posting: &Posting, room: usize) -> usize {
        let offered = posting.count();
        let count = if posting.is_write() && self.backlog.is_full(self.backlog_bytes_max) {
            0
        } else {
            offered.min(room)
        };
        if count < offered {
            self.controller.on_bound_reached(now);
        }
        count
    }

    /// Records that the core has accepted a posting with this many writes. Returns the arrival of its first request.
    pub(crate) fn on_accepted(&mut self, now: Nanos, writes: usize) -> Arrival {
        self.controller.on_requests(now, writes)
    }

    /// Adds an accepted write to `inputs` if the worker has room, and otherwise to the backlog.
    pub(crate) fn pass(&mut self, write: Input, bytes: usize, inputs: &mut Vec<Input>) {
        self.backlog.pass(write, bytes, inputs);
    }

    /// Records that the core has taken the requests that [`WriteAdmission::begin_turn`] allowed.
    pub(crate) fn on_taken(&mut self, now: Nanos, in_flight: usize) {
        self.pacer.on_taken(now, self.writes_in_worker(in_flight));
    }

    /// Records the worker's response to a request.
    pub(crate) fn on_response(&mut self, now: Nanos, arrival: Arrival, response: &Response) {
        match response {
            Response::Written { .. } | Response::ConditionFailed { .. } | Response::Value(_) => {
                self.controller.on_written(now, arrival)
            }
            Response::Rejected(Rejection::Busy(BusyReason::Requests | BusyReason::UncommittedBytes)) => {
                self.controller.on_bound_reached(now)
            }
            _ => {}
        }
    }

    /// Renews the load shedder's budget. Returns the number of writes that it has rejected since the last call.
    pub(crate) fn adjust_shedding(&mut self, now: Nanos, mailbox: &Mailbox) -> u64 {
        self.controller.adjust(&mailbox.load_shedder, now, mailbox.len(), self.backlog.len())
    }

    /// Publishes this core's load to the other cores, and decides whether new writes stay in the mailbox.
    pub(crate) fn pace(
        &mut self,
        now: Nanos,
        in_flight: usize,
        mailbox: &Arc<Mailbox>,
        siblings: &[Arc<Mailbox>],
    ) {
        let in_worker = self.writes_in_worker(in_flight);
        mailbox.in_worker.store(in_worker, Relaxed);
        let others = siblings.iter().filter(|other| !Arc::ptr_eq(other, mailbox));
        self.pacer.maybe_count_others(now, || {
            others.map(|other| other.in_worker.load(Relaxed) + other.len()).sum()
        });
        mailbox.hold_writes_until(self.pacer.decide(now, in_worker, mailbox.len()));
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.backlog.len() > 0
    }

    /// Returns how many writes the worker may be given in the next turn.
    pub(crate) fn worker_room(&self, in_flight: usize) -> usize {
        self.controller.worker_room(in_flight, self.backlog.len()).min(self.posts_max)
    }

    /// Returns the latest time at which the core must begin a turn for the writes that are held back, or `Nanos::MAX`.
    pub(crate) fn deadline(&self) -> Nanos {
        self.pacer.deadline()
    }

    /// Moves the whole backlog to `inputs`, because the core is stopping.
    pub(crate) fn release_backlog(&mut self, inputs: &mut Vec<Input>) {
        self.backlog.release(usize::MAX, inputs);
    }

    fn writes_in_worker(&self, in_flight: usize) -> usize {
        self.controller.in_worker(in_flight, self.backlog.len())
    }
}
