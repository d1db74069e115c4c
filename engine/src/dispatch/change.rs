//! Sends an administrative request, such as a registry change or a split, in a way that makes delayed duplicates
//! harmless.
//!
//! A request can sit in a frozen node's socket while its retry succeeds elsewhere. If the node later wakes up, the
//! old copy could undo a newer change. To prevent this, the request works like a compare-and-swap: the sender first
//! obtains the registry's version, and then requests the change conditionally on that version. Only the sender
//! retries with a newer version, and only until its deadline.

use crate::dispatch::RequestSink;
use floe_core::op::{Op, Response};
use floe_core::placement::{MetaRequest, MetaResponse};
use floe_core::protocol::control::MetaResult;
use floe_core::routing::routing_table::RoutingTable;
use floe_core::routing::slot::Slot;
use floe_raft::Nanos;
use floe_shard::Rejection;
use std::sync::Arc;

/// Sends `request`, which initially has no version, and all follow-up requests. `slot` receives the final response.
pub(crate) fn ask(sink: &Arc<impl RequestSink>, request: MetaRequest, deadline: Nanos, slot: Arc<Slot>) {
    let sent_request = request.clone();
    // Weak to avoid a reference cycle, because a sink holds the slots of its requests.
    let weak = Arc::downgrade(sink);
    let on_response = Slot::calling(Box::new(move |response: Response| {
        let sink = weak.upgrade();
        let result = response.clone().into_meta();
        match (next(sent_request, &result, sink.as_ref().map(|sink| sink.routing_table())), sink) {
            (None, _) => slot.answer(response),
            (Some(next), Some(sink)) => ask(&sink, next, deadline, slot),
            (Some(_), None) => slot
                .answer(Response::Rejected(Rejection::Unavailable { reason: "the client is gone".into() })),
        }
    }));
    sink.ask(Op::Meta(request.into()), deadline, on_response);
}

/// Returns the follow-up request for this response, or `None` if the response is final. Also adds the shards that
/// result from a split or merge to the routing table.
fn next(
    sent_request: MetaRequest,
    response: &MetaResult,
    routing_table: Option<&RoutingTable>,
) -> Option<MetaRequest> {
    use MetaRequest::{ChangeAt, SplitAt};
    match (sent_request, response) {
        (ChangeAt(_, change), Ok(MetaResponse::Version(version))) => Some(ChangeAt(Some(*version), change)),
        (MetaRequest::SetTtl(_, span, ttl), Ok(MetaResponse::Version(version))) => {
            Some(MetaRequest::SetTtl(Some(*version), span, ttl))
        }
        (SplitAt(_, keys), Ok(MetaResponse::Version(version))) => Some(SplitAt(Some(*version), keys)),
        (SplitAt(_, keys), Ok(MetaResponse::Ranges(done, shards))) => {
            if let Some(routing_table) = routing_table {
                routing_table.learn_encoded(shards);
            }
            // The response covers the first `done` keys, or all of them if that is 0.
            if *done == 0 {
                return None;
            }
            let remaining = keys.get(*done as usize..)?;
            Some(SplitAt(None, remaining.to_vec()))
        }
        (MetaRequest::Merge(_, key), Ok(MetaResponse::Shard(shard))) => {
            Some(MetaRequest::Merge(Some(*shard), key))
        }
        (MetaRequest::Merge(..), Ok(MetaResponse::Ranges(_, merged))) => {
            routing_table?.learn_encoded(merged);
            None
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::{NodeId, pre_split};

    fn keys(bytes: &[u8]) -> Vec<Vec<u8>> {
        bytes.iter().map(|&byte| vec![byte]).collect()
    }

    #[test]
    fn paged_split_replies_fill_the_routing_table() {
        let routing_table = RoutingTable::blank();
        let shards = pre_split(&[NodeId(1)], 4, 1);
        let page = |done, range: std::ops::Range<usize>| {
            Ok(MetaResponse::Ranges(
                done,
                shards[range].iter().map(|shard| shard.encode().to_vec()).collect(),
            ))
        };
        let rest =
            next(MetaRequest::SplitAt(Some(7), keys(b"\x40\x80\xC0")), &page(1, 0..2), Some(&routing_table));
        assert_eq!(
            (&rest, routing_table.has_gaps()),
            (&Some(MetaRequest::SplitAt(None, keys(b"\x80\xC0"))), true)
        );
        assert_eq!(
            (next(rest.unwrap(), &page(0, 1..4), Some(&routing_table)), routing_table.has_gaps()),
            (None, false)
        );
    }
}
