//! Keeps overloaded cores from deposing healthy leaders.
//!
//! After a restart or a burst of writes, a core may have thousands of groups with messages to send, and some of those
//! arrive after an election timeout. The layer above knows that the core is alive, and *vouches* for its replicas.
//! This only delays elections, so it cannot affect safety.

use crate::follower::Follower;
use crate::progress::Progress;
use crate::raft::{Raft, Role};
use crate::types::{Nanos, ReplicaId};

/// For how many election timeouts [`Raft::vouch`] excuses a silent replica whose core is alive.
pub const LATE_MAX: Nanos = 4;

impl Raft {
    /// Extends the replica's timers based on the heartbeats of other cores. Call it before a [`Raft::tick`].
    /// `heard_at` returns when the layer above last heard from a replica's core, or 0 if that core should not
    /// count.
    ///
    /// A late message from a core that still sends heartbeats is not treated as lost, so a burst of work in
    /// thousands of groups neither deposes leaders nor starts elections. A replica that has disappeared from a live
    /// core is still detected, after [`LATE_MAX`] election timeouts.
    pub fn vouch(&mut self, now: Nanos, heard_at: impl Fn(ReplicaId) -> Nanos) {
        self.advance_clock(now);
        let timeout = self.config.election_timeout_max_ns;
        // A replica that has been silent since before this time is no longer excused by its core.
        let earliest = self.now.saturating_sub(LATE_MAX * timeout);

        match &self.role {
            Role::Leader(_) => self.with_leader(|leader, view, _| {
                let alive_at = |peer: &Progress| {
                    let peer_heard_at = peer.alive_at();
                    if peer_heard_at > earliest {
                        peer_heard_at.max(heard_at(peer.id))
                    } else {
                        peer_heard_at
                    }
                };
                let quorum_alive_at = leader.quorum_of(view, view.now, alive_at);
                leader.check_quorum_at = leader.check_quorum_at.max(quorum_alive_at.saturating_add(timeout));
            }),
            Role::Follower(Follower { leader: Some(leader), .. })
                if self.leader_heard_at().is_some_and(|at| at > earliest) =>
            {
                self.timer.restart(heard_at(*leader).max(self.timer.started_at()));
            }
            _ => {}
        }
    }

    /// When the leader was last heard.
    pub fn leader_heard_at(&self) -> Option<Nanos> {
        (self.leader_heard_at != Nanos::MAX).then_some(self.leader_heard_at)
    }
}
