//! Rejects messages that no correct replica would send, so that a faulty peer can neither crash this process nor
//! change what is committed here.
//!
//! [`Raft::find_nonsense`] checks each message before it has any effect, and a rejected one changes nothing, not even
//! the term. The layer above counts these rejections, and also checks that a node sends messages only for replicas
//! that the descriptor places on it. The assertions in the rest of the crate can therefore only fail because of a
//! bug in this code, and are allowed to abort.
//!
//! The checks cover what Raft's properties (paper, Figure 3) rule out between correct replicas, and values that
//! would overflow the arithmetic or the formats. A plausible lie, such as a commit index that no quorum has
//! reached, cannot be detected, because Raft does not tolerate Byzantine faults.

use crate::membership::Membership;
use crate::message::{Body, Message};
use crate::raft::{Raft, Role};
use crate::types::{Entry, EntryKind, Index, Mark, Term};
use std::fmt;

/// The largest term or index that is accepted. It leaves enough room that incrementing it cannot overflow the
/// formats.
const NUMBER_MAX: u64 = u64::MAX / 4;

/// The largest entry payload that a peer may send, in bytes. The caller's log must be able to store an entry of
/// this size.
pub const ENTRY_BYTES_MAX: usize = (16 << 20) + (512 << 10);

/// Why a message can't have come from a correct replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Nonsense {
    /// A term or an index is larger than any group could reach.
    NumberTooLarge,
    /// The entries have a gap, their terms decrease, or their term is higher than the sender's.
    EntriesOutOfOrder,
    /// An entry's payload is over [`ENTRY_BYTES_MAX`].
    EntryTooLong,
    /// An append or a snapshot has this mark at an index where another entry is committed here.
    ContradictsCommitted(Mark),
    /// A membership entry doesn't hold a valid membership.
    BadMembership(Mark),
    /// A snapshot's term is higher than the sender's, or its membership is invalid.
    BadSnapshot,
    /// A response refers to an index beyond this leader's log.
    BeyondLog(Index),
    /// A response confirms a ReadIndex round that this leader has not started.
    UnknownRound(u64),
}

impl fmt::Display for Nonsense {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NumberTooLarge => write!(f, "a term or index beyond {NUMBER_MAX}"),
            Self::EntriesOutOfOrder => write!(f, "entries with a gap, or terms out of order"),
            Self::EntryTooLong => write!(f, "an entry of more than {ENTRY_BYTES_MAX} bytes"),
            Self::BadMembership(mark) => write!(f, "entry {mark} holds no valid membership"),
            Self::ContradictsCommitted(mark) => write!(f, "entry {mark} conflicts with a committed entry"),
            Self::BadSnapshot => write!(f, "a snapshot from a future term, or with an invalid membership"),
            Self::BeyondLog(index) => {
                write!(f, "a response for index {index}, which is beyond the end of the log")
            }
            Self::UnknownRound(round) => {
                write!(f, "a response to read round {round}, which was never started")
            }
        }
    }
}

impl std::error::Error for Nonsense {}

impl Raft {
    /// Returns why no correct replica can have sent this message, or `None` if one can. Takes time linear in the
    /// number of entries.
    #[inline]
    pub(crate) fn find_nonsense(&self, message: &Message) -> Option<Nonsense> {
        let term = message.term;
        if term > NUMBER_MAX || largest_number(&message.body) > NUMBER_MAX {
            return Some(Nonsense::NumberTooLarge);
        }
        match &message.body {
            // A message from an old term only gets our term as its reply.
            _ if term < self.term => None,
            Body::Append { prev, entries, .. } => {
                check_entries(*prev, entries, term).or_else(|| self.find_committed_conflict(*prev, entries))
            }
            Body::InstallSnapshot { mark, membership, .. } => self.check_snapshot(*mark, membership, term),
            Body::AppendAccepted { matched: index, .. } | Body::AppendFull { matched: index, .. } => {
                self.check_response_index(term, *index)
            }
            Body::AppendRejected { prev, .. } => self.check_response_index(term, prev.index),
            Body::HeartbeatReply { read_round, .. } => self.check_read_round(term, *read_round),
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::Heartbeat { .. }
            | Body::TimeoutNow
            | Body::ReadIndex { .. }
            | Body::ReadIndexReply { .. }
            | Body::ReadIndexRejected { .. } => None,
        }
    }

    /// Finds a mark that conflicts with a committed entry. By Leader Completeness, the leader of our term or a
    /// later one has every entry that is committed here.
    fn find_committed_conflict(&self, prev: Mark, entries: &[Entry]) -> Option<Nonsense> {
        let marks = std::iter::once(prev).chain(entries.iter().map(|entry| entry.mark));
        let mut committed = marks.take_while(|mark| mark.index <= self.commit);
        committed.find(|mark| self.contradicts(*mark)).map(Nonsense::ContradictsCommitted)
    }

    /// Whether the log has a different term at `mark`'s index. Compacted entries cannot be checked.
    fn contradicts(&self, mark: Mark) -> bool {
        self.log.term_at(mark.index).is_some_and(|term| term != mark.term)
    }

    fn check_snapshot(&self, mark: Mark, membership: &Membership, term: Term) -> Option<Nonsense> {
        let committed_term = self.log.term_at(self.commit).unwrap_or(0);
        if mark.term > term || membership.broken_rule().is_some() {
            return Some(Nonsense::BadSnapshot);
        }
        // Terms never decrease along a log, so a snapshot beyond the commit index cannot have an older term than
        // the entry there.
        let is_ahead = mark.index > self.commit;
        let contradicts = if is_ahead { mark.term < committed_term } else { self.contradicts(mark) };
        contradicts.then_some(Nonsense::ContradictsCommitted(mark))
    }

    /// Checks that a response refers to an index in this leader's log. A follower responds only about entries that
    /// it was sent in this term.
    fn check_response_index(&self, term: Term, index: Index) -> Option<Nonsense> {
        let is_leader_of_term = term == self.term && matches!(self.role, Role::Leader(_));
        (is_leader_of_term && index > self.log.last_index()).then_some(Nonsense::BeyondLog(index))
    }

    fn check_read_round(&self, term: Term, round: u64) -> Option<Nonsense> {
        let Role::Leader(leader) = &self.role else { return None };
        let is_current_term = term == self.term;
        (is_current_term && round > leader.reads.newest_round()).then_some(Nonsense::UnknownRound(round))
    }
}

/// Returns the largest term or index in a message's body. Entries are skipped, because valid ones directly follow
/// `prev`, and their terms are bounded by the message's.
fn largest_number(body: &Body) -> u64 {
    let larger_field = |mark: &Mark| mark.term.max(mark.index);
    match body {
        Body::PreVote { last } | Body::Vote { last, .. } => larger_field(last),
        Body::Append { prev, commit, held_by_all, .. } => larger_field(prev).max(*commit).max(*held_by_all),
        Body::AppendAccepted { matched, .. } | Body::AppendFull { matched, .. } => *matched,
        Body::AppendRejected { prev, hint, .. } => larger_field(prev).max(larger_field(hint)),
        Body::Heartbeat { commit, .. } => *commit,
        Body::ReadIndexReply { index, .. } => *index,
        Body::InstallSnapshot { mark, .. } => larger_field(mark),
        Body::PreVoteReply { .. }
        | Body::VoteReply { .. }
        | Body::HeartbeatReply { .. }
        | Body::TimeoutNow
        | Body::ReadIndex { .. }
        | Body::ReadIndexRejected { .. } => 0,
    }
}

/// Checks that the entries are contiguous from `prev`, that their terms neither decrease nor exceed the leader's,
/// and that each payload is valid and within the size limit.
#[inline]
fn check_entries(prev: Mark, entries: &[Entry], term: Term) -> Option<Nonsense> {
    let mut last = prev;
    for entry in entries {
        if entry.mark.index != last.index + 1 || entry.mark.term < last.term {
            return Some(Nonsense::EntriesOutOfOrder);
        }
        if entry.data.len() > ENTRY_BYTES_MAX {
            return Some(Nonsense::EntryTooLong);
        }
        if entry.kind == EntryKind::Membership && Membership::decode(&entry.data).is_none() {
            return Some(Nonsense::BadMembership(entry.mark));
        }
        last = entry.mark;
    }
    (last.term > term).then_some(Nonsense::EntriesOutOfOrder)
}
