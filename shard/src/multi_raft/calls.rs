//! The public calls that are only passed on, by the owner that does the work.

use super::MultiRaft;
use crate::config::SessionLimits;
use crate::descriptor::{Descriptor, KeyRange};
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::leadership::Liveness;
use crate::leadership::support::SupportMessage;
use crate::machine::Compacting;
use crate::machine::{Pressure, StateView};
use crate::placement::{self, Move};
use crate::request::RequestId;
use crate::split::{self, Split, SplitEvent, SplitLimits, SplitOrder};
use crate::status::{Glance, LeaseSupports, Readable, ShardStatus, Stats};
use crate::transaction::{Footprint, LockStats};
use bytes::Bytes;
use floe_raft::{Mark, Nanos, Raft, Support};
use std::ops::Bound;
use std::sync::Arc;

impl MultiRaft {
    // --- the table

    /// An earlier boot of this node may have promised leaders not to help elect anyone else for `ns`. Replicas that
    /// are restored from now on keep that promise, counted from when they are restored.
    pub fn owe_promises(&mut self, ns: Nanos) {
        self.table.owe_promises(ns);
    }

    /// Promises of up to `ns` are durable: the next boot will be told by [`MultiRaft::owe_promises`]. Before this is
    /// called no promise is given, and nobody has a lease by this core's help.
    pub fn allow_promises(&mut self, ns: Nanos) {
        self.table.allow_promises(ns);
    }

    /// Whether the log of this core holds every replica. A replica that came from another log is first written into
    /// this one, and the turns after a start do that for a limited number of replicas each.
    pub fn is_settled(&self) -> bool {
        !self.table.is_any_booting()
    }

    /// The shards with a replica on this core, in order.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.table.shards()
    }

    /// How many replicas are here.
    pub fn replica_count(&self) -> usize {
        self.table.len()
    }

    /// The descriptor that is in force at the shard's replica here.
    pub fn descriptor(&self, shard: ShardId) -> Option<&Descriptor> {
        self.table.get(shard).map(|replica| &replica.descriptor)
    }

    /// The shard's Raft group, to look at.
    pub fn raft(&self, shard: ShardId) -> Option<&Raft> {
        self.table.get(shard).map(|replica| &replica.raft)
    }

    /// The shard's last applied entry, and the state's hash there: equal on every replica at the same mark.
    pub fn state_hash(&self, shard: ShardId) -> Option<(Mark, u64)> {
        self.table
            .get(shard)
            .filter(|it| !it.is_lost())
            .map(|it| (it.applied, it.machine.state_hash() ^ it.system.summary()))
    }

    /// The time by which everything that the shard's replica has applied was visible to readers, if it knows that.
    #[doc(hidden)]
    pub fn published_by(&self, shard: ShardId) -> Option<Nanos> {
        self.table.get(shard).map(|replica| replica.applied_by).filter(|&time| time < Nanos::MAX)
    }

    /// What the states take, in memory and in files. O(shards of this core).
    pub fn size_bytes(&self) -> u64 {
        self.table.range(..).map(|(_, replica)| replica.machine.size_bytes()).sum()
    }

    /// How the shard may be read without the core; `None` if no replica with a state takes part here.
    pub fn readable(&self, shard: ShardId) -> Option<Readable> {
        self.table[self.table.running(shard)?].readable()
    }

    /// The lease also holds whenever so many of these supports run. They change only with a turn of the replica.
    #[doc(hidden)]
    pub fn lease_supports(
        &self,
        shard: ShardId,
    ) -> Option<LeaseSupports<impl Iterator<Item = &Arc<Support>> + Clone>> {
        let raft = &self.table[self.table.running(shard)?].raft;
        raft.lease_supports().map(|(needed, supports)| LeaseSupports { term: raft.term(), needed, supports })
    }

    /// The shard's state as it is now; `None` if it isn't here, or its machine has no views. A read of it
    /// fails on a key that a transaction has locked.
    pub fn view(&self, shard: ShardId) -> Option<StateView> {
        let replica = Some(&self.table[self.table.running(shard)?]).filter(|it| !it.is_lost())?;
        let StateView { view, range } = replica.view()?;
        Some(StateView { view: replica.system.locks.guard(view), range })
    }

    /// Call it before each request of a run. `shard_at` names the shard of the request that is so many further on. It
    /// changes nothing but the time that those take.
    #[doc(hidden)]
    #[inline]
    pub fn prefetch(&self, is_first: bool, shard_at: impl Fn(usize) -> Option<ShardId>) {
        self.table.prefetch(is_first, true, shard_at);
    }

    /// Makes the replica here campaign now. It never bypasses leader stickiness.
    pub fn campaign(&mut self, now: Nanos, shard: ShardId) {
        let now = self.advance_clock(now);
        if let Some(slot) = self.table.running(shard) {
            self.table[slot].raft.campaign(now);
            self.table.touch(slot);
        }
    }

    // --- status

    /// The status of the shard's replica here.
    pub fn status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.table.slot(shard).map(|slot| self.status_at(slot))
    }

    /// The status of every replica here, in order of shard.
    pub fn statuses(&self) -> impl Iterator<Item = ShardStatus> {
        self.statuses_after(None, usize::MAX)
    }

    /// The statuses of the replicas after `shard`, in order of shard, `limit` of them at most.
    pub fn statuses_after(&self, shard: Option<ShardId>, limit: usize) -> impl Iterator<Item = ShardStatus> {
        let from = shard.map_or(Bound::Unbounded, Bound::Excluded);
        self.table.range((from, Bound::Unbounded)).take(limit).map(|(slot, _)| self.status_at(slot))
    }

    fn status_at(&self, slot: usize) -> ShardStatus {
        let stall = || self.leadership.apply_stalls.fault(slot, &self.table);
        self.table[slot].status(self.table[slot].damage_report().or_else(stall))
    }

    /// A summary of each replica here, for those who plan moves. O(shards of this core).
    #[doc(alias = "summaries")]
    pub fn glances(&self) -> impl Iterator<Item = Glance<'_>> {
        self.table.shards().filter_map(|shard| self.glance(shard))
    }

    /// A summary of the shard's replica here.
    #[doc(alias = "summary")]
    pub fn glance(&self, shard: ShardId) -> Option<Glance<'_>> {
        let (now, config) = (self.table.now(), &self.table.config().raft);
        self.table.get(shard).map(|replica| replica.summary(now, config, self.splits.finder.key_for(replica)))
    }

    /// The shards whose [summaries](Self::glance) may have changed since the last call. It reads one bit of each
    /// other replica.
    ///
    /// A size changes without a turn when tables are merged, and so does a leader's silence. So each call adds the next
    /// 1,024 replicas, whether they have changed or not.
    pub fn take_changed(&mut self) -> Vec<ShardId> {
        self.table.take_changed()
    }

    /// Requests without an answer.
    pub fn open_requests(&self) -> usize {
        self.outbox.callers.open()
    }

    /// What has been done since the start.
    pub fn stats(&self) -> Stats {
        self.outbox.stats
    }

    // --- leadership

    /// [`MultiRaft::peer_up`] for a core that takes part in support. The caller must carry its messages, by
    /// [`MultiRaft::take_support`] and [`MultiRaft::receive_support`].
    #[doc(hidden)]
    pub fn supporting_peer_up(&mut self, now: Nanos, peer: CoreAddr, cores: u16) {
        self.peer_up(now, peer.node, cores);
        self.leadership.on_supporting_peer_up(self.table.now(), peer);
    }

    /// Hands out heartbeats and answers. Call it after [`MultiRaft::collect`], once the turn's views are published.
    #[doc(hidden)]
    pub fn take_support(&mut self, send: impl FnMut(CoreAddr, SupportMessage)) {
        self.leadership.take_support(&mut self.table, send);
    }

    /// A part of a long frame has come in from a core of another node. That core lives, and what it says to its
    /// groups may have to wait for the rest of the frame.
    pub fn on_arriving(&mut self, now: Nanos, core: CoreAddr) {
        let now = self.advance_clock(now);
        self.leadership.peers.arriving(core, now);
    }

    /// Readers have read the shard under its lease, without asking this core. If the shard has a member on a node that
    /// was connected by [`MultiRaft::peer_up`], that keeps its group awake like any other read.
    pub fn note_read(&mut self, shard: ShardId) {
        if let Some(slot) = self.table.running(shard) {
            self.leadership.note_use(slot, false, &self.table);
        }
    }

    /// The node is about to stop: its leaderships go to others from now on. [`MultiRaft::has_retired`] tells when
    /// that is done, as far as it can be.
    pub fn retire(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.leadership.hand_overs.retire(&self.table);
    }

    /// A placement driver names the leaders from now on. These shards go to these nodes, if that costs writers no wait.
    #[doc(hidden)]
    pub fn prefer_leaders(&mut self, preferred: impl Iterator<Item = (ShardId, NodeId)>) {
        self.leadership.spreading.is_off = true;
        self.leadership.hand_overs.preferred.extend(preferred);
    }

    /// Whether all leaderships were handed over, or given up.
    pub fn has_retired(&self) -> bool {
        !self.leadership.hand_overs.is_handing_over()
    }

    /// Says whether the log's disk is stalled. If it is, and other nodes do better for `patience_ns`, the core gives up
    /// leading until the stall ends. Writes under way go on waiting for their outcome.
    #[doc(hidden)]
    pub fn set_stalled(&mut self, now: Nanos, is_stalled: bool, patience_ns: Nanos) {
        if is_stalled != self.leadership.is_stalled() {
            self.advance_clock(now);
            self.leadership.set_stalled(is_stalled, patience_ns, &mut self.table);
        }
    }

    /// The core's log can't be made durable for the time being (it is *wedged*), or can again. Meanwhile the core
    /// asks for no support, its replicas don't campaign, and its leaders step down, so that others can take over; sole
    /// voters go on leading ([`Raft::set_wedged`](floe_raft::Raft::set_wedged)). Proposals go on waiting: a
    /// replica learns their outcome as a follower, once its disk answers. O(shards of this core).
    pub fn set_wedged(&mut self, now: Nanos, wedged: bool) {
        self.advance_clock(now);
        self.leadership.set_wedged(wedged, &mut self.table);
    }

    /// The shortest round trip of a heartbeat to each peer core, since the last call.
    #[doc(hidden)]
    pub fn take_round_trips(&mut self) -> impl Iterator<Item = (NodeId, Nanos)> {
        self.leadership.take_round_trips()
    }

    /// The busiest shards that were led here in the last window of samples, with their requests per second.
    #[doc(hidden)]
    pub fn hottest(&self) -> &[(ShardId, u64)] {
        &self.splits.finder.hottest
    }

    /// Counters of support, and the lengths of the leaders' lists.
    #[doc(hidden)]
    pub fn liveness(&self) -> Liveness {
        self.leadership.liveness()
    }

    /// How many replicas here are stalled: they apply nothing although entries are committed, or take no part any more.
    /// Those that are damaged or have I/O errors count, too.
    #[doc(alias = "stalled_replicas")]
    pub fn standing_still(&self) -> usize {
        let stalls = &self.leadership.apply_stalls;
        stalls.count(&self.table)
            + self.repairs.slots().filter(|&slot| stalls.check(slot, &self.table).is_ok()).count()
    }

    /// How many replicas here lead.
    pub fn leaders(&self) -> usize {
        self.leadership.leading()
    }

    /// How many replicas here are quiet: they are on no list and have no timer. O(shards of this core).
    pub fn quiet_replicas(&self) -> usize {
        self.table.range(..).filter(|&(slot, replica)| self.leadership.is_quiet(slot, replica)).count()
    }

    // --- snapshots

    /// A chunk of a snapshot was read, or couldn't be.
    #[doc(alias = "snapshot_read")]
    pub fn dump_read(&mut self, token: u64, part: Result<Bytes, String>) {
        self.snapshots.sender.on_read(token, part.unwrap_or_default(), &mut self.table, &mut self.outbox);
    }

    /// Says what a snapshot for a follower, or from a leader, may take of the disk.
    #[doc(hidden)]
    pub fn set_disk_room(&mut self, bytes: u64) {
        self.outbox.disk_room = Some(bytes);
    }

    /// Whether the shard's replica holds a change of members that it can't propose yet.
    #[doc(hidden)]
    pub fn has_waiting_change(&self, shard: ShardId) -> bool {
        self.table.get(shard).is_some_and(|replica| replica.work.asked_change.is_some())
    }

    /// A shard whose snapshot had no room since the last call, and its size.
    #[doc(hidden)]
    pub fn take_out_of_room(&mut self) -> Option<(ShardId, u64)> {
        self.outbox.out_of_room.take()
    }

    /// Bytes of the logs in memory of all shards of this core.
    pub fn log_bytes(&self) -> usize {
        self.snapshots.log_budget.bytes()
    }

    /// The logs may take so much beyond [`crate::ShardConfig::core_log_bytes_max`], which other cores don't need.
    #[doc(hidden)]
    pub fn lend_log_memory(&mut self, bytes: usize) {
        self.snapshots.log_budget.borrowed = bytes;
    }

    /// The WAL wants its oldest segment free, and these shards pin it. Each is written anew with the log since its last
    /// snapshot, if that is little and wasn't copied before; else it is saved first. What would be too much for one
    /// call is left for the next: many cold shards must not be rewritten in a storm. O(shards given).
    pub fn free_bases(&mut self, pinning: &[ShardId]) {
        self.snapshots.schedule.free_bases(pinning, &mut self.table);
    }

    /// How short memory runs for states that aren't in files yet. All machines of a node share it, so one is asked.
    pub fn pressure(&self) -> Pressure {
        let first = self.table.range(..).find(|(_, replica)| replica.shard != ShardId::META);
        first.map_or(Pressure::None, |(_, replica)| replica.machine.pressure())
    }

    /// Flushes the machines that hold the most of that memory on this core: up to one in 64. O(shards of this core),
    /// unless as many still wait for their turn.
    pub fn flush_largest(&mut self) {
        self.snapshots.schedule.want_largest_unflushed(&mut self.table);
    }

    /// See [`crate::StateMachine::strain`].
    #[doc(hidden)]
    #[inline]
    pub fn strain(&self, shard: ShardId) -> u8 {
        self.table.slot(shard).map_or(0, |slot| self.table[slot].machine.strain())
    }

    /// Goes on with [`crate::StateMachine::compact`]. `up_to` is `None` at the first call, which sets it.
    #[doc(hidden)]
    pub fn compact(&mut self, shard: ShardId, up_to: &mut Option<floe_raft::Index>) -> Compacting {
        let Some(slot) = self.table.running(shard) else { return Compacting::Done };
        let replica = &mut self.table[slot];
        let progress = match replica.is_damaged() {
            true => Compacting::Failed("the replica is damaged; see `floe status`".into()),
            false => replica.machine.compact(*up_to.get_or_insert(replica.applied.index)),
        };
        if progress == Compacting::NeedsFlush && self.table[slot].save.may_queue(self.table.now()) {
            self.snapshots.schedule.want(slot, &mut self.table);
        }
        progress
    }

    /// Snapshots the shards whose snapshots or files hold mostly what was deleted since: nobody may ever write to them
    /// again. Goes round the shards of this core now and then, and looks at a few of them with each call.
    pub fn maybe_flush_deleted(&mut self) {
        self.snapshots.schedule.want_mostly_deleted(&mut self.table);
    }

    // --- splits

    /// What has come up since the last call. Call it after each [`MultiRaft::collect`].
    pub fn take_split_events(&mut self) -> Vec<SplitEvent> {
        self.splits.take_events()
    }

    /// Has the shard's replica propose a split as soon as it may. Does nothing if it doesn't lead, so repeat the order
    /// until the range epoch has risen. The machines of all replicas must [split](crate::StateMachine::split).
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

    /// Has the shard leave a range epoch without a split, so that no order for that epoch has an effect any more. A
    /// split that is in the log already happens all the same. Does nothing if the replica doesn't lead, so repeat the
    /// call until the range epoch has risen.
    pub fn cancel_split(&mut self, now: Nanos, shard: ShardId, range_epoch: u64) {
        self.advance_clock(now);
        if let Some(slot) = self.table.leading(shard, range_epoch) {
            split::cancel_order(slot, &mut self.table);
        }
    }

    /// A split is finished on this node.
    pub fn finish_split(&mut self, parent: ShardId, child: ShardId) {
        self.splits.on_finished(parent, child);
        let Some(slot) = self.table.running(parent) else { return };
        let finished = self.table[slot].work.splitting.take_if(|splitting| splitting.finish(child));
        if finished.is_some() && self.table[slot].machine.has_files() {
            // A flush lets the machine drop the child's rows from its files.
            self.snapshots.schedule.want(slot, &mut self.table);
        }
        self.table.touch(slot);
    }

    /// Looks for shards that are led here and should split. [`MultiRaft::glances`] shows what was found. Call it
    /// several times per window. O(shards of this core).
    pub fn look_for_splits(
        &mut self,
        now: Nanos,
        limits: SplitLimits,
        may_split: impl Fn(&KeyRange) -> bool,
    ) {
        self.look_for_splits_among(now, &Vec::from_iter(self.shards()), limits, may_split);
    }

    /// [`MultiRaft::look_for_splits`] for the shards that [`MultiRaft::take_changed`] has named. O(these shards).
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

    /// The shards that are too large and whose rows couldn't be read since the last call, each with the reason. The
    /// next window tries again.
    pub fn take_split_failures(&mut self) -> impl Iterator<Item = (ShardId, String)> + use<> {
        self.splits.finder.take_failures().into_iter()
    }

    // --- placement

    /// An earlier boot has destroyed the shard's replicas below `lowest` here. None of them may come back.
    pub fn forbid(&mut self, shard: ShardId, lowest: u64) {
        self.placement.forbid(shard, lowest);
    }

    /// The shards whose replicas here were destroyed since the last call.
    pub fn take_destroyed(&mut self) -> impl Iterator<Item = ShardId> + use<> {
        self.placement.take_destroyed().into_iter()
    }

    /// Has the shard's replica carry a move out for as long as it leads. Does nothing if it doesn't lead, so repeat the
    /// order until the move [is over](Move::is_over).
    pub fn order_move(&mut self, now: Nanos, order: Move) {
        self.advance_clock(now);
        placement::order_move(order, &mut self.table);
    }

    /// Has the shard's replica forget its move, because the order was withdrawn.
    pub fn withdraw_move(&mut self, shard: ShardId) {
        if let Some(slot) = self.table.running(shard) {
            self.table[slot].work.moving = None;
        }
    }

    /// Proposes the meta shard, if the first shard is led here and hasn't decided on it yet.
    pub fn maybe_propose_meta(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.placement.maybe_propose_meta(&mut self.table);
    }

    /// The first descriptor of the meta shard, if the first shard's replica here knows it.
    pub fn meta_founders(&self) -> Option<Descriptor> {
        placement::meta_founders(&self.table)
    }

    /// The meta shard is known to have committed something.
    pub fn note_meta_alive(&mut self) {
        self.placement.note_meta_alive();
    }

    // --- sessions

    /// Replaces the limits of sessions. A shard takes its new bound with its next [`crate::Expiry`].
    pub fn limit_sessions(&mut self, limits: SessionLimits) {
        self.sessions.set_limits(limits);
    }

    /// Says whether all nodes that have a replica, or may get one, know [`crate::Expiry`]. While they may not, no shard
    /// gets its first one from this core.
    pub fn allow_expiry(&mut self, is_known: bool) {
        self.sessions.allow_expiry(is_known);
    }

    /// About what the session tables of all replicas of this core take in memory.
    pub fn session_bytes(&self) -> usize {
        self.sessions.bytes()
    }

    // --- watches

    /// Takes the cluster's identity, without which no watch is served.
    #[doc(hidden)]
    pub fn set_origin(&mut self, origin: u128) {
        self.outbox.origin = origin;
    }

    /// Replaces this core's limits.
    #[doc(hidden)]
    pub fn limit_watches(&mut self, limits: crate::changes::WatchLimits) {
        self.recorders.limits = limits;
    }

    /// What the buffers take, and how many gaps were reported.
    #[doc(hidden)]
    pub fn watch_stats(&self) -> (u64, u64) {
        (self.recorders.bytes, self.outbox.gaps)
    }

    // --- transactions

    /// So many requests may wait for locks and pauses from now on; at first none may.
    #[doc(hidden)]
    pub fn limit_blocked(&mut self, requests_max: usize) {
        self.outbox.callers.blocked_max = requests_max;
    }

    /// How many requests wait for a lock or a pause.
    #[doc(hidden)]
    pub fn blocked_requests(&self) -> usize {
        self.outbox.callers.blocked()
    }

    /// Takes a request back if it waits for a lock or a pause. It then surely has no effect, and gets no answer.
    #[doc(hidden)]
    pub fn withdraw(&mut self, shard: ShardId, id: RequestId) -> bool {
        let slot =
            self.table.slot(shard).filter(|&slot| self.table[slot].work.participant.has_leader_locks());
        let has_waited =
            slot.is_some_and(|slot| self.table[slot].work.participant.withdraw(id, &mut self.outbox));
        if has_waited {
            self.outbox.callers.close(id);
        }
        has_waited
    }

    /// Refuses those of the blocked requests whose time is over. O(blocked requests and their shards).
    #[doc(hidden)]
    pub fn refuse_blocked(&mut self, is_late: impl FnMut(RequestId) -> bool) {
        if self.blocked_requests() > 0 {
            self.transactions.refuse_late(is_late, &mut self.table, &mut self.outbox);
        }
    }

    /// The locks of all replicas. O(parts of this core).
    #[doc(hidden)]
    pub fn lock_stats(&self) -> LockStats {
        self.transactions.stats(&self.table)
    }

    /// Keys at which transactions have waited in line during the last seconds, and how often. Call it regularly.
    #[doc(hidden)]
    pub fn contended_keys(&mut self) -> Vec<(bytes::Bytes, u64)> {
        self.outbox.contention.keys(self.table.now())
    }

    /// How many repeated attempts of transactions have begun with a read here.
    #[doc(hidden)]
    pub fn transaction_retries(&self) -> u64 {
        self.outbox.contention.retries
    }

    /// What a replica's state takes of the write buffer.
    #[doc(hidden)]
    pub fn footprint(&self, shard: ShardId) -> Option<Footprint> {
        let replica = &self.table[self.table.running(shard)?];
        let (generation, written) = (replica.base.generation, replica.save.unsaved_bytes as u64);
        Some(Footprint { generation, written, bytes: replica.machine.view()?.buffered_bytes() })
    }

    /// How many reads and validations have found their optimistic lock gone since the last call.
    #[doc(hidden)]
    pub fn take_conflicts(&mut self) -> u64 {
        std::mem::take(&mut self.outbox.conflicts)
    }
}
