//! [`Decisions`] holds the outcomes that a leader has been told, but whose `Resolve` entries are not applied yet.
//!
//! A `Resolve` only states a fact that is already settled, so the leader can act on it at once. The part is then
//! *decided*: a transaction's get takes its value from the part, and commands may pass its locks. Nothing urgent
//! depends on the entry any more, so it is *deferred* until it can share a round of consensus with another one.
//!
//! For example, one caller increments `k` in a loop:
//!
//! 1. Transaction 1 commits, and its `Resolve` arrives while its part still locks `k`.
//! 2. Transaction 2 reads `k`, and gets the part's value without waiting.
//! 3. Its commit arrives. The leader proposes the `Resolve` and then the commit, and both share one WAL write.
//!
//! Rules:
//!
//! - Deferred cleanups are proposed before the shard's next command, so replicas find the locks gone and check them
//!   as usual. They are also proposed with any other proposal of the core, as soon as a request waits for one of the
//!   parts, and after `DEFERRED_NS_MAX` at the latest.
//! - A cleanup is answered only once it is applied, because a new leader knows nothing of this state.
//! - Plain gets, scans and pauses wait for the entry, because they need the rows' versions.

use crate::message::command::transaction::{Access, Change, Cleanup, SmallBytes, Span, TransactionId};
use crate::message::request::RequestId;
use crate::state::locks::LockTable;
use floe_raft::Nanos;
use std::collections::BTreeMap;

/// A longer value is not read from a part, because it would have to be sent again as the condition of the commit.
const VALUE_BYTES_MAX: usize = 1 << 10;
/// A part with more writes is not read, because each get searches them all.
const CHANGES_MAX: usize = 256;

#[derive(Clone, Copy)]
struct Decision {
    commits: bool,
    /// When the leader learned of it.
    at: Nanos,
}

/// Where a transaction's get finds a key.
pub(super) enum RowSource<'a> {
    /// The stored row is current.
    Store,
    /// A committed part has this value, or deletes the key.
    Part(Option<&'a SmallBytes>),
    /// The get has to wait until this part is resolved.
    Locked(TransactionId),
}

/// The decided parts and the deferred cleanups of one shard.
#[derive(Default)]
pub(crate) struct Decisions {
    decided: BTreeMap<TransactionId, Decision>,
    deferred: Vec<(RequestId, Cleanup)>,
}

impl Decisions {
    pub(super) fn is_empty(&self) -> bool {
        self.decided.is_empty() && self.deferred.is_empty()
    }

    pub(super) fn is_decided(&self, id: TransactionId) -> bool {
        self.decided.contains_key(&id)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = TransactionId> {
        self.decided.keys().copied()
    }

    pub(super) fn insert(&mut self, now: Nanos, id: TransactionId, commits: bool) {
        self.decided.entry(id).or_insert(Decision { commits, at: now });
    }

    pub(crate) fn remove(&mut self, id: TransactionId) {
        self.decided.remove(&id);
    }

    pub(super) fn defer(&mut self, id: RequestId, cleanup: Cleanup) {
        self.deferred.push((id, cleanup));
    }

    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub(crate) fn take_deferred(&mut self) -> Vec<(RequestId, Cleanup)> {
        std::mem::take(&mut self.deferred)
    }

    /// Returns a transaction that is not decided yet, and whose lock conflicts with this access.
    pub(super) fn undecided_holder(
        &self,
        locks: &LockTable,
        span: Span<&[u8]>,
        access: Access,
    ) -> Option<TransactionId> {
        locks.holder_among(span, access, |id| !self.is_decided(id))
    }

    /// Whether a decided part has a write lock in the span, so that the stored rows may be out of date.
    pub(super) fn covers(&self, locks: &LockTable, span: Span<&[u8]>) -> bool {
        !self.decided.is_empty() && locks.holder_among(span, Access::Read, |id| self.is_decided(id)).is_some()
    }

    pub(super) fn source_of<'a>(&self, locks: &'a LockTable, key: &[u8]) -> RowSource<'a> {
        let Some(id) = locks.holder(Span::Key(key), Access::Read) else { return RowSource::Store };
        let decision = self.decided.get(&id);
        let Some(decision) = decision else { return RowSource::Locked(id) };
        if decision.commits { source_in_part(locks, id, key) } else { RowSource::Store }
    }

    /// If a committed part writes in the span, returns when the leader learned that. The transaction may have
    /// committed only just before, so a value that is read from the part is no older.
    pub(super) fn committed_at(&self, locks: &LockTable, span: Span<&[u8]>) -> Option<Nanos> {
        if self.decided.is_empty() {
            return None;
        }
        let decision = self.decided.get(&locks.holder(span, Access::Read)?)?;
        decision.commits.then_some(decision.at)
    }
}

/// Looks up a key that the committed part `id` has locked for writing.
fn source_in_part<'a>(locks: &'a LockTable, id: TransactionId, key: &[u8]) -> RowSource<'a> {
    let changes = &locks.parts()[&id].changes;
    if changes.len() > CHANGES_MAX {
        return RowSource::Locked(id);
    }
    let last_write = changes.iter().rfind(|change| change.span().overlaps(&Span::Key(key)));
    match last_write {
        Some(Change::Put(_, value)) if value.len() <= VALUE_BYTES_MAX => RowSource::Part(Some(value)),
        Some(Change::Put(..)) => RowSource::Locked(id),
        Some(Change::Delete(_) | Change::DeleteRange(..)) => RowSource::Part(None),
        _ => RowSource::Locked(id),
    }
}
