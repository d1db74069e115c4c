//! [`Pauses`] is the leader's side of a cross-shard snapshot. A pause holds back the writers of some ranges until
//! every shard has taken its view. If no pause has broken by then, all views were current at the same moment.
//!
//! The view is taken once the entries that were in the log when the pause began are applied, and no write lock
//! remains in its spans. Waiting for the locks keeps the snapshot from containing only half of a transaction.
//!
//! A pause breaks at its time limit, when it meets an overdue lock, and when the leader's term or range epoch ends.
//!
//! Pauses may overlap, so a stream of snapshots could starve the writers. Rejecting or queueing a pause would not
//! help, because its snapshot is already holding up other shards. Instead, a shard *rests* after a pause that has held
//! back a writer, and delays the `Ping` with which every snapshot begins. For example:
//!
//! 1. A put waits for the pause of node 1. The pause of node 2 begins too.
//! 2. The first pause ends after 2 ms, so the shard rests for 6 ms. The put now waits for the second pause.
//! 3. Nodes 1 and 3 send pings, which wait.
//! 4. The second pause ends, and extends the rest. The put is proposed.
//! 5. The rest ends. Both pings get their responses, so the next two pauses begin together.
//!
//! Only snapshots whose pings have already passed can interrupt a rest, so the writers always get one in full.

use super::waiting::{Blocker, Waiting};
use crate::machine::DumpHead;
use crate::message::command::transaction::{Access, Span, Token};
use crate::message::leader_request::LeaderResponse;
use crate::message::request::{Rejection, RequestId, ShardResponse};
use crate::state::context::ReplicaContext;
use crate::state::locks::SpanIndex;
use crate::state::outbox::TurnOutbox;
use crate::state::pause_view::{Checkpoint, PauseView};
use floe_raft::{Index, Nanos};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

/// The maximum number of concurrent pauses in one shard.
const PAUSES_MAX: usize = 1024;
/// A rest is this many times as long as the pause before it, which leaves the writers three quarters of the time.
const REST_PER_PAUSE: u64 = 3;
/// The longest rest after a pause whose snapshot has failed. It may have waited for something that is stuck in another
/// shard, and snapshots that do not need that shard should not time out because of it. A successful pause is long only
/// if consensus is slow, and then a transaction needs the whole rest to commit.
const REST_AFTER_FAILURE_NS_MAX: Nanos = 1_000_000_000;
const LOCKED: Rejection = Rejection::Locked { leader: None };

pub(super) struct Pause {
    spans: Vec<Span>,
    began_at: Nanos,
    until: Nanos,
    has_held_writers: bool,
    state: PauseState,
}

impl Pause {
    pub(super) fn new(now: Nanos, spans: Vec<Span>, limit_ns: Nanos, state: PauseState) -> Self {
        Self { spans, began_at: now, until: now.saturating_add(limit_ns), has_held_writers: false, state }
    }
}

pub(super) enum PauseState {
    /// The request `id` is waiting for the log to be applied up to `index`, and for write locks to be released.
    Settling { id: RequestId, index: Index, snapshot: u128, is_for_backup: bool },
    /// The view is taken, and the pause waits for `Resume`.
    ViewTaken(Box<PauseView>),
}

/// The writers' turn. It lasts until the given time, and until no pause is left.
#[derive(Default)]
struct Rest {
    until: Nanos,
    /// The pings that wait for its end. They count among their core's requests in flight, which bounds them.
    pings: Vec<RequestId>,
}

/// The pauses of one shard.
#[derive(Default)]
pub(super) struct Pauses {
    by_token: BTreeMap<Token, Pause>,
    index: SpanIndex<Token>,
    rest: Option<Rest>,
}

impl Pauses {
    pub(super) fn is_empty(&self) -> bool {
        self.by_token.is_empty()
    }

    pub(super) fn covering(&self, span: Span<&[u8]>) -> Option<Token> {
        self.index.first(span)
    }

    pub(super) fn is_resting(&self) -> bool {
        self.rest.is_some()
    }

    /// When the next pause times out or, if there is none, when the rest ends.
    pub(super) fn deadline(&self) -> Option<Nanos> {
        let timeout = self.by_token.values().map(|pause| pause.until).min();
        timeout.or(self.rest.as_ref().map(|rest| rest.until))
    }

    /// The requests that are still waiting for their views, or for the end of the rest.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = RequestId> {
        let settling = self.by_token.values().filter_map(|pause| match pause.state {
            PauseState::Settling { id, .. } => Some(id),
            PauseState::ViewTaken(_) => None,
        });
        settling.chain(self.rest.iter().flat_map(|rest| rest.pings.iter().copied()))
    }

    /// Responds to a ping now, or at the end of the rest.
    pub(super) fn ping(&mut self, id: RequestId, outbox: &mut TurnOutbox) {
        match &mut self.rest {
            Some(rest) => rest.pings.push(id),
            None => outbox.respond(id, LeaderResponse::Done),
        }
    }

    /// Records that a writer must wait or is rejected. If a pause is the reason, the shard rests after it.
    pub(super) fn on_writer_blocked(&mut self, blocker: Blocker) {
        if let Blocker::Pause(token) = blocker
            && let Some(pause) = self.by_token.get_mut(&token)
        {
            pause.has_held_writers = true;
        }
    }

    pub(super) fn begin(&mut self, token: Token, pause: Pause) -> Result<(), Rejection> {
        if self.by_token.len() >= PAUSES_MAX {
            return Err(LOCKED);
        }
        for span in pause.spans.iter() {
            self.index.insert(span.clone(), token);
        }
        let replaced = self.by_token.insert(token, pause);
        debug_assert!(replaced.is_none(), "{token:?} was issued twice");
        Ok(())
    }

    /// Takes the views that are ready, and ends a rest that is over. Breaks and returns the pauses that have timed out
    /// or are blocked by an overdue lock.
    pub(super) fn advance(
        &mut self,
        waiting: &Waiting,
        guard: &mut Weak<()>,
        cx: &mut ReplicaContext<'_>,
    ) -> Vec<Token> {
        let mut broken = Vec::new();
        for (&token, pause) in &mut self.by_token {
            let locks = &cx.system.locks;
            let holder =
                pause.spans.iter().map(Span::borrowed).find_map(|span| locks.holder(span, Access::Read));
            let is_holder_overdue = holder.is_some_and(|id| waiting.is_overdue(Blocker::Part(id)));
            if cx.now >= pause.until || is_holder_overdue {
                broken.push(token);
                continue;
            }

            let PauseState::Settling { id, index, snapshot, is_for_backup } = pause.state else { continue };
            if cx.applied.index < index {
                continue;
            }
            // The holder may already have committed in other shards, whose views then contain its writes.
            if holder.is_some() {
                continue;
            }
            let checkpoint = is_for_backup.then(|| checkpoint(guard, cx));
            let resumed = PauseView { snapshot, index: cx.applied.index, state: cx.view(), checkpoint };
            pause.state = PauseState::ViewTaken(resumed.into());
            cx.outbox.respond(id, LeaderResponse::Paused(token));
        }
        for &token in &broken {
            drop(self.end(cx.now, token, false, cx.outbox));
        }

        if self.by_token.is_empty()
            && let Some(rest) = self.rest.take_if(|rest| cx.now >= rest.until)
        {
            for id in rest.pings {
                cx.outbox.respond(id, LeaderResponse::Done);
            }
        }
        broken
    }

    /// Removes a pause. Returns its view if the pause still existed and had taken one.
    pub(super) fn end(
        &mut self,
        now: Nanos,
        token: Token,
        has_succeeded: bool,
        outbox: &mut TurnOutbox,
    ) -> Option<Box<PauseView>> {
        let pause = self.by_token.remove(&token)?;
        for span in pause.spans.iter() {
            self.index.remove(span.borrowed(), token);
        }
        debug_assert!(
            !self.by_token.is_empty() || self.index.is_empty(),
            "spans stay paused: {:?}",
            self.index
        );
        if pause.has_held_writers {
            let mut rest_ns = REST_PER_PAUSE * (now - pause.began_at);
            if !has_succeeded {
                rest_ns = rest_ns.min(REST_AFTER_FAILURE_NS_MAX);
            }
            let rest = self.rest.get_or_insert_default();
            rest.until = rest.until.max(now + rest_ns);
        }
        match pause.state {
            PauseState::ViewTaken(resumed) => Some(resumed),
            PauseState::Settling { id, .. } => {
                outbox.answer(id, ShardResponse::Rejected(LOCKED));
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
