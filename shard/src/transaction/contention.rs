//! [`Contention`] summarizes the queues in all shards of a core: the highest ticket, from which clients derive new
//! tickets, and approximate wait counts for the most contended keys, which `floe status` reports.

use super::request::Ticket;
use bytes::Bytes;
use floe_raft::Nanos;

/// The maximum number of keys whose waits are counted.
const KEYS_MAX: usize = 32;
/// The length of a counting period. Reports cover the current period and the previous one.
const PERIOD_NS: Nanos = 5_000_000_000;
/// The most that one request can raise the highest ticket. A correct client never jumps further, and a faulty one
/// must not exhaust the numbers.
const TICKET_STEP_MAX: u64 = 1 << 32;

struct Counter {
    key: Bytes,
    /// The counts of the current period and of the previous one.
    waits: [u64; 2],
}

/// The highest ticket that a core has seen, and its most contended keys.
#[derive(Default)]
pub(crate) struct Contention {
    pub(super) highest_ticket: u64,
    /// The number of transaction attempts that were retries.
    pub(crate) retries: u64,
    counters: Vec<Counter>,
    period: u64,
}

impl Contention {
    pub(super) fn on_ticket(&mut self, Ticket { number, .. }: Ticket) {
        self.highest_ticket =
            number.clamp(self.highest_ticket, self.highest_ticket.saturating_add(TICKET_STEP_MAX));
    }

    /// Counts a wait for a key. If all counters are in use, a new key replaces the least contended one.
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

    /// Returns the keys with their waits in the last 5 to 10 s. It also starts new periods, so call it regularly.
    pub(crate) fn keys(&mut self, now: Nanos) -> Vec<(Bytes, u64)> {
        if std::mem::replace(&mut self.period, now / PERIOD_NS) != self.period {
            self.counters.retain(|it| it.waits[0] > 0);
            for it in &mut self.counters {
                it.waits = [0, it.waits[0]];
            }
        }
        self.counters.iter().map(|it| (it.key.clone(), it.waits.iter().sum())).collect()
    }
}
