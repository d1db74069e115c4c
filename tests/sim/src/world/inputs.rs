//! Delivers frames, requests and other inputs to the cores, and schedules their steps.

use crate::operator::elastic::OPERATOR;
use crate::workload::client::{Call, ClientId};
use crate::world::clock::{MS, SEC, US};
use crate::world::event::Event;
use crate::world::network::{Delivery, receive};
use crate::world::node::Node;
use crate::world::{World, index};
use floe_core::op::{Op, Response};
use floe_core::placement::{Change, MetaRequest};
use floe_core::protocol::codec::{Batch, encode_batch};
use floe_core::seam::Input;
use floe_core::tuning::CoreTuning;
use floe_shard::{CoreAddr, MultiRaft, Rejection, RequestId, ShardId};
use std::sync::Arc;

impl World {
    /// Delivers an input to a core, if that incarnation of its node is still running.
    pub fn input(&mut self, node: usize, incarnation: u64, core: u16, input: Input) {
        let Some(process) = self.nodes[node].process_of(incarnation) else { return };
        let Some(state) = process.cores.get_mut(usize::from(core)) else { return };
        state.inbox.push(input);
        self.wake(node, core);
    }

    /// Schedules a step of a core, unless one is scheduled already.
    pub(crate) fn wake(&mut self, node: usize, core: u16) {
        let now = self.queue.now();
        let Node { incarnation, paused_until, ref mut process, .. } = self.nodes[node];
        let Some(process) = process else { return };
        let state = &mut process.cores[usize::from(core)];
        if !std::mem::replace(&mut state.is_scheduled, true) {
            let soon = now + self.random.skewed(5 * US);
            self.queue
                .at(soon.max(state.free_at).max(paused_until), Event::StepCore(node, incarnation, core));
        }
    }

    /// Moves the network's scheduled events into the queue, and its deliveries into the cores' inboxes.
    pub(crate) fn pump_network(&mut self) {
        for (at, event) in std::mem::take(&mut self.network.scheduled) {
            self.queue.at(at, Event::Net(event));
        }
        for delivery in std::mem::take(&mut self.network.deliveries) {
            let (to, input) = match delivery {
                Delivery::Up { to, peer, cores } => (to, Input::PeerUp { peer, cores }),
                Delivery::Down { to, peer } => (to, Input::PeerDown { peer }),
                Delivery::Frame { to, from, body: (kind, body) } => (to, Input::of_frame(from, kind, body)),
            };
            let node = index(to.node);
            let incarnation = self.nodes[node].incarnation;
            self.input(node, incarnation, to.core, input);
        }
    }

    /// Puts a client's request into the inbox of the core that owns the shard.
    pub(crate) fn send_to_core(&mut self, client: ClientId, node: usize, call: Call) {
        let Call { request, timeout_ns } = call;
        let now = self.queue.now();
        let Node { incarnation, clock, ref mut process, .. } = self.nodes[node];
        let Some(process) = process else {
            let rejection = Rejection::Unavailable { reason: "nobody is there".to_owned() };
            return self.queue.after(MS, Event::Response(client, Some(Response::Rejected(rejection))));
        };
        let core = request.shard().core(process.cores.len() as u16);
        let state = &mut process.cores[usize::from(core)];
        let id = RequestId(state.request_next);
        state.request_next += 1;
        state.clients.insert(id, (client, request.class()));
        let deadline = clock.local(now) + timeout_ns;
        self.input(node, incarnation, core, Input::Request { id, deadline, park_until: deadline, request });
    }

    pub(crate) fn send_to_placement_driver(&mut self, client: ClientId, meta_request: MetaRequest) {
        let nodes: Vec<_> = (0..self.nodes.len()).filter(|&node| !self.nodes[node].is_retired).collect();
        let now = self.now();
        let node = *self.random.pick(&nodes);
        self.trace.record(now, &[27, node as u64], || format!("ask node {} for {meta_request:?}", node + 1));
        self.send_to_core(client, node, Call { request: Op::Meta(meta_request.into()), timeout_ns: SEC });
    }

    /// Asks once for shard boundaries at these keys, and ignores the outcome. The request has no effect if the registry
    /// changes before it arrives.
    pub(crate) fn request_splits_at(&mut self, keys: Vec<Vec<u8>>) {
        let copies = self.nodes.iter().filter_map(|node| node.cluster_state()?.registry());
        let version = copies.map(|copy| copy.version).max();
        self.send_to_placement_driver(OPERATOR, MetaRequest::SplitAt(version, keys));
    }

    /// Sends a change to the placement driver once, and ignores the outcome.
    pub fn request_change(&mut self, change: Change) {
        self.send_to_placement_driver(OPERATOR, MetaRequest::Change(change));
    }

    /// Delivers forged messages to the core of `node` that owns the shard, as if its counterpart on `peer` had sent
    /// them.
    pub fn forge(&mut self, node: usize, peer: usize, shard: ShardId, batch: &Batch) {
        let addr = |node: &Node| {
            let cores = node.process.as_ref().map_or(1, |process| process.cores.len() as u16);
            CoreAddr { node: node.id, core: shard.core(cores) }
        };
        let to = addr(&self.nodes[node]);
        let from = addr(&self.nodes[peer]);
        let frame = encode_batch(batch);
        let incarnation = self.nodes[node].incarnation;
        self.input(node, incarnation, to.core, Input::Frame { from, body: receive(&frame) });
    }

    /// Gives a running node the plan's settings, with a change.
    pub fn tune(&mut self, node: usize, change: impl FnOnce(&mut CoreTuning)) {
        let Some(process) = &self.nodes[node].process else { return };
        let mut tuning = self.plan.tuning(self.plan.shard.clone());
        tuning.shard.cores = process.cores.len() as u16;
        change(&mut tuning);
        let tuning = Arc::new(tuning);
        for core in 0..tuning.shard.cores {
            self.input(node, self.nodes[node].incarnation, core, Input::Tune(tuning.clone()));
        }
        self.rare_events.tunings += 1;
    }

    /// Applies `change` to each running core of a node, and wakes those that have work afterwards.
    pub(crate) fn for_each_multi_raft(&mut self, node: usize, change: impl Fn(&mut MultiRaft)) {
        let mut woken = Vec::new();
        let cores = self.nodes[node].process.iter_mut().flat_map(|process| &mut process.cores);
        for (core, state) in (0..).zip(cores) {
            let Some(multi) = state.worker.multi_mut() else { continue };
            change(multi);
            woken.extend(multi.has_work().then_some(core));
        }
        for core in woken {
            self.wake(node, core);
        }
    }
}
