//! Exactly-once additions to a few counters that all callers share.
//!
//! Each addition returns its counter's new value. Those values must be exactly 1, 2, 3 and so on, because a lost
//! addition would cause a duplicate, and a repeated one a gap.

use crate::load::nodes::Nodes;
use crate::load::prefix;
use crate::load::tally::{ErrorKind, Operation, Tally};
use crate::load::worker::{Target, Worker};
use crate::load::workload::{KEY_LEN, Verdict, key};
use parking_lot::Mutex;
use std::collections::BTreeSet;

const COUNTERS: usize = 4;

/// The counters of one phase.
pub struct SharedCounters([Counter; COUNTERS]);

struct Counter {
    key: [u8; KEY_LEN],
    shard: u32,
    values: Mutex<Values>,
}

/// The values that additions to one counter have returned.
#[derive(Debug, Default)]
struct Values {
    /// All values up to this one were returned.
    complete: i64,
    ahead: BTreeSet<i64>,
    /// The additions whose outcome is unknown. Each may leave a gap.
    unknown: i64,
}

impl Values {
    fn record(&mut self, value: i64) -> Verdict {
        if value <= self.complete || !self.ahead.insert(value) {
            return Verdict::Lost;
        }
        while self.ahead.remove(&(self.complete + 1)) {
            self.complete += 1;
        }
        Verdict::Right
    }

    /// The number of values that no addition accounts for, once all have ended.
    fn unexplained_gaps(&self) -> i64 {
        self.ahead.last().map_or(0, |last| last - self.complete - self.ahead.len() as i64 - self.unknown)
    }
}

impl SharedCounters {
    pub fn new(nodes: &dyn Nodes) -> Self {
        Self(std::array::from_fn(|number| {
            let key = key(u32::MAX - number as u32);
            Counter { key, shard: nodes.shard_of(&key), values: Mutex::default() }
        }))
    }

    /// Runs the additions of one caller until the phase ends.
    pub async fn work(&self, mut caller: usize, worker: &Worker<'_>) {
        let counter = &self.0[caller % COUNTERS];
        let client = worker.target.client(counter.shard, &mut caller).exactly_once();
        let add = async || {
            let value = client.add(prefix::before(&counter.key), 1).await.map_err(|error| {
                let kind = worker.write_failed(&error);
                counter.values.lock().unknown += i64::from(kind == ErrorKind::Unknown);
                kind
            })?;
            let verdict = counter.values.lock().record(value);
            worker.tally.borrow_mut().verdict(verdict, || format!("two additions returned {value}"));
            Ok(Operation::Put)
        };
        worker.repeat(add).await;
    }

    /// Checks for repeated additions, and deletes the counters, which a later phase does not expect.
    pub fn finish(self, target: &Target, tally: &mut Tally) {
        for Counter { key, values, .. } in self.0 {
            let gaps = values.into_inner().unexplained_gaps();
            if gaps > 0 {
                tally.verdict(Verdict::Wrong, || format!("a counter has skipped {gaps} values"));
            }
            if let Err(error) = target.clients[0].delete_blocking(prefix::before(&key)) {
                tally.error(ErrorKind::Rejected, &error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_is_a_lost_addition_and_gap_needs_an_unknown_outcome() {
        let mut values = Values::default();
        assert_eq!([2, 1, 4].map(|value| values.record(value)), [Verdict::Right; 3]);
        assert_eq!([2, 4].map(|value| values.record(value)), [Verdict::Lost; 2]);
        assert_eq!(values.unexplained_gaps(), 1);
        values.unknown = 1;
        assert_eq!(values.unexplained_gaps(), 0);
    }
}
