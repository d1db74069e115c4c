//! Delivers a client's call to a node, in the same ways as the engine's embedded client. A read that a published
//! view can serve bypasses the core. Every other request goes into a core's inbox.

use crate::cluster::Cluster;
use crate::workload::client::{Call, ClientId};
use crate::world::World;
use crate::world::clock::{MS, US};
use crate::world::event::Event;
use crate::world::node::Node;
use floe_core::op::Op;
use floe_core::views::read_cell::Open;
use std::sync::Arc;

impl Cluster {
    /// Finishes a read from a view that was loaded earlier. Falls back to the core if the view cannot serve it by
    /// now.
    pub(crate) fn read_from_view(
        &mut self,
        node: usize,
        incarnation: u64,
        client: ClientId,
        (view, call): (Arc<Open>, Call),
    ) {
        let now = self.world.queue.now();
        if self.world.nodes[node].process_of(incarnation).is_none() {
            return self.on_copy_response(client, None);
        }
        let local = self.world.nodes[node].clock.local(now);
        let answer = match &call.request {
            Op::Read { range_epoch, query, consistency, .. } => {
                view.read(*range_epoch, query, *consistency, local)
            }
            _ => None,
        };
        match answer {
            Some(answer) => {
                let process = self.world.nodes[node].process.as_ref().expect("it was there right above");
                let answer = process.cells.views.hold_rest(local, None, answer);
                self.world.rare_events.view_reads += 1;
                self.on_copy_response(client, Some(answer));
            }
            None => self.world.send_to_core(client, node, call),
        }
    }
}

/// Sends one attempt of a call to a node.
///
/// The client serves a read from a published view if it can, and otherwise asks the core. Its thread may be
/// descheduled between loading the view and checking the clock, so a random pause separates these two steps.
pub(crate) fn send_copy(world: &mut World, client: ClientId, node: usize, call: Call) {
    let Node { incarnation, clock, ref process, .. } = world.nodes[node];
    if let (Some(_), Some(process)) = (call.request.view(), process)
        && let Some(answer) = process.cells.read(&call.request, || clock.local(world.queue.now()))
    {
        return world.queue.after(0, Event::Response(client, Some(answer)));
    }
    let view = match &call.request {
        // A page of a view that another node holds must be read by that node.
        Op::Read { shard, consistency, .. } if call.request.view().is_none() => {
            process.as_ref().and_then(|process| process.cells.load(*shard, *consistency))
        }
        _ => None,
    };
    match view {
        Some(view) => {
            let pause = *world.random.pick(&[0, 0, 0, US, 10 * MS, 400 * MS]);
            let pause = world.random.below(pause + 1);
            let read = Event::ReadFromView(node, incarnation, client, Box::new((view, call)));
            world.queue.after(pause, read);
        }
        None => world.send_to_core(client, node, call),
    }
}
