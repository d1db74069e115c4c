//! [`Contention`]: what a core notes of the lines in all its shards.

use super::request::Ticket;
use bytes::Bytes;
use floe_raft::Nanos;

/// Keys whose waits are counted at a time.
const KEYS_MAX: usize = 32;
/// Waits are counted anew after this long. The counts of the period before still show.
const PERIOD_NS: Nanos = 5_000_000_000;
/// A number that is this far above all others is no honest one.
const TICKET_STEP_MAX: u64 = 1 << 32;

struct Counter {
    key: Bytes,
    /// In this period, and in the one before.
    waits: [u64; 2],
}

/// The highest ticket, and the keys at which most requests wait.
#[derive(Default)]
pub(crate) struct Contention {
    pub(super) highest_ticket: u64,
    /// Attempts that calls have repeated.
    pub(crate) retries: u64,
    counters: Vec<Counter>,
    period: u64,
}

impl Contention {
    pub(super) fn on_ticket(&mut self, Ticket { number, .. }: Ticket) {
        self.highest_ticket =
            number.clamp(self.highest_ticket, self.highest_ticket.saturating_add(TICKET_STEP_MAX));
    }

    /// A request waits in line. A key without a counter takes the place of the least contended one.
    pub(super) fn on_wait(&mut self, key: &[u8]) {
        if let Some(counter) = self.counters.iter_mut().find(|it| it.key == key) {
            return counter.waits[0] += 1;
        }
        if self.counters.len() == KEYS_MAX {
            let least = (0..KEYS_MAX).min_by_key(|&at| self.counters[at].waits.iter().sum::<u64>());
            self.counters.remove(least.expect("there are counters"));
        }
        self.counters.push(Counter { key: Bytes::copy_from_slice(key), waits: [1, 0] });
    }

    /// Keys with their waits of the last 5 to 10 s. Call it regularly.
    pub(crate) fn keys(&mut self, now: Nanos) -> Vec<(Bytes, u64)> {
        if std::mem::replace(&mut self.period, now / PERIOD_NS) != self.period {
            self.counters.retain(|it| it.waits[0] > 0);
            self.counters.iter_mut().for_each(|it| it.waits = [0, it.waits[0]]);
        }
        self.counters.iter().map(|it| (it.key.clone(), it.waits.iter().sum())).collect()
    }
}
