//! The fast path for *steady* replicas, which have nothing to do but replicate.
//!
//! With thousands of shards, a put is alone in its shard, and each visit to a replica starts with cache misses. The
//! general path visits every replica again when its write is durable, and a follower once more to take its
//! acknowledgement. The fast path avoids these visits:
//!
//! - A follower builds its acknowledgement when it writes the entries. The message waits in `HeldAck` until that WAL
//!   frame is durable.
//! - A replica is not told when its write completes. It remembers the number of the frame as its *unreported* write,
//!   and compares that with the WAL's durable prefix on its next visit (`catch_up`).
//!
//! For example, a leader writes entry 7 into frame 20. When the first acknowledgement arrives, frame 20 is usually
//! durable, so the leader commits and applies the entry. If it is not, the leader asks to be told when it is, as on
//! the general path. The followers notice their own writes when the next append tells them to apply entry 7.
//!
//! # Rules
//!
//! 1. A held acknowledgement leaves only when its frame is durable, and is dropped if its connection is lost.
//! 2. A write counts as durable only when its frame is.
//! 3. A replica catches up before each message and each step, so it has at most one unreported write.
//! 4. A replica that has committed entries beyond its durable log is always told, because no message may follow.
//!
//! Steady replicas go through the ready queue like all others, and `apply` and `end_step` are shared. So the limits
//! of a turn, the publication of views, and the hooks for sessions, locks and watches are the same on both paths.

use super::MultiRaft;
use crate::ids::{CoreAddr, Epoch, ShardId};
use crate::output::{Output, PersistToken};
use crate::peer::PeerMessage;
use crate::sink::Sink;
use floe_raft::{Body, Bug, FollowerStamp, Index, Message, ReplicaId, SteadyReady, Term};
use std::collections::VecDeque;
use std::num::NonZeroU64;

/// What waits for the WAL on behalf of steady replicas.
#[derive(Default)]
pub(super) struct FastPath {
    is_enabled: bool,
    /// The WAL is durable up to this frame.
    durable_frame: u64,
    /// In the order of their frames.
    held_acks: VecDeque<HeldAck>,
    /// Writes whose replicas must be told when they complete, each with its frame.
    awaited: Vec<(u64, PersistToken)>,
    /// A buffer for those that have completed.
    completed: Vec<PersistToken>,
    /// See [`MultiRaft::slow_visits`].
    pub(super) slow_visits: u64,
}

/// An acknowledgement that waits for `frame`. It is half as large as a `PeerMessage`.
struct HeldAck {
    frame: u64,
    peer: CoreAddr,
    shard: ShardId,
    epoch: Epoch,
    from: ReplicaId,
    to: ReplicaId,
    term: Term,
    matched: Index,
    stamp: FollowerStamp,
}

impl FastPath {
    /// Sends the acknowledgements whose entries are durable.
    pub(super) fn release_acks(&mut self, sink: &mut dyn Sink) {
        let may_leave =
            |ack: &mut HeldAck| ack.frame <= self.durable_frame || Bug::HeldAckSentEarly.is_planted();
        while let Some(ack) = self.held_acks.pop_front_if(may_leave) {
            let HeldAck { peer, shard, epoch, from, to, term, matched, stamp, .. } = ack;
            let message = Message { from, to, term, body: Body::AppendAccepted { matched, stamp } };
            sink.send(peer, PeerMessage::Raft { shard, epoch, message });
        }
    }

    /// Drops the acknowledgements for a peer, so that they cannot reach its next process.
    pub(super) fn on_peer_down(&mut self, peer: CoreAddr) {
        self.held_acks.retain(|ack| ack.peer != peer);
    }
}

#[doc(hidden)]
impl MultiRaft {
    /// Turns the fast path on. From then on, turns must use [`MultiRaft::collect_into`] with a sink that numbers its
    /// frames, and the caller must report [`MultiRaft::frames_persisted`].
    pub fn enable_fast_path(&mut self) {
        self.fast_path.is_enabled = true;
    }

    /// Reports that the WAL is durable up to `frame`. Call it before passing the tokens of those frames to
    /// [`MultiRaft::persisted`], because one of them may destroy a replica. The next turn sends the acknowledgements.
    pub fn frames_persisted(&mut self, frame: u64) {
        let FastPath { durable_frame, awaited, completed, .. } = &mut self.fast_path;
        if std::mem::replace(durable_frame, frame) == frame {
            return;
        }
        let mut tokens = std::mem::take(completed);
        tokens.extend(awaited.extract_if(.., |(awaited, _)| *awaited <= frame).map(|(_, token)| token));
        self.persisted(&tokens);
        tokens.clear();
        self.fast_path.completed = tokens;
    }

    /// How often a replica was stepped on the general path, or visited to report a completed write.
    pub fn slow_visits(&self) -> u64 {
        self.fast_path.slow_visits
    }

    /// The index up to which a replica's log is durable, including an unreported write.
    pub fn durable_index(&self, shard: ShardId) -> Option<Index> {
        let replica = self.table.get(shard)?;
        let is_complete =
            replica.unreported_frame.is_some_and(|frame| frame.get() <= self.fast_path.durable_frame);
        Some(if is_complete { replica.raft.last_write().1 } else { replica.raft.durable() })
    }
}

impl MultiRaft {
    /// Tells Raft about the replica's unreported write, either now or when that write completes.
    #[inline]
    pub(super) fn catch_up(&mut self, slot: usize) {
        let replica = &mut self.table[slot];
        let Some(frame) = replica.unreported_frame.take() else { return };
        let (write, _) = replica.raft.last_write();
        if frame.get() <= self.fast_path.durable_frame || Bug::UnreportedWriteTrusted.is_planted() {
            replica.raft.persisted(write);
        } else {
            self.fast_path.awaited.push((frame.get(), PersistToken { shard: replica.shard, write }));
        }
    }

    #[inline]
    pub(super) fn is_steady(&self, slot: usize) -> bool {
        let replica = &self.table[slot];
        self.fast_path.is_enabled
            && replica.raft.is_steady()
            && replica.incoming.is_idle()
            && replica.work.reads.len() == 0
    }

    /// Sends a steady replica's appends, writes its new entries, and applies those that are committed.
    pub(super) fn replicate_steady(&mut self, slot: usize, out: &mut Output, sink: &mut dyn Sink) {
        let replica = &mut self.table[slot];
        let shard = replica.shard;
        let epoch = replica.descriptor.epoch;
        let routes = &replica.routes;
        let SteadyReady { committed, written, ack, .. } = replica.raft.ready_steady(|append| {
            if let Some(peer) = routes.to(append.to) {
                sink.send_append(peer, shard, epoch, append);
            }
        });

        if !written.is_empty() {
            self.write_entries(slot, written, sink);
            let frame = NonZeroU64::new(sink.last_frame()).expect("the fast path needs a sink with frames");
            self.table[slot].unreported_frame = Some(frame);
        }

        let replica = &self.table[slot];
        if let Some(message) = ack
            && let Some(peer) = replica.routes.to(message.to)
        {
            match replica.unreported_frame {
                Some(frame) => {
                    let Message { from, to, term, body: Body::AppendAccepted { matched, stamp } } = message
                    else {
                        unreachable!("{shard}: a steady follower responds with {message:?}");
                    };
                    let ack =
                        HeldAck { frame: frame.get(), peer, shard, epoch, from, to, term, matched, stamp };
                    self.fast_path.held_acks.push_back(ack);
                }
                // This responds to an empty append, such as a commit notice, and covers only durable entries.
                None => sink.send(peer, PeerMessage::Raft { shard, epoch, message }),
            }
        }

        // Rule 4. A follower that lags receives entries that are already committed.
        if replica.raft.commit() > replica.raft.durable() {
            self.catch_up(slot);
        }
        self.apply(slot, committed, out);
    }
}
