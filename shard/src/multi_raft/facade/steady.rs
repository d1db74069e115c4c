//! The fast path for *steady* replicas, which have nothing to do but replicate.
//!
//! With thousands of shards, a put is alone in its shard, and each visit to a replica starts with cache misses. On the
//! general path, a put visits its three replicas 14 times. The fast path needs six visits, and each does less:
//!
//! - A replica is steady if its last step left nothing to do but replication. Any input other than a write, an append
//!   or an acknowledgement clears that flag ([`ReplicaTable::enqueue`](crate::replica::table::ReplicaTable::enqueue)),
//!   so a steady step does not have to check for elections, membership changes, splits and so on.
//! - A steady replica is stepped as soon as it receives a message, while it is in the CPU cache. Only a leader with new
//!   writes waits in the ready queue, so that it can batch them.
//! - A follower builds its acknowledgement when it writes the entries. The message waits in `HeldAck` until that WAL
//!   frame is durable.
//! - A replica is not told when its write completes. It remembers the number of the frame as its *unreported* write,
//!   and compares that with the WAL's durable prefix on its next visit (`report_last_write`).
//!
//! For example, a leader writes entry 7 into frame 20. When the first acknowledgement arrives, frame 20 is usually
//! durable, so the leader commits and applies the entry. If it is not, the leader asks to be told when it is, as on
//! the general path. The followers notice their own writes when the next append tells them to apply entry 7.
//!
//! # Rules
//!
//! 1. A held acknowledgement leaves only when its frame is durable, and is dropped if its connection is lost.
//! 2. A write counts as durable only when its frame is.
//! 3. A replica reports its last write before each message and each step, so at most one is unreported.
//! 4. A replica that has committed entries beyond its durable log is always told, because no message may follow.
//! 5. A step on receipt belongs to the turn that follows. It counts toward that turn's limits, and its replica's view
//!    is published before anything leaves. While queued replicas are left over from a turn, all others queue too.
//!
//! Messages go through the same `Raft::step`, and entries through the same `apply`, on both paths. So the protocol
//! and the hooks for sessions, locks and watches have a single implementation.

use super::MultiRaft;
use crate::message::ids::{CoreAddr, Epoch, ShardId};
use crate::state::output::{Fault, Output, PersistToken, RejectedMessage};
use crate::state::sink::Sink;
use floe_raft::{Ack, Body, Entry, GrantedSupport, Index, Message, Nanos, SteadyReady, Support, if_planted};
use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::sync::Arc;

/// The buffer for the entries of one message keeps room for this many.
const KEPT_ENTRIES_MAX: usize = 1024;

/// Consecutive appends and acknowledgements in a frame, which are decoded one at a time.
pub trait RaftMessages {
    /// The shards of the remaining messages.
    fn shards(&self) -> impl Iterator<Item = ShardId>;

    /// Decodes the next message. An append takes the empty vector `spare` for its entries.
    fn next(&mut self, spare: &mut Vec<Entry>) -> Option<(ShardId, Message)>;
}

/// The core that has sent some messages, and the support in both directions.
struct MessageSource {
    peer: CoreAddr,
    given: Option<Arc<GrantedSupport>>,
    support: Option<Arc<Support>>,
}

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
    /// Buffers for the slots of a frame's messages, and for the entries of one message.
    receivers: Vec<usize>,
    entries: Vec<Entry>,
    /// See [`MultiRaft::slow_visits`].
    pub(super) slow_visits: u64,
}

/// An acknowledgement that waits for `frame`.
struct HeldAck {
    frame: u64,
    peer: CoreAddr,
    shard: ShardId,
    epoch: Epoch,
    ack: Ack,
}

impl FastPath {
    /// Sends the acknowledgements whose entries are durable.
    pub(super) fn release_acks(&mut self, sink: &mut dyn Sink) {
        let may_leave = |ack: &mut HeldAck| ack.frame <= self.durable_frame;
        while let Some(held) = self.held_acks.pop_front_if(may_leave) {
            sink.send_ack(held.peer, held.shard, held.epoch, held.ack);
        }
    }

    /// Drops the acknowledgements for a peer, so that they cannot reach its next process.
    pub(super) fn on_peer_down(&mut self, peer: CoreAddr) {
        self.held_acks.retain(|ack| ack.peer != peer);
    }
}

impl MultiRaft {
    /// Turns the fast path on. From then on, turns must use [`MultiRaft::collect`] with a sink that numbers its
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

    /// Handles messages from `peer`, and steps their steady replicas right away. The next call of
    /// [`MultiRaft::collect`] must get the same `out` and `sink`.
    pub fn receive_messages(
        &mut self,
        now: Nanos,
        peer: CoreAddr,
        messages: &mut impl RaftMessages,
        out: &mut Output,
        sink: &mut dyn Sink,
    ) {
        let source = self.begin_receive(now, peer);
        let mut receivers = std::mem::take(&mut self.fast_path.receivers);
        let mut spare = std::mem::take(&mut self.fast_path.entries);
        self.table.find_receivers(messages.shards(), &mut receivers);

        let mut position = 0;
        while let Some((shard, mut message)) = messages.next(&mut spare) {
            if position < receivers.len() {
                self.table.prefetch_receivers(position == 0, &receivers[position..], sink);
                position += 1;
            }
            self.receive_message(&source, shard, &mut message, out, sink);
            if let Body::Append { entries, .. } = &mut message.body {
                entries.clear();
                std::mem::swap(entries, &mut spare);
            }
        }

        spare.shrink_to(KEPT_ENTRIES_MAX);
        self.fast_path.receivers = receivers;
        self.fast_path.entries = spare;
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
    fn begin_receive(&mut self, now: Nanos, peer: CoreAddr) -> MessageSource {
        self.advance_clock(now);
        // This must precede the steps on receipt, because what they apply is not published yet.
        self.record_published();
        let supports = self.leadership.supports();
        MessageSource { peer, given: supports.given(peer).cloned(), support: supports.support(peer).cloned() }
    }

    fn receive_message(
        &mut self,
        source: &MessageSource,
        shard: ShardId,
        message: &mut Message,
        out: &mut Output,
        sink: &mut dyn Sink,
    ) {
        let peer = source.peer;
        let from = message.from;
        // A route exists only to a core that may speak for that replica.
        let may_take_fast_path = |&slot: &usize| {
            let replica = &self.table[slot];
            replica.is_steady
                && replica.is_participating()
                && !replica.awaits_repair()
                && replica.routes.to(from) == Some(peer)
        };
        let (Some(slot), Some(given)) = (self.table.slot(shard).filter(may_take_fast_path), &source.given)
        else {
            return self.step(peer, shard, message);
        };

        self.report_last_write(slot);
        let now = self.table.now();
        match self.table[slot].raft.step_supported(now, message, given, source.support.as_ref()) {
            // The lease may have changed, which the next turn has to publish.
            Ok(has_lease_changed) if has_lease_changed => self.table.touch(slot),
            // Typically, this is the second acknowledgement of an entry.
            Ok(_) if !self.table[slot].needs_turn() => {}
            Ok(_) => self.step_on_receipt(slot, out, sink),
            Err(nonsense) => {
                self.outbox.reject(RejectedMessage { peer, shard, from, why: Fault::Nonsense(nonsense) })
            }
        }
    }

    /// Steps the replica now if rule 5 allows that, and otherwise queues it.
    #[inline]
    fn step_on_receipt(&mut self, slot: usize, out: &mut Output, sink: &mut dyn Sink) {
        let has_room = !self.turn.has_backlog && self.has_room_in_turn();
        if !has_room || self.table.queue().contains(slot) || !self.is_steady(slot) {
            return self.table.touch_raft(slot);
        }
        self.turn.steps += 1;
        self.table.record_changed(slot);
        out.turned.push(self.table[slot].shard);
        self.step_steady(slot, out, sink);
    }

    /// Tells Raft about the replica's unreported write, either now or when that write completes.
    #[inline]
    pub(super) fn report_last_write(&mut self, slot: usize) {
        let replica = &mut self.table[slot];
        let Some(frame) = replica.unreported_frame.take() else { return };
        let (write, _) = replica.raft.last_write();
        let mut is_durable = frame.get() <= self.fast_path.durable_frame;
        if_planted!(Bug::UnreportedWriteTrusted if !is_durable => is_durable = true);
        if is_durable {
            replica.raft.persisted(write);
        } else {
            self.fast_path.awaited.push((frame.get(), PersistToken { shard: replica.shard, write }));
        }
    }

    /// Sets the replica's flag at the end of a step that has checked for all kinds of work.
    pub(super) fn record_steadiness(&mut self, slot: usize) {
        let replica = &self.table[slot];
        self.table[slot].is_steady = self.fast_path.is_enabled
            && replica.raft.leader().is_some()
            && !self.table.queue().contains(slot)
            && !self.splits.is_new_child(replica.shard);
    }

    /// Whether the replica's next step may be [`MultiRaft::step_steady`].
    #[inline(always)]
    pub(super) fn is_steady(&self, slot: usize) -> bool {
        let replica = &self.table[slot];
        replica.is_steady
            && replica.is_participating()
            && replica.raft.is_steady()
            && replica.incoming.is_idle()
            && !(replica.work.is_there() && replica.work.needs_general_step())
    }

    /// Whether [`MultiRaft::replicate`] may replace Raft's `Ready`, even if the replica has had other inputs.
    pub(super) fn only_replicates(&self, slot: usize) -> bool {
        let replica = &self.table[slot];
        self.fast_path.is_enabled
            && replica.raft.is_steady()
            && replica.incoming.is_idle()
            && replica.work.reads.len() == 0
    }

    /// The step of a steady replica that has no unreported write.
    pub(super) fn step_steady(&mut self, slot: usize, out: &mut Output, sink: &mut dyn Sink) {
        debug_assert!(
            self.table[slot].is_participating(),
            "{}: a steady step while {:?}",
            self.table[slot].shard,
            self.table[slot].lifecycle
        );
        self.release_applied(slot);
        self.table[slot].turn_bytes = 0;
        self.replicate(slot, out, sink);
        if self.table[slot].has_lazy_parts() {
            return self.end_step(slot);
        }

        // Commands have changed only the log and the machine, so this is all that remains of `end_step`.
        if self.admission.is_memory_short {
            self.update_throttle(slot);
        }
        let Self { table, snapshots, leadership, .. } = self;
        snapshots.schedule.maybe_request(slot, table);
        let (replica, config) = table.with_config(slot);
        snapshots.log_budget.compact(replica, Some(config.log_bytes_max));
        leadership.record_progress(slot, table);
        if table[slot].raft.has_ready() {
            table.touch_raft(slot);
        }

        if table[slot].leads {
            self.update_lists(slot);
        } else if !table[slot].raft.is_supporting() {
            table.arm(slot);
        } else if table[slot].raft.is_at_rest() {
            self.on_idle(slot);
        }
    }

    /// Sends the replica's appends, writes its new entries, and applies those that are committed.
    pub(super) fn replicate(&mut self, slot: usize, out: &mut Output, sink: &mut dyn Sink) {
        let replica = &mut self.table[slot];
        let shard = replica.shard;
        let epoch = replica.descriptor.epoch;
        debug_assert!(
            replica.unreported_frame.is_none(),
            "{shard}: stepped with an unreported write in frame {:?} (rule 3)",
            replica.unreported_frame
        );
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
        if let Some(ack) = ack
            && let Some(peer) = replica.routes.to(ack.to)
        {
            match replica.unreported_frame {
                Some(frame) => {
                    self.fast_path.held_acks.push_back(HeldAck {
                        frame: frame.get(),
                        peer,
                        shard,
                        epoch,
                        ack,
                    });
                }
                // This responds to an empty append, such as a commit notice, and covers only durable entries.
                None => sink.send_ack(peer, shard, epoch, ack),
            }
        }

        // Rule 4. A follower that lags receives entries that are already committed.
        if replica.raft.commit() > replica.raft.durable() {
            self.report_last_write(slot);
        }
        self.apply(slot, committed, out);
    }
}
