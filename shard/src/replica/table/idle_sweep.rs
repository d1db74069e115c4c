//! Frees the buffers of steady replicas that have stayed idle.
//!
//! With thousands of shards, a replica often becomes idle between two writes. If it freed its buffers right away,
//! the next write would only allocate them again.

use crate::replica::Replica;
use floe_raft::Nanos;
use std::collections::VecDeque;

/// A replica is shrunk once it has had no input for this long, and at most about twice as long.
const IDLE_NS: Nanos = 500_000_000;
/// The most replicas that one call visits.
const VISITS_MAX: usize = 1024;

/// The replicas to visit, each with the time of its visit, earliest first.
#[derive(Default)]
pub(super) struct IdleSweep(VecDeque<(Nanos, usize)>);

impl IdleSweep {
    pub(super) fn add(&mut self, now: Nanos, slot: usize, replica: &mut Replica) {
        if !std::mem::replace(&mut replica.awaits_sweep, true) {
            self.0.push_back((now + IDLE_NS, slot));
        }
    }

    /// Visits the replicas that are due. Those that were used in the meantime are visited again later.
    pub(super) fn run(&mut self, now: Nanos, replicas: &mut [Box<Replica>]) {
        for _ in 0..VISITS_MAX {
            let Some((_, slot)) = self.0.pop_front_if(|(due_at, _)| *due_at <= now) else { break };
            let replica = &mut replicas[slot];
            if replica.raft.last_input_at() + IDLE_NS <= now {
                replica.awaits_sweep = false;
                replica.shrink();
            } else {
                self.0.push_back((now + IDLE_NS, slot));
            }
        }
        if self.0.is_empty() {
            self.0.shrink_to_fit();
        }
    }
}
