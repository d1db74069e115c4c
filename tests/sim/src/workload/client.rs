//! The plain clients, and the history that the checkers verify.
//!
//! The clients are closed-loop: each has one operation in flight at a time, which it sends to a random node. The
//! key space is small, so operations conflict often. This module only builds requests and checks responses.
//! `calls.rs` delivers them.
//!
//! A rejected operation is guaranteed to have had no effect, so it is left out of the history. A write with an
//! unknown outcome stays open in the history. Every written value is unique and identifies its write. A few
//! requests deliberately go to the wrong shard or use a wrong range epoch, as with an outdated routing table, and
//! must be rejected.

use self::keys::Keys;
use self::scans::Page;
use self::writes::{Effect, Write, WrittenValue};
use crate::checker::Violation;
use crate::checker::durability::DurabilityChecker;
use crate::checker::intent::{Intent, StoredValue};
use crate::checker::raft_safety::RaftSafetyChecker;
use crate::checker::snapshots::{ScanChecker, ScannedRows};
use crate::checker::totals::CounterChecker;
use crate::plan::load::Load;
use crate::world::clock::{MS, SEC};
use crate::world::counter;
use bytes::Bytes;
use floe_checker::linearizability::{Action, Operation};
use floe_checker::random::Random;
use floe_core::op::{Op, Response};
use floe_core::routing::routed_request::RoutingKey;
use floe_core::routing::routing_table::Position;
use floe_raft::Nanos;
use floe_shard::{Consistency, Descriptor, MemberChange, NodeId, Query, ShardId, Versioned};
use std::collections::BTreeMap;
use std::time::Duration;

mod keys;
mod misrouted;
mod scans;
mod writes;

/// A client's number.
pub type ClientId = u32;

/// The range epoch of the initial shards with sequential ids, which are all of them in runs with splits.
const RANGE_EPOCH: u64 = 1;

/// How long after its deadline a request is certain to have been dropped. This covers clock drift and queueing.
const SLACK_NS: Nanos = 500 * MS;

/// An operation in flight.
#[derive(Clone, Debug)]
enum OperationKind {
    Write {
        write: Write,
        intent: Intent,
        command: u64,
    },
    Get {
        key: u32,
        consistency: Consistency,
    },
    Scan(Page),
    /// A deliberately misrouted request. It has a command id if it is a write.
    Misrouted {
        command: Option<u64>,
    },
    Transfer,
    Members,
}

#[derive(Clone, Debug)]
struct PendingOperation {
    called: Nanos,
    timeout_ns: Nanos,
    shard: ShardId,
    kind: OperationKind,
}

#[derive(Debug, Default)]
struct Client {
    pending: Option<PendingOperation>,
    /// What it last saw of each key. `None` means that the key did not exist.
    seen: BTreeMap<u32, Option<StoredValue>>,
    /// The next page of its scan.
    scan: Option<Page>,
    /// What its scan has seen so far of the current shard.
    scanned: ScannedRows,
    /// A write with an unknown outcome that it will retry.
    retry: Option<Write>,
}

/// What a client sends.
#[derive(Debug)]
pub struct Call {
    /// The request.
    pub request: Op,
    /// The client's timeout.
    pub timeout_ns: Nanos,
}

/// Counts of operations by outcome, over all clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Counts {
    /// Operations begun, not counting bursts.
    pub begun: u64,
    /// Operations begun in bursts.
    pub burst: u64,
    /// Reads answered.
    pub read: u64,
    /// Writes applied.
    pub written: u64,
    /// Conditions that failed.
    pub failed_conditions: u64,
    /// Operations that were rejected.
    pub refused: u64,
    /// The rejections because a node was busy.
    pub busy: u64,
    /// The rejections because a disk was full.
    pub disk_full: u64,
    /// Writes and other changes with an unknown outcome.
    pub unknown: u64,
    /// Those of them that were writes or membership changes with a timeout of at least a second.
    pub unknown_in_time: u64,
    /// Scan pages that were followed by another page.
    pub pages: u64,
    /// Membership changes that succeeded.
    pub changed_members: u64,
    /// Writes that were retried after an unknown outcome.
    pub retried: u64,
    /// Deliberately misrouted requests that were rejected as such.
    pub rerouted: u64,
}

/// All clients, the keys, and the history.
#[derive(Debug)]
pub struct Clients {
    random: Random,
    load: Load,
    clients: BTreeMap<ClientId, Client>,
    keys: Keys,
    /// Whether shards split, so that routes can become outdated.
    pub(crate) shards_may_split: bool,
    values: BTreeMap<u64, WrittenValue>,
    value_next: u64,
    /// The time until which a write with an unknown outcome may still reach a Raft log.
    pub open_until: Nanos,
    /// The history of each key, for the linearizability checker.
    pub history: BTreeMap<u32, Vec<Operation>>,
    /// The checker of the writes' outcomes.
    pub durability: DurabilityChecker,
    /// The checker of scans.
    pub snapshots: ScanChecker,
    /// The checker of counters.
    pub totals: CounterChecker,
    /// Counts of operations.
    pub counts: Counts,
}

impl Clients {
    /// Clients of these shards.
    pub fn new(random: Random, load: Load, shards: &[Descriptor]) -> Self {
        Self {
            random,
            clients: BTreeMap::new(),
            keys: Keys::spread(load.keys, shards),
            load,
            values: BTreeMap::new(),
            value_next: 0,
            shards_may_split: false,
            open_until: 0,
            history: BTreeMap::new(),
            durability: DurabilityChecker::default(),
            snapshots: ScanChecker::default(),
            totals: CounterChecker::default(),
            counts: Counts::default(),
        }
    }

    /// How many keys there are.
    pub fn keys(&self) -> u32 {
        self.keys.len()
    }

    pub(crate) fn key_names(&self) -> Vec<Bytes> {
        (0..self.keys()).map(|key| self.keys.name(key)).collect()
    }

    /// Returns a boundary just before a key, or the key itself.
    pub(crate) fn boundary_at(&mut self, key: u32) -> Bytes {
        self.keys.bound(&mut self.random, key)
    }

    /// The keys of a shard.
    pub(crate) fn keys_of_shard(&self, shard: &Descriptor) -> std::ops::Range<u32> {
        self.keys.within(shard, &shard.range)
    }

    /// Updates the clients' routing table.
    pub(crate) fn remap(&mut self, shards: &[Descriptor]) {
        self.keys.remap(shards);
    }

    /// Returns the routing key of a client's pending get or write, and the checker's id for a write.
    pub(crate) fn routing_key_of(&self, client: ClientId) -> Option<(RoutingKey, u64)> {
        match &self.clients.get(&client)?.pending.as_ref()?.kind {
            OperationKind::Write { write, command, .. } => Some(match write.effects[..] {
                [Effect::Put(key)] if self.load.uses_counters => {
                    (RoutingKey::Given(Position::At(self.keys.name(key))), *command)
                }
                _ => (RoutingKey::Inside, *command),
            }),
            OperationKind::Get { .. } => Some((RoutingKey::Inside, 0)),
            _ => None,
        }
    }

    /// Returns the initial shard of a key.
    pub fn shard_of(&self, key: u32) -> ShardId {
        self.keys.shard_of(key)
    }

    /// Whether this client waits for an answer.
    pub fn is_waiting(&self, client: ClientId) -> bool {
        self.clients.get(&client).is_some_and(|client| client.pending.is_some())
    }

    /// Clients that wait, and since when.
    pub fn waiting(&self) -> impl Iterator<Item = (ClientId, Nanos)> {
        let since = |(id, client): (&ClientId, &Client)| Some((*id, client.pending.as_ref()?.called));
        self.clients.iter().filter_map(since)
    }

    /// Draws the think time before a client's next operation.
    pub fn think(&mut self) -> Nanos {
        self.random.skewed(self.load.think_ns)
    }

    /// Begins the next operation of an idle client.
    pub fn begin(&mut self, now: Nanos, client: ClientId) -> Call {
        let state = self.clients.entry(client).or_default();
        if let Some(page) = state.scan.take() {
            return self.request_next_page(now, client, page);
        }
        if let Some(write) = state.retry.take() {
            self.counts.retried += 1;
            return self.send(now, client, write);
        }
        let key = self.random.below(u64::from(self.keys.len())) as u32;
        if self.random.percent(self.load.stale_percent) {
            return self.stale_read(now, client, key);
        }
        match self.random.below(100) {
            0 if !self.shards_may_split => self.misrouted(now, client, key),
            0..24 => self.get(now, client, key),
            24..34 => self.read(now, client, key, Consistency::LinearizableLocal),
            34..38 => self.stale_read(now, client, key),
            38..40 => self.read(now, client, key, Consistency::ANY_AGE),
            40..44 if self.load.has_transactions => self.get(now, client, key),
            40..44 => self.scan(now, client, key),
            44..82 => self.write(now, client, key, false),
            _ => self.write(now, client, key, true),
        }
    }

    /// Begins the single operation of a burst client. It is a write, because reads may bypass the core.
    pub fn begin_in_burst(&mut self, now: Nanos, client: ClientId) -> Call {
        let key = self.random.below(u64::from(self.keys.len())) as u32;
        let call = self.put(now, client, key);
        self.counts.begun -= 1;
        self.counts.burst += 1;
        call
    }

    /// A linearizable read of one key.
    pub fn get(&mut self, now: Nanos, client: ClientId, key: u32) -> Call {
        self.read(now, client, key, Consistency::Linearizable)
    }

    /// An unconditional write of a new value.
    pub fn put(&mut self, now: Nanos, client: ClientId, key: u32) -> Call {
        let write = Write {
            shard: self.keys.route(key).clone(),
            conditions: Vec::new(),
            effects: vec![Effect::Put(key)],
        };
        self.send(now, client, write)
    }

    /// Begins a request for a leadership transfer.
    pub fn transfer(&mut self, now: Nanos, client: ClientId, shard: ShardId, to: NodeId) -> Call {
        self.call(now, client, shard, OperationKind::Transfer, Op::TransferLeadership { shard, to })
    }

    /// Begins a request for a membership change.
    pub fn change_members(
        &mut self,
        now: Nanos,
        client: ClientId,
        shard: ShardId,
        changes: Vec<MemberChange>,
        force: bool,
    ) -> Call {
        let request = Op::ChangeMembers { shard, changes, force };
        self.call(now, client, shard, OperationKind::Members, request)
    }

    /// Begins a read with bounded staleness.
    fn stale_read(&mut self, now: Nanos, client: ClientId, key: u32) -> Call {
        let max = Duration::from_millis(*self.random.pick(&[10, 80, 150, 400]));
        self.read(now, client, key, Consistency::Stale { max })
    }

    fn read(&mut self, now: Nanos, client: ClientId, key: u32, consistency: Consistency) -> Call {
        let name = self.keys.name(key);
        let shard = self.shard_of(key);
        let query = Query::Get { key: name };
        let route = self.keys.route(key);
        let request = Op::Read { shard: route.shard, range_epoch: route.epoch.range, query, consistency };
        self.call(now, client, shard, OperationKind::Get { key, consistency }, request)
    }

    fn call(
        &mut self,
        now: Nanos,
        client: ClientId,
        shard: ShardId,
        kind: OperationKind,
        request: Op,
    ) -> Call {
        let state = self.clients.entry(client).or_default();
        assert!(state.pending.is_none(), "client {client} already has an operation in flight");
        let timeout_ns = *self.random.pick(&[100 * MS, SEC, 3 * SEC]);
        state.pending = Some(PendingOperation { called: now, timeout_ns, shard, kind });
        self.counts.begun += 1;
        Call { request, timeout_ns }
    }

    /// Completes a client's operation with its response, or with `None` if the node has died. Returns whether the
    /// operation was executed, which includes a failed condition.
    ///
    /// # Errors
    /// Returns a violation if the response cannot be correct.
    pub fn end(
        &mut self,
        now: Nanos,
        client: ClientId,
        answer: Option<Response>,
        history: &RaftSafetyChecker,
    ) -> Result<bool, Violation> {
        let state = self.clients.get_mut(&client).expect("the client has begun an operation");
        let pending = state.pending.take().expect("the client has an operation in flight");
        self.check_rejection(&pending, &answer)?;
        let is_executed = matches!(
            answer,
            Some(
                Response::Written { .. }
                    | Response::ConditionFailed { .. }
                    | Response::Value(_)
                    | Response::Rows { .. }
                    | Response::Done
            )
        );
        match &pending.kind {
            OperationKind::Write { .. } => self.end_write(now, client, &pending, answer, history)?,
            OperationKind::Get { key, consistency } => {
                if let Some(Response::Value(value)) = answer {
                    self.record_read(now, client, &pending, *key, value.as_ref(), *consistency, history)?;
                    self.counts.read += 1;
                } else if is_executed {
                    return Err(unexpected_response(&pending, &answer));
                }
            }
            OperationKind::Scan(page) => match answer {
                Some(Response::Rows { rows, rest }) => {
                    self.end_page(now, client, pending.clone(), page, &rows, &rest, history)?;
                }
                answer if is_executed => return Err(unexpected_response(&pending, &answer)),
                _ => self.scan_ended(client, pending.shard),
            },
            OperationKind::Misrouted { .. } if is_executed => {
                return Err(unexpected_response(&pending, &answer));
            }
            OperationKind::Misrouted { command } => {
                self.end_misrouted(&pending, *command, &answer, history)?
            }
            OperationKind::Transfer => {}
            OperationKind::Members => self.counts.changed_members += u64::from(is_executed),
        }
        Ok(is_executed)
    }

    /// Checks the value that a read has returned, and adds the read to the key's history.
    #[allow(clippy::too_many_arguments)]
    fn record_read(
        &mut self,
        now: Nanos,
        client: ClientId,
        pending: &PendingOperation,
        key: u32,
        value: Option<&Versioned>,
        consistency: Consistency,
        history: &RaftSafetyChecker,
    ) -> Result<Option<StoredValue>, Violation> {
        let stored = match value {
            Some(versioned) => Some(self.identify_value(pending.shard, key, versioned, history)?),
            None => None,
        };
        if consistency.is_linearizable() {
            self.clients.entry(client).or_default().seen.insert(key, stored);
        }
        if consistency != Consistency::ANY_AGE {
            let action = Action::Read(stored.map(|(value, _)| value));
            // A stale read may return any value that was current up to `max` before the call, so backdate its
            // start.
            let called = match consistency {
                Consistency::Stale { max } => pending.called.saturating_sub(stale_ns(max)),
                Consistency::Linearizable | Consistency::LinearizableLocal => pending.called,
            };
            self.record(client, called, Some(now), key, action);
        }
        Ok(stored)
    }

    /// Identifies the write that a value came from. The value must be intact, belong to this key, and be committed
    /// at this version.
    fn identify_value(
        &mut self,
        shard: ShardId,
        key: u32,
        versioned: &Versioned,
        history: &RaftSafetyChecker,
    ) -> Result<StoredValue, Violation> {
        let wrong = |why: String| Violation::new("read", format!("{shard}, key {key}: {why}"));
        let Some(number) = versioned.value.first_chunk().map(|first| u64::from_le_bytes(*first)) else {
            return Err(wrong(format!("a value of {} bytes", versioned.value.len())));
        };
        let Some(&WrittenValue { key: written_to, command, .. }) = self.values.get(&number) else {
            return Err(wrong(format!("a value {number} that no client wrote")));
        };
        let version = versioned.version;
        let total = if self.load.uses_counters { counter::total(&versioned.value) } else { None };
        let is_intact = total.is_some() || versioned.value == self.value_bytes(number);
        if written_to != key || !is_intact {
            return Err(wrong(format!("value {number} belongs to key {written_to}, or is corrupt")));
        }
        if let Some(total) = total {
            self.totals.record_read(key, version, total);
        }
        self.durability.check_committed(shard, version, command, history)?;
        Ok((number, version))
    }

    fn record(&mut self, client: ClientId, called: Nanos, answered: Option<Nanos>, key: u32, action: Action) {
        let operation = Operation { client, called, answered, action };
        self.history.entry(key).or_default().push(operation);
    }

    /// What a client last saw of a key, for the final comparison.
    pub fn last_seen(&self, client: ClientId, key: u32) -> Option<Option<StoredValue>> {
        self.clients.get(&client)?.seen.get(&key).copied()
    }
}

fn unexpected_response(pending: &PendingOperation, answer: &Option<Response>) -> Violation {
    Violation::new("valid response", format!("{:?} was answered with {answer:?}", pending.kind))
}

/// Converts a staleness bound on the nodes' clocks into true time. Each clock drifts by up to 0.5 %, so two differ
/// by at most 1 %. This allows twice that.
fn stale_ns(max: Duration) -> Nanos {
    let ns = u64::try_from(max.as_nanos()).unwrap_or(Nanos::MAX);
    ns.saturating_add(ns / 50)
}
