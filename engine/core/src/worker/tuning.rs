//! A running core takes new settings.

use crate::tuning::CoreTuning;
use crate::worker::core::{Core, HOUSEKEEPING_NS, patience};
use crate::worker::promise::wanted_promise_ns;
use floe_raft::Nanos;

impl Core {
    /// Hands each part of the core its new settings. What is under way beyond a lowered bound goes on to its end.
    pub(crate) fn tune(&mut self, now: Nanos, tuning: &CoreTuning) {
        let CoreTuning { shard, limits, sessions, wal, .. } = tuning;
        (self.config.shard, self.config.wal) = (shard.clone(), wal.clone());
        self.multi.tune(now, shard.clone(), *limits);
        self.multi.limit_sessions(*sessions);
        self.promise.want(now, wanted_promise_ns(&shard.raft), &mut self.wal, &mut self.multi);
        self.wal.tune(&tuning.wal, tuning.seal_after_ns, tuning.frame_gap_ns);
        self.connections.set_timeout(shard.raft.election_timeout_max_ns, HOUSEKEEPING_NS);
        self.disk_watch.set_patience(patience(&self.config));
        self.backpressure.on_tune(now);
    }
}
