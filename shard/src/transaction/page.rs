//! A transaction's read at the leader, from its claims and its optimistic lock to its rows.

use super::claims::Place;
use super::evaluate::QUICK_ROWS_MAX;
use super::leader_locks::LeaderLocks;
use super::request::{Page, Pages, READ_KEYS_MAX, Reads, Token};
use super::small_bytes::SmallBytes;
use super::span::{Access, Span};
use super::waiting::Blocker;
use crate::LeaderReply;
use crate::descriptor::KeyRange;
use crate::group::Context;
use crate::machine::{QueryResult, StateView};
use crate::outbox::{Outbox, Waiter};
use crate::query::{Query, Row};
use crate::released::job::{JobResult, job};
use crate::request::{Answer, Refusal, RequestId};

/// It is odd, so a page may end early among deleted rows.
const PAGE_BYTES: u32 = (1 << 20) - 1;

/// Who has asked.
#[derive(Clone, Copy)]
pub(super) struct Asker {
    pub(super) id: RequestId,
    /// It is of release 0.3, and takes a bare page.
    pub(super) is_older: bool,
}

/// A read that has its lock, and whose rows a job brings.
pub(crate) struct PageUnderWay {
    asker: Asker,
    reads: Reads,
    lock: Token,
    pages: JobResult<Vec<Page>>,
}

impl Reads {
    /// Says why no leader serves it.
    pub(super) fn check(&self, cx: &Context<'_>) -> Result<(), Refusal> {
        let are_keys = self.spans.iter().all(|(span, _)| matches!(span, Span::Key(_)));
        if !(1..=if are_keys { READ_KEYS_MAX } else { 1 }).contains(&self.spans.len()) {
            let reason = format!("a transaction reads one range or 1 to {READ_KEYS_MAX} keys at a time");
            return Err(Refusal::BadCommand { reason });
        }
        let are_here = self.spans.iter().all(|(span, _)| span.lies_in(&cx.descriptor.range));
        are_here.then_some(()).ok_or_else(|| cx.descriptor.out_of_range())
    }

    fn range(&self) -> Option<&Span> {
        self.spans.first().map(|(span, _)| span).filter(|span| matches!(span, Span::Range(..)))
    }

    /// The pages, if they take few rows and no wait.
    fn read_now(&self, cx: &Context<'_>) -> Option<Vec<Page>> {
        let limit = if self.limit == 0 { QUICK_ROWS_MAX } else { self.limit.min(QUICK_ROWS_MAX) };
        let is_whole = |found: &_| limit == self.limit || matches!(found, QueryResult::Rows(_, false));
        let pages = self.pages_by(|span| match span {
            Span::Key(key) => cx.machine.row_now(key).map(QueryResult::Value).ok_or(()),
            _ => cx
                .view()
                .view
                .read_now(&self.scan(span, limit), &cx.descriptor.range)
                .filter(is_whole)
                .ok_or(()),
        });
        pages.ok()
    }

    /// The pages. May wait for the disk.
    fn read(&self, StateView { view, range }: &StateView) -> Result<Vec<Page>, String> {
        self.pages_by(|span| match span {
            Span::Key(key) => view.get(key).map(QueryResult::Value),
            _ => view.read(&self.scan(span, self.limit), range),
        })
    }

    fn scan(&self, span: &Span, limit: u32) -> Query {
        let KeyRange { start, end } = span.to_range();
        Query::Scan { start, end, limit, bytes_max: PAGE_BYTES, reverse: self.reverse, view: None }
    }

    fn pages_by<E>(&self, read: impl Fn(&Span) -> Result<QueryResult, E>) -> Result<Vec<Page>, E> {
        let (mut pages, mut bytes) = (Vec::with_capacity(self.spans.len()), 0);
        for (span, _) in &self.spans {
            let mut page = Page::new(span.clone(), self.reverse, read(span)?);
            if self.is_keys_only {
                page.rows.iter_mut().for_each(|(.., value)| *value = "".into());
            }
            bytes += page.size();
            pages.push(page);
            if bytes >= PAGE_BYTES as usize {
                break;
            }
        }
        Ok(pages)
    }
}

impl Page {
    /// What was found when `covered` was asked for. It has no lock yet.
    pub fn new(mut covered: Span, reverse: bool, found: QueryResult) -> Self {
        let rows = match (found, &mut covered) {
            (QueryResult::Rows(rows, has_more), covered) => {
                match (rows.last().filter(|_| has_more), covered) {
                    (Some(last), Span::Range(start, _)) if reverse => *start = SmallBytes::from(&last.key),
                    (Some(last), Span::Range(_, end)) => *end = SmallBytes::from(&last.key).successor(),
                    _ => {}
                }
                let rows = rows.into_iter().filter(|row| !row.is_place());
                rows.map(|Row { key, value }| (key.into(), value.version, value.value.into())).collect()
            }
            (QueryResult::Value(Some(row)), Span::Key(key)) => {
                vec![(key.clone(), row.version, row.value.into())]
            }
            _ => Vec::new(),
        };
        Self { lock: Token::default(), covered, rows }
    }
}

/// What a read has to wait for, and the keys that it reserves meanwhile.
pub(super) type Wait = (Blocker, Vec<(Span, Access)>);

/// Serves a read, unless it has to wait. The lock begins to cover the pages in the same step in which their state is
/// taken.
pub(super) fn serve(
    asker: Asker,
    reads: &Reads,
    locks: &mut LeaderLocks,
    cx: &mut Context<'_>,
) -> Option<Wait> {
    // A scan with a limit needs only what its page covers, so it doesn't meet those who write further on.
    let peeked = reads.range().and_then(|_| reads.read_now(cx));
    let covered = peeked.as_ref().map(|pages| [(pages[0].covered.clone(), reads.spans[0].1)]);
    let spans = covered.as_ref().map_or(&reads.spans[..], |covered| covered);
    if let wait @ Some(_) = pass(reads, spans, peeked.is_none() && reads.range().is_some(), locks, cx) {
        return wait;
    }
    cx.outbox.stats.reads += reads.spans.len() as u64;
    let lock = locks.open_read(reads.reader, cx);
    let found = if reads.range().is_some() { peeked } else { reads.read_now(cx) };
    match reads.range().filter(|_| found.is_none()) {
        Some(range) => locks.optimistic.begin_page(asker.id, range.clone()),
        None => spans.iter().for_each(|(span, _)| locks.optimistic.cover(lock, span)),
    }
    if let Some(pages) = found {
        cx.outbox.read_budget.spend(pages.iter().map(Page::size).sum());
        let pages = date(pages, reads, locks, cx);
        reply(asker, lock, pages, cx.outbox);
    } else {
        let (asked, state) = (reads.clone(), cx.view());
        let (job, pages) = job(move || asked.read(&state));
        let waiter = Box::new(PageUnderWay { asker, reads: reads.clone(), lock, pages });
        cx.outbox.start_job(Waiter::Page(cx.descriptor.shard, waiter), job);
    }
    None
}

/// Claims the spans, if the read has a ticket. With `may_be_too_wide` it does so only once it is first in line.
fn pass(
    reads: &Reads,
    spans: &[(Span, Access)],
    may_be_too_wide: bool,
    locks: &mut LeaderLocks,
    cx: &mut Context<'_>,
) -> Option<Wait> {
    let as_read = spans.iter().map(|(span, _)| (span, Access::Read));
    let Some(ticket) = reads.ticket else {
        let holder =
            spans.iter().find_map(|(span, _)| cx.system.locks.holder(span.borrowed(), Access::Read))?;
        return Some((
            Blocker::Part(holder),
            as_read.map(|(span, access)| (span.copied(), access)).collect(),
        ));
    };
    let all =
        as_read.chain(spans.iter().filter(|it| it.1 == Access::Write).map(|(span, access)| (span, *access)));
    if may_be_too_wide && let Some(ahead) = locks.claim_ahead(Place::Ticket(ticket), all.clone(), cx) {
        // Claim just the first key, so that equal scans queue behind each other. Otherwise they would all wait for
        // the same call, and every commit would wake them all.
        for (span, access) in all {
            locks.claims.add(ticket, &Span::Key(span.start().into()), access);
        }
        return Some((ahead, Vec::new()));
    }
    Some((locks.claim(ticket, all, cx)?, Vec::new()))
}

/// Adds what the leader knows of the pages, and gives up the claims beyond them.
fn date(pages: Vec<Page>, reads: &Reads, locks: &mut LeaderLocks, cx: &Context<'_>) -> Pages {
    if let (Some(ticket), Some(asked)) = (reads.ticket, reads.range())
        && *asked != pages[0].covered
        && locks.claims.narrow(ticket, asked, &pages[0].covered)
    {
        locks.waiting.free(Blocker::Claim(ticket));
    }
    let is_claimed = |page: &Page| locks.claims.is_to_be_written(page.covered.borrowed());
    let since = locks.history.unchanged_since(&pages).unwrap_or(cx.now);
    Pages {
        age_ns: cx.raft.surely_elapsed(cx.now.saturating_sub(since)),
        highest_ticket: cx.outbox.contention.highest_ticket,
        are_claimed: reads.ticket.is_none() && pages.iter().any(is_claimed),
        pages,
    }
}

fn reply(Asker { id, is_older }: Asker, lock: Token, mut found: Pages, outbox: &mut Outbox) {
    found.pages.iter_mut().for_each(|page| page.lock = lock);
    outbox.reply(
        id,
        if is_older { LeaderReply::Page(found.pages.remove(0)) } else { LeaderReply::Pages(found) },
    );
}

impl PageUnderWay {
    /// Its job is done, and the replica still has the locks of a leader.
    pub(super) fn end(&self, locks: &mut LeaderLocks, cx: &Context<'_>) -> Option<Pages> {
        if let Some(asked) = self.reads.range() {
            let covered = self.pages.get().map_or(asked, |pages| &pages[0].covered);
            locks.optimistic.end_page(self.asker.id, asked, self.lock, covered);
        }
        Some(date(self.pages.get()?.clone(), &self.reads, locks, cx))
    }

    /// Replies. The replica may be gone, or lead no more: the rows were true when they were asked for.
    pub(crate) fn finish(self, dated: Option<Pages>, failure: Option<String>, outbox: &mut Outbox) {
        if let Some(reason) = failure {
            return outbox.answer(self.asker.id, Answer::Refused(Refusal::Unavailable { reason }));
        }
        let pages =
            dated.unwrap_or_else(|| Pages::undated(self.pages.get().expect("the job has succeeded").clone()));
        reply(self.asker, self.lock, pages, outbox);
    }
}
