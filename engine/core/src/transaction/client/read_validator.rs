//! [`ReadValidator`] decides whether all reads of a transaction were valid at one point in time. `Reader`
//! reports every response to it, and returns a read to the application only once that is certain.
//!
//! With each read, the leader reports the *age* of the rows: how long they have been unchanged. The leader executed
//! the read at some time between the request and the response. On the client's own clock, the result therefore
//! became valid no later than `response - age`, and stayed valid at least until `request`. If no read's interval
//! starts after another one's ends, there is a point at which all were valid, and no further message is needed.
//!
//! Otherwise the client runs a *validation round*. Each read is covered by an optimistic lock at its leader, which
//! any write to its keys drops. If the lock still exists, everything read under it is still valid, so its interval
//! extends to the start of the round.
//!
//! For example, a transaction reads three keys in three shards (times in milliseconds):
//!
//! | key | request | response | age | valid from | valid until | result |
//! |---|---|---|---|---|---|---|
//! | `a` | 100 | 102 | 60 | 42 | 100 | returned at once |
//! | `b` | 103 | 105 | 30 | 75 | 103 | returned at once, because both were valid from 75 to 100 |
//! | `c` | 106 | 108 | 3 | 105 | 106 | needs a round, because `a` or `b` may have changed before 105 |
//!
//! ```text
//!    42          75         100   103   105   106   108
//! a  [=======================]. . . . . . . . . . . .]   extended by the round
//! b              [=================]. . . . . . . . .]   extended by the round
//! c                                      [=====]
//! ```
//!
//! The round starts at 108 and asks the leaders of `a` and `b`. If both locks are intact, all three reads were
//! valid from 105 to 106, and `c` is returned. If either is gone, its key is read again (`reread.rs`).
//!
//! A read from a published view takes no lock, so neither a round nor a later read can extend it. All such reads share
//! one interval, and a round that needs more than that repeats them at their leaders. A view in this process is used
//! only if its read needs no round.
//!
//! A read's start is never compared with its own end, because every read was valid when the leader executed it.
//! Only durations cross the network, so clocks do not need to be synchronized. The leader shortens each age by the
//! lease margins to allow for clock drift.

use floe_raft::{Nanos, if_planted};
use floe_shard::transaction::{Span, Token};
use floe_shard::{Route, ShardId};

/// An active transaction renews a lock after this long, because leaders drop locks that seem abandoned.
const RENEW_AFTER_NS: Nanos = 8_000_000_000;
/// How often a transaction checks for locks that need renewal.
const RENEW_CHECK_NS: Nanos = 1_000_000_000;

/// Identifies an optimistic lock. A leader issues a new token when a write has broken the reader's previous lock,
/// so one transaction can have several ids for one shard.
pub(super) type LockId = (Route, Token);

/// Stands for the lock of all reads that have none. It sorts before every real id.
pub(super) const UNLOCKED: LockId = (Route { shard: ShardId::META, range_epoch: 0 }, Token::NONE);

/// The validity of all reads under one optimistic lock. It needs validation unless `valid_until > needed_until`.
struct LockValidity {
    /// Every read under this lock was valid at least until this time.
    valid_until: Nanos,
    /// The latest start of another read's interval, which `valid_until` has to exceed.
    needed_until: Nanos,
    /// When the most recent response under this lock arrived.
    responded_at: Nanos,
    renewed_at: Nanos,
    /// The value that `valid_until` takes if the current round succeeds.
    pending_valid_until: Option<Nanos>,
    /// The first span that was read under this lock.
    first: Span,
}

impl LockValidity {
    fn new(first: Span) -> Self {
        Self {
            valid_until: 0,
            needed_until: 0,
            responded_at: 0,
            renewed_at: 0,
            pending_valid_until: None,
            first,
        }
    }
}

/// The validity intervals of one transaction attempt's reads.
#[derive(Default)]
pub(super) struct ReadValidator {
    /// Sorted by id, so the locks of one shard are adjacent and the newest comes last.
    locks: Vec<(LockId, LockValidity)>,
    /// The latest start of any read's interval.
    valid_from: Nanos,
    /// The reads whose responses arrived up to this tick are known to be consistent with each other.
    settled_before: Nanos,
    last_tick: Nanos,
    next_renewal_check: Nanos,
    has_needed_round: bool,
}

impl ReadValidator {
    /// Returns the current time, adjusted to increase strictly with each call, so that it also orders events.
    pub(super) fn tick(&mut self, now: Nanos) -> Nanos {
        self.last_tick = now.max(self.last_tick + 1);
        self.last_tick
    }

    /// Whether any validation round has begun.
    pub(super) fn has_needed_round(&self) -> bool {
        self.has_needed_round
    }

    /// Records the response to a read, which has a lock or [`UNLOCKED`]. Takes time linear in the number of locks.
    pub(super) fn add(&mut self, id: LockId, first: &Span, sent_at: Nanos, age_ns: Nanos, now: Nanos) {
        let responded_at = self.tick(now);
        debug_assert!(
            sent_at < responded_at,
            "a response at {responded_at} precedes its request at {sent_at}"
        );
        // The leader read the rows at an unknown time between request and response, so use the pessimistic end for
        // each bound.
        let from = responded_at.saturating_sub(age_ns);
        let until = sent_at;

        // Every other lock must now be valid beyond the start of this read, including an older one in the same shard.
        for (_, other) in self.locks.iter_mut().filter(|(other, _)| *other != id) {
            other.needed_until = other.needed_until.max(from);
        }

        let found = self.locks.binary_search_by_key(&id, |(id, _)| *id);
        let at = found.unwrap_or_else(|at| {
            self.locks.insert(at, (id, LockValidity::new(first.clone())));
            at
        });

        let own = &mut self.locks[at].1;
        own.renewed_at = responded_at;
        // If this request was sent after the previous response under the lock, the unchanged token proves that the
        // earlier reads were still valid, so this read validates them for free. If the two requests overlapped, the
        // leader may have served them in either order, so keep the weaker bounds. A response without a lock proves
        // nothing about other reads, so the same applies to it.
        let follows_others = own.responded_at < sent_at;
        let confirms_others = follows_others && id != UNLOCKED;
        if found.is_err() || confirms_others {
            own.valid_until = until;
            own.needed_until = self.valid_from;
        } else {
            own.valid_until = own.valid_until.min(until);
            own.needed_until = self.valid_from.max(from);
        }

        // A round that is in flight may have reached the leader before this read did, so it cannot extend the lock
        // beyond this read's own bound.
        own.pending_valid_until = own.pending_valid_until.map(|began| began.min(until));
        own.responded_at = responded_at;
        self.valid_from = self.valid_from.max(from);
    }

    /// Records a read from a view in this process, which was loaded after `loaded_after`, and whose row has been
    /// unchanged since `from`. Returns false, and records nothing, if an earlier read is not known to have been valid
    /// for that long.
    pub(super) fn add_local(&mut self, key: &Span, from: Nanos, loaded_after: Nanos) -> bool {
        if self.locks.iter().any(|(_, lock)| lock.valid_until <= from) {
            return false;
        }
        let until = self.tick(loaded_after);
        if self.locks.first().is_none_or(|(id, _)| *id != UNLOCKED) {
            self.locks
                .insert(0, (UNLOCKED, LockValidity { valid_until: until, ..LockValidity::new(key.clone()) }));
        }
        self.valid_from = self.valid_from.max(from);
        self.locks[0].1.needed_until = self.valid_from;
        for (_, other) in &mut self.locks[1..] {
            other.needed_until = other.needed_until.max(from);
        }
        true
    }

    /// Records a read from a snapshot. It has no lock and an empty interval, so the next round repeats it.
    pub(super) fn add_outdated(&mut self, span: &Span) {
        if self.locks.first().is_none_or(|(id, _)| *id != UNLOCKED) {
            self.locks.insert(0, (UNLOCKED, LockValidity::new(span.clone())));
        }
    }

    /// Requires all reads so far to be still valid now, as if a row had just been read that was written this moment.
    pub(super) fn require_valid_at(&mut self, now: Nanos) {
        self.valid_from = self.tick(now);
        for (_, lock) in &mut self.locks {
            lock.needed_until = self.valid_from;
        }
    }

    /// Returns a lock that is known to be gone. A leader keeps one lock per reader, so two different tokens from one
    /// shard mean that the older lock was dropped.
    pub(super) fn broken_lock(&self) -> Option<LockId> {
        self.locks.array_windows().find_map(|&[(older @ (route, _), _), ((next_route, _), _)]| {
            (route == next_route).then_some(older)
        })
    }

    /// Whether the reads whose responses arrived before `tick` are consistent, and may be returned to the
    /// application.
    pub(super) fn is_settled(&mut self, tick: Nanos) -> bool {
        debug_assert!(tick <= self.last_tick, "tick {tick} is later than the last one, {}", self.last_tick);
        if tick > self.settled_before
            && self.locks.iter().all(|(_, lock)| lock.valid_until > lock.needed_until)
        {
            self.settled_before = self.last_tick;
        }
        tick <= self.settled_before
    }

    /// Starts a validation round. Returns its start time, and the sorted locks that it must find intact.
    pub(super) fn begin_round(&mut self, now: Nanos) -> (Nanos, Vec<LockId>) {
        let began = self.tick(now);
        self.has_needed_round = true;
        for (_, lock) in &mut self.locks {
            lock.pending_valid_until = (lock.valid_until <= lock.needed_until).then_some(began);
        }
        let to_validate = self.locks.iter().filter(|(_, lock)| lock.pending_valid_until.is_some());
        (began, to_validate.map(|(id, _)| *id).collect())
    }

    /// Ends a round that found all its locks intact, except for those in the sorted list `lost`.
    pub(super) fn end_round(&mut self, began: Nanos, lost: &[LockId]) {
        debug_assert!(lost.is_sorted(), "a binary search would miss lost locks in {lost:?}");
        for (id, lock) in &mut self.locks {
            if let Some(validated_until) = lock.pending_valid_until.take()
                && lost.binary_search(id).is_err()
            {
                lock.valid_until = lock.valid_until.max(validated_until);
            }
        }
        if !lost.is_empty() {
            return;
        }

        // The round settles only the reads that were answered before it began. A later response may need a lock
        // that the round did not check, or need it for longer.
        let mut covered = began;
        if_planted!(Bug::RoundCoversLateReads => covered = self.last_tick);
        self.settled_before = self.settled_before.max(covered);
    }

    /// Forgets the locks in the sorted list `lost`. No read may depend on them any more.
    pub(super) fn forget_lost(&mut self, lost: &[LockId]) {
        debug_assert!(lost.is_sorted(), "a binary search would miss lost locks in {lost:?}");
        self.locks.retain(|(id, _)| lost.binary_search(id).is_err());
    }

    pub(super) fn is_renewal_check_due(&self, now: Nanos) -> bool {
        now >= self.next_renewal_check
    }

    /// Returns the locks that are due for renewal, and marks them as renewed. Only the newest lock of each shard is
    /// considered, because the older ones are gone.
    pub(super) fn take_due_renewals(&mut self, now: Nanos) -> Vec<LockId> {
        let mut due = Vec::new();
        if !self.is_renewal_check_due(now) {
            return due;
        }
        self.next_renewal_check = now + RENEW_CHECK_NS;
        for shard_locks in self.locks.chunk_by_mut(|(one, _), (other, _)| one.0 == other.0) {
            if let Some((id, lock)) = shard_locks.last_mut()
                && *id != UNLOCKED
                && now >= lock.renewed_at + RENEW_AFTER_NS
            {
                lock.renewed_at = now;
                due.push(*id);
            }
        }
        due
    }

    /// Forgets the locks that the commit itself has dropped by writing their first key. They need no `Release`.
    pub(super) fn forget_locks(&mut self, is_written: impl Fn(&[u8]) -> bool) {
        self.locks.retain(|(_, lock)| !matches!(&lock.first, Span::Key(key) if is_written(key)));
    }

    /// Forgets all locks, and returns the shards in which the attempt may hold one, each listed once.
    pub(super) fn take_locked_shards(&mut self) -> impl Iterator<Item = Route> + use<> {
        let mut last = None;
        std::mem::take(&mut self.locks)
            .into_iter()
            .filter(|(id, _)| *id != UNLOCKED)
            .map(|((route, _), _)| route)
            .filter(move |route| last.replace(*route) != Some(*route))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If the reads overlap, a background job may still be reading the first page. In that case the lock does not yet
    /// show that it was broken, so a validation round is needed.
    #[test]
    fn reads_under_one_lock_need_a_validation_round_only_if_they_overlap() {
        let lock = (Route { shard: ShardId(1), range_epoch: 1 }, Token::default());
        for (sent_at, is_settled) in [(15, false), (25, true)] {
            let mut validator = ReadValidator::default();
            validator.add(lock, &Span::Key("a".into()), 10, 0, 20);
            validator.add(lock, &Span::Key("b".into()), sent_at, 0, 30);
            let tick = validator.tick(0);
            assert_eq!(validator.is_settled(tick), is_settled);
        }
    }

    /// Whether responses without a lock need no round. Each is given as its request's time, its age and its own time.
    fn are_settled(responses: &[(Nanos, Nanos, Nanos)]) -> bool {
        let mut validator = ReadValidator::default();
        for &(sent_at, age_ns, now) in responses {
            validator.add(UNLOCKED, &Span::Key("a".into()), sent_at, age_ns, now);
        }
        let tick = validator.tick(0);
        validator.is_settled(tick)
    }

    #[test]
    fn unlocked_reads_need_a_validation_round_unless_their_intervals_overlap() {
        assert!(are_settled(&[(100, 0, 110)]), "a single read is consistent with itself");
        assert!(are_settled(&[(100, 50, 110), (120, 31, 130)]));
        assert!(!are_settled(&[(100, 50, 110), (120, 30, 130)]), "the first may have changed at 100");
        assert!(
            !are_settled(&[(100, 50, 110), (120, 90, 130), (140, 45, 150)]),
            "the second extends nothing"
        );
        assert!(!are_settled(&[(120, 25, 130), (100, 90, 140)]), "the late response is valid only until 100");
    }
}
