//! [`MultiRaft`]: puts the owners of a core's state together. The head of the crate names them.
//!
//! No owner changes another one's state. Where an event concerns several, the code here calls them in
//! turn, and lends each the [`Table`] and the [`Outbox`].
//!
//! - This file: peers, time, and finished disk work.
//! - `submit`, `receive`: requests of callers, and messages of peers.
//! - `turn`: steps each queued replica once.
//! - `replicas`: creates and destroys replicas.
//! - `ownership`: merges and recoveries.
//! - `repair`: damaged replicas.
//! - `calls`: calls that are only passed on.

mod calls;
mod ownership;
mod planted;
mod receive;
mod repair;
mod replicas;
mod submit;
mod turn;

use crate::changes::{Found, Recorders};
use crate::config::{BatchLimits, ShardConfig};
use crate::group::{Fetching, OWN_WRITE, OnDurable};
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::leadership::Leadership;
use crate::leadership::support::Boot;
use crate::machine::JobDone;
use crate::outbox::{Outbox, Waiter};
use crate::output::PersistToken;
use crate::placement::Placement;
use crate::repair::Repairs;
use crate::sessions::Sessions;
use crate::snapshot::{RETRY_AFTER_NS, Snapshots, finish_install, with_outgoing};
use crate::split::{self, Splits};
use crate::table::Table;
use crate::transaction::Watch;
use floe_raft::{Nanos, ReplicaId, WriteId};
use std::io;
use std::sync::Arc;
use submit::Admission;
use turn::Turn;

/// All replicas of one core. Every method is a step of a pure state machine; `now` is monotonic and never goes
/// back (an older one counts as the newest seen).
pub struct MultiRaft {
    table: Table,
    outbox: Outbox,
    leadership: Leadership,
    snapshots: Snapshots,
    repairs: Repairs,
    splits: Splits,
    placement: Placement,
    sessions: Sessions,
    transactions: Watch,
    recorders: Recorders,
    admission: Admission,
    turn: Turn,
}

impl MultiRaft {
    /// A core without replicas. `boot_epoch` is higher than that of every earlier boot of this node;
    /// `seed` feeds the randomized election timeouts.
    ///
    /// # Panics
    /// If `config` isn't valid or `me` is no core of this node.
    pub fn new(me: CoreAddr, config: ShardConfig, boot_epoch: u64, seed: u64) -> Self {
        config.validate().unwrap_or_else(|error| panic!("{me}: {error}"));
        Self {
            leadership: Leadership::new(me, config.cores, Boot { epoch: boot_epoch, nonce: seed }),
            snapshots: Snapshots::new(&config),
            table: Table::new(config, seed),
            outbox: Outbox::default(),
            repairs: Repairs::default(),
            splits: Splits::default(),
            placement: Placement::new(me),
            sessions: Sessions::default(),
            transactions: Watch::default(),
            recorders: Recorders::default(),
            admission: Admission::default(),
            turn: Turn::new(boot_epoch),
        }
    }

    /// Replaces the settings. Promises that were given go on binding, and longer ones also need
    /// [`MultiRaft::allow_promises`]. Quiet groups stay quiet. O(shards of this core).
    ///
    /// # Panics
    /// If the settings aren't valid, or change `cores` or `dump_chunk_bytes`.
    pub fn tune(&mut self, now: Nanos, config: ShardConfig, limits: BatchLimits) {
        let me = self.leadership.peers.me();
        config.validate().unwrap_or_else(|error| panic!("{me}: {error}"));
        assert!(limits.append_entries_max > 0 && limits.turn_replicas_max > 0, "{me}: {limits:?}");
        let fixed = |config: &ShardConfig| (config.cores, config.dump_chunk_bytes);
        assert_eq!(fixed(&config), fixed(self.table.config()), "{me}: routes and transfers rest on these");
        if (&config, limits) != (self.table.config(), self.table.limits()) {
            let now = self.advance_clock(now);
            self.leadership.advance_heartbeat(now.saturating_add(config.raft.heartbeat_interval_ns));
            self.table.tune(config, limits);
        }
    }

    // --- peers

    /// A node is connected. Its number of cores says on which of them a replica lives.
    pub fn peer_up(&mut self, now: Nanos, node: NodeId, cores: u16) {
        let now = self.advance_clock(now);
        self.leadership.on_peer_up(now, node, cores);
        for slot in 0..self.table.slot_count() {
            if self.table[slot].has_member_on(node) {
                self.table.refresh_routes(slot, &self.leadership.peers);
            }
        }
    }

    /// The connection to one core of a node is gone. O(shards of this core).
    pub fn peer_down(&mut self, now: Nanos, peer: CoreAddr) {
        self.advance_clock(now);
        for slot in 0..self.table.slot_count() {
            let (replica, raft) = (&self.table[slot], &self.table[slot].raft);
            let lags = |id| raft.is_leader() && !raft.is_quiet() && raft.matched(id) < raft.last_mark().index;
            // Only what is in flight can be lost.
            if let Some(id) = replica.routes.member_at(peer).filter(|&id| lags(id) || replica.has_business())
            {
                self.table[slot].raft.report_unreachable(id);
                self.snapshots.on_unreachable(slot, id, &mut self.table, &mut self.outbox);
                self.table.touch(slot);
            }
        }
        self.leadership.on_peer_down(peer);
        self.table.drop_routes_to(peer);
    }

    // --- time

    /// Fires everything that is due.
    pub fn tick(&mut self, now: Nanos) {
        let now = self.advance_clock(now);
        self.leadership.fire_timers(&mut self.table);
        self.leadership.take_idle().into_iter().for_each(|slot| self.on_idle(slot));
        if self.leadership.is_heartbeat_due(now) {
            self.heartbeat();
        }
        self.leadership.hold_elections(&mut self.table, &mut self.outbox.stats);
        self.sessions.expire(&mut self.table);
        self.transactions.tick(&mut self.table);
        self.recorders.tick(&mut self.table);
    }

    /// An interval has passed. A core that has given up leading does no more than send its heartbeats.
    fn heartbeat(&mut self) {
        self.leadership.sample_fitness(self.fitness(), &self.table);
        self.leadership.heartbeat(&mut self.table, &mut self.outbox);
        self.leadership.take_idle().into_iter().for_each(|slot| self.on_idle(slot));
        if self.leadership.is_wedged() {
            return;
        }
        let Self { table, outbox, leadership, snapshots, placement, .. } = self;
        placement.ask_members(table, outbox);
        leadership.place_leaders(table);
        for slot in table.take_watched() {
            snapshots.check_transfers(slot, table, outbox);
            table[slot].check_hand_over(outbox);
            placement.check_changes(slot, &leadership.peers, table, outbox);
            split::advance_order(slot, placement.awaits_meta(&table[slot]), table);
            snapshots.schedule.maybe_start_first(slot, table, outbox);
            if table[slot].work.merge.is_under_way() {
                table.enqueue(slot);
            }
            if table[slot].needs_watching() {
                table.watch(slot);
            }
        }
        leadership.check_apply_stalls(table);
        snapshots.log_budget.relieve(&mut snapshots.schedule, table, outbox);
        table.shrink();
        self.update_backpressure();
    }

    /// When [`MultiRaft::tick`] is to be called at the latest.
    pub fn deadline(&self) -> Nanos {
        if self.leadership.may_hold_election(self.table.config()) {
            return self.table.now();
        }
        self.table
            .deadline()
            .min(self.sessions.deadline())
            .min(self.transactions.deadline())
            .min(self.recorders.deadline())
            .min(self.leadership.deadline(&self.table))
    }

    /// Takes the time, and returns the newest seen. If the core had no turn for a while, what its peers sent meanwhile
    /// is read in its next turns. Until then their silence means nothing.
    fn advance_clock(&mut self, now: Nanos) -> Nanos {
        let patience = self.table.config().raft.heartbeat_interval_ns;
        if now.saturating_sub(self.table.now()) > patience {
            self.leadership.peers.set_deaf_until(now.saturating_add(patience));
        }
        self.table.advance_clock(now);
        self.table.now()
    }

    // --- the disk

    /// These writes, and everything before them, are durable.
    pub fn persisted(&mut self, tokens: &[PersistToken]) {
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
            return self.turn.owe_ack(slot);
        }
        self.touch_if_ready(slot);
    }

    fn own_persisted(&mut self, slot: usize, write: WriteId) {
        // These numbers have 32 bits, and wrap round.
        let is_durable = |own: WriteId| write.0.wrapping_sub(own.0) as i32 >= 0;
        while let Some((_, what)) = self.table[slot].work.own_writes.pop_front_if(|(own, _)| is_durable(*own))
        {
            match what {
                OnDurable::Boot => self.finish_boot(slot),
                OnDurable::Remove(generation) => {
                    with_outgoing(slot, &mut self.table, &mut self.outbox, |it, cx| {
                        it.release(generation, cx)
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
        // A replica that was created empty may campaign from now on, even if the snapshot is from before a split.
        self.leadership.maybe_let_lead(slot, &mut self.table);
    }

    /// A snapshot was saved durably, and has this length in bytes; or it couldn't be saved.
    #[doc(alias = "snapshot_saved")]
    pub fn dump_saved(
        &mut self,
        shard: ShardId,
        replica: ReplicaId,
        generation: u64,
        ok: Result<u64, String>,
    ) {
        let Self { table, outbox, snapshots, .. } = self;
        let Some(slot) = table.slot_of(shard, replica) else {
            // The replica was destroyed meanwhile: nothing will ever name its snapshot.
            return outbox.remove_snapshot(shard, replica, generation);
        };
        if table[slot].save.is_saving(generation) {
            snapshots.schedule.on_saved(slot, ok.as_ref().ok().copied(), table, outbox);
            if ok.is_err() {
                self.repairs.on_save_failed(slot, generation, &self.leadership.peers, table, outbox);
            } else if table[slot].machine.strain() > 0
                && table[slot].machine.pressure() > crate::Pressure::None
            {
                // Writers wait, so the next flush doesn't wait for the worker's regular look.
                snapshots.schedule.want_largest_unflushed(table);
            }
            split::advance_order(slot, self.placement.awaits_meta(&table[slot]), table);
        } else {
            snapshots.receiver.on_saved(table.now(), &mut table[slot], generation, ok.is_ok(), outbox);
        }
        table.touch(slot);
    }

    /// A job of [`crate::Output::jobs`] or [`crate::Output::stagings`] is done, or has failed. A read that failed is
    /// refused, a transfer is given up, and what a command needs is asked for again a second later.
    pub fn job_done(&mut self, token: u64, done: Result<JobDone, String>) {
        let Self { table, outbox, .. } = self;
        if done.is_err() {
            self.repairs.examine_all(&self.leadership.peers, table, outbox);
        }
        match outbox.finish_job(token) {
            Waiter::Command(shard, replica) => {
                let again_at = table.now().saturating_add(RETRY_AFTER_NS);
                // The replica may be gone, or a leader's snapshot may have replaced the state that the job was for.
                if let Some(slot) = table.slot_of(shard, replica)
                    && matches!(table[slot].work.fetching, Some(Fetching::Runs(runs)) if runs == token)
                {
                    table[slot].work.fetching = done.err().map(|why| Fetching::Failed { why, again_at });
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
                outbox.answer_read(id, done, |it| it.into_answer(&query, || state))
            }
            Waiter::Query(id) => outbox.answer_read(id, done, |it| it.into_own_answer()),
            Waiter::Page(shard, page) => {
                let slot = table.running(shard).inspect(|&slot| table.enqueue(slot));
                let now = table.now();
                let dated = slot.and_then(|slot| {
                    table[slot].with_participant(now, outbox, |it, cx| it.end_page(&page, cx))
                });
                page.finish(dated, done.err(), outbox);
            }
            Waiter::FileRead(shard) => {
                let Some(slot) = table.running(shard) else { return };
                with_outgoing(slot, table, outbox, |it, leader| it.on_file_read(token, leader));
            }
            Waiter::SplitKey(shard, key) => {
                self.splits.finder.on_job(shard, token, done.map(|_| key.get()?.clone()), table)
            }
            Waiter::Merge(shard, snapshot) => {
                // If the job has met a bad file, this replica is already transferring its leadership.
                let may_retry = table.get(shard).is_some_and(|replica| replica.defers_to_others());
                let kind = if may_retry { io::ErrorKind::Interrupted } else { io::ErrorKind::Other };
                snapshot.get_or_init(|| Err(io::Error::new(kind, done.err().unwrap_or_default())));
                table.running(shard).into_iter().for_each(|slot| table.touch(slot));
            }
            Waiter::Size(id, size) => match size.get() {
                Some(&(bytes, rows)) => outbox.reply(id, crate::LeaderReply::Size { bytes, rows }),
                None => outbox.answer_read(id, done, |it| it.into_own_answer()),
            },
            Waiter::Rows(id, version, page) => match Arc::unwrap_or_clone(page).into_inner() {
                Some(page) => outbox.reply_changes(id, version, Found::Page(page)),
                None => outbox.answer_read(id, done, |it| it.into_own_answer()),
            },
            Waiter::Nobody => {}
        }
    }
}
