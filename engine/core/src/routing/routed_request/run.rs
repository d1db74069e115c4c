//! The loop that carries out the decisions of a [`RoutedRequest`] through a [`Port`].

use super::{RoutedRequest, RoutingKey, readdress};
use crate::op::{Op, Outcome, Response};
use crate::routing::port::Port;
use crate::routing::routing_table::Position;
use floe_raft::Nanos;
use floe_shard::{Descriptor, Rejection};

impl dyn Port + '_ {
    /// Sends an op to the shard at `position`, and follows splits and merges until the deadline. `op_for` builds the
    /// op for each shard that is tried, so it may depend on the shard's range.
    pub async fn route(
        &self,
        position: Position,
        deadline: Nanos,
        mut op_for: impl FnMut(&Descriptor) -> Op,
    ) -> Response {
        let first = op_for(position.entry_in(&self.routing_table().map()).expect("the map covers every key"));
        let request = RoutedRequest::new(first, RoutingKey::Given(position), deadline);
        request.run_with(self, None, |op, shard| *op = op_for(shard)).await
    }
}

impl RoutedRequest {
    /// Runs the call to its end, and returns the response for its caller. `response` is that of the first copy, if the
    /// caller has sent it already.
    pub async fn run(self, port: &dyn Port, response: Option<Response>) -> Response {
        self.run_with(port, response, readdress).await
    }

    async fn run_with(
        mut self,
        port: &dyn Port,
        mut response: Option<Response>,
        mut address: impl FnMut(&mut Op, &Descriptor),
    ) -> Response {
        loop {
            if let Some(response) = response
                && let Err(last) = self.prepare_retry(port, response, &mut address).await
            {
                return self.finish(last);
            }
            response = Some(match self.leave_gap(port, &mut address).await {
                Ok(()) => {
                    let (request, deadline) = self.copy(|| port.now());
                    port.send(request, deadline).await
                }
                Err(failure) => failure,
            });
        }
    }

    /// Pauses, and routes the next copy. Fails if the call is over.
    async fn prepare_retry(
        &mut self,
        port: &dyn Port,
        response: Response,
        address: impl FnOnce(&mut Op, &Descriptor),
    ) -> Outcome<()> {
        if let Response::Rejected(Rejection::NoSuchShard { .. }) = response
            && let Some(position) = self.position()
        {
            // The shard may have been removed before the node started. Refresh the route in the background, so that a
            // later copy can use it.
            drop(port.look_up(position, 0, self.deadline));
        }
        let pause_ns = self.on_response(port.now(), response, port.routing_table())?;
        if pause_ns > 0 {
            port.sleep(pause_ns).await.outcome()?;
        }
        self.reroute_with(port.routing_table(), address)
    }

    /// Looks up the request's shard, if its keys are in a gap of the routing table.
    async fn leave_gap(
        &mut self,
        port: &dyn Port,
        address: impl FnOnce(&mut Op, &Descriptor),
    ) -> Outcome<()> {
        let Some(position) = self.position_in_gap() else { return Ok(()) };
        port.look_up(position.clone(), self.request.size(), self.deadline).await.outcome()?;
        // A node does not look anything up, so the gap may remain. The copy then goes to the keys' former shard, whose
        // rejection may name the new one.
        if position.entry_in(&port.routing_table().map()).is_some_and(|shard| shard.epoch.range > 0) {
            self.misrouted = Some(Rejection::NoSuchShard { shard: self.request.shard() }.into());
        }
        self.reroute_with(port.routing_table(), address)
    }
}
