//! [`MultiRaft`] is the facade that ties the components of a core together. The crate documentation lists them.
//!
//! No component changes the state of another. When an event concerns several of them, the code here calls them one
//! after another, and lends each the [`ReplicaTable`] and the [`TurnOutbox`].
//!
//! - This file handles peer connections, time, and completed disk work.
//! - `submit` takes requests from callers, and `receive` takes messages from peers.
//! - `turn` steps each queued replica once. `steady` is the fast path for that, and for messages.
//! - `apply` applies committed entries, and `growth` reserves memory for the results of proposed ones.
//! - `replicas` creates and destroys replicas.
//! - `ownership` has the calls for merges and recoveries, and `repair` those for corrupt replicas.
//! - `ownership_entries` applies the entries of merges and recoveries, and `recovery` carries out recovery orders.
//! - `leadership`, `orders`, `snapshots`, `status` and `transactions` have the calls that lend the table to one
//!   component. A call that needs no table is a method of the component itself, such as [`MultiRaft::leadership`].

mod apply;
mod growth;
mod leadership;
mod orders;
mod ownership;
mod ownership_entries;
mod planted;
mod receive;
mod recovery;
mod repair;
mod replicas;
mod snapshots;
mod status;
mod steady;
mod submit;
mod transactions;
mod turn;
mod wal_snapshots;

pub use steady::RaftMessages;

use crate::machine::JobDone;
use crate::message::config::{BatchLimits, ShardConfig};
use crate::message::ids::{CoreAddr, ShardId};
use crate::message::leader_request::ChangesFound;
use crate::multi_raft::leadership::Leadership;
use crate::multi_raft::leadership::support::Boot;
use crate::multi_raft::placement::Placement;
use crate::multi_raft::repair::Repairs;
use crate::multi_raft::session::Sessions;
use crate::multi_raft::snapshot::{RETRY_AFTER_NS, SavedSnapshot, Snapshots, finish_install, with_outgoing};
use crate::multi_raft::split::{self, Splits};
use crate::multi_raft::transaction::LockMonitor;
use crate::multi_raft::watch::Recorders;
use crate::replica::table::ReplicaTable;
use crate::replica::{ApplyWait, OWN_WRITE, OnDurable};
use crate::state::outbox::{TurnOutbox, Waiter};
use crate::state::output::PersistToken;
use floe_raft::{Nanos, ReplicaId, WriteId};
use std::io;
use std::sync::Arc;
use steady::FastPath;
use submit::Admission;
use turn::TurnState;

/// All replicas of one core, as a deterministic state machine without I/O.
///
/// The `now` argument of the methods is a monotonic time in nanoseconds. If a call passes an earlier time than a
/// previous call, the latest time seen so far is used.
pub struct MultiRaft {
    table: ReplicaTable,
    outbox: TurnOutbox,
    leadership: Leadership,
    snapshots: Snapshots,
    repairs: Repairs,
    splits: Splits,
    placement: Placement,
    sessions: Sessions,
    transactions: LockMonitor,
    recorders: Recorders,
    admission: Admission,
    turn: TurnState,
    fast_path: FastPath,
}

impl MultiRaft {
    /// Creates a core without replicas.
    ///
    /// `boot_epoch` must be higher than that of every earlier start of this node. `seed` randomizes the election
    /// timeouts.
    ///
    /// # Panics
    /// If `config` is not valid, or `me` is not one of this node's cores.
    pub fn new(me: CoreAddr, config: ShardConfig, boot_epoch: u64, seed: u64) -> Self {
        config.validate().unwrap_or_else(|error| panic!("{me}: {error}"));
        Self {
            leadership: Leadership::new(me, config.cores, Boot { epoch: boot_epoch, nonce: seed }),
            snapshots: Snapshots::new(&config),
            table: ReplicaTable::new(config, seed),
            outbox: TurnOutbox::default(),
            repairs: Repairs::default(),
            splits: Splits::default(),
            placement: Placement::new(me),
            sessions: Sessions::default(),
            transactions: LockMonitor::default(),
            recorders: Recorders::default(),
            admission: Admission::default(),
            turn: TurnState::new(boot_epoch),
            fast_path: FastPath::default(),
        }
    }

    /// Replaces the settings at runtime. It takes O(shards of this core).
    ///
    /// Lease promises that were already given remain binding. Longer promises also need a call to
    /// `ReplicaTable::allow_promises`.
    ///
    /// # Panics
    /// If the settings are not valid, or if they change `cores` or `snapshot_chunk_bytes`.
    pub fn tune(&mut self, now: Nanos, config: ShardConfig, limits: BatchLimits) {
        let me = self.leadership.peers.me();
        config.validate().unwrap_or_else(|error| panic!("{me}: {error}"));
        assert!(limits.append_entries_max > 0 && limits.turn_replicas_max > 0, "{me}: {limits:?}");
        let fixed = |config: &ShardConfig| (config.cores, config.snapshot_chunk_bytes);
        assert_eq!(fixed(&config), fixed(self.table.config()), "{me}: routes and transfers depend on these");

        if (&config, limits) != (self.table.config(), self.table.limits()) {
            let now = self.advance_clock(now);
            self.leadership.advance_heartbeat(now.saturating_add(config.raft.heartbeat_interval_ns));
            self.table.tune(config, limits);
        }
    }

    // --- components

    /// The replicas of this core.
    #[inline]
    pub fn replicas(&self) -> &ReplicaTable {
        &self.table
    }

    /// Like [`Self::replicas`], for changes.
    pub fn replicas_mut(&mut self) -> &mut ReplicaTable {
        &mut self.table
    }

    /// The open requests, and the counters of the work done.
    #[inline]
    pub fn outbox(&self) -> &TurnOutbox {
        &self.outbox
    }

    /// Like [`Self::outbox`], for changes.
    pub fn outbox_mut(&mut self) -> &mut TurnOutbox {
        &mut self.outbox
    }

    /// Elections, support and leadership transfers.
    #[inline]
    pub fn leadership(&self) -> &Leadership {
        &self.leadership
    }

    /// Like [`Self::leadership`], for changes.
    pub fn leadership_mut(&mut self) -> &mut Leadership {
        &mut self.leadership
    }

    /// The memory of the session tables.
    #[inline]
    pub fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    /// Like [`Self::sessions`], for changes.
    pub fn sessions_mut(&mut self) -> &mut Sessions {
        &mut self.sessions
    }

    /// The creation and removal of replicas.
    pub fn placement_mut(&mut self) -> &mut Placement {
        &mut self.placement
    }

    /// Prefetches replicas into the CPU cache. Call it before each request of a batch. `shard_at(n)` returns the
    /// shard of the request `n` positions ahead. It affects only speed.
    #[inline]
    pub fn prefetch(&self, is_first: bool, shard_at: impl Fn(usize) -> Option<ShardId>) {
        self.table.prefetch(is_first, true, shard_at);
    }

    /// Replaces this core's limits for watches.
    pub fn limit_watches(&mut self, limits: crate::state::watch::WatchLimits) {
        self.recorders.limits = limits;
    }

    /// The size of the change buffers in bytes, and the number of gaps reported to watchers.
    pub fn watch_stats(&self) -> (u64, u64) {
        (self.recorders.bytes, self.outbox.gaps)
    }

    // --- peers

    /// Reports that one core of a node is connected. The node's number of cores determines which core hosts each of
    /// its replicas.
    pub fn peer_up(&mut self, now: Nanos, peer: CoreAddr, cores: u16) {
        let now = self.advance_clock(now);
        self.leadership.on_peer_up(now, peer, cores);
        for slot in 0..self.table.slot_count() {
            if self.table[slot].has_member_on(peer.node) {
                self.table.refresh_routes(slot, &self.leadership.peers);
            }
        }
    }

    /// Reports that the connection to one core of a node was lost. It takes O(shards of this core).
    pub fn peer_down(&mut self, now: Nanos, peer: CoreAddr) {
        self.advance_clock(now);
        for slot in 0..self.table.slot_count() {
            let replica = &self.table[slot];
            let raft = &self.table[slot].raft;
            let lags = |id| raft.is_leader() && raft.matched(id) < raft.last_mark().index;
            // Only messages in flight can have been lost, so idle groups need no turn.
            if let Some(id) = replica.routes.member_at(peer)
                && (lags(id) || replica.has_work_in_progress())
            {
                self.table[slot].raft.report_unreachable(id);
                self.snapshots.on_unreachable(slot, id, &mut self.table, &mut self.outbox);
                self.table.touch(slot);
            }
        }

        self.fast_path.on_peer_down(peer);
        self.leadership.on_peer_down(peer);
        self.table.drop_routes_to(peer);
    }

    // --- time

    /// Runs all timers that are due. Call it no later than `deadline` says.
    pub fn tick(&mut self, now: Nanos) {
        let now = self.advance_clock(now);
        self.leadership.fire_timers(&mut self.table);
        for slot in self.leadership.take_idle() {
            self.on_idle(slot);
        }
        if self.leadership.is_heartbeat_due(now) {
            self.heartbeat();
        }
        self.leadership.start_campaigns(&mut self.table, &mut self.outbox.stats);
        self.sessions.expire(&mut self.table);
        self.transactions.tick(&mut self.table);
        self.maybe_propose_cleanups();
        self.recorders.tick(&mut self.table);
    }

    /// The periodic work of each heartbeat interval. A core whose WAL is stuck only sends its heartbeats.
    fn heartbeat(&mut self) {
        self.leadership.sample_health(self.health(), &self.table);
        self.leadership.heartbeat(&mut self.table, &mut self.outbox);
        for slot in self.leadership.take_idle() {
            self.on_idle(slot);
        }
        if self.leadership.is_wedged() {
            return;
        }

        let Self { table, outbox, leadership, snapshots, placement, .. } = self;
        placement.query_membership(table, outbox);
        leadership.place_leaders(table);

        // Replicas with slow work in progress have no timers of their own. They are checked here instead, and stay
        // on the list for as long as the work lasts.
        for slot in table.take_watched() {
            snapshots.check_transfers(slot, table, outbox);
            table[slot].check_leadership_transfer(outbox);
            placement.check_changes(slot, &leadership.peers, table, outbox);
            split::advance_order(slot, placement.awaits_meta(&table[slot]), table);
            snapshots.schedule.maybe_start_first(slot, table, outbox);
            if table[slot].work.merge.is_in_progress() {
                table.enqueue(slot);
            }
            if table[slot].needs_heartbeat_check() {
                table.watch(slot);
            }
        }

        leadership.check_apply_stalls(table);
        snapshots.log_budget.reclaim_memory(&mut snapshots.schedule, table, outbox);
        table.shrink();
        self.update_backpressure();
    }

    /// The latest time at which [`MultiRaft::tick`] must be called.
    pub fn deadline(&self) -> Nanos {
        if self.leadership.may_start_campaign(self.table.config()) {
            return self.table.now();
        }
        self.table
            .deadline()
            .min(self.sessions.deadline())
            .min(self.transactions.deadline())
            .min(self.outbox.deferring_shards.deadline())
            .min(self.recorders.deadline())
            .min(self.leadership.deadline(&self.table))
    }

    /// Advances the clock, and returns the latest time seen so far.
    ///
    /// If the core itself has not run for a while, messages from its peers may still be waiting to be read. Their
    /// silence is therefore ignored for one more heartbeat interval.
    fn advance_clock(&mut self, now: Nanos) -> Nanos {
        let timeout = self.table.config().raft.heartbeat_interval_ns;
        if now.saturating_sub(self.table.now()) > timeout {
            self.leadership.peers.set_deaf_until(now.saturating_add(timeout));
        }
        self.table.advance_clock(now);
        self.table.now()
    }

    // --- the disk

    /// Reports that these writes, and all earlier ones, are durable.
    pub fn persisted(&mut self, tokens: &[PersistToken]) {
        self.fast_path.slow_visits += tokens.len() as u64;
        for (at, &PersistToken { shard, write }) in tokens.iter().enumerate() {
            self.table.prefetch(at == 0, false, |ahead| Some(tokens.get(at + ahead)?.shard));
            match self.table.slot(shard) {
                Some(slot) if write.0 & OWN_WRITE != 0 => self.own_persisted(slot, write),
                Some(slot) => self.raft_persisted(slot, write),
                None => {}
            }
        }
    }

    fn raft_persisted(&mut self, slot: usize, write: WriteId) {
        let replica = &mut self.table[slot];
        replica.raft.persisted(write);
        if replica.incoming.is_committed_by(write) {
            self.finish_install(slot);
        } else if replica.raft.owes_only_ack() && !replica.work.is_there() {
            // The follower's acknowledgement can be sent without a full turn.
            return self.turn.owe_ack(slot);
        } else if !replica.leads && !replica.raft.has_ready() && self.only_replicates(slot) {
            // The follower built its acknowledgement when it wrote the entries, and has nothing to apply.
            return;
        }
        self.touch_if_ready(slot);
    }

    /// Runs the actions that were waiting for one of this crate's own records, as opposed to Raft's, to be durable.
    fn own_persisted(&mut self, slot: usize, write: WriteId) {
        // These ids are 32-bit counters that wrap around, so compare them by their signed difference.
        let is_durable = |own: WriteId| write.0.wrapping_sub(own.0) as i32 >= 0;
        while let Some((_, action)) =
            self.table[slot].work.own_writes.pop_front_if(|(own, _)| is_durable(*own))
        {
            match action {
                OnDurable::Boot => self.finish_boot(slot),
                OnDurable::Remove(generation) => {
                    with_outgoing(slot, &mut self.table, &mut self.outbox, |outgoing, leader| {
                        outgoing.release(generation, leader)
                    })
                }
                OnDurable::Leave => self.finish_leave(slot),
            }
        }
        self.table.touch(slot);
    }

    fn finish_install(&mut self, slot: usize) {
        finish_install(slot, &mut self.table, &mut self.outbox);
        self.repairs.on_installed(slot, &self.leadership.peers, &mut self.table, &mut self.outbox);
        // A replica that was created empty now has a state and may campaign, even if the snapshot predates a split.
        self.leadership.maybe_allow_leading(slot, &mut self.table);
    }

    /// Reports the result of a `SnapshotSave`: the file's length in bytes once it is durable, or the error.
    pub fn snapshot_saved(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        generation: u64,
        ok: Result<u64, String>,
    ) {
        self.on_snapshot_saved(shard, replica, generation, ok.ok().map(SavedSnapshot::File));
    }

    /// Handles the result of a `SnapshotSave`, which is `None` if it has failed.
    fn on_snapshot_saved(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        generation: u64,
        saved: Option<SavedSnapshot>,
    ) {
        let is_saved = saved.is_some();
        let Self { table, outbox, snapshots, .. } = self;
        let Some(slot) = table.slot_of(shard, replica) else {
            // The replica was destroyed in the meantime, so no record will ever refer to its snapshot.
            return outbox.remove_snapshot(shard, replica, generation);
        };

        if table[slot].save.is_saving(generation) {
            snapshots.schedule.on_saved(slot, saved, table, outbox);
            if !is_saved {
                self.repairs.on_save_failed(slot, generation, &self.leadership.peers, table, outbox);
            } else if table[slot].machine.internals().write_pressure() > 0
                && table[slot].machine.pressure() > crate::machine::Pressure::None
            {
                // Writers are being throttled, so start the next flush now instead of at the worker's next periodic
                // check.
                snapshots.schedule.request_largest_unflushed(table);
            }
            split::advance_order(slot, self.placement.awaits_meta(&table[slot]), table);
        } else {
            // The replica is not saving its own state under this number, so the snapshot came from a leader.
            snapshots.receiver.on_saved(table.now(), &mut table[slot], generation, is_saved, outbox);
        }
        table.touch(slot);
    }

    /// Reports the result of an [`Event::Job`](crate::Event::Job).
    ///
    /// If the job failed, a read is rejected, a snapshot transfer is aborted, and a fetch for a committed command
    /// is retried one second later.
    ///
    /// # Panics
    /// If `token` does not belong to a job in progress.
    pub fn job_done(&mut self, token: u64, done: Result<JobDone, String>) {
        let Self { table, outbox, .. } = self;
        // The job may have hit a corrupt file. Look for that first, so that the code below sees the replica's new
        // status.
        if done.is_err() {
            self.repairs.examine_all(&self.leadership.peers, table, outbox);
        }

        match outbox.finish_job(token) {
            Waiter::Command(shard, replica) => {
                let retry_at = table.now().saturating_add(RETRY_AFTER_NS);
                // The replica may be gone, or a leader's snapshot may have replaced the state that the job was for.
                if let Some(slot) = table.slot_of(shard, replica)
                    && matches!(table[slot].work.apply_wait, Some(ApplyWait::Fetching(running)) if running == token)
                {
                    table[slot].work.apply_wait =
                        done.err().map(|why| ApplyWait::FetchFailed { why, retry_at });
                    table.touch(slot);
                }
            }
            Waiter::Preread(shard, replica, id) => {
                let Some(slot) = table.slot_of(shard, replica) else { return };
                let now = table.now();
                table[slot].finish_preread(now, id, done.err(), outbox);
                table.touch(slot);
            }
            Waiter::Chunk(shard, replica) => {
                if let Some(slot) = table.slot_of(shard, replica) {
                    self.snapshots.receiver.on_staged(table.now(), &mut table[slot], token, done, outbox);
                    table.touch(slot);
                }
            }
            Waiter::Read { id, query, state } => {
                outbox.answer_read(id, done, |found| found.into_answer(&query, || state))
            }
            Waiter::Query(id) => outbox.answer_read(id, done, |found| found.into_custom_answer()),
            Waiter::Page(shard, page) => {
                let mut ended = None;
                if let Some(slot) = table.running(shard) {
                    table.enqueue(slot);
                    let now = table.now();
                    ended = table[slot]
                        .with_participant(now, outbox, |participant, cx| participant.end_page(&page, cx));
                }
                page.finish(ended, done.err(), outbox);
            }
            Waiter::FileRead(shard) => {
                let Some(slot) = table.running(shard) else { return };
                with_outgoing(slot, table, outbox, |outgoing, leader| outgoing.on_file_read(token, leader));
            }
            Waiter::SplitKey(shard, key) => {
                let key = done.map(|_| key.get()?.clone());
                self.splits.finder.on_job(shard, token, key, table, outbox)
            }
            Waiter::Merge(shard, snapshot) => {
                // If the job hit a bad file, this replica is already transferring its leadership, and the next
                // leader can try again.
                let may_retry = table.get(shard).is_some_and(|replica| replica.defers_to_others());
                let kind = if may_retry { io::ErrorKind::Interrupted } else { io::ErrorKind::Other };
                snapshot.get_or_init(|| Err(io::Error::new(kind, done.err().unwrap_or_default())));
                if let Some(slot) = table.running(shard) {
                    table.touch(slot);
                }
            }
            Waiter::Size(id, size) => match size.get() {
                Some(&(bytes, rows)) => {
                    outbox.respond(id, crate::message::leader_request::LeaderResponse::Size { bytes, rows })
                }
                None => outbox.answer_read(id, done, |found| found.into_custom_answer()),
            },
            Waiter::Rows(id, version, page) => match Arc::unwrap_or_clone(page).into_inner() {
                Some(page) => outbox.respond_with_changes(id, version, ChangesFound::Page(page)),
                None => outbox.answer_read(id, done, |found| found.into_custom_answer()),
            },
            Waiter::Nobody => {}
        }
    }
}
