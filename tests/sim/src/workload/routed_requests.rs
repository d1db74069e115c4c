//! Routing and retries for runs in which shards split.
//!
//! In such runs, gets and writes go through `RoutedRequest`, the production code that looks up a key's shard in the
//! node's routing table and retries after a split. Most writes are exactly-once, so they are also retried when
//! their outcome is unknown. Each attempt is called a *copy* of the request. To exercise the shards' session
//! tables, client sessions are replaced often, and some of them have clocks that run ahead.

use crate::cluster::Cluster;
use crate::inspection::step_checks::ReplicaCheckers;
use crate::workload::Workload;
use crate::workload::calls::send_copy;
use crate::workload::client::{Call, ClientId};
use crate::workload::transactions::TRANSACTION_CLIENTS;
use crate::world::World;
use crate::world::clock::{MS, SEC};
use crate::world::event::Event;
use floe_core::op::{Op, Response};
use floe_core::routing::once::ClientSession;
use floe_core::routing::routed_request::RoutedRequest;
use floe_core::views::read_cell::ReadCells;
use floe_shard::{CommandHead, UnknownReason};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of client sessions that the clients share.
const SESSIONS: u32 = 3;

#[derive(Default)]
pub(crate) struct RoutedRequests {
    in_flight: BTreeMap<ClientId, InFlightRequest>,
    /// The client sessions, each with how far its clock is ahead.
    sessions: BTreeMap<u32, (Arc<ClientSession>, u64)>,
}

struct InFlightRequest {
    routed_request: RoutedRequest,
    node: usize,
    /// The routing table of the process that was asked last.
    cells: Arc<ReadCells>,
    /// The durability checker's id for the write.
    command: u64,
    /// Whether the write is a counter addition whose caller wants the new total.
    wants_reply: bool,
}

impl Workload {
    /// Sends a call to a node, as a routed request if shards split.
    pub(crate) fn send_call(
        &mut self,
        world: &mut World,
        checkers: &ReplicaCheckers,
        client: ClientId,
        node: usize,
        mut call: Call,
    ) {
        // Other runs, other kinds of calls, and calls to a node that is down are sent once, without routing.
        let process = if world.plan.splits { world.nodes[node].process.as_ref() } else { None };
        let Some(process) = process else { return send_copy(world, client, node, call) };
        let Some((routing_key, command)) = self.clients.routing_key_of(client) else {
            return send_copy(world, client, node, call);
        };
        let cells = process.cells.clone();

        let mut once = None;
        let mut wants_reply = false;
        if let Op::Write { command, .. } = &mut call.request
            && !world.plan.load.has_transactions
            && world.random.percent(70)
        {
            // Replies to counter additions are long, so they quickly fill their shard's session table.
            let (head, payload) = CommandHead::split(command).expect("clients send commands");
            wants_reply = world.plan.load.uses_counters;
            *command = CommandHead { wants_reply, ..head }.join(payload);
            let fresh = (
                ClientSession::new(world.random.next_u64().into()),
                *world.random.pick(&[0, 0, 0, 100 * MS, 5 * SEC]),
            );
            let handle = self.routed_requests.sessions.entry(client % SESSIONS).or_insert(fresh.clone());
            if world.random.percent(30) {
                *handle = fresh;
            }
            once = handle.0.open(world.queue.now() + handle.1);
        }

        let mut routed_request = RoutedRequest::new(call.request, routing_key, world.now() + call.timeout_ns);
        if let Some(write) = once {
            routed_request.make_exactly_once(write);
        }
        self.routed_requests
            .in_flight
            .insert(client, InFlightRequest { routed_request, node, cells, command, wants_reply });
        self.route(world, checkers, client);
    }

    /// Routes a request again, and sends its next copy.
    pub(crate) fn route(&mut self, world: &mut World, checkers: &ReplicaCheckers, client: ClientId) {
        let now = world.now();
        let InFlightRequest { routed_request, node, cells, command, .. } =
            self.routed_requests.in_flight.get_mut(&client).expect("the request is in flight");
        if let Some(process) = &world.nodes[*node].process {
            *cells = process.cells.clone();
        }
        if let Err(answer) = routed_request.reroute(&cells.routing_table) {
            self.routed_requests.in_flight.remove(&client);
            return self.complete_client_call(world, checkers, client, Some(answer));
        }
        let (request, deadline) = routed_request.copy(|| now);
        let node = *node;
        // A copy may carry another range epoch or a session stamp. The checker identifies commands by their bytes,
        // so it must be told about each copy.
        if let Op::Write { command: copy, .. } = &request {
            self.clients.durability.on_copy_sent(*command, copy);
        }
        send_copy(world, client, node, Call { request, timeout_ns: deadline.saturating_sub(now) });
    }
}

impl Cluster {
    /// Handles the response to one copy of a request. `None` means that the node has died.
    pub(crate) fn on_copy_response(&mut self, client: ClientId, answer: Option<Response>) {
        if TRANSACTION_CLIENTS.contains(&client) {
            return self.on_transaction_response(client, answer);
        }
        let Some(mut in_flight) = self.workload.routed_requests.in_flight.remove(&client) else {
            return self.workload.complete_client_call(&mut self.world, &self.checkers, client, answer);
        };
        // A remote client can lose its connection even after the request has been executed.
        let is_disconnected = answer.is_some() && self.world.faults_enabled && self.world.random.percent(3);
        let answer = match answer {
            Some(answer) if !is_disconnected => answer,
            _ => Response::Unknown(UnknownReason::Disconnected),
        };
        let is_in_doubt = matches!(answer, Response::Unknown(_));
        match in_flight.routed_request.on_response(self.now(), answer, &in_flight.cells.routing_table) {
            Ok(pause) => {
                let late = if is_in_doubt { *self.world.random.pick(&[0, 0, 20 * MS, 400 * MS]) } else { 0 };
                if is_in_doubt || self.world.nodes[in_flight.node].process.is_none() {
                    in_flight.node = self.world.random.index(self.world.nodes.len());
                }
                self.world.rare_events.resent_writes += u64::from(is_in_doubt);
                self.workload.routed_requests.in_flight.insert(client, in_flight);
                self.world.queue.after(pause + late, Event::RoutedRequest(client));
            }
            Err(answer) if in_flight.wants_reply => {
                match self.workload.clients.check_sum_reply(client, answer, &self.checkers.safety) {
                    Ok(answer) => self.workload.complete_client_call(
                        &mut self.world,
                        &self.checkers,
                        client,
                        Some(answer),
                    ),
                    Err(violation) => self.world.record_violation(violation),
                }
            }
            Err(answer) => {
                self.workload.complete_client_call(&mut self.world, &self.checkers, client, Some(answer))
            }
        }
    }
}
