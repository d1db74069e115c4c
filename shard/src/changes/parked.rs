//! [`ParkedPolls`]: the polls that wait at a leader for a write to their keys. A write costs only those that it wakes.
//!
//! Invariant: a parked poll has all changes up to `seen`. It is told so before a hand-over, or it might fall below the
//! floor of a successor that has just got its snapshot.

use super::Buffer;
use super::request::{Found, Patience, Piece};
use crate::LeaderReply;
use crate::outbox::Outbox;
use crate::request::RequestId;
use crate::transaction::SpanIndex;
use floe_raft::{Nanos, Term};
use std::collections::{BTreeMap, BTreeSet};

const SECOND: Nanos = 1_000_000_000;
/// How long a poll parks in a quiet shard. Where other keys are written it parks for a second.
pub const PARKED_NS_MAX: Nanos = 10 * SECOND;
/// Polls end at multiples of this, so that their replies share frames.
const GRID_NS: Nanos = SECOND / 4;

struct Poll {
    id: RequestId,
    pieces: Vec<Piece>,
    since: Nanos,
    version: u64,
}

/// The polls of one tenure.
#[derive(Default)]
pub(crate) struct ParkedPolls {
    /// Term and range epoch.
    pub(super) tenure: (Term, u64),
    /// When the last request of a watch came, or was parked.
    pub(super) used_at: Nanos,
    seen: u64,
    /// In order of arrival.
    polls: BTreeMap<u64, Poll>,
    index: SpanIndex<u64>,
}

impl ParkedPolls {
    pub(super) fn new(now: Nanos, tenure: (Term, u64)) -> Self {
        Self { tenure, used_at: now, ..Self::default() }
    }

    pub(super) fn park(
        &mut self,
        now: Nanos,
        id: RequestId,
        pieces: Vec<Piece>,
        version: u64,
        outbox: &mut Outbox,
    ) {
        let number = outbox.next_number();
        pieces.iter().for_each(|(span, _)| self.index.insert(span.clone(), number));
        self.seen = if self.polls.is_empty() { version } else { self.seen };
        self.polls.insert(number, Poll { id, pieces, since: now / GRID_NS * GRID_NS, version });
    }

    /// When the oldest poll ends.
    pub(super) fn deadline(&self) -> Option<Nanos> {
        let oldest = self.polls.values().next()?;
        Some(oldest.since + if oldest.version < self.seen { SECOND } else { PARKED_NS_MAX })
    }

    /// Answers the polls whose keys were written, and those whose time is over.
    pub(super) fn advance(&mut self, now: Nanos, buffer: &Buffer, newest: u64, outbox: &mut Outbox) {
        if buffer.floor > self.seen || self.polls.is_empty() {
            while !self.polls.is_empty() {
                self.end_oldest(outbox);
            }
            return;
        }
        let mut woken = BTreeSet::new();
        for change in buffer.records_above(self.seen).flat_map(|(_, record)| record) {
            self.index.visit(change.span(), |number| _ = woken.insert(number));
            // Polls on the same keys share one reply.
            let mut last: Option<(Vec<Piece>, (u64, Found))> = None;
            while let Some(number) = woken.pop_first() {
                let Poll { id, pieces, .. } = self.take(number);
                let read = last.take().filter(|it| it.0 == pieces).map(|it| it.1);
                let (version, found) = read.unwrap_or_else(|| buffer.read(&pieces, Patience::Write, newest));
                outbox.reply_changes(id, version, found.clone());
                last = Some((pieces, (version, found)));
            }
            if self.polls.is_empty() {
                break;
            }
        }
        (self.seen, self.used_at) = (newest, now);
        while self.deadline().is_some_and(|at| at <= now) {
            self.end_oldest(outbox);
        }
    }

    /// Answers the polls whose consumers don't know how far they are.
    pub(super) fn before_hand_over(&mut self, outbox: &mut Outbox) {
        while self.polls.values().next().is_some_and(|oldest| oldest.version < self.seen) {
            self.end_oldest(outbox);
        }
    }

    /// The tenure has ended, so no reply names a version.
    pub(super) fn refuse_all(self, outbox: &mut Outbox) {
        self.polls.into_values().for_each(|poll| outbox.reply(poll.id, LeaderReply::AskAgain));
    }

    fn end_oldest(&mut self, outbox: &mut Outbox) {
        let Poll { id, version, .. } = self.take(*self.polls.keys().next().expect("one is parked"));
        outbox.reply_changes(id, version, Found::Nothing);
    }

    /// Takes a poll out, at the version up to which nothing has concerned it.
    fn take(&mut self, number: u64) -> Poll {
        let mut poll = self.polls.remove(&number).expect("the index has only parked polls");
        poll.version = poll.version.max(self.seen);
        for (span, version) in &mut poll.pieces {
            self.index.remove(span.borrowed(), number);
            *version = poll.version;
        }
        poll
    }
}
