//! The calls that a core passes on to its [`Leadership`], and what it does with their results.

use super::MultiRaft;
use crate::ids::{CoreAddr, ShardId};
use crate::leadership::support::{Release, SupportMessage};
use crate::leadership::{Leadership, Liveness};
use crate::request::Refusal;
use floe_raft::{Nanos, ReplicaId};

impl MultiRaft {
    /// [`MultiRaft::peer_up`] for a core that takes part in support. The caller must carry its messages, by
    /// [`MultiRaft::take_support`] and [`MultiRaft::receive_support`].
    #[doc(hidden)]
    pub fn supporting_peer_up(&mut self, now: Nanos, peer: CoreAddr, cores: u16) {
        self.peer_up(now, peer.node, cores);
        self.leadership.on_supporting_peer_up(self.now, peer);
    }

    /// Hands out heartbeats and answers. Call it after [`MultiRaft::collect`], once the turn's views are published.
    #[doc(hidden)]
    pub fn take_support(&mut self, send: impl FnMut(CoreAddr, SupportMessage)) {
        self.leadership.take_support(self.now, &self.config.raft, send);
    }

    /// Takes a peer's heartbeat or answer.
    #[doc(hidden)]
    pub fn receive_support(&mut self, now: Nanos, sender: CoreAddr, message: SupportMessage) {
        self.advance_clock(now);
        let allowed_ns = self.promise_allowed_ns;
        self.lend(|leadership, table| leadership.on_support(sender, &message, allowed_ns, table));
        for Release { shard, from, to, term } in message.heartbeat.into_iter().flat_map(|it| it.releases) {
            if let Some(slot) = self.addressee(sender, shard, from, to) {
                self.replicas[slot].raft.release(self.now, from, term);
                self.touch(slot);
            }
        }
    }

    /// A part of a long frame has come in from a core of another node. That core lives, and what it says to its
    /// groups may have to wait for the rest of the frame.
    pub fn on_arriving(&mut self, now: Nanos, core: CoreAddr) {
        self.advance_clock(now);
        self.leadership.on_arriving(self.now, core);
    }

    /// Readers have read the shard under its lease, without asking this core. If the shard has a member on a node that
    /// was connected by [`MultiRaft::peer_up`], that keeps its group awake like any other read.
    pub fn note_read(&mut self, shard: ShardId) {
        if let Some(slot) = self.running(shard) {
            self.leadership.note_use(self.now, slot, false, &self.config);
        }
    }

    /// The node is about to stop: its leaderships go to others from now on. [`MultiRaft::has_retired`] tells when
    /// that is done, as far as it can be.
    pub fn retire(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.lend(Leadership::retire);
    }

    /// Whether all leaderships were handed over, or given up.
    pub fn has_retired(&self) -> bool {
        !self.leadership.is_handing_over()
    }

    /// Says whether the log's disk is stalled. If it is, and other nodes do better for `patience_ns`, the core gives up
    /// leading until the stall ends. Writes under way go on waiting for their outcome.
    #[doc(hidden)]
    pub fn set_stalled(&mut self, now: Nanos, is_stalled: bool, patience_ns: Nanos) {
        if is_stalled != self.leadership.is_stalled() {
            self.advance_clock(now);
            self.lend(|leadership, table| leadership.set_stalled(is_stalled, patience_ns, table));
        }
    }

    /// The core's log can't be made durable for the time being (it is *wedged*), or can again. Meanwhile the core
    /// asks for no support, its replicas don't campaign, and its leaders step down, so that others can take over; sole
    /// voters go on leading ([`Raft::set_wedged`](floe_raft::Raft::set_wedged)). Proposals go on waiting: a
    /// replica learns their outcome as a follower, once its disk answers. O(shards of this core).
    pub fn set_wedged(&mut self, now: Nanos, wedged: bool) {
        self.advance_clock(now);
        self.lend(|leadership, table| leadership.set_wedged(wedged, table));
    }

    /// How liveness stands.
    #[doc(hidden)]
    pub fn liveness(&self) -> Liveness {
        self.leadership.liveness()
    }

    /// How many replicas here apply nothing although entries are committed, or take no part any more.
    pub fn standing_still(&self) -> usize {
        self.leadership.standstills().count(self.now, &self.replicas)
    }

    /// The reason for which the replica does nothing, if that is so.
    pub(super) fn fault(&self, slot: usize) -> Option<String> {
        self.leadership.standstills().fault(self.now, slot, &self.replicas[slot])
    }

    /// Refuses a request that needs the newest state, if the replica doesn't get there.
    pub(super) fn refuse_if_standing(&self, slot: usize) -> Result<(), Refusal> {
        if self.leadership.standstills().contains(self.now, slot, &self.replicas[slot]) {
            return Err(Refusal::Unavailable { reason: self.fault(slot).unwrap_or_default() });
        }
        Ok(())
    }

    /// A replica that gets on again after a standstill may lead again.
    pub(super) fn note_progress(&mut self, slot: usize) {
        if self.leadership.note_progress(self.now, slot, &self.replicas[slot]) {
            self.lend(|leadership, table| table.set_wedged(slot, leadership.is_wedged()));
        }
    }

    /// A replica whose leadership has ended sends no more snapshots.
    pub(super) fn note_tenure(&mut self, slot: usize) {
        if self.leadership.note_tenure(slot, &mut self.replicas[slot]) {
            self.end_outgoing(slot);
        }
    }

    /// Puts a leader on the list that it needs, if any.
    pub(super) fn list(&mut self, slot: usize) {
        if self.leadership.list(self.now, slot, &mut self.replicas[slot]) {
            self.on_idle(slot);
        }
    }

    /// A leader that is on no list gives back its spare memory.
    pub(super) fn on_idle(&mut self, slot: usize) {
        self.trim_log(slot);
        self.replicas[slot].shrink();
    }

    /// Wakes a quiet replica before it gets a message of `from`, or a read.
    pub(super) fn wake_by(&mut self, slot: usize, from: ReplicaId) {
        if self.leadership.wake_by(self.now, slot, &mut self.replicas[slot], from) {
            self.touch(slot);
        }
    }
}
