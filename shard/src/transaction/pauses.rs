//! [`Pauses`]: a snapshot across shards holds the writers of its ranges back until every shard has taken its view. If
//! no pause has broken by then, all views were current at one moment.
//!
//! A view is taken when the log from before the pause is applied, and no write lock lies in its spans. A pause breaks
//! at its time limit, and with the leader's term or range.

use super::request::{Checkpoint, Event, LeaderReply, Resumed, Token};
use super::span::{Access, Span};
use super::span_index::SpanIndex;
use super::waiting::Blocker;
use crate::group::Replica;
use crate::machine::DumpHead;
use crate::outbox::Outbox;
use crate::request::{Answer, Refusal, RequestId};
use floe_raft::{Bug, Index, Nanos};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// Pauses of one shard at a time.
const PAUSES_MAX: usize = 256;
const LOCKED: Refusal = Refusal::Locked { leader: None };

pub(super) struct Pause {
    pub(super) spans: Vec<Span>,
    pub(super) until: Nanos,
    pub(super) stage: Stage,
}

pub(super) enum Stage {
    /// The request `id` waits until the log is applied up to `index`, and for write locks.
    Settling {
        id: RequestId,
        index: Index,
        snapshot: u128,
        is_for_backup: bool,
    },
    Taken(Box<Resumed>),
}

/// The pauses of one shard.
#[derive(Default)]
pub(super) struct Pauses {
    all: BTreeMap<Token, Pause>,
    index: SpanIndex<Token>,
}

impl Pauses {
    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn covering(&self, span: Span<&[u8]>) -> Option<Token> {
        self.index.first(span)
    }

    /// When the next one breaks.
    pub(super) fn deadline(&self) -> Nanos {
        self.all.values().map(|pause| pause.until).min().unwrap_or(Nanos::MAX)
    }

    /// The requests that wait for their views.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = RequestId> {
        self.all
            .values()
            .filter_map(|it| if let Stage::Settling { id, .. } = it.stage { Some(id) } else { None })
    }
}

impl Replica {
    /// Begins a pause, unless writers wait for another one: a chain of pauses would starve them.
    pub(super) fn pause(&mut self, pause: Pause, outbox: &mut Outbox) -> Result<(), Refusal> {
        let (token, tenure) = (self.new_token(outbox), self.tenure(outbox));
        let Pauses { all, index } = &mut tenure.pauses;
        let holds_writers = |other: &Token| tenure.waiting.behind(Blocker::Pause(*other)).next().is_some();
        if all.len() >= PAUSES_MAX || all.keys().any(holds_writers) {
            return Err(LOCKED);
        }
        pause.spans.iter().for_each(|span| index.insert(span.clone(), token));
        all.insert(token, pause);
        Ok(())
    }

    pub(super) fn resume(
        &mut self,
        now: Nanos,
        id: RequestId,
        pause: Token,
        keeps_view: bool,
        outbox: &mut Outbox,
    ) {
        match self.end_pause(now, pause, outbox).filter(|_| keeps_view) {
            Some(resumed) => outbox.transaction_events.push(Event::Resumed(id, resumed)),
            None => outbox.reply(id, LeaderReply::Broken),
        }
    }

    /// Takes the views that can be taken, and breaks the pauses that are late.
    pub(super) fn advance_pauses(&mut self, now: Nanos, outbox: &mut Outbox) {
        for token in Vec::from_iter(self.work.tenure.iter().flat_map(|it| it.pauses.all.keys().copied())) {
            let Some(tenure) = &self.work.tenure else { return };
            let (pause, locks) = (&tenure.pauses.all[&token], self.sessions.locks());
            let holder = pause.spans.iter().find_map(|span| locks?.holder(span.borrowed(), Access::Read));
            if now >= pause.until || holder.is_some_and(|id| tenure.waiting.is_overdue(Blocker::Part(id))) {
                self.end_pause(now, token, outbox);
            } else if let Stage::Settling { id, index, snapshot, is_for_backup } = pause.stage
                && self.applied.index >= index
                && (holder.is_none() || Bug::PauseIgnoresLocks.is_planted())
            {
                let checkpoint = is_for_backup.then(|| self.checkpoint());
                let resumed = Resumed {
                    snapshot,
                    index: self.applied.index,
                    state: self.transaction_view(),
                    checkpoint,
                };
                self.tenure(outbox)
                    .pauses
                    .all
                    .entry(token)
                    .and_modify(|it| it.stage = Stage::Taken(resumed.into()));
                outbox.reply(id, LeaderReply::Paused(token));
            }
        }
    }

    /// Lets the writers go on. Returns the view, if the pause was there and had one.
    fn end_pause(&mut self, now: Nanos, token: Token, outbox: &mut Outbox) -> Option<Box<Resumed>> {
        let Pauses { all, index } = &mut self.tenure(outbox).pauses;
        let pause = all.remove(&token)?;
        pause.spans.iter().for_each(|span| index.remove(span.borrowed(), token));
        self.wake(now, Blocker::Pause(token), outbox);
        match pause.stage {
            Stage::Taken(resumed) => return Some(resumed),
            Stage::Settling { id, .. } => outbox.answer(id, Answer::Refused(LOCKED)),
        }
        None
    }

    fn checkpoint(&mut self) -> Checkpoint {
        let (shard, descriptor) = (self.shard, self.descriptor.clone());
        let machine =
            self.machine.split(shard, &descriptor.range).expect("a machine with transactions splits");
        let flush_guard = self.work.flush_guard.upgrade().unwrap_or_default();
        self.work.flush_guard = Arc::downgrade(&flush_guard);
        let head = DumpHead { shard, mark: self.applied, membership: descriptor.membership(), descriptor };
        Checkpoint { head, machine: Mutex::new(machine), flush_guard }
    }
}
