//! Questions to the steward, on the core that owns the meta shard.
//!
//! An operator's question waits for a linearizable read, so a deposed steward doesn't answer it. If the question
//! changes the registry, the change is proposed and the question is parked. It is answered when it finds nothing left
//! to change.
//!
//! A report is answered without such a read, so that the meta shard can stay quiet. A deposed steward can only tell a
//! node what was committed once, and nothing that it proposes is committed.

use crate::control::legacy;
use crate::meta::{self, Change, DIRECTORY_END, DIRECTORY_START, Question, Registry, Reply, Steward};
use crate::seam::Effects;
use crate::worker::agent::OWN_REQUEST;
use crate::worker::requests::Place;
use crate::worker::running::Running;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::request::{Answer, Query, Refusal, Request, RequestId};
use floe_shard::{Descriptor, MultiRaft, ShardId, StateView, WriteBatch};

const REGISTRY_KEY: &[u8] = b"registry";

impl Running {
    /// Hands a question to the steward, or has the meta shard's replica say where that is.
    pub(crate) fn try_question(&mut self, now: Nanos, id: RequestId, effects: &mut Effects) {
        let leads = self.multi.raft(ShardId::META).is_some_and(|raft| raft.is_leader());
        let Some(pending) = self.requests.get_mut(id) else { return };
        pending.place = Place::Submitted;
        if leads && matches!(Question::of(&pending.request), Some(Question::Report(_))) {
            self.ask_steward(now, id, effects);
        } else if let Err(answer) = self.multi.submit(now, id, legacy::read_of(REGISTRY_KEY.into())) {
            self.on_answer(now, id, answer, None, effects);
        }
    }

    /// Has the steward on this core answer a question, or parks the question.
    pub(crate) fn ask_steward(&mut self, now: Nanos, id: RequestId, effects: &mut Effects) {
        let Some(pending) = self.requests.get_mut(id) else { return };
        let reply = match Question::of(&pending.request) {
            Some(question) => self.steward_reply(now, &question),
            None => Some(Err(legacy::UNKNOWN_QUESTION.into())),
        };
        match reply {
            Some(reply) => self.finish(now, id, Reply::answer(&reply), effects),
            None => self.park(id),
        }
    }

    /// `None` = ask again in a moment.
    fn steward_reply(&mut self, now: Nanos, question: &Question) -> Option<Result<Reply, String>> {
        let (board, multi) = (self.config.board.as_ref()?, &mut self.multi);
        let status = multi.status(ShardId::META).filter(|it| it.is_leader && it.applied.term == it.term)?;
        let state = multi.view(ShardId::META)?;
        let stored = state.view.get(REGISTRY_KEY).ok()?;
        // While another write is under way, a draft's condition would probably fail.
        let may_write = status.applied == status.last;
        let Some(stored) = stored else {
            if may_write {
                write_registry(now, multi, board.first_registry(), WriteBatch::new().if_absent(REGISTRY_KEY))
                    .unwrap_or_else(|why| {
                        tracing::warn!("the meta shard's first registry isn't written: {why}")
                    });
            }
            return None;
        };
        let Some(registry) = Registry::decode(&stored.value) else {
            return Some(Err("a later release wrote the registry: upgrade the meta shard's leader".into()));
        };
        board.offer(registry.clone());
        self.steward.take_if(|steward| steward.term != status.term);
        let (me, interval_ns) = (self.config.me.node.0, board.setup.interval_ns);
        let steward = self.steward.get_or_insert_with(|| {
            let stored = Vec::from_iter(directory(&state));
            // Nobody else knows the ranges of shards whose nodes are all down.
            self.config.cells.atlas.learn(&stored);
            Steward::new(now, me, status.term, interval_ns, stored.into_iter())
        });
        let needs_reports = matches!(
            question,
            Question::Status
                | Question::Explain(_)
                | Question::Plan
                | Question::Split(_)
                | Question::Change(Change::Move { .. } | Change::Pin(_))
                | Question::ChangeAt(_, Change::Move { .. } | Change::Pin(_))
        );
        if needs_reports && !steward.is_informed(now, &registry) {
            return None;
        }
        let mut draft = registry.clone();
        let reply = steward.answer(now, question, &mut draft);
        let has_changed = reply.is_ok() && draft != registry;
        if has_changed && may_write {
            write_registry(now, multi, draft, WriteBatch::new().if_version(REGISTRY_KEY, stored.version))
                .unwrap_or_else(|why| steward.on_write_error(why));
        }
        if may_write {
            steward.store_directory(|rows| write(now, multi, rows));
        }
        (!has_changed || matches!(question, Question::Report(_)))
            .then_some(reply)
            .filter(|reply| *reply != Ok(Reply::NotYet))
    }
}

fn directory(state: &StateView) -> impl Iterator<Item = Descriptor> {
    let (start, end) = (Bytes::from_static(DIRECTORY_START), Bytes::from_static(DIRECTORY_END));
    let query = Query::Scan { start, end, limit: 0, bytes_max: u32::MAX - 1, reverse: false, view: None };
    let rows = if let Ok(Answer::Rows { rows, .. }) = state.read(&query) { rows } else { Vec::new() };
    rows.into_iter().filter_map(|row| Descriptor::decode(&row.value.value).ok())
}

fn write_registry(
    now: Nanos,
    multi: &mut MultiRaft,
    mut draft: Registry,
    condition: &mut WriteBatch,
) -> Result<(), String> {
    draft.version += 1;
    write(now, multi, condition.put(REGISTRY_KEY, meta::pack(&draft)))
}

/// Proposes a write. Once it has entered the log, it is committed or this term ends.
fn write(now: Nanos, multi: &mut MultiRaft, batch: &WriteBatch) -> Result<(), String> {
    let command = floe_shard::encode(batch, 1).map_err(|error| error.to_string())?;
    let submitted = multi.submit(now, OWN_REQUEST, Request::Write { shard: ShardId::META, command });
    submitted.map_err(|answer| match answer {
        Answer::Refused(Refusal::Busy(reason)) => reason.to_string(),
        Answer::Refused(Refusal::Unavailable { reason }) => reason,
        other => format!("{other:?}"),
    })
}
