//! What a core does when time passes or a heartbeat comes in, and the heartbeats of single groups.
//!
//! A group has heartbeats of its own only for a read round, or while it is on a list (`lists.rs`). All that one core
//! has for another in a turn are rows of one [`Beat`], and the answers travel in the same way.

use super::support::SupportMessage;
use super::{Fitness, Leadership};
use crate::config::ShardConfig;
use crate::ids::{CoreAddr, Epoch, ShardId};
use crate::outbox::Outbox;
use crate::output::Output;
use crate::peer::{Beat, BeatReply, GroupBeat, GroupBeatReply, GroupQuiet, PeerMessage};
use crate::sink::Sink;
use crate::status::Stats;
use crate::table::Table;
use floe_raft::{Body, Message, Nanos, Planted, is_planted};

/// A core without replicas, whose links are all slow, sleeps so much longer than a heartbeat interval.
const EMPTY_REST_NS: Nanos = 100_000_000;

/// Sends one message of a group. Heartbeats and their answers become rows of one [`Beat`] in `out`.
pub(crate) fn post(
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
                out.sends.entry(peer).or_default().beat.get_or_insert_with(|| Beat::of(boot_epoch));
            heartbeat.groups.push(GroupBeat { shard, from, to, term, commit, read_round, stamp });
        }
        Body::Quiesce { last } => {
            let heartbeat =
                out.sends.entry(peer).or_default().beat.get_or_insert_with(|| Beat::of(boot_epoch));
            heartbeat.quiet.push(GroupQuiet { shard, from, to, term, last });
        }
        Body::HeartbeatReply { read_round, stamp } => {
            let batch = out.sends.entry(peer).or_default();
            let reply = batch.beat_reply.get_or_insert_with(|| BeatReply { boot_epoch, groups: Vec::new() });
            reply.groups.push(GroupBeatReply { shard, from, to, term, read_round, stamp });
        }
        _ => sink.send(peer, PeerMessage::Raft { shard, epoch, message }),
    }
}

impl Leadership {
    /// When something is due next, apart from the replicas' timers and elections.
    pub(crate) fn deadline(&self, table: &Table) -> Nanos {
        let (now, config) = (table.now(), &table.config().raft);
        let rest_ns = if table.len() == 0 && self.supports.are_all_slow() { EMPTY_REST_NS } else { 0 };
        (self.heartbeat_at + rest_ns)
            .min(self.older.silence_at(&self.peers, config))
            .min(self.pass_at(now, config))
    }

    /// Notices peers that have fallen silent, and queues the elections of replicas whose timers have run out.
    pub(crate) fn fire_timers(&mut self, table: &mut Table) {
        if table.now() >= self.older.silence_at(&self.peers, &table.config().raft) {
            self.older.wake_orphans(&self.peers, table);
        }
        if table.now() >= self.pass_at(table.now(), &table.config().raft) {
            self.pass(table);
        }
        while let Some(slot) = table.pop_timer() {
            if table[slot].timer_at() <= table.now() {
                self.vouch(slot, table);
            }
            if table[slot].timer_at() <= table.now() {
                self.elections.on_due(slot);
            } else {
                table.arm(slot);
            }
        }
    }

    /// Whether a campaign waits that may begin.
    pub(crate) fn may_hold_election(&self, config: &ShardConfig) -> bool {
        self.elections.may_begin(self.campaigns_max(config))
    }

    /// Lets waiting replicas campaign, as many as may.
    pub(crate) fn hold_elections(&mut self, table: &mut Table, stats: &mut Stats) {
        stats.campaigns += self.elections.hold(self.campaigns_max(table.config()), &self.peers, table);
    }

    /// How many campaigns may be in flight.
    fn campaigns_max(&self, config: &ShardConfig) -> usize {
        if self.stall.is_some() && !self.is_wedged { 0 } else { config.campaigns_per_turn_max }
    }

    pub(crate) fn is_heartbeat_due(&self, now: Nanos) -> bool {
        now >= self.heartbeat_at
    }

    /// The next heartbeat is due at this time at the latest.
    pub(crate) fn advance_heartbeat(&mut self, at: Nanos) {
        self.heartbeat_at = self.heartbeat_at.min(at);
    }

    /// An interval has passed: peers get heartbeats, and so do the groups on the lists.
    pub(crate) fn heartbeat(&mut self, table: &mut Table, outbox: &mut Outbox) {
        self.heartbeat_at = table.now() + table.config().raft.heartbeat_interval_ns;
        self.supports.on_interval(table);
        self.supports.announce_pause(self.pauses.longest_ahead(table));
        if !self.is_wedged && self.stall.as_mut().is_some_and(|stall| stall.gives_up(&self.lists, table)) {
            self.set_wedged(true, table);
        }
        if !self.is_wedged {
            self.older.on_interval();
            self.serve_lists(table, outbox);
        }
    }

    /// Sees to it that leaders are where they should be. Called with each heartbeat.
    pub(crate) fn place_leaders(&mut self, table: &mut Table) {
        self.elections.queue_head_starts(table);
        self.elections.shrink();
        // Whether a stalled log ends leaderships is for `stall.rs` to say.
        let shortage = self.gauge.lasting_shortage().filter(|_| self.stall.is_none() && self.leading > 0);
        self.hand_overs.shed(shortage, &self.peers, table);
        self.spreading.spread(self.stall.is_some(), &mut self.hand_overs, &self.peers, &self.supports, table);
    }

    /// Hands out the heartbeats and answers for cores that take part in support.
    pub(crate) fn take_support(&mut self, table: &mut Table, send: impl FnMut(CoreAddr, SupportMessage)) {
        let now = table.now();
        table.take_new_partners().into_iter().flatten().for_each(|&peer| self.supports.on_partner(now, peer));
        let fitness = if self.takes_hand_overs() { self.gauge.announced() } else { Fitness::Unavailable };
        self.supports.take_messages(table.now(), !self.is_wedged, fitness, &table.config().raft, send);
    }

    /// Hands out the heartbeats for the cores of older nodes.
    pub(crate) fn post_older_heartbeats(&mut self, out: &mut Output) {
        self.older.post_heartbeats(self.boot_epoch, &self.peers, out);
    }

    /// Takes a peer's heartbeat or answer, apart from its releases.
    pub(crate) fn on_support(&mut self, peer: CoreAddr, message: &SupportMessage, table: &mut Table) {
        self.hear(peer, message.boot.epoch, table);
        let (now, sender, config) = (table.now(), (peer, message.boot), &table.config().raft);
        if let Some(answer) = message.answer {
            self.is_pass_due |= self.supports.on_answer(now, sender, answer, config);
        }
        if let Some(heartbeat) = &message.heartbeat {
            if self.peers.note_fitness(peer, heartbeat.fitness) {
                self.spreading.on_change();
            }
            let allowed_ns = table.promise_allowed_ns();
            self.is_pass_due |= self.supports.on_heartbeat(now, sender, heartbeat, allowed_ns, config);
        }
    }

    /// A core of another node has said that it lives, and under which boot epoch.
    pub(crate) fn hear(&mut self, core: CoreAddr, boot_epoch: u64, table: &mut Table) {
        let before = self.peers.heard(core, boot_epoch, table.now());
        let is_new_boot = before.is_none_or(|before| before.boot_epoch != boot_epoch);
        if let Some(before) = before.filter(|_| is_new_boot && !is_planted(Planted::LeaderRestartIgnored)) {
            self.older.wake_led_from(core, before.heard_at, table);
        }
        if is_new_boot {
            self.spreading.on_unrest(table.now());
        }
        if is_new_boot
            || !self.supports.is_slow(core)
                && before
                    .is_some_and(|it| table.now() >= self.peers.silent_at(it.heard_at, &table.config().raft))
        {
            self.is_pass_due = true;
            self.older.wake_for(core, &self.peers, table);
        }
    }

    /// A timer of the replica has run out. That doesn't mean yet that its leader is dead
    /// ([`floe_raft::Raft::vouch`]). In these cases a late message of a leader whose core lives doesn't count as
    /// lost:
    /// - This core had no turn for a while, so what was sent meanwhile still has to be read.
    /// - More replicas are here than one turn steps, as after a restart.
    /// - The other core has announced a pause.
    /// - A long frame is coming in from the leader's core.
    /// - The replica has just been woken and has called its leader, on whose core thousands may be awake.
    ///
    /// The election isn't delayed if the leader's node has restarted, since it leads no more.
    pub(super) fn vouch(&self, slot: usize, table: &mut Table) {
        let is_crowded = table.len() - self.older.quiet_len() > table.limits().turn_replicas_max;
        let (peers, now, (replica, config)) = (&self.peers, table.now(), table.with_config(slot));
        let is_late = is_crowded || replica.raft.has_called_leader();
        let led_at =
            replica.raft.leader_heard_at().filter(|_| !replica.raft.is_leader()).unwrap_or(Nanos::MAX);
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
