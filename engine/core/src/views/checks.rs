//! A node's part in the checks that compare replicas (`client/check.rs`).
//!
//! Cores take their orders here, and leave the states that they have at a check's entries. The thread that serves a
//! [`CheckStep::Sum`] reads a part of those. So a node has no thread for checks, and whoever checks sets the pace.

use crate::protocol::control::check::{CheckReply, CheckStep, Contents, ReplicaSum, SHARDS_MAX, Verdict};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};
use floe_raft::Nanos;
use floe_shard::{CheckedState, Query, QueryResult, ShardId, StateView};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// Checks at once: the scrubs of the node's peers, and those of operators.
const CHECKS_MAX: usize = 64;
/// A check ends when nobody has asked about it for this long.
const UNUSED_NS: Nanos = 60_000_000_000;
/// A step reads no further page after this time.
const STEP_NS: Nanos = 250_000_000;
/// Odd, so that a page also ends after many deleted rows.
const PAGE_BYTES: u32 = (256 << 10) + 1;

/// The checks under way on a node, and what earlier ones have found.
#[derive(Default)]
pub struct Checks(Mutex<State>);

#[derive(Default)]
struct State {
    running: BTreeMap<u128, Check>,
    orders: BTreeSet<(ShardId, CoreOrder)>,
    /// The replicas that differ from others and stay, each with what its operator is told.
    differing: BTreeMap<ShardId, String>,
}

#[derive(Default)]
struct Check {
    used_at: Nanos,
    /// The shards whose entries are yet to be applied here.
    awaited: BTreeSet<ShardId>,
    unread: Vec<Reading>,
    sums: Vec<ReplicaSum>,
}

/// What a core is to do with a replica.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum CoreOrder {
    /// It proposes this check's entry.
    Propose(u128),
    /// It has the replica replaced, for this reason.
    Replace(String),
}

impl Checks {
    /// Does a step. That may wait for the disk.
    pub fn serve(&self, id: u128, step: CheckStep, clock: impl Fn() -> Nanos) -> Result<CheckReply, String> {
        let bytes = if let CheckStep::Sum(bytes_max) = step { self.read(id, bytes_max, &clock) } else { 0 };
        let mut state = self.0.lock();
        if let CheckStep::Begin(shards) = &step {
            if state.running.len() >= CHECKS_MAX || shards.len() > SHARDS_MAX {
                return Err(format!("a node takes {CHECKS_MAX} checks at once, of {SHARDS_MAX} shards each"));
            }
            let awaited = shards.iter().copied().map(ShardId).collect();
            state.running.entry(id).or_insert(Check { awaited, ..Check::default() });
        }
        let State { running, orders, differing } = &mut *state;
        let check =
            running.get_mut(&id).ok_or("the node has restarted, or has waited too long for the check")?;
        check.used_at = clock();
        let reply = CheckReply { bytes, sums: check.sums.clone() };
        match step {
            CheckStep::Begin(_) | CheckStep::Sum(_) => {}
            CheckStep::Propose => {
                orders.extend(check.awaited.iter().map(|&shard| (shard, CoreOrder::Propose(id))))
            }
            CheckStep::End(mut verdicts) => {
                verdicts.retain(|(shard, _)| reply.sums.iter().any(|sum| sum.shard == *shard));
                for (shard, verdict) in verdicts {
                    differing.remove(&ShardId(shard));
                    match verdict {
                        Verdict::Agrees => {}
                        Verdict::Replace(why) => _ = orders.insert((ShardId(shard), CoreOrder::Replace(why))),
                        Verdict::Differs(why) => _ = differing.insert(ShardId(shard), why),
                    }
                }
                // Cores wait for the lock, and freeing a state takes time.
                let ended = running.remove(&id);
                drop((state, ended));
            }
        }
        Ok(reply)
    }

    /// Reads pages without the lock. Returns their bytes.
    fn read(&self, id: u128, bytes_max: u64, clock: &impl Fn() -> Nanos) -> u64 {
        let next = || self.0.lock().running.get_mut(&id)?.unread.pop();
        let (mut bytes, until) = (0, clock() + STEP_NS);
        while bytes < bytes_max
            && clock() < until
            && let Some(mut reading) = next()
        {
            let sum = reading.read_page(&mut bytes).map(|contents| reading.sum(contents));
            match (self.0.lock().running.get_mut(&id), sum) {
                (Some(check), Some(sum)) => check.sums.push(sum),
                (Some(check), None) => check.unread.push(reading),
                (None, _) => {}
            }
        }
        bytes
    }

    /// Keeps a state if a check waits for it, and gives it back if not.
    pub fn offer(&self, state: CheckedState) -> Result<(), Option<StateView>> {
        let mut all = self.0.lock();
        let check = all.running.get_mut(&state.check).filter(|check| check.awaited.contains(&state.shard));
        let Some(check) = check else { return Err(state.rows) };
        check.awaited.remove(&state.shard);
        check.unread.push(Reading::new(state));
        Ok(())
    }

    /// Takes the orders for a core's shards.
    pub fn take_orders(&self, owns: impl Fn(ShardId) -> bool) -> Vec<(ShardId, CoreOrder)> {
        self.0.lock().orders.extract_if(.., |(shard, _)| owns(*shard)).collect()
    }

    /// Ends the checks that were given up, and returns their states.
    pub fn take_unused(&self, now: Nanos) -> Vec<StateView> {
        let running = &mut self.0.lock().running;
        let unused = running.extract_if(.., |_, check| now >= check.used_at + UNUSED_NS);
        unused.flat_map(|(_, check)| check.unread).filter_map(|reading| reading.state.rows).collect()
    }

    /// How the shard's replica here differs from others, if it does.
    pub fn difference(&self, shard: ShardId) -> Option<String> {
        self.0.lock().differing.get(&shard).cloned()
    }

    /// Counts a core's replicas that differ, and forgets those that are gone.
    pub fn count_differing(&self, owns: impl Fn(ShardId) -> bool, exists: impl Fn(ShardId) -> bool) -> usize {
        let differing = &mut self.0.lock().differing;
        differing.retain(|&shard, _| !owns(shard) || exists(shard));
        differing.keys().filter(|&&shard| owns(shard)).count()
    }
}

/// A state whose rows are being summed.
struct Reading {
    state: CheckedState,
    /// The next page begins here.
    start: Bytes,
    rows: u64,
    digest: Digest,
}

impl Reading {
    fn new(state: CheckedState) -> Self {
        let start = state.rows.as_ref().map(|rows| rows.range.start.clone()).unwrap_or_default();
        let mut digest = Digest::new(CrcAlgorithm::Crc64Nvme);
        digest.update(&state.hash.to_le_bytes());
        Self { state, start, rows: 0, digest }
    }

    /// Sums the next page, and adds its size to `bytes`. Returns the contents after the last one.
    fn read_page(&mut self, bytes: &mut u64) -> Option<Contents> {
        let Some(StateView { view, range }) = &self.state.rows else { return Some(Contents::Opaque) };
        let (start, end) = (self.start.clone(), range.end.clone());
        let query = Query::Scan { start, end, limit: 0, bytes_max: PAGE_BYTES, reverse: false, view: None };
        let (rows, has_more) = match view.read(&query, range) {
            Ok(QueryResult::Rows(rows, has_more)) => (rows, has_more),
            Ok(QueryResult::Value(_)) => return Some(Contents::Opaque),
            Err(why) if view.is_damaged() => return Some(Contents::Unreadable(why)),
            // Any other error may be transient, and must not get the replica replaced.
            Err(_) => return Some(Contents::Opaque),
        };
        *bytes += rows.iter().map(|row| (row.key.len() + row.value.value.len()) as u64).sum::<u64>();
        for row in rows.iter().filter(|row| !row.is_place()) {
            let head =
                [row.key.len() as u64, row.value.value.len() as u64, row.value.version].map(u64::to_le_bytes);
            [head.as_flattened(), &row.key, &row.value.value]
                .into_iter()
                .for_each(|part| self.digest.update(part));
            self.rows += 1;
        }
        let Some(last) = rows.last().filter(|_| has_more) else {
            return Some(Contents::Rows(self.rows, self.digest.finalize()));
        };
        self.start = [&last.key[..], &[0]].concat().into();
        None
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
