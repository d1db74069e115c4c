//! How a leader serves a [`LeaderRequest`].
//!
//! Reads, validations and the ends of pauses come here as linearizable reads do: under a lease, or once a quorum has
//! confirmed the term. Otherwise a deposed leader would vouch for keys that its successor has written.

use super::judge::QUICK_ROWS_MAX;
use super::pauses::{Pause, Stage};
use super::request::{LeaderReply, LeaderRequest, Page, Token};
use super::small_bytes::SmallBytes;
use super::span::Span;
use super::step::{STEP_VERSION, Step};
use crate::descriptor::KeyRange;
use crate::group::Replica;
use crate::machine::{JobDone, QueryResult, StateView};
use crate::outbox::{Outbox, Waiter};
use crate::ownership::{MergeRequest, OWNERSHIP_VERSION, OwnershipEntry};
use crate::query::{Query, Row};
use crate::request::{Answer, Refusal, RequestId};
use floe_raft::{Bug, EntryKind, Nanos};

/// It is odd, so a page may end early among deleted rows.
const PAGE_BYTES: u32 = (1 << 20) - 1;
/// Versions are raised no further, so that they never overflow.
const VERSION_FLOOR_MAX: u64 = 1 << 62;

/// A transaction's read that has its lock, and lacks its rows.
pub(crate) struct PageUnderWay {
    id: RequestId,
    lock: Token,
    asked: Span,
    reverse: bool,
}

impl LeaderRequest {
    /// Whether the leader has to confirm its term first.
    pub(crate) fn needs_confirming(&self) -> bool {
        match self {
            Self::Validate { .. } => !Bug::ValidatedByOldLeader.is_planted(),
            Self::Read { .. } | Self::Ping | Self::Merge(MergeRequest::MayAbsorb(..)) => true,
            Self::Resume { keeps_view, .. } => *keeps_view,
            Self::Release { .. }
            | Self::Pause { .. }
            | Self::Cleanup(_)
            | Self::RaiseVersions(_)
            | Self::Merge(_) => false,
        }
    }
}

impl Replica {
    pub(crate) fn check_takes_transactions(&self) -> Result<(), Refusal> {
        let refusal = || Refusal::BadCommand { reason: "the state machine takes no transactions".into() };
        self.machine.takes_transactions().then_some(()).ok_or_else(refusal)
    }

    pub(super) fn transaction_view(&self) -> StateView {
        self.view().expect("a machine with transactions has views")
    }

    /// Serves a request that has passed the range epoch and the locks. Its reply follows as an event.
    pub(crate) fn serve_as_leader(
        &mut self,
        now: Nanos,
        id: RequestId,
        request: LeaderRequest,
        outbox: &mut Outbox,
    ) -> Result<(), Refusal> {
        self.check_leads()?;
        match request {
            LeaderRequest::Read { span, .. } if !span.lies_in(&self.descriptor.range) => {
                return Err(self.out_of_range());
            }
            LeaderRequest::Read { reader, lock: known, span: asked, limit, reverse } => {
                let (fresh, locks) = (self.new_token(outbox), &mut self.tenure(outbox).optimistic);
                match locks.renew(now, reader) {
                    held if known.is_some() && held != known => outbox.reply_conflict(id),
                    held => {
                        let lock = held.unwrap_or_else(|| locks.open(now, reader, fresh));
                        self.read_page(PageUnderWay { id, lock, asked, reverse }, limit, outbox);
                    }
                }
            }
            LeaderRequest::Validate { reader, lock } => {
                match self.tenure(outbox).optimistic.renew(now, reader) {
                    Some(held) if held == lock => outbox.reply(id, LeaderReply::Done),
                    _ => outbox.reply_conflict(id),
                }
            }
            LeaderRequest::Release { reader } => {
                self.tenure(outbox).optimistic.release(reader);
                outbox.reply(id, LeaderReply::Done);
            }
            LeaderRequest::Merge(request) => self.serve_merge(now, id, request, outbox)?,
            LeaderRequest::RaiseVersions(floor) if floor > VERSION_FLOOR_MAX => {
                return Err(Refusal::BadCommand { reason: format!("versions can't be raised to {floor}") });
            }
            LeaderRequest::RaiseVersions(floor) if floor > self.versioned(self.applied).index => {
                let entry = OwnershipEntry::RaiseVersions(floor).encode();
                self.propose(now, id, EntryKind::Admin, OWNERSHIP_VERSION, entry)?;
            }
            LeaderRequest::Ping | LeaderRequest::RaiseVersions(_) => outbox.reply(id, LeaderReply::Done),
            LeaderRequest::Pause { spans, limit_ns, snapshot, is_for_backup } => {
                let stage =
                    Stage::Settling { id, index: self.raft.last_mark().index, snapshot, is_for_backup };
                self.pause(Pause { spans, until: now.saturating_add(limit_ns), stage }, outbox)?;
            }
            LeaderRequest::Resume { pause, keeps_view } => self.resume(now, id, pause, keeps_view, outbox),
            LeaderRequest::Cleanup(cleanup) => {
                let command = Step::Cleanup(cleanup).encode(self.descriptor.epoch.range, None);
                self.propose(now, id, EntryKind::Command, STEP_VERSION, command)?;
                outbox.stats.proposals += 1;
            }
        }
        Ok(())
    }

    /// The lock begins to cover the page in the same step in which its state is taken.
    fn read_page(&mut self, page: PageUnderWay, limit: u32, outbox: &mut Outbox) {
        let StateView { view, range } = self.transaction_view();
        let found = match (&page.asked, limit) {
            (Span::Key(key), _) => view.get_now(key).map(QueryResult::Value),
            (_, 1..=QUICK_ROWS_MAX) => view.read_now(&page.query(limit), &range),
            _ => None,
        };
        outbox.stats.reads += 1;
        let locks = &mut self.tenure(outbox).optimistic;
        let Some(found) = found.map(|found| page.with(found)) else {
            locks.begin_page(page.id, page.asked.clone());
            let query = page.query(limit);
            let job = Box::new(move || view.read(&query, &range).map(JobDone::Read));
            outbox.start_job(Waiter::Page(self.shard, page), job);
            return;
        };
        locks.cover(found.lock, &found.covered);
        outbox.read_budget.spend(found.size());
        outbox.reply(page.id, LeaderReply::Page(found));
    }
}

impl PageUnderWay {
    /// Its job is done. The replica may be gone, or lead no more: the rows were true when they were asked for.
    pub(crate) fn finish(
        self,
        done: Result<JobDone, String>,
        replica: Option<&mut Replica>,
        outbox: &mut Outbox,
    ) {
        let page = done.map(|done| match done {
            JobDone::Read(found) => self.with(found),
            other => panic!("a read was answered by {other:?}"),
        });
        if let Some(tenure) = replica.and_then(|replica| replica.work.tenure.as_mut()) {
            let covered = page.as_ref().map_or(&self.asked, |page| &page.covered);
            tenure.optimistic.end_page(self.id, &self.asked, self.lock, covered);
        }
        match page {
            Ok(page) => outbox.reply(self.id, LeaderReply::Page(page)),
            Err(reason) => outbox.answer(self.id, Answer::Refused(Refusal::Unavailable { reason })),
        }
    }

    fn query(&self, limit: u32) -> Query {
        let (KeyRange { start, end }, reverse) = (self.asked.to_range(), self.reverse);
        match self.asked {
            Span::Key(_) => Query::Get { key: start },
            Span::Range(..) => Query::Scan { start, end, limit, bytes_max: PAGE_BYTES, reverse, view: None },
        }
    }

    fn with(&self, found: QueryResult) -> Page {
        let mut covered = self.asked.clone();
        let rows = match (found, &mut covered) {
            (QueryResult::Rows(rows, has_more), Span::Range(start, end)) => {
                match rows.last().filter(|_| has_more) {
                    Some(last) if self.reverse => *start = SmallBytes::from(&last.key),
                    Some(last) => *end = SmallBytes::from(&last.key).successor(),
                    None => {}
                }
                let rows = rows.into_iter().filter(|row| !row.is_place());
                rows.map(|Row { key, value }| (key.into(), value.version, value.value.into())).collect()
            }
            (QueryResult::Value(Some(row)), Span::Key(key)) => {
                vec![(key.clone(), row.version, row.value.into())]
            }
            _ => Vec::new(),
        };
        Page { lock: self.lock, covered, rows }
    }
}
