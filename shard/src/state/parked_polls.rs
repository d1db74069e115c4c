//! [`ParkedPolls`] holds the long polls that wait at a leader for a write to their keys. They are indexed by span,
//! so the cost of a write depends only on the polls that it wakes.
//!
//! Invariant: no change up to the version `seen` concerns a poll that is still parked.
//!
//! A consumer is *behind* if the version in its cursor is lower than that, even though it has missed no change.
//! Every log entry raises the version, so this also happens without a write, for example after a split or an
//! election. A replica that restarts or installs a snapshot has no changes below that snapshot's version, and if it
//! then leads, it has to report a gap to a consumer that is behind. Consumers are therefore told the current
//! version immediately by a new leader, before a leadership transfer, and otherwise within a second.

use crate::message::leader_request::{ChangesFound, LeaderResponse, PollPiece, WaitPolicy};
use crate::message::request::RequestId;
use crate::state::locks::SpanIndex;
use crate::state::outbox::TurnOutbox;
use crate::state::watch::ChangeBuffer;
use floe_raft::{Nanos, Term, if_planted};
use std::collections::{BTreeMap, BTreeSet};

const SECOND: Nanos = 1_000_000_000;
/// How long a poll stays parked in an idle shard. If its consumer is behind, the limit is one second.
pub const PARKED_NS_MAX: Nanos = 10 * SECOND;
/// Polls time out at multiples of this interval, so that their responses share frames.
const GRID_NS: Nanos = SECOND / 4;

struct ParkedPoll {
    id: RequestId,
    pieces: Vec<PollPiece>,
    since: Nanos,
    version: u64,
}

/// The parked polls of one *tenure*: one term and one range epoch.
#[derive(Default)]
pub(crate) struct ParkedPolls {
    /// Term and range epoch.
    pub(crate) tenure: (Term, u64),
    /// The last time at which a watch request arrived or a poll was parked.
    pub(crate) used_at: Nanos,
    /// The shard's version when the tenure began.
    first_version: u64,
    seen: u64,
    /// The polls with numbers below this one are treated as behind. Answering a poll early is harmless, so one bound
    /// serves for all, and polls always end in the order of their arrival.
    behind_below: u64,
    /// In order of arrival.
    polls: BTreeMap<u64, ParkedPoll>,
    index: SpanIndex<u64>,
}

impl ParkedPolls {
    pub(crate) fn new(now: Nanos, tenure: (Term, u64), version: u64) -> Self {
        Self { tenure, used_at: now, first_version: version, ..Self::default() }
    }

    /// Parks a poll that has found nothing up to `version`, the shard's current version.
    pub(crate) fn park(
        &mut self,
        now: Nanos,
        id: RequestId,
        pieces: Vec<PollPiece>,
        version: u64,
        outbox: &mut TurnOutbox,
    ) {
        let mut known = pieces.iter().map(|(_, known)| *known).min().unwrap_or(version);
        if_planted!(Bug::IdlePollNotTold if known < version => known = version);
        // This happens once per consumer and tenure. If every poll that is behind were answered at once, an idle
        // consumer would poll in a loop while other keys are written.
        if known < self.first_version {
            return outbox.respond_with_changes(id, version, ChangesFound::Nothing);
        }
        let number = outbox.next_number();
        debug_assert!(self.polls.keys().next_back() < Some(&number), "poll {number} is out of arrival order");
        if known < version {
            self.behind_below = number + 1;
        }
        for (span, _) in pieces.iter() {
            self.index.insert(span.clone(), number);
        }
        // The changes above `seen` have yet to be examined for the older polls.
        if self.polls.is_empty() {
            self.seen = version;
        }
        if_planted!(Bug::ParkAdvancesOlderPolls => self.seen = version);
        self.polls.insert(number, ParkedPoll { id, pieces, since: now / GRID_NS * GRID_NS, version });
    }

    fn is_oldest_behind(&self) -> bool {
        self.polls
            .first_key_value()
            .is_some_and(|(number, oldest)| *number < self.behind_below || oldest.version < self.seen)
    }

    /// When the oldest poll times out.
    pub(crate) fn deadline(&self) -> Option<Nanos> {
        let oldest = self.polls.values().next()?;
        let timeout_ns = if self.is_oldest_behind() { SECOND } else { PARKED_NS_MAX };
        Some(oldest.since + timeout_ns)
    }

    /// Answers the polls whose keys were written, and those that have timed out.
    pub(crate) fn advance(
        &mut self,
        now: Nanos,
        buffer: &ChangeBuffer,
        newest: u64,
        outbox: &mut TurnOutbox,
    ) {
        // If changes were evicted before they were examined, any poll may have missed one. End them all at their
        // old versions, so that their next polls report the gap.
        if buffer.floor > self.seen || self.polls.is_empty() {
            while !self.polls.is_empty() {
                self.end_oldest(outbox);
            }
            return;
        }

        let mut woken = BTreeSet::new();
        for change in buffer.records_above(self.seen).flat_map(|(_, record)| record) {
            self.index.visit(change.span(), |number| _ = woken.insert(number));
            // Consecutive polls for the same keys share one read of the buffer.
            let mut last: Option<(Vec<PollPiece>, (u64, ChangesFound))> = None;
            while let Some(number) = woken.pop_first() {
                let ParkedPoll { id, pieces, .. } = self.take(number);
                let (version, found) = match last.take() {
                    Some((last_pieces, last_read)) if last_pieces == pieces => last_read,
                    _ => buffer.read(&pieces, WaitPolicy::Write, newest),
                };
                outbox.respond_with_changes(id, version, found.clone());
                last = Some((pieces, (version, found)));
            }
            if self.polls.is_empty() {
                break;
            }
        }

        self.seen = newest;
        self.used_at = now;
        while self.deadline().is_some_and(|at| at <= now) {
            self.end_oldest(outbox);
        }
    }

    /// Answers the polls whose consumers are behind, before leadership is transferred.
    pub(crate) fn before_leadership_transfer(&mut self, outbox: &mut TurnOutbox) {
        while self.is_oldest_behind() {
            self.end_oldest(outbox);
        }
    }

    /// Sends all polls back at the end of the tenure. The responses carry no version, because this replica may no
    /// longer speak for these keys.
    pub(crate) fn end_all(self, outbox: &mut TurnOutbox) {
        for poll in self.polls.into_values() {
            outbox.respond(poll.id, LeaderResponse::Resend);
        }
    }

    fn end_oldest(&mut self, outbox: &mut TurnOutbox) {
        let oldest = *self.polls.keys().next().expect("a poll is parked");
        let ParkedPoll { id, version, .. } = self.take(oldest);
        outbox.respond_with_changes(id, version, ChangesFound::Nothing);
    }

    /// Removes a poll, and advances it to the version up to which no change has concerned it.
    fn take(&mut self, number: u64) -> ParkedPoll {
        let mut poll = self.polls.remove(&number).expect("the index has only parked polls");
        poll.version = poll.version.max(self.seen);
        for (span, version) in &mut poll.pieces {
            self.index.remove(span.borrowed(), number);
            *version = poll.version;
        }
        debug_assert!(
            !self.polls.is_empty() || self.index.is_empty(),
            "spans without a poll: {:?}",
            self.index
        );
        poll
    }
}
