//! Consumers that mirror ranges through the engine's own watch. They dawdle, stop, and resume at another node.

use super::calls::fail;
use super::port::SimPort;
use super::workload::found;
use crate::checker::mirrors::Mirror;
use crate::clock::{MS, SEC};
use crate::cluster::{Cluster, Traffic};
use floe_core::routing::port::Port;
use floe_core::watch::Event;
use floe_shard::KeyRange;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

pub(super) const CONSUMERS: usize = 3;

impl Cluster {
    /// Begins a consumer's next stream. The last one comes after healing, and has to catch up.
    pub(super) fn consume(&mut self, consumer: usize) {
        if self.disaster.awaits_recovery {
            return;
        }
        let (is_last, longest) = (self.traffic != Traffic::Load, *self.random.pick(&[10 * MS, SEC]));
        let pause = MS + self.random.below(longest);
        self.operate(
            move |port| follow(port, consumer, is_last),
            move |world| {
                if !is_last {
                    world.after(pause, move |cluster| cluster.consume(consumer));
                }
            },
        );
    }
}

async fn follow(port: Arc<SimPort>, consumer: usize, is_last: bool) {
    let (range, (rows, cursor)) =
        (if consumer == 0 { KeyRange::all() } else { port.any_range(8) }, Default::default());
    let mut mirror = port.world.lock().mirrors.remove(&consumer).unwrap_or(Mirror { range, rows, cursor });
    let (since, watch) = (port.moment(), port.caller().watch(Some(mirror.range.clone())));
    let mut stream = match &*mirror.cursor {
        "" => watch.stream(),
        text => watch.resume(text.parse().expect("it is a cursor's text")).stream(),
    };
    let (mut end, mut is_caught_up) = (pin!(port.sleep(port.below(3 * SEC))), false);
    while let Some(item) = std::future::poll_fn(|context| match end.as_mut().poll(context) {
        Poll::Ready(_) => Poll::Ready(None),
        Poll::Pending => pin!(stream.next()).poll(context),
    })
    .await
    {
        match item {
            Ok(event) => {
                let shared = &mut *port.world.lock();
                let broken = mirror.follow(&event, &stream.cursor(), &shared.history).err();
                shared.checker.violation = shared.checker.violation.take().or(broken);
                shared.events += 1;
                is_caught_up |= event == Event::CaughtUp;
                let keys = (0..shared.keys)
                    .filter(|_| event == Event::CaughtUp)
                    .map(|at| super::workload::key(at, shared.keys));
                for key in keys.filter(|key| mirror.range.contains(key)) {
                    let value = mirror.rows.get(&*key).map(|row| row.value.clone());
                    shared.checker.on_read("caught up", since, &vec![found(key, value)]);
                }
            }
            Err(error) if error.is_retryable() => {}
            // Some runs have nodes that hear late of the upgrade.
            Err(error) if port.world.lock().is_mixed && error.to_string().contains("hasn't heard of") => {}
            Err(error) => fail(&port, "watch ends", error.to_string()),
        }
        if port.below(30) == 0 {
            port.sleep(port.below(100 * MS)).await;
        }
    }
    port.world.lock().mirrors.insert(consumer, mirror);
    if is_last && !is_caught_up {
        // The demand that all operations end bounds this.
        port.world.after(MS, move |cluster| cluster.consume(consumer));
    }
}
