//! Closed-loop clients: each has one operation under way, on a small key space, to a drawn node. What they
//! ask and learn is the history that the checkers judge.
//!
//! A refused operation surely had no effect and is forgotten; an operation without an outcome stays open
//! in the history. Every value written is unique and says which write it came from. Some ask the wrong shard, or by an
//! outdated epoch, as with an old map, and must be told so.

use self::keys::Keys;
use self::scans::Page;
use self::writes::{Effect, Value, Write};
use crate::checker::Violation;
use crate::checker::durability::Durability;
use crate::checker::intent::{Intent, Stored};
use crate::checker::raft_safety::RaftSafety;
use crate::checker::snapshots::{Seen, Snapshots};
use crate::checker::totals::Totals;
use crate::clock::{MS, SEC};
use crate::counter;
use crate::load::Load;
use bytes::Bytes;
use floe_checker::linearizability::{Action, Operation};
use floe_checker::random::Random;
use floe_core::op::{Op, Reply};
use floe_core::routing::routed_request::RoutingKey;
use floe_raft::Nanos;
use floe_shard::{Consistency, Descriptor, MemberChange, NodeId, Query, ShardId, Versioned};
use std::collections::BTreeMap;
use std::time::Duration;

mod keys;
mod scans;
mod strays;
mod writes;

/// A client's number.
pub type ClientId = u32;

/// Range version of the pre-split shards' descriptors.
const RANGE_EPOCH: u64 = 1;

/// How long after its deadline a request is surely dropped: what clocks drift and queues delay.
const SLACK_NS: Nanos = 500 * MS;

/// An operation under way.
#[derive(Clone, Debug)]
enum Doing {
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
    /// Asked of a shard that doesn't serve the key, or not by this epoch; a write has a command.
    Stray {
        command: Option<u64>,
    },
    Transfer,
    Members,
}

#[derive(Clone, Debug)]
struct Pending {
    called: Nanos,
    patience_ns: Nanos,
    shard: ShardId,
    doing: Doing,
}

#[derive(Debug, Default)]
struct Client {
    pending: Option<Pending>,
    /// What it last saw of each key; `None` = that it doesn't exist.
    seen: BTreeMap<u32, Option<Stored>>,
    /// The scan that it goes on with.
    scan: Option<Page>,
    /// What its scan has seen so far of the shard that it is in.
    scanned: Seen,
    /// A write whose outcome it doesn't know, and will try again.
    again: Option<Write>,
}

/// What a client sends.
#[derive(Debug)]
pub struct Call {
    /// The request.
    pub request: Op,
    /// How long the client waits for the answer.
    pub patience_ns: Nanos,
}

/// What operations came to, over all clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Counts {
    /// Begun, bursts left out.
    pub begun: u64,
    /// Begun in bursts.
    pub burst: u64,
    /// Reads answered.
    pub read: u64,
    /// Writes applied.
    pub written: u64,
    /// Conditions that failed.
    pub failed_conditions: u64,
    /// Refused.
    pub refused: u64,
    /// Of these, because whoever was asked had too much to do.
    pub busy: u64,
    /// Of these, because the disk was full.
    pub disk_full: u64,
    /// Writes and other changes without an outcome.
    pub unknown: u64,
    /// Of these, writes and changes of members by clients that had a second or more.
    pub unknown_in_time: u64,
    /// Pages of scans after which another is asked for.
    pub pages: u64,
    /// Changes of members that were carried out.
    pub changed_members: u64,
    /// Writes tried again after an unknown outcome.
    pub retried: u64,
    /// Requests to the wrong shard, or by a wrong epoch, that were refused for it.
    pub rerouted: u64,
}

/// All clients, the keys, and the history.
#[derive(Debug)]
pub struct Clients {
    random: Random,
    load: Load,
    clients: BTreeMap<ClientId, Client>,
    keys: Keys,
    /// Shards split, so routes grow old by themselves.
    pub(crate) meet_splits: bool,
    values: BTreeMap<u64, Value>,
    value_next: u64,
    /// Until when a write whose outcome isn't known may still be on its way to a log.
    pub open_until: Nanos,
    /// Per key, what was asked and answered.
    pub history: BTreeMap<u32, Vec<Operation>>,
    /// What every client learned about writes.
    pub durability: Durability,
    /// What scans saw.
    pub snapshots: Snapshots,
    /// What counters were seen to hold.
    pub totals: Totals,
    /// Sums.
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
            meet_splits: false,
            open_until: 0,
            history: BTreeMap::new(),
            durability: Durability::default(),
            snapshots: Snapshots::default(),
            totals: Totals::default(),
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

    /// A key, or a bound just before it.
    pub(crate) fn boundary_at(&mut self, key: u32) -> Bytes {
        self.keys.bound(&mut self.random, key)
    }

    /// The keys of a shard.
    pub(crate) fn keys_of_shard(&self, shard: &Descriptor) -> std::ops::Range<u32> {
        self.keys.within(shard, &shard.range)
    }

    /// From now on the clients route by these shards.
    pub(crate) fn remap(&mut self, shards: &[Descriptor]) {
        self.keys.remap(shards);
    }

    /// What the shard of a client's get or write is found by, and the checker's number for a write.
    pub(crate) fn routing_key_of(&self, client: ClientId) -> Option<(RoutingKey, u64)> {
        match &self.clients.get(&client)?.pending.as_ref()?.doing {
            Doing::Write { write, command, .. } => Some(match write.effects[..] {
                [Effect::Put(key)] if self.load.counts => (RoutingKey::Key(self.keys.name(key)), *command),
                _ => (RoutingKey::UpTo(write.shard.range.end.clone()), *command),
            }),
            Doing::Get { .. } => Some((RoutingKey::Inside, 0)),
            _ => None,
        }
    }

    /// The shard that had a key at first.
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

    /// Time until the next operation.
    pub fn think(&mut self) -> Nanos {
        self.random.skewed(self.load.think_ns)
    }

    /// The next operation of a client that waits for nothing.
    pub fn begin(&mut self, now: Nanos, client: ClientId) -> Call {
        let state = self.clients.entry(client).or_default();
        if let Some(page) = state.scan.take() {
            return self.go_on(now, client, page);
        }
        if let Some(write) = state.again.take() {
            self.counts.retried += 1;
            return self.send(now, client, write);
        }
        let key = self.random.below(u64::from(self.keys.len())) as u32;
        if self.random.percent(self.load.stale_percent) {
            return self.stale(now, client, key);
        }
        match self.random.below(100) {
            0 if !self.meet_splits => self.stray(now, client, key),
            0..24 => self.get(now, client, key),
            24..34 => self.read(now, client, key, Consistency::LinearizableLocal),
            34..38 => self.stale(now, client, key),
            38..40 => self.read(now, client, key, Consistency::ANY_AGE),
            40..44 if self.load.transacts => self.get(now, client, key),
            40..44 => self.scan(now, client, key),
            44..82 => self.write(now, client, key, false),
            _ => self.write(now, client, key, true),
        }
    }

    /// The only operation of a client that comes with many others: a write, as reads may pass the core by.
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

    /// Asks for another leader.
    pub fn transfer(&mut self, now: Nanos, client: ClientId, shard: ShardId, to: NodeId) -> Call {
        self.call(now, client, shard, Doing::Transfer, Op::TransferLeadership { shard, to })
    }

    /// Asks for other members.
    pub fn change_members(
        &mut self,
        now: Nanos,
        client: ClientId,
        shard: ShardId,
        changes: Vec<MemberChange>,
        force: bool,
    ) -> Call {
        let request = Op::ChangeMembers { shard, changes, force };
        self.call(now, client, shard, Doing::Members, request)
    }

    /// A read that may be a little stale.
    fn stale(&mut self, now: Nanos, client: ClientId, key: u32) -> Call {
        let max = Duration::from_millis(*self.random.pick(&[10, 80, 150, 400]));
        self.read(now, client, key, Consistency::Stale { max })
    }

    fn read(&mut self, now: Nanos, client: ClientId, key: u32, consistency: Consistency) -> Call {
        let (name, shard) = (self.keys.name(key), self.shard_of(key));
        let query = Query::Get { key: name };
        let route = self.keys.route(key);
        let request = Op::Read {
            shard: route.shard,
            range_epoch: route.epoch.range,
            query,
            consistency,
            is_keys_only: false,
        };
        self.call(now, client, shard, Doing::Get { key, consistency }, request)
    }

    fn call(&mut self, now: Nanos, client: ClientId, shard: ShardId, doing: Doing, request: Op) -> Call {
        let state = self.clients.entry(client).or_default();
        assert!(state.pending.is_none(), "client {client} waits for an answer already");
        let patience_ns = *self.random.pick(&[100 * MS, SEC, 3 * SEC]);
        state.pending = Some(Pending { called: now, patience_ns, shard, doing });
        self.counts.begun += 1;
        Call { request, patience_ns }
    }

    /// A client has its answer, or (`None`) lost whom it asked. Answers whether the operation was
    /// carried out, one way or the other.
    ///
    /// # Errors
    /// An answer that can't be right.
    pub fn end(
        &mut self,
        now: Nanos,
        client: ClientId,
        answer: Option<Reply>,
        history: &RaftSafety,
    ) -> Result<bool, Violation> {
        let state = self.clients.get_mut(&client).expect("only what was begun ends");
        let pending = state.pending.take().expect("an answer ends one operation");
        self.expected_refusal(&pending, &answer)?;
        let done = matches!(
            answer,
            Some(
                Reply::Written { .. }
                    | Reply::ConditionFailed { .. }
                    | Reply::Value(_)
                    | Reply::Rows { .. }
                    | Reply::Done
            )
        );
        match &pending.doing {
            Doing::Write { .. } => self.end_write(now, client, &pending, answer, history)?,
            Doing::Get { key, consistency } => {
                if let Some(Reply::Value(value)) = answer {
                    self.saw(now, client, &pending, *key, value.as_ref(), *consistency, history)?;
                    self.counts.read += 1;
                } else if done {
                    return Err(odd(&pending, &answer));
                }
            }
            Doing::Scan(page) => match answer {
                Some(Reply::Rows { rows, rest }) => {
                    self.end_page(now, client, pending.clone(), page, &rows, &rest, history)?;
                }
                answer if done => return Err(odd(&pending, &answer)),
                _ => self.scan_ended(client, pending.shard),
            },
            Doing::Stray { .. } if done => return Err(odd(&pending, &answer)),
            Doing::Stray { command } => self.end_stray(&pending, *command, &answer, history)?,
            Doing::Transfer => {}
            Doing::Members => self.counts.changed_members += u64::from(done),
        }
        Ok(done)
    }

    #[allow(clippy::too_many_arguments)]
    fn saw(
        &mut self,
        now: Nanos,
        client: ClientId,
        pending: &Pending,
        key: u32,
        value: Option<&Versioned>,
        consistency: Consistency,
        history: &RaftSafety,
    ) -> Result<Option<Stored>, Violation> {
        let stored = match value {
            Some(versioned) => Some(self.stored(pending.shard, key, versioned, history)?),
            None => None,
        };
        if consistency.is_linearizable() {
            self.clients.entry(client).or_default().seen.insert(key, stored);
        }
        if consistency != Consistency::ANY_AGE {
            let action = Action::Read(stored.map(|(value, _)| value));
            // What a stale read returns was current at some moment from so long before the call on.
            let called = match consistency {
                Consistency::Stale { max } => pending.called.saturating_sub(stale_ns(max)),
                Consistency::Linearizable | Consistency::LinearizableLocal => pending.called,
            };
            self.record(client, called, Some(now), key, action);
        }
        Ok(stored)
    }

    /// Which write a value came from: it must be committed, whole, and of this key and version.
    fn stored(
        &mut self,
        shard: ShardId,
        key: u32,
        versioned: &Versioned,
        history: &RaftSafety,
    ) -> Result<Stored, Violation> {
        let wrong = |why: String| Violation::new("read", format!("{shard}, key {key}: {why}"));
        let Some(number) = versioned.value.first_chunk().map(|first| u64::from_le_bytes(*first)) else {
            return Err(wrong(format!("a value of {} bytes", versioned.value.len())));
        };
        let Some(&Value { key: written_to, command, .. }) = self.values.get(&number) else {
            return Err(wrong(format!("a value {number} that nobody wrote")));
        };
        let version = versioned.version;
        let total = counter::total(&versioned.value).filter(|_| self.load.counts);
        let is_whole = total.is_some() || versioned.value == self.value_bytes(number);
        if written_to != key || !is_whole {
            return Err(wrong(format!("value {number} of key {written_to}, or damaged")));
        }
        if let Some(total) = total {
            self.totals.saw(key, version, total);
        }
        self.durability.must_be_committed(shard, version, command, history)?;
        Ok((number, version))
    }

    fn record(&mut self, client: ClientId, called: Nanos, answered: Option<Nanos>, key: u32, action: Action) {
        let operation = Operation { client, called, answered, action };
        self.history.entry(key).or_default().push(operation);
    }

    /// What a client last saw of a key, for the final comparison.
    pub fn last_seen(&self, client: ClientId, key: u32) -> Option<Option<Stored>> {
        self.clients.get(&client)?.seen.get(&key).copied()
    }
}

fn odd(pending: &Pending, answer: &Option<Reply>) -> Violation {
    Violation::new("answer", format!("{:?} was answered with {answer:?}", pending.doing))
}

/// How old what is read may be in true time, if by the nodes' clocks it is `max` old: each of them
/// drifts by up to 0.5 %, so two differ by 1 % at most; twice that is allowed.
fn stale_ns(max: Duration) -> Nanos {
    let ns = u64::try_from(max.as_nanos()).unwrap_or(Nanos::MAX);
    ns.saturating_add(ns / 50)
}
