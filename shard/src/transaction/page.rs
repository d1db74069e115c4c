//! [`PageUnderWay`]: a transaction's read, from its optimistic lock to its rows.

use super::Participant;
use super::evaluate::QUICK_ROWS_MAX;
use super::optimistic::OptimisticLocks;
use super::request::{Page, Token};
use super::small_bytes::SmallBytes;
use super::span::Span;
use crate::LeaderReply;
use crate::descriptor::KeyRange;
use crate::group::Context;
use crate::machine::{JobDone, QueryResult, StateView};
use crate::outbox::{Outbox, Waiter};
use crate::query::{Query, Row};
use crate::request::{Answer, Refusal, RequestId};

/// It is odd, so a page may end early among deleted rows.
const PAGE_BYTES: u32 = (1 << 20) - 1;

/// A transaction's read that has its lock, and lacks its rows.
pub(crate) struct PageUnderWay {
    pub(super) id: RequestId,
    pub(super) lock: Token,
    pub(super) asked: Span,
    pub(super) reverse: bool,
}

impl PageUnderWay {
    /// The lock begins to cover the page in the same step in which its state is taken.
    pub(super) fn read(self, limit: u32, locks: &mut OptimisticLocks, cx: &mut Context<'_>) {
        let StateView { view, range } = cx.view();
        let found = match (&self.asked, limit) {
            (Span::Key(key), _) => view.get_now(key).map(QueryResult::Value),
            (_, 1..=QUICK_ROWS_MAX) => view.read_now(&self.query(limit), &range),
            _ => None,
        };
        cx.outbox.stats.reads += 1;
        let Some(found) = found.map(|found| self.with(found)) else {
            locks.begin_page(self.id, self.asked.clone());
            let query = self.query(limit);
            let job = Box::new(move || view.read(&query, &range).map(JobDone::Read));
            cx.outbox.start_job(Waiter::Page(cx.descriptor.shard, self), job);
            return;
        };
        locks.cover(found.lock, &found.covered);
        cx.outbox.read_budget.spend(found.size());
        cx.outbox.reply(self.id, LeaderReply::Page(found));
    }

    /// Its job is done. The replica may be gone, or lead no more: the rows were true when they were asked for.
    pub(crate) fn finish(
        self,
        done: Result<JobDone, String>,
        participant: Option<&mut Participant>,
        outbox: &mut Outbox,
    ) {
        let page = done.map(|done| match done {
            JobDone::Read(found) => self.with(found),
            other => panic!("a read was answered by {other:?}"),
        });
        if let Some(locks) = participant.and_then(Participant::optimistic_locks) {
            let covered = page.as_ref().map_or(&self.asked, |page| &page.covered);
            locks.end_page(self.id, &self.asked, self.lock, covered);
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
