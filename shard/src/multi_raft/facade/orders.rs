//! The calls with which the placement driver's orders split and move shards.

use super::MultiRaft;
use crate::message::descriptor::{Descriptor, KeyRange};
use crate::message::ids::ShardId;
use crate::message::moves::Move;
use crate::message::split::Split;
use crate::multi_raft::placement;
use crate::multi_raft::split::{self, SplitLimits};
use crate::state::split::SplitOrder;
use floe_raft::Nanos;

impl MultiRaft {
    /// Orders the local replica to propose a split as soon as it can.
    ///
    /// This does nothing if the replica is not the leader, so repeat the order until the range epoch has increased.
    /// The state machines of all replicas must [support splits](crate::StateMachine::split).
    pub fn order_split(&mut self, now: Nanos, split: Split) {
        let now = self.advance_clock(now);
        if let Some(slot) = self.table.leading(split.shard, split.range_epoch)
            && self.table[slot].work.split_order.is_none()
        {
            self.table[slot].work.split_order = Some(SplitOrder::new(now, split));
            self.table.watch(slot);
            split::advance_order(slot, self.placement.awaits_meta(&self.table[slot]), &mut self.table);
        }
    }

    /// Cancels a split by moving the shard to the next range epoch, which invalidates all orders for `range_epoch`.
    /// A split that is already in the log still happens.
    ///
    /// This does nothing if the replica is not the leader, so repeat the call until the range epoch has increased.
    pub fn cancel_split(&mut self, now: Nanos, shard: ShardId, range_epoch: u64) {
        self.advance_clock(now);
        if let Some(slot) = self.table.leading(shard, range_epoch) {
            split::cancel_order(slot, &mut self.table);
        }
    }

    /// Tells the parent's core that a split has finished on this node. See `SplitEvent::Finished`.
    pub fn finish_split(&mut self, parent: ShardId, child: ShardId) {
        self.splits.on_finished(parent, child);
        let Some(slot) = self.table.running(parent) else { return };
        let finished = self.table[slot].work.splitting.take_if(|splitting| splitting.finish(child));
        if finished.is_some() && self.table[slot].machine.has_files() {
            // A flush lets the machine drop the child's rows from its files.
            self.snapshots.schedule.request(slot, &mut self.table);
        }
        self.table.touch(slot);
    }

    /// Looks for shards that this core leads and that should split. The results appear in [`MultiRaft::glances`].
    /// Call it several times per sampling window. It takes O(shards of this core).
    pub fn look_for_splits(
        &mut self,
        now: Nanos,
        limits: SplitLimits,
        may_split: impl Fn(&KeyRange) -> bool,
    ) {
        self.look_for_splits_among(now, &Vec::from_iter(self.table.shards()), limits, may_split);
    }

    /// Like [`MultiRaft::look_for_splits`], but checks the sizes only of the given shards, which come from
    /// `ReplicaTable::take_changed`. It takes O(shards given).
    pub fn look_for_splits_among(
        &mut self,
        now: Nanos,
        shards: &[ShardId],
        limits: SplitLimits,
        may_split: impl Fn(&KeyRange) -> bool,
    ) {
        self.splits.finder.advance(now, limits, &mut self.table);
        let by_size = shards.iter().filter(|&&shard| limits.bytes > 0 && shard != ShardId::META);
        for replica in by_size.filter_map(|&shard| self.table.get(shard)) {
            self.splits.finder.check_size(replica, &may_split, &mut self.outbox);
        }
    }

    /// Orders the local replica to carry out a move for as long as it leads. This does nothing if the replica is
    /// not the leader, so repeat the order until the move [is over](Move::is_over).
    pub fn order_move(&mut self, now: Nanos, order: Move) {
        self.advance_clock(now);
        placement::order_move(order, &mut self.table);
    }

    /// Proposes the creation of the meta shard, if this core leads shard 1 and that shard has not yet decided on
    /// it.
    pub fn maybe_propose_meta(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.placement.maybe_propose_meta(&mut self.table);
    }

    /// The initial descriptor of the meta shard, if the local replica of shard 1 knows it.
    pub fn meta_founders(&self) -> Option<Descriptor> {
        placement::meta_founders(&self.table)
    }
}
