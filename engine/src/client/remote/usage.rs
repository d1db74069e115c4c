//! [`Usage`] counts the calls in flight in one lane, and enforces the limits on them.
//!
//! An idle watch has one parked poll in each of its shards, so a few watches on a large cluster have tens of
//! thousands. These only wait, so they have a separate budget and never make a read or a write fail with `Busy`. A
//! watch whose poll is rejected polls again a second later, without parking.

use super::call::Call;
use super::slab;
use floe_shard::BusyReason;

/// The limits for one kind of call.
struct Budget {
    calls: usize,
    bytes: usize,
}

const REQUESTS: Budget = Budget { calls: 1 << 16, bytes: 256 << 20 };
const POLLS: Budget = Budget { calls: slab::LEN_MAX - REQUESTS.calls, bytes: 64 << 20 };

/// A number of calls, and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    pub(super) calls: usize,
    pub(super) bytes: usize,
}

/// The calls in a lane's table.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// All calls other than parked polls.
    pub(super) requests: Tally,
    polls: Tally,
}

impl Usage {
    /// The number of calls of both kinds.
    pub(super) fn calls(&self) -> usize {
        self.requests.calls + self.polls.calls
    }
    #[inline]
    fn tally_of(&mut self, call: &Call) -> &mut Tally {
        match call {
            Call::Op(op, _) if op.is_long_poll() => &mut self.polls,
            _ => &mut self.requests,
        }
    }

    #[inline]
    pub(super) fn add(&mut self, call: &Call) {
        let tally = self.tally_of(call);
        tally.calls += 1;
        tally.bytes += call.size();
    }

    #[inline]
    pub(super) fn remove(&mut self, call: &Call) {
        let tally = self.tally_of(call);
        tally.calls -= 1;
        tally.bytes -= call.size();
    }

    /// Checks that there is room for one more call of `size` bytes. `lookups` counts the calls that wait for a
    /// range.
    #[inline]
    pub(super) fn check_room(&self, size: usize, parks: bool, lookups: Tally) -> Result<(), BusyReason> {
        if parks {
            let fits = self.polls.calls < POLLS.calls && self.polls.bytes + size <= POLLS.bytes;
            // A watch treats this reason as the signal to poll without parking.
            return fits.ok_or(BusyReason::Requests);
        }
        if self.requests.calls + lookups.calls >= REQUESTS.calls {
            return Err(BusyReason::Requests);
        }
        let held = self.requests.bytes + lookups.bytes;
        if held > 0 && held + size > REQUESTS.bytes {
            return Err(BusyReason::Transport);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_core::op::Op;
    use floe_core::routing::slot::Slot;
    use floe_shard::transaction::Span;
    use floe_shard::watch::{ChangesRequest, WaitPolicy};
    use floe_shard::{LeaderRequest, Route, ShardId};

    fn poll(wait_policy: WaitPolicy, key_bytes: usize) -> Op {
        let pieces = vec![(Span::Key(vec![0; key_bytes][..].into()), 1)];
        let request = LeaderRequest::Changes(ChangesRequest::Poll { pieces, wait_policy });
        Op::Leader(Route { shard: ShardId(1), range_epoch: 1 }, request.into())
    }

    /// Adds copies of the op until one is rejected, and returns how many were admitted.
    fn fill(usage: &mut Usage, op: &Op) -> usize {
        let call = Call::Op(Box::new(op.clone()), Slot::new());
        let mut admitted = 0;
        while usage.check_room(op.size(), op.is_long_poll(), Tally::default()).is_ok() {
            usage.add(&call);
            admitted += 1;
        }
        admitted
    }

    #[test]
    fn parked_polls_have_a_budget_separate_from_other_calls() {
        for key_bytes in [1, 16_000] {
            let mut usage = Usage::default();
            let parked = poll(WaitPolicy::Write, key_bytes);
            let polls = fill(&mut usage, &parked);
            assert_eq!(polls, POLLS.calls.min(POLLS.bytes / parked.size()));

            let requests = fill(&mut usage, &poll(WaitPolicy::None, 1));
            assert_eq!(requests, REQUESTS.calls);
            assert!(polls + requests <= slab::LEN_MAX);

            usage.remove(&Call::Op(Box::new(parked.clone()), Slot::new()));
            assert_eq!(fill(&mut usage, &parked), 1);
        }
    }
}
