//! Messages from a faulty peer, which no correct node would send.

use crate::cluster::{Cluster, addr};
use crate::{S1, fill, one_shard, others, small_logs};
use bytes::Bytes;
use floe_raft::{Body, Entry, EntryKind, LeaderStamp, Mark, Message, Nonsense};
use floe_shard::testing::Turns;
use floe_shard::*;

/// Delivers a message from `peer` to `node`, and returns the resulting output.
fn deliver(cluster: &mut Cluster, node: usize, peer: usize, message: PeerMessage) -> Turns {
    let multi = &mut cluster.nodes[node].multi;
    multi.receive(
        cluster.now,
        addr(peer),
        &mut PeerBatch { messages: vec![message], ..PeerBatch::default() },
    );
    let mut out = Turns::default();
    out.run(multi, cluster.now);
    out
}

/// Returns the offsets of the snapshot chunks that the output requests.
fn pulls(out: &Turns) -> Vec<u64> {
    let messages = out.sends.values().flat_map(|batch| &batch.messages);
    let offset = |message: &PeerMessage| match message {
        PeerMessage::SnapshotPull { offset, .. } => Some(*offset),
        _ => None,
    };
    messages.filter_map(offset).collect()
}

/// A follower requests the first chunks of a snapshot, and receives one with the wrong offset or length. It must abort
/// the transfer, and request nothing more when the correct chunk follows.
#[test]
fn unrequested_snapshot_chunk_aborts_transfer() {
    const CHUNK: u64 = 16 << 10;
    let mut cluster = small_logs();
    let leader = cluster.await_leader(S1);
    let behind = others(leader)[0];
    cluster.run(100);
    let status = |node: usize| cluster.nodes[node].multi.status(S1).unwrap();
    let from = status(leader).replica;
    let to = status(behind).replica;
    let term = status(leader).term;
    let descriptor = pre_split(&[0, 1, 2].map(|node| addr(node).node), 1, 3).remove(0);
    let membership = descriptor.membership();
    let mark = Mark::new(term, 1000);
    let head = DumpHead { shard: S1, mark, descriptor, membership };
    let file = Bytes::from(encode_snapshot(&head, &Bytes::from(vec![0; 1 << 20])));
    let len = file.len() as u64;
    let chunk = |offset: u64, len: u64| {
        let data = file.slice(offset.min(CHUNK) as usize..(offset.min(CHUNK) + len) as usize);
        PeerMessage::SnapshotChunk { shard: S1, from, to, generation: 9, offset, data }
    };
    let offer = PeerMessage::SnapshotOffer { shard: S1, from, to, term, generation: 9, mark, len };
    for unrequested in [chunk(CHUNK + 8, 8), chunk(CHUNK, 8), chunk(u64::MAX, CHUNK), chunk(3 * CHUNK, CHUNK)]
    {
        let out = deliver(&mut cluster, behind, leader, offer.clone());
        assert_eq!(pulls(&out), [0, CHUNK]);
        let out = deliver(&mut cluster, behind, leader, chunk(0, CHUNK));
        assert_eq!(pulls(&out), [2 * CHUNK]);
        deliver(&mut cluster, behind, leader, unrequested.clone());
        let out = deliver(&mut cluster, behind, leader, chunk(CHUNK, CHUNK));
        assert_eq!(pulls(&out), [0; 0], "the transfer continues after {unrequested:?}");
    }
}

/// A faulty node sends each kind of message in the name of the leader's replica, which is on another node. The
/// recipient must reject and count them all.
#[test]
fn message_in_name_of_another_nodes_replica_is_rejected() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    cluster.run(100);
    let [faulty, victim] = others(leader);
    let status = |node: usize| cluster.nodes[node].multi.status(S1).unwrap();
    let from = status(leader).replica;
    let to = status(victim).replica;
    let term = status(leader).term;
    let epoch = status(leader).epoch;
    let before = status(victim);
    let body = Body::Heartbeat { commit: 0, read_round: 0, stamp: LeaderStamp::default() };
    let raised = Message { from, to, term: term + 7, body };
    let mark = Mark::new(term, 1000);
    let forged_messages = [
        PeerMessage::Raft { shard: S1, epoch, message: Message { body: Body::TimeoutNow, ..raised.clone() } },
        PeerMessage::Raft { shard: S1, epoch, message: raised },
        PeerMessage::SnapshotOffer { shard: S1, from, to, term, generation: 9, mark, len: 1 << 20 },
        PeerMessage::SnapshotPull { shard: S1, from, to, generation: 9, offset: 0, len: 4096 },
        PeerMessage::SnapshotChunk { shard: S1, from, to, generation: 9, offset: 0, data: Bytes::new() },
    ];
    let why = Fault::ForeignReplica { node: addr(leader).node };
    for (count, forged) in (1..).zip(forged_messages) {
        let out = deliver(&mut cluster, victim, faulty, forged);
        assert_eq!(out.refused, [RejectedMessage { peer: addr(faulty), shard: S1, from, why }]);
        assert!(
            out.sends.values().all(|batch| batch.messages.is_empty()),
            "the invalid message got a response"
        );
        assert_eq!(cluster.nodes[victim].multi.outbox().stats().messages_refused, count);
    }
    assert_eq!(
        cluster.nodes[victim].multi.status(S1).unwrap(),
        before,
        "the invalid message changed the replica"
    );
}

#[test]
fn append_contradicting_committed_log_is_rejected_and_reported() {
    let mut cluster = one_shard();
    let leader = cluster.await_leader(S1);
    fill(&mut cluster, leader, 20);
    let [faulty, victim] = others(leader);
    cluster.run(100);
    let status = |node: usize| cluster.nodes[node].multi.status(S1).unwrap();
    let from = status(faulty).replica;
    let to = status(victim).replica;
    let term = status(leader).term + 7;
    let epoch = status(leader).epoch;
    let before = status(victim);
    let mark = Mark::new(term, 1);
    let entry = Entry { mark, kind: EntryKind::Command, version: 0, data: Bytes::new() };
    let entries = vec![entry];
    let stamp = LeaderStamp::default();
    let body = Body::Append { prev: Mark::ZERO, commit: 1, held_by_all: 0, entries, stamp };
    let message = PeerMessage::Raft { shard: S1, epoch, message: Message { from, to, term, body } };
    let out = deliver(&mut cluster, victim, faulty, message);
    let why = Fault::Nonsense(Nonsense::ContradictsCommitted(mark));
    assert_eq!(out.refused, [RejectedMessage { peer: addr(faulty), shard: S1, from, why }]);
    assert_eq!(cluster.nodes[victim].multi.outbox().stats().messages_refused, 1);
    assert_eq!(
        cluster.nodes[victim].multi.status(S1).unwrap(),
        before,
        "the invalid message changed the replica"
    );
    fill(&mut cluster, leader, 20);
    cluster.run(200);
    cluster.assert_equal_states(S1);
    let refused: Vec<_> =
        cluster.nodes.iter().map(|node| node.multi.outbox().stats().messages_refused).collect();
    assert_eq!(refused.iter().sum::<u64>(), 1, "messages of healthy peers were rejected: {refused:?}");
}
