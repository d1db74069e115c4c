//! The public methods of `MultiRaft` that only delegate, grouped by the component that does the work.

use super::MultiRaft;
use crate::machine::{Compacting, Pressure, StateView};
use crate::message::config::SessionLimits;
use crate::message::descriptor::{Descriptor, KeyRange};
use crate::message::ids::{CoreAddr, NodeId, ShardId};
use crate::message::moves::Move;
use crate::message::request::RequestId;
use crate::message::split::Split;
use crate::message::status::{Glance, LeaseSupports, Readable, ShardStatus, Stats};
use crate::multi_raft::leadership::Liveness;
use crate::multi_raft::leadership::support::SupportMessage;
use crate::multi_raft::placement;
use crate::multi_raft::snapshot::rebase_bytes;
use crate::multi_raft::split::{self, SplitLimits};
use crate::state::split::SplitOrder;
use crate::state::transaction::{Footprint, LockStats};
use bytes::Bytes;
use floe_raft::{Mark, Nanos, Raft, Support};
use std::ops::Bound;
use std::sync::Arc;

impl MultiRaft {
    // --- the table

    /// Declares that, before its restart, this node may have promised leaders not to help elect anyone else for
    /// `ns`. Replicas that are restored after this call keep that promise, counted from the time of their restore.
    pub fn owe_promises(&mut self, ns: Nanos) {
        self.table.owe_promises(ns);
    }

    /// Declares that the node has durably recorded a promise duration of `ns`, so that its next start will pass it
    /// to [`MultiRaft::owe_promises`]. Until this is called, the core gives no promises and contributes to no
    /// leader's lease.
    pub fn allow_promises(&mut self, ns: Nanos) {
        self.table.allow_promises(ns);
    }

    /// Whether every replica has a durable record in this core's WAL.
    ///
    /// A replica that was recovered from another core's WAL must first be rewritten into this one. After a start,
    /// each turn does that for a limited number of replicas.
    pub fn is_settled(&self) -> bool {
        !self.table.is_any_booting()
    }

    /// The shards that have a replica on this core, in order of id.
    pub fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.table.shards()
    }

    /// The number of replicas on this core.
    pub fn replica_count(&self) -> usize {
        self.table.len()
    }

    /// The descriptor that the shard's local replica has applied.
    pub fn descriptor(&self, shard: ShardId) -> Option<&Descriptor> {
        self.table.get(shard).map(|replica| &replica.descriptor)
    }

    /// The Raft state of the shard's local replica, for inspection.
    pub fn raft(&self, shard: ShardId) -> Option<&Raft> {
        self.table.get(shard).map(|replica| &replica.raft)
    }

    /// The shard's last applied entry, and the hash of its state there. All replicas have the same hash at the same
    /// entry.
    pub fn state_hash(&self, shard: ShardId) -> Option<(Mark, u64)> {
        let replica = self.table.get(shard).filter(|replica| !replica.is_lost())?;
        Some((replica.applied, replica.machine.state_hash() ^ replica.system.summary()))
    }

    /// The time by which everything that the shard's replica has applied was visible to readers, if it knows that.
    pub fn published_by(&self, shard: ShardId) -> Option<Nanos> {
        self.table.get(shard).map(|replica| replica.published_by).filter(|&time| time < Nanos::MAX)
    }

    /// The total size of all states, in memory and in files. It takes O(shards of this core).
    pub fn size_bytes(&self) -> u64 {
        self.table.range(..).map(|(_, replica)| replica.machine.size_bytes()).sum()
    }

    /// The conditions under which other threads may read the shard without going through the core. Returns `None`
    /// if no running replica here can serve reads.
    pub fn readable(&self, shard: ShardId) -> Option<Readable> {
        self.table[self.table.running(shard)?].readable()
    }

    /// The supports behind the leader's lease. The lease is also valid whenever the required number of them are
    /// active. The set changes only during a turn of the replica.
    pub fn lease_supports(
        &self,
        shard: ShardId,
    ) -> Option<LeaseSupports<impl Iterator<Item = &Arc<Support>> + Clone>> {
        let raft = &self.table[self.table.running(shard)?].raft;
        raft.lease_supports().map(|(needed, supports)| LeaseSupports { term: raft.term(), needed, supports })
    }

    /// A view of the shard's current state. Returns `None` if the shard has no usable replica here, or if its state
    /// machine has no views. Reading a key that a transaction has locked fails.
    pub fn view(&self, shard: ShardId) -> Option<StateView> {
        let replica = &self.table[self.table.running(shard)?];
        if replica.is_lost() {
            return None;
        }
        let StateView { view, range } = replica.view()?;
        Some(StateView { view: replica.system.locks.guard(view), range })
    }

    /// Prefetches replicas into the CPU cache. Call it before each request of a batch. `shard_at(n)` returns the
    /// shard of the request `n` positions ahead. It affects only speed.
    #[inline]
    pub fn prefetch(&self, is_first: bool, shard_at: impl Fn(usize) -> Option<ShardId>) {
        self.table.prefetch(is_first, true, shard_at);
    }

    /// Makes the local replica campaign now. Leader stickiness still applies, so this cannot depose a healthy
    /// leader.
    pub fn campaign(&mut self, now: Nanos, shard: ShardId) {
        let now = self.advance_clock(now);
        if let Some(slot) = self.table.running(shard) {
            self.table[slot].raft.campaign(now);
            self.table.touch(slot);
        }
    }

    // --- status

    /// The status of the shard's local replica.
    pub fn status(&self, shard: ShardId) -> Option<ShardStatus> {
        self.table.slot(shard).map(|slot| self.status_at(slot))
    }

    /// The status of every replica on this core, in order of shard id.
    pub fn statuses(&self) -> impl Iterator<Item = ShardStatus> {
        self.statuses_after(None, usize::MAX)
    }

    /// The statuses of at most `limit` replicas after `shard`, in order of shard id.
    pub fn statuses_after(&self, shard: Option<ShardId>, limit: usize) -> impl Iterator<Item = ShardStatus> {
        let from = shard.map_or(Bound::Unbounded, Bound::Excluded);
        self.table.range((from, Bound::Unbounded)).take(limit).map(|(slot, _)| self.status_at(slot))
    }

    fn status_at(&self, slot: usize) -> ShardStatus {
        let stall = || self.leadership.apply_stalls.fault(slot, &self.table);
        self.table[slot].status(self.table[slot].impairment_report().or_else(stall))
    }

    /// A summary of each replica on this core, for the placement driver. It takes O(shards of this core).
    #[doc(alias = "summaries")]
    pub fn glances(&self) -> impl Iterator<Item = Glance<'_>> {
        self.table.shards().filter_map(|shard| self.glance(shard))
    }

    /// A summary of the shard's local replica.
    #[doc(alias = "summary")]
    pub fn glance(&self, shard: ShardId) -> Option<Glance<'_>> {
        let now = self.table.now();
        let config = &self.table.config().raft;
        self.table.get(shard).map(|replica| replica.summary(now, config, self.splits.finder.key_for(replica)))
    }

    /// Returns the shards whose [summaries](Self::glance) may have changed since the last call. An unchanged
    /// replica costs only one bit to check.
    ///
    /// A summary can also change without a turn, for example when a compaction changes the size or the leader falls
    /// silent. Each call therefore adds the next 1,024 replicas in rotation, whether or not they have changed.
    pub fn take_changed(&mut self) -> Vec<ShardId> {
        self.table.take_changed()
    }

    /// The number of requests that have not been answered yet.
    pub fn open_requests(&self) -> usize {
        self.outbox.callers.open()
    }

    /// Counters of the work done since the start.
    pub fn stats(&self) -> Stats {
        self.outbox.stats
    }

    // --- leadership

    /// Passes the pending support heartbeats and their responses to `send`. Call it after [`MultiRaft::collect`],
    /// once the turn's views are published.
    pub fn take_support(&mut self, send: impl FnMut(CoreAddr, SupportMessage)) {
        self.leadership.take_support(&mut self.table, send);
    }

    /// Reports that part of a long frame has arrived from a peer core. That counts as a sign of life, because the
    /// peer's other messages may be queued behind the rest of the frame.
    pub fn on_arriving(&mut self, now: Nanos, core: CoreAddr) {
        let now = self.advance_clock(now);
        self.leadership.peers.record_arriving(core, now);
    }

    /// Starts transferring all leaderships to other nodes, because this node is about to stop.
    /// [`MultiRaft::has_retired`] reports when nothing more can be transferred.
    pub fn retire(&mut self, now: Nanos) {
        self.advance_clock(now);
        self.leadership.transfers.retire(&self.table);
    }

    /// Transfers each of these shards to the node that the placement driver prefers, provided that writers will not
    /// have to wait for it.
    pub fn prefer_leaders(&mut self, preferred: impl Iterator<Item = (ShardId, NodeId)>) {
        self.leadership.transfers.preferred.extend(preferred);
    }

    /// Whether every leadership transfer has finished or been given up.
    pub fn has_retired(&self) -> bool {
        !self.leadership.transfers.has_pending()
    }

    /// Reports whether the WAL's disk is stalled. If it is, and other nodes do better for `timeout_ns`, the core
    /// gives up leading until the stall ends. Writes in flight continue to wait for their outcome.
    pub fn set_stalled(&mut self, now: Nanos, is_stalled: bool, timeout_ns: Nanos) {
        if is_stalled != self.leadership.is_stalled() {
            self.advance_clock(now);
            self.leadership.set_stalled(is_stalled, timeout_ns, &mut self.table);
        }
    }

    /// Reports whether the node's file calls hang or keep failing. Healthier cores then take over the leaderships.
    pub fn set_files_impaired(&mut self, are_impaired: bool) {
        self.admission.are_files_impaired = are_impaired;
    }

    /// Proposes an empty entry in one group that has a leadership to give away, so that an idle WAL is written.
    pub fn probe_wal(&mut self, now: Nanos) {
        self.advance_clock(now);
        crate::multi_raft::leadership::probe_wal(&mut self.table);
    }

    /// Reports that the core's WAL currently cannot be made durable (it is *wedged*), or that it works again. It
    /// takes O(shards of this core).
    ///
    /// A wedged core asks for no support, its replicas do not campaign, and its leaders step down so that others
    /// can take over. Sole voters continue to lead ([`Raft::set_wedged`](floe_raft::Raft::set_wedged)). Pending
    /// proposals continue to wait, because the replica will learn their outcome as a follower once its disk
    /// responds.
    pub fn set_wedged(&mut self, now: Nanos, wedged: bool) {
        self.advance_clock(now);
        self.leadership.set_wedged(wedged, &mut self.table);
    }

    /// The shortest heartbeat round trip to each peer core since the last call.
    pub fn take_round_trips(&mut self) -> impl Iterator<Item = (NodeId, Nanos)> {
        self.leadership.take_round_trips()
    }

    /// The busiest shards that this core led in the last sampling window, with their requests per second.
    pub fn hottest(&self) -> &[(ShardId, u64)] {
        &self.splits.finder.hottest
    }

    /// Counters of the support protocol, and the lengths of the lists of leaders with pending work.
    pub fn liveness(&self) -> Liveness {
        self.leadership.liveness()
    }

    /// The number of stalled replicas. A replica is stalled if it does not apply committed entries or has stopped
    /// running. Replicas that are corrupt or have I/O errors count as well.
    #[doc(alias = "stalled_replicas")]
    pub fn standing_still(&self) -> usize {
        let stalls = &self.leadership.apply_stalls;
        stalls.count(&self.table)
            + self.repairs.slots().filter(|&slot| stalls.check(slot, &self.table).is_ok()).count()
    }

    /// The number of replicas on this core that are leaders.
    pub fn leaders(&self) -> usize {
        self.leadership.leading()
    }

    /// The number of idle replicas, which are on no work list and have no timer. It takes O(shards of this core).
    pub fn idle_replicas(&self) -> usize {
        self.table.range(..).filter(|&(slot, replica)| self.leadership.is_idle(slot, replica)).count()
    }

    // --- snapshots

    /// Reports the result of a `SnapshotRead`: the chunk of the snapshot, or the error.
    pub fn snapshot_read(&mut self, token: u64, part: Result<Bytes, String>) {
        self.snapshots.sender.on_read(token, part.unwrap_or_default(), &mut self.table, &mut self.outbox);
    }

    /// Sets how much disk space a snapshot may take that is made for a follower or received from a leader.
    pub fn set_disk_room(&mut self, bytes: u64) {
        self.outbox.disk_room = Some(bytes);
    }

    /// Whether the shard's replica has accepted a membership change that it cannot propose yet.
    pub fn has_waiting_change(&self, shard: ShardId) -> bool {
        self.table.get(shard).is_some_and(|replica| replica.work.requested_change.is_some())
    }

    /// The total size of the in-memory Raft logs of this core, in bytes.
    pub fn log_bytes(&self) -> usize {
        self.snapshots.log_budget.bytes()
    }

    /// Lets the Raft logs exceed [`crate::ShardConfig::core_log_bytes_max`] by `bytes`, which other cores are not
    /// using.
    pub fn lend_log_memory(&mut self, bytes: usize) {
        self.snapshots.log_budget.borrowed = bytes;
    }

    /// Unpins the oldest WAL segment, which still holds records of these shards. It takes O(shards given).
    ///
    /// If a shard has little log since its last snapshot, and that log has not been copied before, it is rewritten
    /// at the end of the WAL. Otherwise the shard saves a snapshot first. The work per call is limited, so that
    /// many cold shards are not rewritten in one burst. Call it again for the rest.
    pub fn free_bases(&mut self, pinning: &[ShardId]) {
        self.snapshots.schedule.free_bases(pinning, &mut self.table);
    }

    /// Estimates the bytes that [`MultiRaft::free_bases`] would write for a shard, counting `file_cost_bytes` for
    /// the syncs of a snapshot file.
    pub fn rebase_bytes(&self, shard: ShardId, file_cost_bytes: u64) -> u64 {
        let in_wal_max = self.snapshots.schedule.wal_snapshot_bytes_max;
        self.table.get(shard).map_or(0, |replica| rebase_bytes(replica, file_cost_bytes, in_wal_max))
    }

    /// The memory pressure from unflushed data. All state machines of a node share that memory, so it is enough to
    /// ask one.
    pub fn pressure(&self) -> Pressure {
        let first = self.table.range(..).find(|(_, replica)| replica.shard != ShardId::META);
        first.map_or(Pressure::None, |(_, replica)| replica.machine.pressure())
    }

    /// Flushes the state machines with the most unflushed data on this core, up to one in 64. It takes O(shards of
    /// this core), unless that many are still queued from earlier calls.
    pub fn flush_largest(&mut self) {
        self.snapshots.schedule.request_largest_unflushed(&mut self.table);
    }

    /// The total size of the applied entries that no snapshot covers, which a restart would load into memory. It takes
    /// O(shards of this core).
    pub fn replay_bytes(&self) -> u64 {
        self.table.range(..).map(|(_, replica)| replica.save.unsaved_bytes as u64).sum()
    }

    /// Like [`MultiRaft::flush_largest`], for the shards that contribute the most to [`MultiRaft::replay_bytes`].
    pub fn shorten_replay(&mut self) {
        self.snapshots.schedule.request_longest_replays(&mut self.table);
    }

    /// See [`crate::StoreInternals::write_pressure`].
    #[inline]
    pub fn write_pressure(&self, shard: ShardId) -> u8 {
        self.table.slot(shard).map_or(0, |slot| self.table[slot].machine.internals().write_pressure())
    }

    /// Starts or polls a manual compaction ([`crate::StoreInternals::compact`]). Pass `None` in `up_to` at first. The
    /// call sets it to the applied index, which later calls reuse.
    pub fn compact(&mut self, shard: ShardId, up_to: &mut Option<floe_raft::Index>) -> Compacting {
        let Some(slot) = self.table.running(shard) else { return Compacting::Done };
        let replica = &mut self.table[slot];
        if replica.is_corrupt() {
            return Compacting::Failed("the replica is damaged; see `floe status`".into());
        }
        let up_to = *up_to.get_or_insert(replica.applied.index);
        let progress = replica.machine.internals_mut().compact(up_to);
        if progress == Compacting::NeedsFlush && self.table[slot].save.may_queue(self.table.now()) {
            self.snapshots.schedule.request(slot, &mut self.table);
        }
        progress
    }

    /// Snapshots shards whose snapshot or files consist mostly of deleted data. Without this, a shard that is never
    /// written again would never free that space. Call it regularly: each call examines a few shards, in a periodic
    /// pass over the core.
    pub fn maybe_flush_deleted(&mut self) {
        self.snapshots.schedule.request_mostly_deleted(&mut self.table);
    }

    // --- splits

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
        self.look_for_splits_among(now, &Vec::from_iter(self.shards()), limits, may_split);
    }

    /// Like [`MultiRaft::look_for_splits`], but checks the sizes only of the given shards, which come from
    /// [`MultiRaft::take_changed`]. It takes O(shards given).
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

    // --- placement

    /// Restores a tombstone from before a restart: the shard's replicas with ids below `lowest` were destroyed
    /// here, and must never be created again.
    pub fn forbid(&mut self, shard: ShardId, lowest: u64) {
        self.placement.forbid(shard, lowest);
    }

    /// Orders the local replica to carry out a move for as long as it leads. This does nothing if the replica is
    /// not the leader, so repeat the order until the move [is over](Move::is_over).
    pub fn order_move(&mut self, now: Nanos, order: Move) {
        self.advance_clock(now);
        placement::order_move(order, &mut self.table);
    }

    /// Makes the local replica forget its move, because the order was withdrawn.
    pub fn withdraw_move(&mut self, shard: ShardId) {
        if let Some(slot) = self.table.running(shard) {
            self.table[slot].work.current_move = None;
        }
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

    /// Reports that the meta shard has committed an entry. From then on the members of shard 1 may change again.
    pub fn note_meta_alive(&mut self) {
        self.placement.record_meta_alive();
    }

    // --- sessions

    /// Replaces the session limits. A shard adopts the new size limit with its next [`crate::Expiry`] entry.
    pub fn limit_sessions(&mut self, limits: SessionLimits) {
        self.sessions.set_limits(limits);
    }

    /// The approximate memory use of all session tables on this core.
    pub fn session_bytes(&self) -> usize {
        self.sessions.bytes()
    }

    // --- watches

    /// Sets the cluster's identity. No watch is served before this is called.
    pub fn set_origin(&mut self, origin: u128) {
        self.outbox.origin = origin;
    }

    /// Replaces this core's limits for watches.
    pub fn limit_watches(&mut self, limits: crate::state::watch::WatchLimits) {
        self.recorders.limits = limits;
    }

    /// The size of the change buffers in bytes, and the number of gaps reported to watchers.
    pub fn watch_stats(&self) -> (u64, u64) {
        (self.recorders.bytes, self.outbox.gaps)
    }

    // --- transactions

    /// Sets how many requests may wait for locks and pauses. The initial limit is 0.
    pub fn limit_blocked(&mut self, requests_max: usize) {
        self.outbox.callers.blocked_max = requests_max;
    }

    /// The number of requests that are waiting for a lock or a pause.
    pub fn blocked_requests(&self) -> usize {
        self.outbox.callers.blocked()
    }

    /// Withdraws a request that is waiting for a lock or a pause, and returns whether it was. A withdrawn request
    /// is guaranteed to have no effect, and gets no answer.
    pub fn withdraw(&mut self, shard: ShardId, id: RequestId) -> bool {
        let Some(slot) = self.table.slot(shard) else { return false };
        let work = &mut self.table[slot].work;
        let has_waited =
            work.participant.has_leader_locks() && work.participant.withdraw(id, &mut self.outbox);
        if has_waited {
            self.outbox.callers.close(id);
        }
        has_waited
    }

    /// Rejects the blocked requests for which `is_late` is true. It takes O(blocked requests and their shards).
    pub fn reject_blocked(&mut self, is_late: impl FnMut(RequestId) -> bool) {
        if self.blocked_requests() > 0 {
            self.transactions.reject_past_deadline(is_late, &mut self.table, &mut self.outbox);
        }
    }

    /// Lock statistics of all replicas. It takes O(prepared parts on this core).
    pub fn lock_stats(&self) -> LockStats {
        self.transactions.stats(&self.table)
    }

    /// The keys on which transactions have queued during the last few seconds, and how often. Call it regularly.
    pub fn contended_keys(&mut self) -> Vec<(bytes::Bytes, u64)> {
        self.outbox.contention.keys(self.table.now())
    }

    /// The number of transaction retries whose first read was served by this core.
    pub fn transaction_retries(&self) -> u64 {
        self.outbox.contention.retries
    }

    /// How much of the write buffer a replica's state uses.
    pub fn footprint(&self, shard: ShardId) -> Option<Footprint> {
        let replica = &self.table[self.table.running(shard)?];
        let generation = replica.base.generation;
        let written = replica.save.unsaved_bytes as u64;
        Some(Footprint { generation, written, bytes: replica.machine.view()?.buffered_bytes() })
    }

    /// The number of reads and validations that found their optimistic lock broken since the last call.
    pub fn take_conflicts(&mut self) -> u64 {
        std::mem::take(&mut self.outbox.conflicts)
    }
}
