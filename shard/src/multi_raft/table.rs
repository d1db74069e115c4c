//! [`Table`]: what a core lends to its [`Leadership`] for one call.

use super::next_output::NextOutput;
use super::slots::Slots;
use super::timers::Timers;
use super::{MultiRaft, ReadyQueue, Stats};
use crate::config::{BatchLimits, ShardConfig};
use crate::group::Replica;
use crate::leadership::Leadership;
use floe_raft::Nanos;

/// A core's replicas by slot, with the means to give them turns and timers.
pub(crate) struct Table<'a> {
    pub(crate) now: Nanos,
    pub(crate) config: &'a ShardConfig,
    pub(crate) limits: &'a BatchLimits,
    pub(crate) slots: &'a Slots,
    pub(crate) replicas: &'a mut [Box<Replica>],
    pub(crate) stats: &'a mut Stats,
    pub(crate) output: &'a mut NextOutput,
    queue: &'a mut ReadyQueue,
    timers: &'a mut Timers,
    /// Leaders that give back their spare memory when the table is returned.
    idle: Vec<usize>,
}

impl Table<'_> {
    /// The replica may have something to do, and its deadline may have moved.
    pub(crate) fn touch(&mut self, slot: usize) {
        self.queue.push(slot);
        self.arm(slot);
    }

    /// The replica's deadline may have moved.
    pub(crate) fn arm(&mut self, slot: usize) {
        self.timers.arm(slot, self.replicas[slot].timer_at());
    }

    /// The next replica whose timer may have run out. It has none then, until it is armed again.
    pub(crate) fn pop_timer(&mut self) -> Option<usize> {
        self.timers.pop_due(self.now)
    }

    /// Has the replica leave leading to others, or lets it lead again.
    pub(crate) fn set_wedged(&mut self, slot: usize, is_wedged: bool) {
        let replica = &mut self.replicas[slot];
        replica.raft.set_wedged(self.now, is_wedged || replica.lacks_its_half());
        self.touch(slot);
    }

    /// The leader has nothing left to do.
    pub(crate) fn note_idle(&mut self, slot: usize) {
        self.idle.push(slot);
    }
}

impl MultiRaft {
    /// Calls leadership with the table.
    #[inline]
    pub(crate) fn lend(&mut self, call: impl FnOnce(&mut Leadership, &mut Table<'_>)) {
        let Self { config, limits, slots, replicas, stats, next_output: output, queue, timers, .. } = self;
        let mut table = Table {
            now: self.now,
            config,
            limits,
            slots,
            replicas,
            stats,
            output,
            queue,
            timers,
            idle: Vec::new(),
        };
        call(&mut self.leadership, &mut table);
        for slot in table.idle {
            self.on_idle(slot);
        }
    }
}
