//! Serves a transaction's read at the leader.
//!
//! The read first waits for write locks, unless it can use their part (`decisions.rs`), and, if it has a ticket, for
//! earlier claims. It is then added to the reader's optimistic lock, and its rows are read: on the core if they are few
//! and in memory, and otherwise in a background job. The response includes the age of the rows.

use super::claims::ClaimPosition;
use super::decisions::{Decisions, RowSource};
use super::evaluate::ON_CORE_ROWS_MAX;
use super::leader_locks::LeaderLocks;
use super::waiting::Blocker;
use crate::machine::job::job;
use crate::machine::{QueryResult, StateView};
use crate::message::command::transaction::{Access, SmallBytes, Span, Token, TransactionId};
use crate::message::descriptor::KeyRange;
use crate::message::leader_request::{LeaderResponse, Page, Pages, READ_KEYS_MAX, Reads};
use crate::message::query::{Query, Row, Versioned};
use crate::message::request::{Rejection, ShardResponse};
use crate::state::context::ReplicaContext;
use crate::state::outbox::{PageInFlight, Requester, TurnOutbox, Waiter};

/// An odd size requests resume markers, which let a page end early in a long run of deleted rows.
const PAGE_BYTES: u32 = (1 << 20) - 1;

impl Reads {
    /// Rejects a request that is malformed, or whose spans are not all in this shard.
    pub(super) fn check(&self, cx: &ReplicaContext<'_>) -> Result<(), Rejection> {
        let are_keys = self.spans.iter().all(|(span, _)| matches!(span, Span::Key(_)));
        let spans_max = if are_keys { READ_KEYS_MAX } else { 1 };
        if !(1..=spans_max).contains(&self.spans.len()) {
            let reason = format!("a transaction reads one range or 1 to {READ_KEYS_MAX} keys at a time");
            return Err(Rejection::BadCommand { reason });
        }
        if !self.spans.iter().all(|(span, _)| span.is_within(&cx.descriptor.range)) {
            return Err(cx.descriptor.out_of_range());
        }
        Ok(())
    }

    fn range(&self) -> Option<&Span> {
        self.spans.first().map(|(span, _)| span).filter(|span| matches!(span, Span::Range(..)))
    }

    /// Returns a part whose write lock this read has to wait for.
    fn holder(&self, span: &Span, decisions: &Decisions, cx: &ReplicaContext<'_>) -> Option<TransactionId> {
        match span {
            Span::Key(key) if self.accepts_decided => match decisions.source_of(&cx.system.locks, key) {
                RowSource::Locked(id) => Some(id),
                RowSource::Store | RowSource::Part(_) => None,
            },
            _ => cx.system.locks.holder(span.borrowed(), Access::Read),
        }
    }

    /// Reads on the core. Returns `None` if that would need too many rows or disk access.
    fn read_now(&self, decisions: &Decisions, cx: &ReplicaContext<'_>) -> Option<Vec<Page>> {
        let limit = if self.limit == 0 { ON_CORE_ROWS_MAX } else { self.limit.min(ON_CORE_ROWS_MAX) };
        // A page that only the core's own limit has cut short is not what the client asked for.
        let is_complete = |found: &_| limit == self.limit || matches!(found, QueryResult::Rows(_, false));
        let pages = self.read_pages_with(|span| match span {
            Span::Key(key) => row_now(key, decisions, cx).map(QueryResult::Value).ok_or(()),
            Span::Range(..) => {
                let found = cx.view().view.read_now(&self.scan(span, limit), &cx.descriptor.range);
                found.filter(is_complete).ok_or(())
            }
        });
        pages.ok()
    }

    /// Reads in a background job, which may block on the disk.
    fn read(&self, StateView { view, range }: &StateView) -> Result<Vec<Page>, String> {
        self.read_pages_with(|span| match span {
            Span::Key(key) => view.get(key).map(QueryResult::Value),
            _ => view.read(&self.scan(span, self.limit), range),
        })
    }

    fn scan(&self, span: &Span, limit: u32) -> Query {
        let KeyRange { start, end } = span.to_range();
        let mut query =
            Query::Scan { start, end, limit, bytes_max: PAGE_BYTES, reverse: self.reverse, view: None };
        if self.is_keys_only {
            query.set_keys_only();
        }
        query
    }

    /// Reads one page per span, and stops early when the response is full. The client requests the rest again.
    fn read_pages_with<E>(&self, read: impl Fn(&Span) -> Result<QueryResult, E>) -> Result<Vec<Page>, E> {
        let mut pages = Vec::with_capacity(self.spans.len());
        let mut bytes = 0;
        for (span, _) in &self.spans {
            let mut page = Page::new(span.clone(), self.reverse, read(span)?);
            if self.is_keys_only {
                for (.., value) in page.rows.iter_mut() {
                    *value = "".into();
                }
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

/// Reads a key that no undecided part has locked. Returns `None` if that would need disk access.
fn row_now(key: &[u8], decisions: &Decisions, cx: &ReplicaContext<'_>) -> Option<Option<Versioned>> {
    let RowSource::Part(value) = decisions.source_of(&cx.system.locks, key) else {
        return cx.machine.internals().row_now(key);
    };
    // The row gets its version only when the part is written, and other entries may come first.
    let version = 0;
    Some(value.map(|value| Versioned { version, value: value.to_bytes() }))
}

impl Page {
    /// Builds a page, without a lock, from the result of reading `covered`. If more rows follow, the page covers
    /// the range only as far as its last row.
    pub fn new(mut covered: Span, reverse: bool, found: QueryResult) -> Self {
        let rows = match (found, &mut covered) {
            (QueryResult::Rows(rows, has_more), covered) => {
                if has_more
                    && let Some(last) = rows.last()
                    && let Span::Range(start, end) = covered
                {
                    let last_key = SmallBytes::from(&last.key);
                    if reverse {
                        *start = last_key;
                    } else {
                        *end = last_key.successor();
                    }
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

/// What a read must wait for, and the spans that it reserves in the meantime.
pub(super) struct ReadWait {
    pub(super) blocker: Blocker,
    pub(super) reserved: Vec<(Span, Access)>,
}

impl ReadWait {
    pub(super) fn without_reservations(blocker: Blocker) -> Self {
        Self { blocker, reserved: Vec::new() }
    }
}

/// Serves a read, or returns what it must wait for. The optimistic lock is extended in the same step in which the
/// state is read or its view is taken, so no write can slip in between.
pub(super) fn serve(
    requester: Requester,
    reads: &Reads,
    locks: &mut LeaderLocks,
    cx: &mut ReplicaContext<'_>,
) -> Option<ReadWait> {
    // Try the scan first to learn what its page covers. A scan with a limit then does not wait for, or block,
    // writers further along the range.
    let is_scan = reads.range().is_some();
    let peeked = if is_scan { reads.read_now(&locks.decisions, cx) } else { None };
    let covered = peeked.as_ref().map(|pages| [(pages[0].covered.clone(), reads.spans[0].1)]);
    let spans = covered.as_ref().map_or(&reads.spans[..], |covered| covered);
    let may_be_too_wide = is_scan && peeked.is_none();
    if let Some(wait) = claim_or_wait(reads, spans, may_be_too_wide, locks, cx) {
        return Some(wait);
    }

    let blocks_before = cx.machine.internals().blocks_read();
    let found = if is_scan { peeked } else { reads.read_now(&locks.decisions, cx) };
    cx.outbox.read_budget.spend_blocks(cx.machine.internals().blocks_read().wrapping_sub(blocks_before));
    // A job sees only the stored rows, so it has to wait even for decided parts.
    if found.is_none()
        && let Some(holder) =
            spans.iter().find_map(|(span, _)| cx.system.locks.holder(span.borrowed(), Access::Read))
    {
        return Some(ReadWait::without_reservations(Blocker::Part(holder)));
    }

    cx.outbox.stats.reads += reads.spans.len() as u64;
    let lock = locks.open_read(reads.reader, cx);
    // The extent of a page that a job reads is not known yet, so record the writes to the whole range until then.
    if found.is_none()
        && let Some(range) = reads.range()
    {
        locks.optimistic.begin_page(requester.id, range.clone());
    } else {
        for (span, _) in spans {
            locks.optimistic.cover(lock, span);
        }
    }

    if let Some(pages) = found {
        cx.outbox.read_budget.spend(pages.iter().map(Page::size).sum());
        let pages = annotate(pages, reads, locks, cx);
        respond(requester, lock, pages, cx.outbox);
    } else {
        let requested = reads.clone();
        let state = cx.view();
        let (job, pages) = job(move || requested.read(&state));
        let waiter = Box::new(PageInFlight { requester, reads: reads.clone(), lock, pages });
        cx.outbox.start_job(Waiter::Page(cx.descriptor.shard, waiter), job);
    }
    None
}

/// Claims the spans if the read has a ticket, and returns what it must wait for. With `may_be_too_wide`, the page
/// may cover much less than the requested range, so the range is claimed only once the read is first in the queue.
fn claim_or_wait(
    reads: &Reads,
    spans: &[(Span, Access)],
    may_be_too_wide: bool,
    locks: &mut LeaderLocks,
    cx: &mut ReplicaContext<'_>,
) -> Option<ReadWait> {
    let as_read = spans.iter().map(|(span, _)| (span, Access::Read));
    let holder =
        spans.iter().find_map(|(span, _)| reads.holder(span, &locks.decisions, cx)).map(Blocker::Part);
    let Some(ticket) = reads.ticket else {
        let blocker = holder?;
        let reserved = as_read.map(|(span, access)| (span.copied(), access)).collect();
        return Some(ReadWait { blocker, reserved });
    };

    // Every span is claimed for reading, and also for writing if the transaction intends that.
    let to_write = spans.iter().filter(|(_, access)| *access == Access::Write);
    let all = as_read.chain(to_write.map(|(span, access)| (span, *access)));
    if may_be_too_wide && let Some(ahead) = locks.claim_ahead(ClaimPosition::Ticket(ticket), all.clone(), cx)
    {
        // Claim just the first key, so that equal scans queue behind each other. Otherwise they would all wait for
        // the same call, and every commit would wake them all.
        for (span, access) in all {
            locks.claims.add(ticket, &Span::Key(span.start().into()), access);
        }
        return Some(ReadWait::without_reservations(ahead));
    }
    locks.claim(ticket, all, cx).or(holder).map(ReadWait::without_reservations)
}

/// Adds the age and the claim information to the pages, and releases the claims on the part of the range that they
/// do not cover.
fn annotate(pages: Vec<Page>, reads: &Reads, locks: &mut LeaderLocks, cx: &ReplicaContext<'_>) -> Pages {
    debug_assert!(
        (1..=reads.spans.len()).contains(&pages.len()),
        "{} pages for {} spans",
        pages.len(),
        reads.spans.len()
    );
    if let (Some(ticket), Some(requested)) = (reads.ticket, reads.range())
        && *requested != pages[0].covered
        && locks.claims.narrow(ticket, requested, &pages[0].covered)
    {
        locks.waiting.free(Blocker::Claim(ticket));
    }
    let is_claimed = |page: &Page| locks.claims.has_write_claim(page.covered.borrowed());
    // If the history does not reach the rows' versions, the age is 0, which is always safe.
    let since = locks.history.unchanged_since(&pages).unwrap_or(cx.now);
    let decided_at = |page: &Page| locks.decisions.committed_at(&cx.system.locks, page.covered.borrowed());
    let since = pages.iter().filter_map(decided_at).fold(since, u64::max);
    let claimed = if reads.ticket.is_none() { pages.iter().position(is_claimed) } else { None };
    let elapsed = cx.now.saturating_sub(since);
    let age_ns = cx.raft.clock_margins().min_elapsed_on_other_clocks(elapsed);
    Pages {
        age_ns,
        highest_ticket: cx.outbox.contention.highest_ticket,
        claimed: claimed.map(|at| u8::try_from(at).expect("a request has at most 256 spans")),
        pages,
    }
}

fn respond(Requester { id, is_single }: Requester, lock: Token, mut found: Pages, outbox: &mut TurnOutbox) {
    for page in found.pages.iter_mut() {
        page.lock = lock;
    }
    let response =
        if is_single { LeaderResponse::Page(found.pages.remove(0)) } else { LeaderResponse::Pages(found) };
    outbox.respond(id, response);
}

impl PageInFlight {
    /// Completes the lock and the age after the job has finished, if the replica still has a leader's state.
    pub(super) fn end(&self, locks: &mut LeaderLocks, cx: &ReplicaContext<'_>) -> Option<Pages> {
        if let Some(requested) = self.reads.range() {
            let covered = self.pages.get().map_or(requested, |pages| &pages[0].covered);
            locks.optimistic.end_page(self.requester.id, requested, self.lock, covered);
        }
        Some(annotate(self.pages.get()?.clone(), &self.reads, locks, cx))
    }

    /// Sends the response. It does not matter if the replica is gone or no longer leads, because the rows were
    /// valid when the view was taken.
    pub(crate) fn finish(self, annotated: Option<Pages>, failure: Option<String>, outbox: &mut TurnOutbox) {
        if let Some(reason) = failure {
            return outbox
                .answer(self.requester.id, ShardResponse::Rejected(Rejection::Unavailable { reason }));
        }
        let pages = annotated
            .unwrap_or_else(|| Pages::without_age(self.pages.get().expect("the job has succeeded").clone()));
        respond(self.requester, self.lock, pages, outbox);
    }
}
