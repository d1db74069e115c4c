//! Tests how a core handles a burst of more writes than its worker should hold at once.

use super::*;
use floe_shard::request::RequestId;
use std::collections::VecDeque;

const BURST: u64 = 9_000;

/// A script that waits for a signal to start, and then completes a hundred writes per turn.
struct Steady {
    begins: Receiver<()>,
    held: VecDeque<RequestId>,
    held_sender: std::sync::mpsc::Sender<usize>,
    version: u64,
}

impl Script for Steady {
    fn start(&mut self, _: &mut Effects) {
        self.begins.recv().unwrap();
    }

    fn step(&mut self, _: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects) {
        for input in inputs.drain(..) {
            let Input::Request { id, .. } = input else { continue };
            self.held.push_back(id);
        }
        self.held_sender.send(self.held.len()).unwrap();
        for id in self.held.drain(..self.held.len().min(100)) {
            self.version += 1;
            effects.answers.push((id, Response::Written { version: self.version }));
        }
        if self.version == BURST {
            effects.events.push(Event::Stopped);
        }
    }

    fn has_work(&self) -> bool {
        !self.held.is_empty()
    }
}

pub fn write_burst_reaches_the_worker_in_bounded_batches_and_in_order(driver: DriverKind) {
    let dir = tempfile::tempdir().unwrap();
    let (begin, begins) = channel();
    let (held_sender, held) = channel();
    let script = Steady { begins, held: VecDeque::new(), held_sender, version: 0 };
    let mut node = start(dir.path(), Options { requests_max: 10_000, ..Options::of(driver) }, script);
    let slots: Vec<_> = (0..BURST).map(|_| node.post(write_request(b"w"))).collect();
    begin.send(()).unwrap();
    node.await_stopped();
    for (version, slot) in (1..).zip(slots) {
        assert_eq!(slot.wait(0), Response::Written { version });
    }
    let most = held.try_iter().max().unwrap();
    assert!(most < 5_000, "the worker had {most} writes at a time");
}
