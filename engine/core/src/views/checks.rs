//! A node's side of the consistency checks that compare replicas (`client/check.rs`).
//!
//! Cores pick up their orders here, and deposit the view that a replica has when it applies a check's log entry.
//! The thread that serves a [`CheckStep::Sum`] then reads a part of those views. A node therefore needs no thread
//! for checks, and the requester controls the pace.

use super::MaintenanceError;
use crate::protocol::control::check::{CheckResponse, CheckStep, Contents, ReplicaSum, SHARDS_MAX, Verdict};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use floe_raft::Nanos;
use floe_shard::{CheckedState, Query, QueryResult, ShardId, StateView};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of concurrent checks, including the scrubs of other nodes and those of operators.
pub(super) const CHECKS_MAX: usize = 64;
/// A check is abandoned after this long without a request.
const UNUSED_NS: Nanos = 60_000_000_000;
/// A step starts no new page after this time.
const STEP_NS: Nanos = 250_000_000;
/// An odd size requests resume markers, which let a page end early in a long run of deleted rows.
const PAGE_BYTES: u32 = (256 << 10) + 1;

/// The checks in progress on a node, and the findings of earlier ones.
#[derive(Default)]
pub struct Checks(Mutex<CheckTable>);

#[derive(Default)]
struct CheckTable {
    running: BTreeMap<u128, Check>,
    orders: BTreeSet<(ShardId, CoreOrder)>,
    /// The replicas that differ from others and were not replaced, each with a message for the operator.
    differing: BTreeMap<ShardId, String>,
}

#[derive(Default)]
struct Check {
    used_at: Nanos,
    /// The shards whose check entry has not been applied here yet.
    awaited: BTreeSet<ShardId>,
    unread: Vec<ChecksumScan>,
    sums: Vec<ReplicaSum>,
}

/// An order for the core that owns a replica.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum CoreOrder {
    /// Propose the log entry of this check.
    Propose(u128),
    /// Have the replica replaced, for this reason.
    Replace(String),
}

impl Checks {
    /// Performs one step of a check. It may block on the disk.
    pub fn serve(
        &self,
        id: u128,
        step: CheckStep,
        clock: impl Fn() -> Nanos,
    ) -> Result<CheckResponse, MaintenanceError> {
        let bytes = if let CheckStep::Sum(bytes_max) = step { self.read(id, bytes_max, &clock) } else { 0 };
        let mut state = self.0.lock();
        if let CheckStep::Begin(shards) = &step {
            if state.running.len() >= CHECKS_MAX || shards.len() > SHARDS_MAX {
                return Err(MaintenanceError::TooManyChecks);
            }
            let awaited = shards.iter().copied().map(ShardId).collect();
            state.running.entry(id).or_insert(Check { awaited, ..Check::default() });
        }
        let CheckTable { running, orders, differing } = &mut *state;
        let check = running.get_mut(&id).ok_or(MaintenanceError::UnknownCheck)?;
        check.used_at = clock();
        let response = CheckResponse { bytes, sums: check.sums.clone() };
        match step {
            CheckStep::Begin(_) | CheckStep::Sum(_) => {}
            CheckStep::Propose => {
                orders.extend(check.awaited.iter().map(|&shard| (shard, CoreOrder::Propose(id))))
            }
            CheckStep::End(mut verdicts) => {
                // Accept a verdict only for a replica that has produced a checksum in this check.
                verdicts.retain(|(shard, _)| response.sums.iter().any(|sum| sum.shard == *shard));
                for (shard, verdict) in verdicts {
                    differing.remove(&ShardId(shard));
                    match verdict {
                        Verdict::Agrees => {}
                        Verdict::Replace(reason) => {
                            _ = orders.insert((ShardId(shard), CoreOrder::Replace(reason)))
                        }
                        Verdict::Differs(reason) => _ = differing.insert(ShardId(shard), reason),
                    }
                }
                // Free the views after releasing the lock, because that takes time and cores wait for the lock.
                let ended = running.remove(&id);
                drop(state);
                drop(ended);
            }
        }
        Ok(response)
    }

    /// Reads pages without holding the lock, and returns their total size.
    fn read(&self, id: u128, bytes_max: u64, clock: &impl Fn() -> Nanos) -> u64 {
        let next = || self.0.lock().running.get_mut(&id)?.unread.pop();
        let mut bytes = 0;
        let until = clock() + STEP_NS;
        while bytes < bytes_max
            && clock() < until
            && let Some(mut scan) = next()
        {
            let sum = scan.read_page(&mut bytes).map(|contents| scan.sum(contents));
            match (self.0.lock().running.get_mut(&id), sum) {
                (Some(check), Some(sum)) => check.sums.push(sum),
                (Some(check), None) => check.unread.push(scan),
                (None, _) => {}
            }
        }
        bytes
    }

    /// Keeps a replica's state if a check is waiting for it, and otherwise returns its view.
    pub fn offer(&self, state: CheckedState) -> Result<(), Option<StateView>> {
        let mut all = self.0.lock();
        let check = all.running.get_mut(&state.check).filter(|check| check.awaited.contains(&state.shard));
        let Some(check) = check else { return Err(state.rows) };
        check.awaited.remove(&state.shard);
        check.unread.push(ChecksumScan::new(state));
        Ok(())
    }

    /// Takes the orders for a core's shards.
    pub fn take_orders(&self, owns: impl Fn(ShardId) -> bool) -> Vec<(ShardId, CoreOrder)> {
        self.0.lock().orders.extract_if(.., |(shard, _)| owns(*shard)).collect()
    }

    /// Ends the abandoned checks, and returns their views so that the caller can free them.
    pub fn take_unused(&self, now: Nanos) -> Vec<StateView> {
        let running = &mut self.0.lock().running;
        let unused = running.extract_if(.., |_, check| now >= check.used_at + UNUSED_NS);
        unused.flat_map(|(_, check)| check.unread).filter_map(|scan| scan.state.rows).collect()
    }

    /// Describes how the local replica of the shard differs from the others, if it does.
    pub fn difference(&self, shard: ShardId) -> Option<String> {
        self.0.lock().differing.get(&shard).cloned()
    }

    /// Counts a core's replicas that differ, and forgets those that no longer exist.
    pub fn count_differing(&self, owns: impl Fn(ShardId) -> bool, exists: impl Fn(ShardId) -> bool) -> usize {
        let differing = &mut self.0.lock().differing;
        differing.retain(|&shard, _| !owns(shard) || exists(shard));
        differing.keys().filter(|&&shard| owns(shard)).count()
    }
}

/// A view whose checksum is being computed.
struct ChecksumScan {
    state: CheckedState,
    /// The key at which the next page starts.
    start: Bytes,
    rows: u64,
    digest: Digest,
}

impl ChecksumScan {
    fn new(state: CheckedState) -> Self {
        let start = state.rows.as_ref().map_or_default(|rows| rows.range.start.clone());
        let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
        digest.update(&state.hash.to_le_bytes());
        Self { state, start, rows: 0, digest }
    }

    /// Adds the next page to the checksum, and its size to `bytes`. Returns the result after the last page.
    fn read_page(&mut self, bytes: &mut u64) -> Option<Contents> {
        let Some(StateView { view, range }) = &self.state.rows else { return Some(Contents::Opaque) };
        let start = self.start.clone();
        let end = range.end.clone();
        let query = Query::Scan { start, end, limit: 0, bytes_max: PAGE_BYTES, reverse: false, view: None };
        let (rows, has_more) = match view.read(&query, range) {
            Ok(QueryResult::Rows(rows, has_more)) => (rows, has_more),
            Ok(QueryResult::Value(_)) => return Some(Contents::Opaque),
            Err(reason) if view.is_corrupt() => return Some(Contents::Unreadable(reason)),
            // Any other error may be transient, and must not get the replica replaced.
            Err(_) => return Some(Contents::Opaque),
        };
        *bytes += rows.iter().map(|row| (row.key.len() + row.value.value.len()) as u64).sum::<u64>();
        // Resume markers depend on how each replica's files are laid out, so they must not affect the checksum.
        for row in rows.iter().filter(|row| !row.is_place()) {
            let head =
                [row.key.len() as u64, row.value.value.len() as u64, row.value.version].map(u64::to_le_bytes);
            self.digest.update(head.as_flattened());
            self.digest.update(&row.key);
            self.digest.update(&row.value.value);
            self.rows += 1;
        }
        if has_more && let Some(last) = rows.last() {
            self.start = [&last.key[..], &[0]].concat().into();
            return None;
        }
        Some(Contents::Rows(self.rows, self.digest.finalize()))
    }

    fn sum(&self, contents: Contents) -> ReplicaSum {
        let CheckedState { shard, index, voters, .. } = &self.state;
        ReplicaSum {
            shard: shard.0,
            index: *index,
            voters: voters.iter().map(|node| node.0).collect(),
            contents,
        }
    }
}
