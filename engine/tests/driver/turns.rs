//! Tests of a core's metrics on the duration of its turns.

use super::*;

/// A script that spends a fixed time on each request, one per turn, and stops after the last one.
struct Slow {
    turns: usize,
}

impl Slow {
    const LENGTHS: [Duration; 4] =
        [Duration::ZERO, Duration::from_millis(40), Duration::from_millis(200), Duration::ZERO];
}

impl Script for Slow {
    fn step(&mut self, _now: Nanos, inputs: &mut Vec<Input>, effects: &mut Effects) {
        for input in inputs.drain(..) {
            let Input::Request { id, .. } = input else { continue };
            spin(Self::LENGTHS[self.turns]);
            self.turns += 1;
            effects.answers.push((id, Response::Done));
            if self.turns == Self::LENGTHS.len() {
                effects.events.push(Event::Stopped);
            }
        }
    }
}

pub fn turn_length_histogram_excludes_sleep(driver: DriverKind) {
    let dir = tempfile::tempdir().unwrap();
    let mut node = start(dir.path(), Options::of(driver), Slow { turns: 0 });
    let begun = Instant::now();
    for turn in 0..Slow::LENGTHS.len() {
        assert_eq!(
            node.post(write_request(b"slow")).wait(clock::now() + 10_000_000_000),
            Response::Done,
            "{turn}"
        );
        std::thread::sleep(Duration::from_millis(400));
    }
    let metrics = node.metrics.clone();
    node.await_stopped();
    let took = begun.elapsed().as_nanos() as u64;
    let turns = metrics.turn_lengths.read();
    let longer_than = |ms: u64| {
        let first = TURN_BOUNDS_NS.iter().position(|&bound| bound == ms * 1_000_000).unwrap() + 1;
        turns.counts[first..].iter().sum::<u64>()
    };
    assert!(longer_than(30) >= 2 && longer_than(150) >= 1, "one took 40 ms, one 200 ms: {turns:?}");
    assert!(turns.counts.iter().sum::<u64>() >= 3, "{turns:?}");
    assert!(
        (240_000_000..took - 800_000_000).contains(&turns.sum_ns),
        "of {took} ns it slept half: {turns:?}"
    );
}
