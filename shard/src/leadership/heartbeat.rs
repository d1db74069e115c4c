//! What a core does in each heartbeat interval, and the heartbeats of single groups.
//!
//! A group has heartbeats of its own only for a read round, or while it is on a list (`lists.rs`). All that one core
//! has for another in a turn are rows of one [`Beat`], and the answers travel in the same way.

use crate::ids::{CoreAddr, Epoch, ShardId};
use crate::multi_raft::MultiRaft;
use crate::peer::{Beat, BeatReply, GroupBeat, GroupBeatReply, GroupQuiet, PeerBatch, PeerMessage};
use floe_raft::{Body, Message, Nanos, Planted, is_planted};
use std::sync::Arc;

/// Puts one message of a group into a batch. Heartbeats and their answers become rows of the beat.
pub(crate) fn post(batch: &mut PeerBatch, boot_epoch: u64, shard: ShardId, epoch: Epoch, message: Message) {
    let Message { from, to, term, body } = message;
    match body {
        Body::Heartbeat { commit, read_round, stamp } => {
            let beat = batch.beat.get_or_insert_with(|| Beat::of(boot_epoch));
            beat.groups.push(GroupBeat { shard, from, to, term, commit, read_round, stamp });
        }
        Body::Quiesce { last } => {
            let beat = batch.beat.get_or_insert_with(|| Beat::of(boot_epoch));
            beat.quiet.push(GroupQuiet { shard, from, to, term, last });
        }
        Body::HeartbeatReply { read_round, stamp } => {
            let reply = batch.beat_reply.get_or_insert_with(|| BeatReply { boot_epoch, groups: Vec::new() });
            reply.groups.push(GroupBeatReply { shard, from, to, term, read_round, stamp });
        }
        body => {
            let message = Message { from, to, term, body };
            batch.messages.push(PeerMessage::Raft { shard, epoch, message });
        }
    }
}

impl MultiRaft {
    /// An interval has passed: heartbeats are due, and all that is looked after from time to time is.
    pub(crate) fn beat(&mut self) {
        self.beat_at = self.now + self.config.raft.heartbeat_interval_ns;
        self.supports.beat(self.now, &self.config.raft);
        self.announce_pause();
        self.look_after_stall();
        if self.wedged {
            return;
        }
        self.older.beat();
        self.serve_lists();
        self.ask_members();
        self.queue_head_starts();
        self.spread_leaderships();
        self.look_after_watched();
        self.look_after_standing();
        self.relieve_logs();
        self.queue.shrink();
        self.timers.shrink();
        self.elections.shrink();
    }

    /// A core of another node has said that it lives, and under which boot epoch.
    pub(crate) fn hear(&mut self, core: CoreAddr, boot_epoch: u64) {
        let before = self.peers.heard(core, boot_epoch, self.now);
        let is_new_boot = before.is_none_or(|before| before.boot_epoch != boot_epoch);
        if let Some(before) = before.filter(|_| is_new_boot && !is_planted(Planted::LeaderRestartIgnored)) {
            self.wake_led_from(core, before.heard_at);
        }
        if is_new_boot {
            self.leaderships.on_unrest(self.now);
        }
        if is_new_boot || before.is_some_and(|before| self.is_silent(before.heard_at)) {
            self.is_pass_due = true;
            self.wake_for(core);
        }
    }

    /// A part of a long frame has come in from a core of another node. That core lives, and what it says to its
    /// groups may have to wait for the rest of the frame.
    pub fn on_arriving(&mut self, now: Nanos, core: CoreAddr) {
        self.advance_clock(now);
        self.peers.arriving(core, self.now);
    }

    pub(crate) fn is_silent(&self, heard_at: Nanos) -> bool {
        self.now >= self.silent_at(heard_at)
    }

    /// A core that was heard at `heard_at` counts as silent from this time on. If this core had no turn meanwhile,
    /// what the other one sent still has to be read, so it gets longer; but not without end, or a core that seldom
    /// has a turn would never notice a peer's death.
    pub(crate) fn silent_at(&self, heard_at: Nanos) -> Nanos {
        let floe_raft::Config { election_timeout_min_ns: least, election_timeout_max_ns: most, .. } =
            self.config.raft;
        heard_at
            .saturating_add(least)
            .max(self.deaf_until.min(heard_at.saturating_add(floe_raft::LATE_MAX * most)))
    }

    /// A timer of the replica has run out. That doesn't mean yet that its leader is dead
    /// ([`floe_raft::Raft::vouch`]). The leader's word may be late, and as long as the leader's core lives it isn't
    /// lost:
    /// - This core had no turn for a while, so what was sent meanwhile still has to be read.
    /// - More replicas are here than one turn steps, as after a restart.
    /// - The other core has announced a pause.
    /// - A long frame is coming in from the leader's core.
    /// - The replica has just been woken and has called its leader, on whose core thousands may be awake.
    ///
    /// Nobody vouches for a leader whose node has a new process: that has forgotten what the old one led.
    pub(crate) fn vouch(&mut self, slot: usize) {
        let is_crowded = self.slots.len() - self.older.quiet_len() > self.limits.turn_replicas_max;
        let Self { replicas, peers, supports, config, now, deaf_until, .. } = self;
        let replica = &mut replicas[slot];
        let is_late = is_crowded || replica.raft.has_called_leader();
        let led_at =
            replica.raft.leader_heard_at().filter(|_| !replica.raft.is_leader()).unwrap_or(Nanos::MAX);
        let not_before = deaf_until.saturating_sub(config.raft.election_timeout_min_ns);
        let routes = Arc::clone(&replica.routes);
        replica.raft.vouch(*now, |id| match routes.iter().find(|(other, _)| *other == id) {
            Some((_, core)) if peers.booted_at(*core) > led_at => 0,
            Some((_, core)) if supports.has_paused(*core, *now) => *now,
            Some((_, core)) if is_late => peers.heard_at(*core).max(not_before),
            Some((_, core)) => peers.arriving_at(*core).max(not_before),
            None => 0,
        });
    }
}
