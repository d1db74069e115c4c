//! [`SessionTable`] stores the results of exactly-once writes, so that a retry gets the result of the first
//! attempt.
//!
//! This is the client session technique from §6.3 of the Raft thesis. The table is part of a shard's replicated
//! state: snapshots contain it, and both shards of a split keep all of it. It has one session for each exactly-once
//! client that writes to the shard.
//!
//! Each write carries a `Stamp` with its session, its number, and the lowest number that the client is still
//! waiting for. For example, a client sends write 7, and the response is lost. The retry has the same stamp, so the
//! table returns the stored result instead of applying the write again. When write 8 arrives with a lowest open
//! number of 8, the result of write 7 is dropped. A delayed copy of write 7 is then rejected as `Forgotten`.
//!
//! Only the results "written" and "condition failed" are stored, which is why a failed addition is reported as a
//! failed condition.
//!
//! # Expiry
//!
//! A session ends when an [`Expiry`] entry in the log says so. The entry refers to a log index and never to a time,
//! so all replicas reject the same writes. It also sets the table's size limit, at which new writes are rejected.
//! An ended session raises the table's *horizon* to its highest write number, so that none of its writes is applied
//! again.
//!
//! Before its first `Expiry`, nothing in a table expires, and no write is rejected for lack of space.
//! Beyond 64 KiB, the session with the lowest numbers is dropped.
//!
//! Invariant: for every write that was applied, the table has its result, or its number is below its session's
//! lowest open number, or its number is at or below the horizon. Clients derive the numbers from their clocks, but
//! no clock ever decides whether a write is applied twice.
//!
//! # Encoding
//!
//! ```text
//! before an Expiry:  horizon u64 | sessions                                      nothing if the table is empty
//! since:             horizon u64 | 20 zeros | bound u32 | 0xFFFFFFFF | sessions  no session has that count
//!
//! session:  handle u128 | lowest open number u64 | count u32 | since an Expiry: index of its last use u64 | results
//! result:   number u64 | kind u8: 0 written, 1 written with a reply, 2 condition failed
//!           | version or condition u64 | length u32 | reply
//! ```

mod client;
mod expiry;
#[cfg(test)]
mod tests;

pub(crate) use expiry::EXPIRY_VERSION;
pub use expiry::Expiry;

use std::collections::{BTreeMap, BTreeSet};

use bytes::BufMut;
use floe_raft::{Index, if_planted};

use crate::message::command::Stamp;
use crate::message::cursor::Cursor;
use crate::message::request::{REPLY_BYTES_MAX, Rejection, ShardResponse};
use client::{Session, StoredResult, TableSize};

/// The most bytes that the encoded sessions may take before the first [`Expiry`].
const UNEXPIRING_BYTES_MAX: usize = 64 << 10;
/// The highest size limit that an [`Expiry`] can set.
pub(crate) const BOUND_MAX: u32 = 32 << 20;
/// The most bytes of an encoded table. The last admitted write may have exceeded the limit.
pub(crate) const SESSIONS_BYTES_MAX: usize = BOUND_MAX as usize + REPLY_BYTES_MAX + 1024;
pub(crate) const HEAD_BYTES: usize = 36;

/// A shard's session table: the results of its exactly-once writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SessionTable {
    sessions: BTreeMap<u128, Session>,
    horizon: u64,
    size: TableSize,
    /// The limit on [`SessionTable::memory_bytes`], or 0 before the first [`Expiry`].
    bound: u32,
}

impl SessionTable {
    pub(crate) const EMPTY: Self =
        Self { sessions: BTreeMap::new(), horizon: 0, size: TableSize::ZERO, bound: 0 };

    /// The stored result of an earlier attempt of the write.
    pub(crate) fn get(&self, stamp: Stamp) -> Option<ShardResponse> {
        self.sessions.get(&stamp.handle)?.get(stamp.number)
    }

    /// Returns the answer for a write that must not be applied, because an earlier attempt was applied or may have
    /// been.
    pub(crate) fn recall(&self, stamp: Stamp) -> Option<ShardResponse> {
        let horizon = self.horizon_of(stamp.handle);
        let forgotten =
            (stamp.number <= horizon).then_some(ShardResponse::Rejected(Rejection::Forgotten { horizon }));
        self.get(stamp).or(forgotten)
    }

    /// Writes of this session up to this number are no longer applied.
    fn horizon_of(&self, handle: u128) -> u64 {
        match self.sessions.get(&handle) {
            // The session started above the horizon of that time, so the end of other sessions does not affect it.
            Some(session) if self.expires() => session.lowest_open.saturating_sub(1),
            Some(session) => session.lowest_open.saturating_sub(1).max(self.horizon),
            None => self.horizon,
        }
    }

    /// Merges in the table of a frozen neighbour at `index`, so that no write of either shard is applied again. It
    /// takes O(sessions).
    pub(crate) fn absorb(&mut self, index: Index, mut other: Self) {
        let used_at = if self.expires() || other.expires() { index } else { 0 };
        // A session that is missing from one table may have ended there, so that table's horizon has to apply to
        // it.
        for handle in BTreeSet::from_iter(self.sessions.keys().chain(other.sessions.keys()).copied()) {
            let lowest_open = self.horizon_of(handle).max(other.horizon_of(handle)).saturating_add(1);
            let session = self.sessions.entry(handle).or_insert_with(|| {
                self.size += TableSize::SESSION;
                Session::new(0)
            });
            session.lowest_open = lowest_open;
            session.used_at = used_at;
            let Some(other_session) = other.sessions.remove(&handle) else { continue };
            for stored in other_session.into_results() {
                self.size += session.insert(stored);
            }
        }

        self.horizon = self.horizon.max(other.horizon);
        self.bound = self.bound.max(other.bound);

        // The combined table may exceed what can be encoded, so end the oldest sessions until it fits.
        let oldest_first = BTreeSet::from_iter(
            self.sessions.iter().map(|(handle, session)| (session.highest_number(), *handle)),
        );
        for (_, handle) in oldest_first {
            let exceeds_older_limit = !self.expires() && self.size.unexpiring_bytes() > UNEXPIRING_BYTES_MAX;
            if self.memory_bytes() > BOUND_MAX as usize || exceeds_older_limit {
                self.end_session(handle);
            }
        }
    }

    /// Whether there is room for the write's result. If not, this drops the results that its client no longer waits
    /// for.
    pub(crate) fn admit(&mut self, stamp: Stamp) -> bool {
        let has_room = self.has_room(stamp);
        if !has_room && let Some(session) = self.sessions.get_mut(&stamp.handle) {
            self.size -= session.advance(stamp.lowest_open);
        }
        has_room
    }

    /// New writes may fill three quarters of the limit. The rest is reserved for writes that allow results to be
    /// dropped, so that a full table can drain.
    pub(crate) fn has_room(&self, stamp: Stamp) -> bool {
        let bytes = self.memory_bytes();
        let bound = self.bound as usize;
        if !self.expires() || bytes < bound - bound / 4 {
            return true;
        }
        if !self.frees_results(stamp) {
            return false;
        }
        let droppable_bytes = self.sessions[&stamp.handle].droppable(stamp.lowest_open).memory_bytes();
        bytes - droppable_bytes < bound
    }

    /// Whether the write allows results to be dropped, either immediately or once it has completed. The results of
    /// writes that have overtaken it cannot be dropped before then.
    pub(crate) fn frees_results(&self, stamp: Stamp) -> bool {
        let Some(session) = self.sessions.get(&stamp.handle) else { return false };
        session.is_overtaken(stamp.number) || session.droppable(stamp.lowest_open) != TableSize::ZERO
    }

    /// Stores the answer to the admitted write at `index`, unless it is a rejection.
    pub(crate) fn record(&mut self, index: Index, stamp: Stamp, answer: &ShardResponse) {
        let expires = self.expires();
        let Some(stored) = StoredResult::of(stamp.number, answer, expires) else { return };
        let session = self.sessions.entry(stamp.handle).or_insert_with(|| {
            self.size += TableSize::SESSION;
            Session::new(if expires { self.horizon.saturating_add(1) } else { 0 })
        });
        session.used_at = if expires { index } else { 0 };
        self.size += session.insert(stored);
        self.size -= session.advance(stamp.lowest_open);

        while !expires
            && self.size.unexpiring_bytes() > UNEXPIRING_BYTES_MAX
            && let Some((&handle, _)) =
                self.sessions.iter().min_by_key(|(_, session)| session.highest_number())
        {
            self.end_session(handle);
        }
    }

    /// Applies the [`Expiry`] at `index`. It takes O(sessions).
    pub(crate) fn expire(&mut self, index: Index, expiry: Expiry) {
        // The first expiry converts the table. From now on `horizon_of` ignores the horizon for existing sessions,
        // so each of them takes over its current value.
        if !self.expires() {
            for session in self.sessions.values_mut() {
                session.used_at = index;
                session.lowest_open = session.lowest_open.max(self.horizon.saturating_add(1));
            }
        }

        self.bound = expiry.bound;
        let unused = self.sessions.iter().filter(|(_, session)| session.used_at <= expiry.through);
        for handle in Vec::from_iter(unused.map(|(handle, _)| *handle)) {
            self.end_session(handle);
        }
        if self.sessions.is_empty() {
            debug_assert_eq!(self.size, TableSize::ZERO, "a table without sessions has a size");
            // An emptied `BTreeMap` keeps its root node, so replace it to free that memory.
            self.sessions = BTreeMap::new();
        }
    }

    fn end_session(&mut self, handle: u128) {
        let Some(session) = self.sessions.remove(&handle) else { return };
        self.size -= session.size();
        debug_assert_eq!(self.size.sessions(), self.sessions.len(), "the size miscounts the sessions");
        if_planted!(Bug::HorizonStays => return);
        self.horizon = self.horizon.max(session.highest_number());
    }

    /// Whether the table has applied its first [`Expiry`].
    pub(crate) fn expires(&self) -> bool {
        self.bound > 0
    }

    /// The approximate memory use of the sessions, or 0 if there are none. It is equal on all replicas at the same
    /// entry.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.size.memory_bytes()
    }

    /// A cheap hash that is equal on all replicas at the same entry. It is 0 for an empty table.
    pub(crate) fn summary(&self) -> u64 {
        self.horizon.rotate_left(20) ^ self.size.unexpiring_bytes() as u64 ^ (u64::from(self.bound) << 32)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(HEAD_BYTES + self.size.unexpiring_bytes() + 8 * self.sessions.len());
        out.put_u64_le(self.horizon);
        if self.expires() {
            out.put_bytes(0, 20);
            out.put_u32_le(self.bound);
            out.put_u32_le(u32::MAX);
        }
        for (handle, session) in &self.sessions {
            out.put_u128_le(*handle);
            session.encode(self.expires(), out);
        }
    }

    /// Whether an encoded table has applied its first [`Expiry`].
    pub(crate) fn is_expiring(encoded: &[u8]) -> bool {
        encoded.get(HEAD_BYTES - 4..HEAD_BYTES) == Some(&[0xFF; 4])
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut cursor = Cursor::new(bytes);
        let horizon = if bytes.is_empty() { 0 } else { cursor.u64()? };
        let mut table = Self { horizon, ..Self::default() };
        if Self::is_expiring(bytes) {
            let zeros = cursor.array()?;
            table.bound = cursor.u32()?;
            let _tag = cursor.u32()?;
            if zeros != [0; 20] || !(1..=BOUND_MAX).contains(&table.bound) {
                return None;
            }
        }
        let bytes_max = if table.expires() { SESSIONS_BYTES_MAX } else { 8 + UNEXPIRING_BYTES_MAX };
        if bytes.len() > bytes_max {
            return None;
        }

        while !cursor.is_empty() {
            let handle = u128::from_le_bytes(cursor.array()?);
            let session = Session::decode(table.expires(), &mut cursor)?;
            table.size += session.size();
            if table.sessions.insert(handle, session).is_some() {
                return None;
            }
        }
        Some(table)
    }
}
