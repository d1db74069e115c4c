//! [`Pauses`] is the leader's side of a cross-shard snapshot. A pause holds back the writers of some ranges until
//! every shard has taken its view. If no pause has broken by then, all views were current at the same moment.
//!
//! The view is taken once the entries that were in the log when the pause began are applied, and no write lock
//! remains in its spans. Waiting for the locks keeps the snapshot from containing only half of a transaction.
//!
//! A pause breaks at its time limit, when it meets an overdue lock, and when the leader's term or range epoch ends.

use super::decisions::Decisions;
use super::waiting::{Blocker, Waiting};
use crate::command::transaction::{Access, Span, Token};
use crate::leader_request::{Checkpoint, LeaderReply, PauseView};
use crate::locks::SpanIndex;
use crate::machine::DumpHead;
use crate::outbox::TurnOutbox;
use crate::replica_context::ReplicaContext;
use crate::request::{Answer, Refusal, RequestId};
use floe_raft::{Index, Nanos, if_planted};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

/// The maximum number of concurrent pauses in one shard.
const PAUSES_MAX: usize = 256;
const LOCKED: Refusal = Refusal::Locked { leader: None };

pub(super) struct Pause {
    pub(super) spans: Vec<Span>,
    pub(super) until: Nanos,
    pub(super) state: PauseState,
}

pub(super) enum PauseState {
    /// The request `id` is waiting for the log to be applied up to `index`, and for write locks to be released.
    Settling { id: RequestId, index: Index, snapshot: u128, is_for_backup: bool },
    /// The view is taken, and the pause waits for `Resume`.
    ViewTaken(Box<PauseView>),
}

/// The pauses of one shard.
#[derive(Default)]
pub(super) struct Pauses {
    by_token: BTreeMap<Token, Pause>,
    index: SpanIndex<Token>,
}

impl Pauses {
    pub(super) fn is_empty(&self) -> bool {
        self.by_token.is_empty()
    }

    pub(super) fn covering(&self, span: Span<&[u8]>) -> Option<Token> {
        self.index.first(span)
    }

    /// When the next pause times out.
    pub(super) fn deadline(&self) -> Option<Nanos> {
        self.by_token.values().map(|pause| pause.until).min()
    }

    /// The requests that are still waiting for their views.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = RequestId> {
        self.by_token.values().filter_map(|pause| match pause.state {
            PauseState::Settling { id, .. } => Some(id),
            PauseState::ViewTaken(_) => None,
        })
    }

    /// Starts a pause. It is rejected if writers are waiting for another pause, because a chain of overlapping
    /// pauses would starve them.
    pub(super) fn begin(&mut self, token: Token, pause: Pause, waiting: &Waiting) -> Result<(), Refusal> {
        let blocks_writers = |other: &Token| waiting.behind(Blocker::Pause(*other)).next().is_some();
        if self.by_token.len() >= PAUSES_MAX || self.by_token.keys().any(blocks_writers) {
            return Err(LOCKED);
        }
        for span in pause.spans.iter() {
            self.index.insert(span.clone(), token);
        }
        let replaced = self.by_token.insert(token, pause);
        debug_assert!(replaced.is_none(), "{token:?} was issued twice");
        Ok(())
    }

    /// Takes the views that are ready. Breaks and returns the pauses that have timed out or are blocked by an
    /// overdue lock.
    pub(super) fn advance(
        &mut self,
        waiting: &Waiting,
        decisions: &Decisions,
        guard: &mut Weak<()>,
        cx: &mut ReplicaContext<'_>,
    ) -> Vec<Token> {
        let mut broken = Vec::new();
        for (&token, pause) in &mut self.by_token {
            let locks = &cx.system.locks;
            let mut spans = pause.spans.iter().map(Span::borrowed);
            let mut holder = spans.clone().find_map(|span| locks.holder(span, Access::Read));
            if_planted!(Bug::PauseSkipsDecided if holder.is_some() =>
                holder = spans.find_map(|span| decisions.undecided_holder(locks, span, Access::Read)));
            let is_holder_overdue = holder.is_some_and(|id| waiting.is_overdue(Blocker::Part(id)));
            if cx.now >= pause.until || is_holder_overdue {
                broken.push(token);
                continue;
            }

            let PauseState::Settling { id, index, snapshot, is_for_backup } = pause.state else { continue };
            if cx.applied.index < index {
                continue;
            }
            if_planted!(Bug::PauseIgnoresLocks if holder.is_some() => holder = None);
            // The holder may already have committed in other shards, whose views then contain its writes.
            if holder.is_some() {
                continue;
            }
            let checkpoint = is_for_backup.then(|| checkpoint(guard, cx));
            let resumed = PauseView { snapshot, index: cx.applied.index, state: cx.view(), checkpoint };
            pause.state = PauseState::ViewTaken(resumed.into());
            cx.outbox.reply(id, LeaderReply::Paused(token));
        }
        for &token in &broken {
            drop(self.end(token, cx.outbox));
        }
        broken
    }

    /// Removes a pause. Returns its view if the pause still existed and had taken one.
    pub(super) fn end(&mut self, token: Token, outbox: &mut TurnOutbox) -> Option<Box<PauseView>> {
        let pause = self.by_token.remove(&token)?;
        for span in pause.spans.iter() {
            self.index.remove(span.borrowed(), token);
        }
        debug_assert!(
            !self.by_token.is_empty() || self.index.is_empty(),
            "spans stay paused: {:?}",
            self.index
        );
        match pause.state {
            PauseState::ViewTaken(resumed) => Some(resumed),
            PauseState::Settling { id, .. } => {
                outbox.answer(id, Answer::Refused(LOCKED));
                None
            }
        }
    }
}

/// Copies the shard's state for a backup, in the same way as a split creates a child.
fn checkpoint(guard: &mut Weak<()>, cx: &ReplicaContext<'_>) -> Checkpoint {
    let machine = cx.machine.split(cx.descriptor.shard, &cx.descriptor.range);
    let machine = Mutex::new(machine.expect("a state machine with transactions supports splits"));
    let flush_guard = guard.upgrade().unwrap_or_default();
    *guard = Arc::downgrade(&flush_guard);
    Checkpoint { head: DumpHead::at(cx.applied, cx.descriptor), machine, flush_guard }
}
