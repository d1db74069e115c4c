//! Consumers that mirror key ranges through the production watch client. They pause at random, stop, and resume
//! from their cursor on another node. `checker/mirrors.rs` and `checker/gaps.rs` check each event.

use super::ClientPort;
use super::workload::point_read;
use crate::checker::Violation;
use crate::checker::gaps::GapCauses;
use crate::checker::mirrors::{Mirror, lowest_version};
use crate::cluster::Cluster;
use crate::workload::Traffic;
use crate::world::World;
use crate::world::clock::{MS, SEC};
use crate::world::node::Node;
use floe_core::error::ReadError;
use floe_core::routing::slot::Wait;
use floe_core::watch::{Event, WatchStream};
use floe_raft::Nanos;
use floe_shard::{CoreAddr, KeyRange};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;

pub(super) const CONSUMERS: usize = 3;

impl Cluster {
    /// Begins a consumer's next stream. The last one comes after healing, and has to catch up.
    pub(super) fn consume(&mut self, consumer: usize) {
        if self.world.disaster_phase.awaits_recovery {
            return;
        }
        let is_last = self.workload.traffic != Traffic::Load;
        let longest = *self.world.random.pick(&[10 * MS, SEC]);
        let pause = MS + self.world.random.below(longest);
        let harness = self.transactions.harness.clone().expect("the run has transactions");
        self.spawn_operation(
            move |port| async move {
                let port: Arc<dyn ClientPort> = port;
                let duration_ns = port.below(3 * SEC);
                if !follow(port, consumer, duration_ns).await && is_last {
                    // This cannot repeat forever, because a later check requires all operations to finish.
                    harness.after(MS, move |cluster| cluster.consume(consumer));
                }
            },
            move |harness| {
                if !is_last {
                    harness.after(pause, move |cluster| cluster.consume(consumer));
                }
            },
        );
    }
}

/// Tells the gap checker which changes a node's replicas have forgotten.
pub(super) fn observe_gap_causes(world: &World, node: usize, causes: &mut GapCauses) {
    let Node { id, incarnation, process: Some(process), .. } = &world.nodes[node] else { return };
    causes.has_recovery = world.disaster_phase.has_begun;
    for (core, state) in (0..).zip(&process.cores) {
        if let Some(multi) = state.worker.multi() {
            causes.observe(CoreAddr { node: *id, core }, *incarnation, multi, state.worker.turned());
        }
    }
}

/// Returns the stream's next item, or `None` if `end` completes first.
pub(super) async fn next_before(
    stream: &mut WatchStream,
    mut end: Pin<&mut Wait>,
) -> Option<Result<Event, ReadError>> {
    std::future::poll_fn(|context| match end.as_mut().poll(context) {
        Poll::Ready(_) => Poll::Ready(None),
        Poll::Pending => pin!(stream.next()).poll(context),
    })
    .await
}

/// Checks that a gap has a cause. `cursor` is the one before the event.
fn check_cause(event: &Event, cursor: &str, causes: &GapCauses) -> Result<(), Violation> {
    match event {
        Event::Gap { range }
            if !lowest_version(cursor, range).is_some_and(|at| causes.explain(range, at)) =>
        {
            Err(Violation::new("gap without a cause", format!("{range:?} is lost after {cursor}")))
        }
        _ => Ok(()),
    }
}

/// Continues a consumer's mirror for a while. Returns whether its stream has caught up.
pub(crate) async fn follow(port: Arc<dyn ClientPort>, consumer: usize, duration_ns: Nanos) -> bool {
    let range = if consumer == 0 { KeyRange::all() } else { port.any_range(8) };
    let empty = Mirror { range, rows: Default::default(), cursor: String::new() };
    let mut mirror = port.checkers().mirrors.remove(&consumer).unwrap_or(empty);
    let since = port.moment();
    let watch = port.caller().watch(Some(mirror.range.clone()));
    let mut stream = match &*mirror.cursor {
        "" => watch.stream(),
        text => watch.resume(text.parse().expect("the mirror holds a valid cursor")).stream(),
    };
    let mut end = pin!(port.sleep(duration_ns));
    let mut is_caught_up = false;
    while let Some(item) = next_before(&mut stream, end.as_mut()).await {
        match item {
            Ok(event) => {
                let checkers = &mut *port.checkers();
                let unexplained = check_cause(&event, &mirror.cursor, &checkers.gap_causes).err();
                let violation =
                    mirror.apply_and_check(&event, &stream.cursor(), &checkers.history).err().or(unexplained);
                checkers.committed.violation = checkers.committed.violation.take().or(violation);
                checkers.events += 1;
                is_caught_up |= event == Event::CaughtUp;
                // Once the stream has caught up, the mirror must reflect every commit from before the stream began.
                if event == Event::CaughtUp {
                    let keys = (0..checkers.keys).map(|at| super::workload::key(at, checkers.keys));
                    for key in keys.filter(|key| mirror.range.contains(key)) {
                        let value = mirror.rows.get(&*key).map(|row| row.value.clone());
                        checkers.committed.on_read("caught up", since, &vec![point_read(key, value)]);
                    }
                }
            }
            Err(error) if error.is_retryable() => {}
            // A node has gone down before transactions were first enabled.
            Err(error) if error.to_string().contains("to be up and running") => {}
            Err(error) => port.checkers().fail("watch ends", error.to_string()),
        }
        if port.below(30) == 0 {
            port.sleep(port.below(100 * MS)).await;
        }
    }
    port.checkers().mirrors.insert(consumer, mirror);
    is_caught_up
}
