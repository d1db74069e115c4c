//! What expiry asks of the shards. A sweep deletes by ordinary batches, so locks, pauses, watches and full disks treat
//! it as they treat any delete.

use crate::op::{Op, Outcome, Reply};
use crate::routing::port::{MS, Port, UNAWAITED_NS};
use crate::routing::routing_table::Position;
use floe_raft::if_planted;
use floe_shard::changes::{ChangesReply, ChangesRequest, Found};
use floe_shard::transaction::{SmallBytes, Span};
use floe_shard::{Descriptor, KeyRange, LeaderReply, LeaderRequest, Route, WriteBatch};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};

/// Shards that are asked at a time.
const ASKED_MAX: usize = 1024;
const BATCH_ROWS: usize = 256;

pub struct Survey {
    pub(super) shards: Vec<(Route, Span)>,
    /// The last version of those that have answered.
    pub(super) found: OnceLock<Vec<(Span, u64)>>,
}

#[derive(Default)]
pub struct Sweep {
    pub(super) deleted: AtomicU64,
    /// Is set at its end: what is left after a failure.
    pub(super) rest: OnceLock<Option<Span>>,
}

pub enum ExpiryTask {
    Survey(Arc<Survey>),
    /// Deletes a span's rows up to a version, for as long as somebody waits for that.
    Sweep(Span, u64, Weak<Sweep>),
}

impl ExpiryTask {
    pub async fn run(self, port: Arc<dyn Port>) {
        match self {
            Self::Survey(survey) => _ = survey.found.set(last_writes(&*port, &survey.shards).await),
            Self::Sweep(span, through, sweep) => {
                let mut rest = Some(span);
                while let Some(span) = &rest
                    && let Some(next) = sweep_page(&*port, span, through, &sweep).await
                {
                    rest = next;
                }
                sweep.upgrade().inspect(|sweep| _ = sweep.rest.set(rest));
            }
        }
    }
}

fn changes_of(reply: Reply) -> Outcome<ChangesReply> {
    if let LeaderReply::Changes(reply) = reply.of_leader()? { Ok(*reply) } else { Err(Reply::MISFIT) }
}

async fn last_writes(port: &dyn Port, shards: &[(Route, Span)]) -> Vec<(Span, u64)> {
    let mut found = Vec::new();
    for shards in shards.chunks(ASKED_MAX) {
        let deadline = port.now() + 1000 * MS;
        let ask = |(route, _): &(Route, Span)| {
            port.ask_leader(*route, LeaderRequest::Changes(ChangesRequest::LastWrite), deadline)
        };
        for (reply, (_, span)) in Vec::from_iter(shards.iter().map(ask)).into_iter().zip(shards) {
            match changes_of(reply.await) {
                Ok(reply) => found.push((span.clone(), reply.version)),
                Err(failure) => _ = port.mend_route(&Position::At(span.to_range().start), failure, deadline),
            }
        }
    }
    found
}

/// Returns what is left of the span after its first page. `None` = it has failed, or isn't wanted any more.
async fn sweep_page(port: &dyn Port, span: &Span, through: u64, sweep: &Weak<Sweep>) -> Option<Option<Span>> {
    let (range, deadline) = (span.to_range(), sweep.upgrade().map(|_| port.now() + UNAWAITED_NS)?);
    let ask = |shard: &Descriptor| {
        let mut own = span.clip(&shard.range).expect("the shard has the first key");
        if_planted!(Bug::MarkKeptByShard => own.end = shard.range.end.clone());
        port.ask_leader(
            shard.route(),
            LeaderRequest::Changes(ChangesRequest::Expired { span: own.into(), through }),
            deadline,
        )
    };
    let (route, reply) = port.route(&Position::At(range.start.clone()), deadline, ask).await.ok()?;
    let Found::Page(page) = changes_of(reply).ok()?.found else { return None };
    for rows in page.rows.chunks(BATCH_ROWS) {
        let deleted =
            delete(port, route, rows.iter().map(|(key, version, _)| (key, *version)).collect()).await?;
        sweep.upgrade()?.deleted.fetch_add(deleted as u64, Relaxed);
    }
    let start = page.covered.to_range().end;
    Some((start > range.start && range.contains(&start)).then(|| KeyRange { start, end: range.end }.into()))
}

/// Deletes those of the rows that still have their versions, and returns how many these were.
async fn delete(
    port: &dyn Port,
    Route { shard, range_epoch }: Route,
    mut rows: Vec<(&SmallBytes, u64)>,
) -> Option<usize> {
    while !rows.is_empty() {
        let mut batch = WriteBatch::new();
        for (key, version) in rows.iter().map(|(key, version)| (key.to_bytes(), *version)) {
            batch.delete(key.clone());
            if_planted!(Bug::DeleteUnconditional => continue);
            batch.if_version(key, version);
        }
        let command = floe_shard::encode(&batch, range_epoch).ok()?;
        match port.send(Op::Write { shard, command }, port.now() + UNAWAITED_NS).await.outcome().ok()? {
            Reply::ConditionFailed { condition } if (condition as usize) < rows.len() => {
                rows.remove(condition as usize)
            }
            reply => return (reply == Reply::Done).then_some(rows.len()),
        };
    }
    Some(0)
}
