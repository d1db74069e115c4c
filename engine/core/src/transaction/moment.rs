//! [`Moment`]: whether all reads of a transaction were true at one moment.
//!
//! A page was true from its answer, less its age, until its request, both on the caller's clock. Stretches have a
//! moment in common if none begins after another one ends. Where that isn't known, a *round* asks whether the
//! optimistic locks are still there, which moves the ends up.
//!
//! ```text
//! a quiet row       ===================| request ... answer
//! another one     =======================================| request ... answer      no round
//! a newer row                               =============| request ... answer      the first lock is validated
//! ```

use floe_raft::{Bug, Nanos, if_planted};
use floe_shard::Route;
use floe_shard::transaction::{Span, Token};

/// A transaction that is in use renews a lock after this long, because leaders drop locks that seem abandoned.
const RENEW_AFTER_NS: Nanos = 8_000_000_000;
/// How often it looks for such locks.
const RENEW_CHECK_NS: Nanos = 1_000_000_000;

/// An optimistic lock. A shard gives a new one when a write has broken the last.
pub(super) type LockId = (Route, Token);

struct Lock {
    /// All that was read under it was true until then.
    true_until: Nanos,
    /// Some other read may have been true only from then on.
    needed_until: Nanos,
    answered_at: Nanos,
    renewed_at: Nanos,
    /// What `true_until` becomes if the round under way succeeds.
    validating: Option<Nanos>,
    /// The first thing that was read under it.
    first: Span,
}

/// The times of one transaction's reads.
#[derive(Default)]
pub(super) struct Moment {
    /// In the order of their ids.
    locks: Vec<(LockId, Lock)>,
    /// The latest time from which on a read was true.
    true_from: Nanos,
    /// The reads that were answered before this time have a moment in common.
    settled_before: Nanos,
    last_tick: Nanos,
    next_renewal_check: Nanos,
}

impl Moment {
    /// The time, made to rise with each call, so that it also orders events.
    pub(super) fn tick(&mut self, now: Nanos) -> Nanos {
        self.last_tick = now.max(self.last_tick + 1);
        self.last_tick
    }

    /// Notes an answer. Returns whether an earlier lock in its shard has turned out broken. O(locks).
    pub(super) fn add(
        &mut self,
        id: LockId,
        first: &Span,
        sent_at: Nanos,
        age_ns: Nanos,
        now: Nanos,
    ) -> bool {
        let (answered_at, mut has_broken) = (self.tick(now), false);
        let from = if Bug::AgeFromSend.is_planted() { sent_at } else { answered_at }.saturating_sub(age_ns);
        let until = if Bug::TrueUntilAnswer.is_planted() { answered_at } else { sent_at };
        for ((route, _), other) in self.locks.iter_mut().filter(|(other, _)| *other != id) {
            if_planted!(Bug::OwnShardNotValidated if *route == id.0 => continue);
            other.needed_until = other.needed_until.max(from);
            has_broken |= *route == id.0;
        }
        let at = self.locks.binary_search_by_key(&id, |it| it.0).unwrap_or_else(|at| {
            let first = first.clone();
            self.locks.insert(
                at,
                (
                    id,
                    Lock {
                        true_until: 0,
                        needed_until: 0,
                        answered_at: 0,
                        renewed_at: 0,
                        validating: None,
                        first,
                    },
                ),
            );
            at
        });
        let own = &mut self.locks[at].1;
        own.renewed_at = answered_at;
        // The lock was whole when this page was read. That says nothing of an answer that this one has passed.
        if own.answered_at < sent_at {
            (own.true_until, own.needed_until) = (until, self.true_from);
        } else {
            (own.true_until, own.needed_until) = (own.true_until.min(until), self.true_from.max(from));
        }
        own.validating = own.validating.map(|began| began.min(until));
        (own.answered_at, self.true_from) = (answered_at, self.true_from.max(from));
        has_broken
    }

    /// Whether the reads that were answered before this tick may be handed out.
    pub(super) fn is_settled(&mut self, tick: Nanos) -> bool {
        if tick > self.settled_before
            && self.locks.iter().all(|(_, lock)| lock.true_until > lock.needed_until)
        {
            self.settled_before = self.last_tick;
        }
        tick <= self.settled_before
    }

    /// Returns the round's tick, and the locks that it has to find whole.
    pub(super) fn begin_round(&mut self, now: Nanos) -> (Nanos, Vec<LockId>) {
        let began = self.tick(now);
        for (_, lock) in &mut self.locks {
            lock.validating = (lock.true_until <= lock.needed_until).then_some(began);
        }
        (began, self.locks.iter().filter(|(_, lock)| lock.validating.is_some()).map(|(id, _)| *id).collect())
    }

    /// The round has found all its locks whole.
    pub(super) fn end_round(&mut self, began: Nanos) {
        for (_, lock) in &mut self.locks {
            lock.true_until = lock.true_until.max(lock.validating.take().unwrap_or(0));
        }
        let covered = if Bug::RoundCoversLateReads.is_planted() { self.last_tick } else { began };
        self.settled_before = self.settled_before.max(covered);
    }

    /// The locks that have to be renewed now. Only a shard's newest lock can still be whole.
    pub(super) fn take_due_renewals(&mut self, now: Nanos) -> Vec<LockId> {
        let mut due = Vec::new();
        if now < self.next_renewal_check {
            return due;
        }
        self.next_renewal_check = now + RENEW_CHECK_NS;
        for of_shard in self.locks.chunk_by_mut(|(one, _), (other, _)| one.0 == other.0) {
            if let Some((id, lock)) = of_shard.last_mut()
                && now >= lock.renewed_at + RENEW_AFTER_NS
            {
                lock.renewed_at = now;
                due.push(*id);
            }
        }
        due
    }

    /// Forgets locks that the commit has dropped by writing a key of theirs. They need no release.
    pub(super) fn forget_locks(&mut self, is_written: impl Fn(&[u8]) -> bool) {
        self.locks.retain(|(_, lock)| !matches!(&lock.first, Span::Key(key) if is_written(key)));
    }

    pub(super) fn locked_shards(&self) -> impl Iterator<Item = Route> {
        let mut last = None;
        self.locks
            .iter()
            .map(|((route, _), _)| *route)
            .filter(move |route| last.replace(*route) != Some(*route))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A job may still read the first page, whose lock then doesn't yet know that it is broken.
    #[test]
    fn new_rows_under_one_lock_need_a_round_only_if_their_reads_have_overlapped() {
        let lock = (Route { shard: floe_shard::ShardId(1), range_epoch: 1 }, Token::default());
        for (sent_at, is_settled) in [(15, false), (25, true)] {
            let mut moment = Moment::default();
            moment.add(lock, &Span::Key("a".into()), 10, 0, 20);
            moment.add(lock, &Span::Key("b".into()), sent_at, 0, 30);
            let tick = moment.tick(0);
            assert_eq!(moment.is_settled(tick), is_settled);
        }
    }
}
