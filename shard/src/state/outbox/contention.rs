//! [`Contention`] summarizes the queues in all shards of a core: the highest ticket, from which clients derive new
//! tickets, and approximate wait counts for the most contended keys, which `floe status` reports.

use crate::message::leader_request::Ticket;
use bytes::Bytes;
use floe_raft::Nanos;

/// The maximum number of keys whose waits are counted.
const KEYS_MAX: usize = 32;
/// The length of a counting period. Reports cover the current period and the previous one.
const PERIOD_NS: Nanos = 5_000_000_000;
/// The most that one request can raise the highest ticket. A correct client never jumps further, and a faulty one
/// must not exhaust the numbers.
const TICKET_STEP_MAX: u64 = 1 << 32;

struct WaitCounter {
    key: Bytes,
    current_waits: u64,
    /// The count of the previous period.
    previous_waits: u64,
}

impl WaitCounter {
    fn waits(&self) -> u64 {
        self.current_waits + self.previous_waits
    }
}

/// The highest ticket that a core has seen, and its most contended keys.
#[derive(Default)]
pub(crate) struct Contention {
    pub(crate) highest_ticket: u64,
    /// The number of transaction attempts that were retries.
    pub(crate) retries: u64,
    counters: Vec<WaitCounter>,
    period: u64,
}

impl Contention {
    pub(crate) fn on_ticket(&mut self, Ticket { number, .. }: Ticket) {
        self.highest_ticket =
            number.clamp(self.highest_ticket, self.highest_ticket.saturating_add(TICKET_STEP_MAX));
    }

    /// Counts a wait for a key. If all counters are in use, a new key replaces the least contended one.
    pub(crate) fn on_wait(&mut self, key: &[u8]) {
        if let Some(counter) = self.counters.iter_mut().find(|counter| counter.key == key) {
            counter.current_waits += 1;
            return;
        }
        if self.counters.len() == KEYS_MAX {
            let least = (0..KEYS_MAX).min_by_key(|&at| self.counters[at].waits());
            self.counters.remove(least.expect("there are counters"));
        }
        self.counters.push(WaitCounter {
            key: Bytes::copy_from_slice(key),
            current_waits: 1,
            previous_waits: 0,
        });
    }

    /// Returns the keys with their waits in the last 5 to 10 s. It also starts new periods, so call it regularly.
    pub(crate) fn keys(&mut self, now: Nanos) -> Vec<(Bytes, u64)> {
        let period = now / PERIOD_NS;
        if period != self.period {
            self.period = period;
            self.counters.retain(|counter| counter.current_waits > 0);
            for counter in &mut self.counters {
                counter.previous_waits = counter.current_waits;
                counter.current_waits = 0;
            }
        }
        self.counters.iter().map(|counter| (counter.key.clone(), counter.waits())).collect()
    }
}
