//! [`SnapshotPacer`] spaces out the snapshots that a client takes on behalf of `read` and `snapshot_all`.
//!
//! An application may make these calls in a tight loop, and each snapshot pauses writers. The client does not know for
//! how long, but the pause lies within its request. So after a request it rests nine times as long as that took,
//! which leaves the writers at least nine tenths of the time. A call that comes after the rest does not wait at all.
//!
//! Each shard's leader has a shorter rest of its own (`pauses.rs` in `floe-shard`), which bounds the pauses of all
//! clients together.

use super::Views;
use crate::routing::port::{MS, Port};
use floe_raft::Nanos;
use parking_lot::Mutex;

const REST_PER_REQUEST: u64 = 9;
/// A request that takes very long has usually waited for a leader or a lock, without pausing anybody. If it has paused
/// that many shards instead, the leaders' own rest still applies.
const REST_NS_MAX: Nanos = 250 * MS;

#[derive(Default)]
pub(super) struct SnapshotPacer(Mutex<PacerState>);

#[derive(Default)]
struct PacerState {
    rest_until: Nanos,
    /// The shards of the previous snapshot, each with its log index.
    previous_states: Vec<(u64, u64)>,
}

impl SnapshotPacer {
    /// Waits until the rest is over, and for at least `wait_ns_min`. Waits for at most `REST_NS_MAX`, and leaves
    /// at least half of the time until the deadline for the request.
    pub(super) async fn wait(&self, port: &dyn Port, wait_ns_min: Nanos, deadline: Nanos) {
        let began = port.now();
        let latest = began + REST_NS_MAX.min(deadline.saturating_sub(began) / 2);
        // The response to a concurrent request may extend the rest in the meantime.
        let mut waited_until = began;
        loop {
            let until = self.0.lock().rest_until.max(began + wait_ns_min).min(latest);
            if until <= waited_until {
                return;
            }
            port.sleep(until - waited_until).await;
            waited_until = until.max(port.now());
        }
    }

    /// Begins or extends the rest after a request. `views` is `None` if it has failed.
    pub(super) fn on_response(&self, requested_at: Nanos, now: Nanos, views: Option<&Views>) {
        let states = views.map_or_else(Vec::new, Views::shard_states);
        let mut pacer = self.0.lock();
        // If no log index has advanced since the previous snapshot, nobody is writing and no rest is needed.
        let is_unchanged = views.is_some() && states == pacer.previous_states;
        pacer.previous_states = states;
        // A request that arrives during another's round gets a round of its own, so it needs a rest too.
        if !is_unchanged {
            let rest_ns = REST_NS_MAX.min(REST_PER_REQUEST * now.saturating_sub(requested_at));
            pacer.rest_until = pacer.rest_until.max(now + rest_ns);
        }
    }
}
