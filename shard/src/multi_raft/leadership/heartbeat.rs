//! The periodic work of `Leadership`, its handling of incoming heartbeats, and the heartbeats of individual groups.
//!
//! A group sends Raft heartbeats of its own only for a ReadIndex round, or while it is on one of the lists of
//! `lists.rs`. All such heartbeats from one core to another in a turn are coalesced into one [`Beat`], and so are
//! their responses.

use super::Leadership;
use super::support::SupportMessage;
use crate::message::config::ShardConfig;
use crate::message::ids::{CoreAddr, Epoch, ShardId};
use crate::message::peer::{Beat, BeatResponse, GroupBeat, GroupBeatResponse, PeerMessage};
use crate::message::status::Stats;
use crate::replica::table::ReplicaTable;
use crate::state::outbox::TurnOutbox;
use crate::state::output::Output;
use crate::state::peer_cores::CoreHealth;
use crate::state::sink::Sink;
use floe_raft::{Body, Message, Nanos};

/// A core that has no replicas and only slow links sleeps this much longer than a heartbeat interval.
const EMPTY_CORE_SLEEP_NS: Nanos = 100_000_000;

/// Sends one Raft message. Heartbeats and their responses are coalesced into one [`Beat`] or `BeatResponse` per peer
/// in `out`.
pub(crate) fn send_raft_message(
    peer: CoreAddr,
    boot_epoch: u64,
    (shard, epoch): (ShardId, Epoch),
    message: Message,
    out: &mut Output,
    sink: &mut dyn Sink,
) {
    let Message { from, to, term, .. } = message;
    match message.body {
        Body::Heartbeat { commit, read_round, stamp } => {
            let heartbeat =
                out.heartbeats.entry(peer).or_default().beat.get_or_insert_with(|| Beat::of(boot_epoch));
            heartbeat.groups.push(GroupBeat { shard, from, to, term, commit, read_round, stamp });
        }
        Body::HeartbeatReply { read_round, stamp } => {
            let batch = out.heartbeats.entry(peer).or_default();
            let response =
                batch.beat_response.get_or_insert_with(|| BeatResponse { boot_epoch, groups: Vec::new() });
            response.groups.push(GroupBeatResponse { shard, from, to, term, read_round, stamp });
        }
        _ => sink.send(peer, PeerMessage::Raft { shard, epoch, message }),
    }
}

impl Leadership {
    /// Returns when the next work is due, not counting the replicas' timers and elections.
    pub(crate) fn deadline(&self, table: &ReplicaTable) -> Nanos {
        let now = table.now();
        let config = &table.config().raft;
        let sleep_ns = if table.len() == 0 && self.supports.are_all_slow() { EMPTY_CORE_SLEEP_NS } else { 0 };
        (self.heartbeat_at + sleep_ns).min(self.pass_at(now, config))
    }

    /// Detects peers that have fallen silent, and queues the campaigns of replicas whose timers have expired.
    pub(crate) fn fire_timers(&mut self, table: &mut ReplicaTable) {
        if table.now() >= self.pass_at(table.now(), &table.config().raft) {
            self.pass(table);
        }

        while let Some(slot) = table.pop_timer() {
            // The timer may be extended here, so it is checked again afterwards.
            if table[slot].timer_at() <= table.now() {
                self.extend_timer_if_alive(slot, table);
            }
            if table[slot].timer_at() <= table.now() {
                self.elections.on_due(slot);
            } else {
                table.arm(slot);
            }
        }
    }

    /// Whether a queued campaign can begin.
    pub(crate) fn may_start_campaign(&self, config: &ShardConfig) -> bool {
        self.elections.may_begin(self.campaigns_max(config))
    }

    /// Starts as many queued campaigns as the limit allows.
    pub(crate) fn start_campaigns(&mut self, table: &mut ReplicaTable, stats: &mut Stats) {
        stats.campaigns +=
            self.elections.start_campaigns(self.campaigns_max(table.config()), &self.peers, table);
    }

    /// Returns how many campaigns may be in flight. None may start during a disk stall, unless the core has given
    /// up leading, in which case Raft itself prevents them.
    fn campaigns_max(&self, config: &ShardConfig) -> usize {
        if self.stall.is_some() && !self.is_wedged { 0 } else { config.campaigns_per_turn_max }
    }

    pub(crate) fn is_heartbeat_due(&self, now: Nanos) -> bool {
        now >= self.heartbeat_at
    }

    /// Makes the next heartbeat due no later than `at`.
    pub(crate) fn advance_heartbeat(&mut self, at: Nanos) {
        self.heartbeat_at = self.heartbeat_at.min(at);
    }

    /// Runs once per heartbeat interval. It schedules the heartbeats to peers, checks on a disk stall, and serves
    /// the groups on the lists.
    pub(crate) fn heartbeat(&mut self, table: &mut ReplicaTable, outbox: &mut TurnOutbox) {
        self.heartbeat_at = table.now() + table.config().raft.heartbeat_interval_ns;
        self.supports.on_interval(table);
        self.supports.announce_pause(self.pauses.longest_ahead(table));

        if !self.is_wedged
            && self.stall.as_mut().is_some_and(|stall| stall.should_give_up(&self.lists, table))
        {
            self.set_wedged(true, table);
        }
        if !self.is_wedged {
            self.serve_lists(table, outbox);
        }
    }

    /// Moves leaders to where they should be, by head starts and shedding. Called with each heartbeat.
    pub(crate) fn place_leaders(&mut self, table: &mut ReplicaTable) {
        self.elections.queue_head_starts(table);
        self.elections.shrink();
        // If the WAL has stalled, `stall.rs` decides whether leaders step down.
        let may_shed = self.stall.is_none() && self.leading > 0;
        let shortage = if may_shed { self.health_sampler.lasting_shortage() } else { None };
        self.transfers.shed(shortage, &self.peers, table);
    }

    /// Passes the pending heartbeats and responses to `send`.
    pub(crate) fn take_support(
        &mut self,
        table: &mut ReplicaTable,
        send: impl FnMut(CoreAddr, SupportMessage),
    ) {
        let now = table.now();
        if let Some(partners) = table.take_new_partners() {
            for &peer in partners {
                self.supports.on_partner(now, peer);
            }
        }
        let health =
            if self.accepts_transfers() { self.health_sampler.announced() } else { CoreHealth::Unavailable };
        self.supports.take_messages(table.now(), !self.is_wedged, health, &table.config().raft, send);
    }

    /// Handles a peer's support message. The caller handles the releases in it.
    pub(crate) fn on_support(&mut self, peer: CoreAddr, message: &SupportMessage, table: &mut ReplicaTable) {
        self.record_heard(peer, message.boot.epoch, table);
        let now = table.now();
        let sender = (peer, message.boot);
        let config = &table.config().raft;
        if let Some(answer) = message.answer {
            self.is_pass_due |= self.supports.on_answer(now, sender, answer, config);
        }
        if let Some(heartbeat) = &message.heartbeat {
            self.peers.record_health(peer, heartbeat.health);
            let allowed_ns = table.promise_allowed_ns();
            self.is_pass_due |= self.supports.on_heartbeat(now, sender, heartbeat, allowed_ns, config);
        }
    }

    /// Records a sign of life from a core of another node, with its boot epoch.
    pub(crate) fn record_heard(&mut self, core: CoreAddr, boot_epoch: u64, table: &ReplicaTable) {
        let before = self.peers.record_heard(core, boot_epoch, table.now());
        let is_new_boot = before.is_none_or(|before| before.boot_epoch != boot_epoch);

        // A core that has restarted, or is back after a silence, may have followers to catch up or votes to give.
        // Silence is normal on a slow link.
        let was_silent = before
            .is_some_and(|before| table.now() >= self.peers.silent_at(before.heard_at, &table.config().raft));
        if is_new_boot || (was_silent && !self.supports.is_slow(core)) {
            self.is_pass_due = true;
        }
    }

    /// Extends an expired timer if the silence does not mean that the other replica is dead
    /// ([`floe_raft::Raft::vouch`]). As long as that replica's core is alive, its messages count as late rather
    /// than lost in these cases:
    ///
    /// - This core has not had a turn for a while, so it has yet to read what was sent in the meantime.
    /// - This core has more replicas than one turn can step, for example after a restart.
    /// - The other core has announced a pause.
    /// - A large frame is arriving from the other core.
    ///
    /// The election is not delayed if the leader's node has restarted, because it no longer leads.
    pub(super) fn extend_timer_if_alive(&self, slot: usize, table: &mut ReplicaTable) {
        let is_late = table.len() > table.limits().turn_replicas_max;
        let peers = &self.peers;
        let now = table.now();
        let (replica, config) = table.with_config(slot);
        let leader_heard_at = if replica.raft.is_leader() { None } else { replica.raft.leader_heard_at() };
        let led_at = leader_heard_at.unwrap_or(Nanos::MAX);
        let not_before = peers.deaf_until().saturating_sub(config.raft.election_timeout_min_ns);

        replica.raft.vouch(now, |id| match replica.routes.to(id) {
            Some(core) if peers.booted_at(core) > led_at => 0,
            Some(core) if self.supports.has_paused(core, now) => now,
            Some(core) if is_late => peers.heard_at(core).max(not_before),
            Some(core) => peers.arriving_at(core).max(not_before),
            None => 0,
        });
    }
}
