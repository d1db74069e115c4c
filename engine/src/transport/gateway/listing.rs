//! Answers clients' lookups of members, ranges, leaders and replica status. The results are sent in pages
//! (`control/listing.rs`).

use super::{ClientContext, Gateway};
use crate::dispatch::RequestSink;
use crate::session::SessionError;
use floe_core::protocol::codec::NodeStatus;
use floe_core::protocol::control::listing::{LEADERS_MAX, Listing, Lookup, Members, PAGE_BYTES, Page};
use floe_shard::{Descriptor, KeyRange, ShardId};
use std::collections::VecDeque;
use std::sync::Arc;

/// The bytes that a shard takes in a frame in addition to its descriptor, for a pointer, a length and the leader.
const ENTRY_BYTES: usize = 16;

impl ClientContext {
    /// Handles a lookup. Anything that is slow or may block runs on a pool thread.
    pub(super) fn on_lookup(&self, lookup: Lookup) -> Result<(), SessionError> {
        self.session.begin_info_request()?;
        let gateway = Arc::clone(&self.gateway);
        let session = Arc::clone(&self.session);
        let queued = match lookup {
            Lookup::Members => {
                if !self.is_spare {
                    gateway.sessions.lock().subscribed.insert(session.number);
                }
                session.respond(Listing::Members(gateway.members()).encode());
                Ok(())
            }
            Lookup::Ranges { start, end, from } => self.gateway.helpers.run(move || {
                let within = KeyRange { start: start.into(), end: end.into() };
                session.respond(Listing::Ranges(gateway.ranges(&within, from)).encode());
            }),
            Lookup::Leaders(shards) if shards.len() > LEADERS_MAX => {
                return Err(SessionError::TooManyLeaders);
            }
            Lookup::Leaders(shards) => {
                self.gateway.helpers.run(move || session.respond(gateway.leaders(&shards).encode()))
            }
            Lookup::Status => {
                self.gateway.status_threads.run(move || session.respond(status_pages(gateway.status())))
            }
        };
        queued.map_err(SessionError::NoThread)
    }
}

impl Gateway {
    pub(super) fn members(&self) -> Members {
        let cluster_state = &self.shared.cluster_state;
        let registry = cluster_state.registry();
        Members {
            version: registry.as_ref().map_or(0, |registry| registry.version),
            nodes: cluster_state.members().into_iter().map(|(node, address)| (node.0, address)).collect(),
            replication: registry
                .as_ref()
                .map_or(&cluster_state.setup.policy, |registry| &registry.policy)
                .replication,
        }
    }

    /// Returns the node that leads a shard, or 0 if this node does not know.
    fn leader_of(&self, shard: ShardId) -> u64 {
        let core = self.metrics.get(usize::from(shard.core(self.shared.cores)));
        core.and_then(|core| *core.leaders.lock().get(&shard)?).map_or(0, |node| node.0)
    }

    /// Returns the shard's leader if this node has a replica of it, and otherwise the node to which its requests
    /// are forwarded. Returns 0 if that is unknown.
    fn best_node_for(&self, shard: ShardId) -> u64 {
        let Some(core) = self.metrics.get(usize::from(shard.core(self.shared.cores))) else { return 0 };
        let leader = core.leaders.lock().get(&shard).copied();
        leader.unwrap_or_else(|| core.forwards_to.lock().get(&shard).copied()).map_or(0, |node| node.0)
    }

    /// Encodes shards, each with its leader, until the page's `room` is used up.
    fn fill<'a>(
        &self,
        room: &mut usize,
        mut shards: impl Iterator<Item = &'a Descriptor>,
    ) -> Vec<(Vec<u8>, u64)> {
        let mut taken = Vec::new();
        while *room > 0
            && let Some(shard) = shards.next()
        {
            let encoded = shard.encode().to_vec();
            *room = room.saturating_sub(encoded.len() + ENTRY_BYTES);
            taken.push((encoded, self.leader_of(shard.shard)));
        }
        taken
    }

    /// Builds the response to [`Lookup::Ranges`].
    fn ranges(&self, within: &KeyRange, from: Option<Vec<u8>>) -> Page {
        let map = self.routing_table().map();
        let mut room = PAGE_BYTES;
        let first = from.map_or_else(|| map.last_below(&within.end), |key| map.locate(&key));
        let Some(first) = first else { return Page::default() };
        // Fill the page upwards from the first shard, and use any remaining room for the shards below it.
        let above = KeyRange { start: first.range.start.clone(), end: within.end.clone() };
        let mut shards = VecDeque::from(self.fill(&mut room, map.covering(&above)));
        let next_below = |shard: &&Descriptor| {
            (shard.range.start > within.start).then(|| map.last_below(&shard.range.start)).flatten()
        };
        let below = self.fill(&mut room, std::iter::successors(Some(first), next_below).skip(1));
        for shard in below {
            shards.push_front(shard);
        }
        Page { shards: shards.into() }
    }

    /// Builds the response to [`Lookup::Leaders`].
    fn leaders(&self, shards: &[(u64, u64)]) -> Listing {
        let map = self.routing_table().map();
        let mut room = PAGE_BYTES;
        let newer = |&(shard, epoch): &(u64, u64)| {
            map.get(ShardId(shard))
                .or_else(|| map.successor(ShardId(shard)))
                .filter(|descriptor| descriptor.epoch.range > epoch)
        };
        Listing::Leaders {
            leaders: shards.iter().map(|&(shard, _)| (shard, self.best_node_for(ShardId(shard)))).collect(),
            split: Page { shards: self.fill(&mut room, shards.iter().filter_map(newer)) },
        }
    }
}

/// Builds the response to [`Lookup::Status`], with one frame per page.
fn status_pages(mut status: NodeStatus) -> Option<Vec<u8>> {
    let mut replicas = std::mem::take(&mut status.shards).into_iter();
    let mut frames = Vec::new();
    loop {
        let mut page = status.clone();
        let mut bytes = 0;
        while bytes < PAGE_BYTES
            && let Some(replica) = replicas.next()
        {
            bytes += size_of_val(&replica)
                + replica.fault.len()
                + 8 * (replica.voters.len() + replica.others.len());
            page.shards.push(replica);
        }
        let is_last = replicas.len() == 0;
        frames.extend(Listing::Status { page, is_last }.encode()?);
        if is_last {
            return Some(frames);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::frames::{Frame, FrameReader};
    use floe_core::protocol::codec::ReplicaStatus;
    use floe_core::protocol::control::ControlMessage;

    fn frames_in(mut bytes: &[u8]) -> Vec<Frame> {
        let mut reader = FrameReader::default();
        let mut buffer = vec![0; 1 << 20];
        let mut frames = Vec::new();
        while reader.read(&mut bytes, &mut buffer, &mut frames).is_ok() {}
        frames
    }

    #[test]
    fn oversized_status_is_paged() {
        let replica = |shard| ReplicaStatus {
            shard,
            fault: "x".repeat(120),
            voters: vec![1, 2, 3],
            ..Default::default()
        };
        let status =
            NodeStatus { node: 7, shards: (1..=100_000).map(replica).collect(), ..Default::default() };
        let mut replicas = Vec::new();
        for frame in frames_in(&status_pages(status.clone()).unwrap()) {
            let Frame::Control(message, bytes) = frame else { panic!("no control frame") };
            assert!(bytes < 2 * PAGE_BYTES, "{bytes}");
            let ControlMessage::Listing(Listing::Status { page, is_last }) = *message else {
                panic!("no page of a status")
            };
            replicas.extend(page.shards);
            assert_eq!((page.node, is_last), (7, replicas.len() == 100_000));
        }
        assert!(replicas == status.shards);
    }
}
