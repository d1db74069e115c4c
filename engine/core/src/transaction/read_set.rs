//! [`ReadSet`]: what a transaction has read, as optimistic locks and as the conditions of its commit.

use crate::error::TransactError;
use floe_shard::Route;

use floe_raft::Bug;
use floe_shard::transaction::{Check, Page, Span, Token};
use std::collections::BTreeMap;

/// Rows, absent keys and empty pages that a transaction may read. Every replica reads them again at the commit.
const ROWS_MAX: usize = 10_000;

/// The read's sequence number; `None` if another read was in flight when it began.
pub(super) struct Ticket(Option<u64>);

#[derive(Default)]
pub(super) struct ReadSet {
    /// Each lock with the first span that it covers.
    locks: BTreeMap<Route, (Token, Span)>,
    /// One for each key and each page. With one for a whole scan, a newer row of one page would hide a change in
    /// another.
    checks: BTreeMap<Span, Check>,
    rows: usize,
    bytes: usize,
    begun: u64,
    answered: u64,
}

impl ReadSet {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// A read of up to `limit` rows begins. Returns how many it is to ask for.
    pub(super) fn begin(&mut self, limit: usize) -> (Ticket, u32) {
        self.begun += 1;
        (Ticket((self.begun == self.answered + 1).then_some(self.begun)), limit.min(ROWS_MAX + 1) as u32)
    }

    pub(super) fn lock_at(&self, route: Route) -> Option<Token> {
        self.locks.get(&route).map(|(lock, _)| *lock)
    }

    /// Notes a read's page. Returns the locks that must still be there before it is handed out. Its own is among them
    /// if another read was under way meanwhile, because two answers may pass each other.
    pub(super) fn add(
        &mut self,
        ticket: Ticket,
        route: Route,
        page: &Page,
    ) -> Result<Vec<(Route, Token)>, TransactError> {
        self.answered += 1;
        if self.locks.entry(route).or_insert_with(|| (page.lock, page.covered.clone())).0 != page.lock {
            return Err(TransactError::Conflict);
        }
        self.checks.entry(page.covered.clone()).or_insert_with(|| {
            let check = match (page.covered.clone(), page.rows.iter().map(|(_, version, _)| *version).max()) {
                (Span::Key(key), Some(version)) => Check::Version(key, version),
                (Span::Key(key), None) => Check::Absent(key),
                (Span::Range(start, end), newest) => {
                    Check::Rows((start, end), page.rows.len() as u32, newest.unwrap_or(0))
                }
            };
            self.rows += page.rows.len().max(1);
            self.bytes += check.size();
            check
        });
        if self.rows > ROWS_MAX {
            return Err(TransactError::TooLarge(format!(
                "a transaction reads at most {ROWS_MAX} rows; a snapshot reads any number"
            )));
        }
        let was_alone = ticket.0 == Some(self.begun) || Bug::OwnShardNotValidated.is_planted();
        let locks = self.locks.iter().filter(|(other, _)| **other != route || !was_alone);
        Ok(locks.map(|(route, (lock, _))| (*route, *lock)).collect())
    }

    pub(super) fn take_checks(&mut self) -> Vec<Check> {
        std::mem::take(&mut self.checks).into_values().collect()
    }

    /// Forgets locks that the commit has dropped by writing a key of theirs. They need no release.
    pub(super) fn forget_locks(&mut self, is_written: impl Fn(&[u8]) -> bool) {
        self.locks.retain(|_, (_, first)| !matches!(first, Span::Key(key) if is_written(key)));
    }

    pub(super) fn locked_shards(&self) -> impl Iterator<Item = Route> {
        self.locks.keys().copied()
    }
}
