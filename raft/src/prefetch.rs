//! Brings a replica into the processor's cache.
//!
//! Among thousands of groups, stepping a replica is mostly waiting for memory, one pointer after the other. A caller
//! that knows its next replicas reads the first level of all of them, then the second, and so on. The processor then
//! waits for many at once.

use crate::lazy::Part;
use crate::progress::Progress;
use crate::raft::{Raft, Role};

impl Raft {
    /// Reads what lies `depth` pointers behind the replica, from 0 to 3. The result means nothing: it only keeps the
    /// reads from being optimised away.
    #[doc(hidden)]
    #[inline]
    pub fn prefetch(&self, depth: u8) -> u64 {
        let peers = || if let Role::Leader(leader) = &self.role { &leader.peers[..] } else { &[] };
        let unapplied = || self.log.slice(self.applying + 1, self.applying + 1, usize::MAX).next();
        let fold = |of: fn(&Progress) -> u64| peers().iter().fold(0, |all, peer| all ^ of(peer));
        match depth {
            0 => {
                let log = self.log.last_index() ^ self.writes.durable() ^ self.members.since;
                let follows = self.leader().map_or(0, |id| id.get()) ^ u64::from(self.tie.is_some());
                let times = self.now ^ self.timer.due_at() ^ self.fresh_at() ^ u64::from(self.is_bound());
                log ^ follows ^ times ^ self.term ^ self.commit ^ self.announced.0 ^ u64::from(self.quiet)
            }
            1 => {
                let leader = match &self.role {
                    Role::Leader(leader) => {
                        leader.told ^ leader.check_quorum_at ^ u64::from(leader.is_idle())
                    }
                    _ => 0,
                };
                let entries = self.log.last_mark().term ^ unapplied().map_or(0, |entry| entry.mark.term);
                leader
                    ^ entries
                    ^ peers().len() as u64
                    ^ self.writes.in_flight()
                    ^ u64::from(self.outbox.is_empty())
            }
            2 => {
                let command = unapplied().and_then(|entry| entry.data.first().zip(entry.data.last()));
                command.map_or(0, |(first, last)| u64::from(first ^ last))
                    ^ self.writes.durable_ballot().term
                    ^ fold(|peer| peer.id.get() ^ peer.next ^ peer.sent_at ^ peer.stamps.echo ^ peer.awaited)
            }
            _ => fold(Progress::oldest_in_flight),
        }
    }
}
