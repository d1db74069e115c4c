//! The clients of a run. [`Workload`] owns the plain clients, which also carry the probes and the operator's calls.
//!
//! | module | purpose |
//! |---|---|
//! | `client`, `calls` | plain operations, their history, and how they reach a node |
//! | `routed_requests` | routing across splits, and exactly-once writes |
//! | `transactions` | transactions, cross-shard snapshots, watches and expiry |

pub(crate) mod calls;
pub mod client;
pub(crate) mod routed_requests;
pub(crate) mod transactions;

use crate::inspection::step_checks::ReplicaCheckers;
use crate::run::FAULTS_MIN;
use crate::workload::client::{Call, ClientId, Clients};
use crate::workload::routed_requests::RoutedRequests;
use crate::world::World;
use crate::world::clock::MS;
use crate::world::event::Event;
use floe_core::op::Response;
use floe_raft::Nanos;
use floe_shard::{MemberChange, NodeId, Seat, ShardId};
use std::collections::{BTreeMap, BTreeSet};

/// The first id of burst clients, which arrive many at once and send a single operation each.
pub const FIRST_BURST_CLIENT: ClientId = 1 << 19;
/// The first id of probes, the clients that the simulator uses for its own checks.
pub const FIRST_PROBE_CLIENT: ClientId = 1 << 20;
/// The first id of the probes that ask for leadership transfers and membership changes.
pub const FIRST_OPERATOR_CLIENT: ClientId = 1 << 21;

/// When pacing the load, this many faults that were drawn but did not strike count as one that struck.
const SKIPPED_FAULTS_PER_STRIKE: u64 = 10;

/// Whether clients begin operations on their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Each client begins a new operation after its previous one.
    Load,
    /// Clients begin no new operations.
    None,
}

/// The plain clients, and their calls in flight.
pub struct Workload {
    /// The clients and their history.
    pub clients: Clients,
    pub(crate) traffic: Traffic,
    /// How many client ids have been given to the operator's requests, such as leadership transfers and membership
    /// changes.
    operators: ClientId,
    /// Whether the last call of each probe or operator client was executed.
    probes: BTreeMap<ClientId, bool>,
    /// The voters whose removal or demotion was requested, and may still take effect.
    leaving_voters: BTreeSet<(ShardId, NodeId)>,
    routed_requests: RoutedRequests,
}

impl Workload {
    /// Creates the plan's clients, which begin no operations yet.
    pub(crate) fn new(world: &mut World) -> Self {
        let plan = &world.plan;
        let mut clients = Clients::new(world.random.fork(), plan.load.clone(), &world.shards);
        clients.shards_may_split = plan.splits;
        clients.durability.reached = plan.load.has_transactions.then(Default::default);
        clients.durability.has_merges = plan.merges;
        Self {
            clients,
            traffic: Traffic::None,
            operators: 0,
            probes: BTreeMap::new(),
            leaving_voters: BTreeSet::new(),
            routed_requests: RoutedRequests::default(),
        }
    }

    /// Forgets the outcomes of all probes, so that they can be sent again.
    pub(crate) fn clear_outcomes(&mut self) {
        self.probes.clear();
    }

    pub(crate) fn begin_next_call(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        client: ClientId,
    ) {
        if self.traffic == Traffic::None || world.disaster_phase.has_begun || self.clients.is_waiting(client)
        {
            return;
        }
        if self.is_ahead_of_faults(world) {
            return world.queue.after(5 * MS, Event::Client(client));
        }
        let up: Vec<usize> =
            (0..world.nodes.len()).filter(|node| world.nodes[*node].process.is_some()).collect();
        if up.is_empty() {
            return world.queue.after(10 * MS, Event::Client(client));
        }
        let node = *world.random.pick(&up);
        let call = self.clients.begin(world.queue.now(), client);
        self.send_call(world, checkers, client, node, call);
    }

    /// Whether the clients should wait for more faults.
    ///
    /// The load is spread over the minimum number of faults, so that each fault meets some of it. Faults that were
    /// drawn but did not strike count a little too, because some kinds need load in order to strike.
    fn is_ahead_of_faults(&self, world: &World) -> bool {
        let faults = world.faults_total.max(world.faults_drawn / SKIPPED_FAULTS_PER_STRIKE);
        let operations_allowed = world.plan.load.operations * (faults + 1) / FAULTS_MIN;
        world.faults_enabled
            && !world.plan.faults.is_empty()
            && self.clients.counts.begun >= operations_allowed
    }

    /// Sends a call that a client has begun to a node.
    pub(crate) fn submit(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        client: ClientId,
        node: usize,
        call: Call,
    ) {
        self.send_call(world, checkers, client, node, call);
    }

    /// Completes a client's operation, checks the response, and schedules the client's next operation.
    fn complete_client_call(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        client: ClientId,
        answer: Option<Response>,
    ) {
        let now = world.queue.now();
        match self.clients.end(now, client, answer, &checkers.safety) {
            // These clients were checked before the disaster began, and their checkers cannot follow a recovery.
            Err(_) if world.disaster_phase.has_begun => {}
            Err(violation) => world.record_violation(violation),
            Ok(done) if client < FIRST_BURST_CLIENT => {
                // A client whose operation was not executed backs off a little.
                let back_off = if done { 0 } else { world.random.below(4 * world.plan.load.think_ns) };
                let after = self.clients.think() + back_off;
                world.queue.after(after, Event::Client(client));
            }
            Ok(_) if client < FIRST_PROBE_CLIENT => {}
            Ok(done) => {
                self.probes.insert(client, done);
            }
        }
    }

    /// Returns whether a probe has succeeded. If it has not, and has no call in flight, sends the call to a random
    /// node.
    pub(crate) fn probe(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        client: ClientId,
        call: impl FnOnce(&mut Clients, Nanos, ClientId) -> Call,
    ) -> bool {
        if self.probes.get(&client) == Some(&true) {
            return true;
        }
        if self.clients.is_waiting(client) {
            return false;
        }
        let serves = |node: &usize| {
            let node = &world.nodes[*node];
            node.is_started() && !world.is_rejected(node.id)
        };
        let up: Vec<usize> = (0..world.nodes.len()).filter(serves).collect();
        if !up.is_empty() {
            let node = *world.random.pick(&up);
            let now = world.now();
            let call = call(&mut self.clients, now, client);
            self.send_call(world, checkers, client, node, call);
        }
        false
    }

    /// Returns whether a probe's last completed call was executed, or `None` if it has no result yet.
    pub(crate) fn outcome(&self, client: ClientId) -> Option<bool> {
        self.probes.get(&client).copied()
    }

    /// Allocates a new client id for one of the operator's requests.
    pub(crate) fn next_operator_client(&mut self) -> ClientId {
        self.operators += 1;
        FIRST_OPERATOR_CLIENT + self.operators
    }

    /// Whether any of the operator's requests, such as a transfer or a membership change, is still in flight.
    pub(crate) fn has_operator_requests_in_flight(&self) -> bool {
        self.clients.waiting().any(|(client, _)| client >= FIRST_OPERATOR_CLIENT)
    }

    /// Asks a node to transfer a shard's leadership to a random member.
    pub(crate) fn transfer_leadership(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        node: usize,
        shard: ShardId,
    ) {
        let members = world.descriptor(shard).replicas;
        let to = world.random.pick(&members).node;
        self.transfer_leadership_to(world, checkers, node, shard, to);
    }

    pub(crate) fn transfer_leadership_to(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        node: usize,
        shard: ShardId,
        to: NodeId,
    ) {
        let client = self.next_operator_client();
        let call = self.clients.transfer(world.queue.now(), client, shard, to);
        self.send_call(world, checkers, client, node, call);
    }

    /// Sends a membership change to a node, as a client would. Returns the client id of the request.
    pub(crate) fn request_membership_change(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        node: usize,
        shard: ShardId,
        changes: Vec<MemberChange>,
        force: bool,
    ) -> ClientId {
        let client = self.next_operator_client();
        let now = world.now();
        world.trace.record(now, &[25, shard.0, changes.len() as u64], || {
            format!("ask node {} for members of {shard}: {changes:?}, force {force}", node + 1)
        });
        let leaving = changes.iter().filter(|change| change.to != Seat::Voter);
        self.leaving_voters.extend(leaving.map(|change| (shard, change.node)));
        let call = self.clients.change_members(now, client, shard, changes, force);
        self.send_call(world, checkers, client, node, call);
        client
    }

    /// Whether the removal or demotion of this voter was requested, and may still take effect.
    pub(crate) fn is_leaving_voter(&self, shard: ShardId, node: NodeId) -> bool {
        self.leaving_voters.contains(&(shard, node))
    }

    /// Forgets the removals and demotions in this shard that have taken effect.
    pub(crate) fn retain_leaving_voters(&mut self, shard: ShardId, is_voter: impl Fn(NodeId) -> bool) {
        self.leaving_voters.retain(|&(of, node)| of != shard || is_voter(node));
    }
}
