//! The leader's record of one follower's progress, and the flow control for it (thesis §10.2.1).
//!
//! As in etcd's Raft library, a follower is in one of three states, which `ProgressState` holds:
//!
//! - *Probe*: the leader does not know where the logs agree. It sends one append at a time until one is accepted.
//! - *Replicate*: the logs agree up to `next - 1`, unless a message was lost. Appends are pipelined, within a
//!   window that limits both messages and bytes.
//! - *Snapshot*: the next entry is no longer in the log, and the layer above is transferring a snapshot.
//!
//! Invariants: `matched < next`, and `matched` never decreases within a term, unless the follower's disk has lost
//! entries.

use crate::config::Config;
use crate::freshness::Stamps;
use crate::short_queue::ShortQueue;
use crate::support::Support;
use crate::types::{Index, Nanos, ReplicaId};
use std::sync::Arc;

/// One follower, as its leader sees it.
#[derive(Debug)]
pub(crate) struct Progress {
    /// The follower's id.
    pub(crate) id: ReplicaId,
    /// Highest index known to be durable there and equal to the leader's.
    pub(crate) matched: Index,
    /// The index of the next entry to send. In Probe it is a guess, in Replicate it follows the last entry sent,
    /// and in Snapshot it is unused.
    pub(crate) next: Index,
    /// The replication state.
    pub(crate) state: ProgressState,
    /// When the follower was last heard in this term. Initially, when the leader began to track it.
    pub(crate) heard_at: Nanos,
    /// Whether it has responded since this leader was elected.
    pub(crate) has_responded: bool,
    /// When it was last sent an append or a heartbeat.
    pub(crate) sent_at: Nanos,
    /// The newest ReadIndex round it has confirmed.
    pub(crate) read_round: u64,
    /// The highest commit index that it was sent.
    pub(crate) sent_commit: Index,
    /// Every message since this time has carried the full `sent_commit`, so a response to any of them shows that
    /// the follower knows it. `Nanos::MAX` if the last message did not.
    commit_sent_since: Nanos,
    /// Commits up to this index are announced immediately. If the follower is confirmed, later ones wait for the
    /// next message.
    pub(crate) awaited_commit: Index,
    /// The support from its core, once a response has confirmed that the follower is tied (`support.rs`).
    pub(crate) support: Option<Arc<Support>>,
    /// The stamps it has sent, to be echoed back to it.
    pub(crate) stamps: Stamps,
    /// The send time of the newest message of this term that it has responded to, or 0 if there is none.
    pub(crate) echoed_sent_at: Nanos,
    /// The time on our clock until which it is guaranteed not to help elect anybody else, or 0 if it has promised
    /// nothing (`lease.rs`).
    pub(crate) promised_until: Nanos,
    /// No snapshot transfer starts before this time (back-off after a failed one).
    pub(crate) snapshot_not_before: Nanos,
    /// Set while its disk is full. From this time on it is probed again, without commands.
    pub(crate) full_until: Option<Nanos>,
}

/// A follower's replication state, with the data that only this state has.
#[derive(Debug)]
pub(crate) enum ProgressState {
    /// One append at a time.
    Probe {
        /// When the outstanding probe was sent, or `None` if a probe may be sent now.
        sent_at: Option<Nanos>,
        /// The last probe got no response, so the next one carries no entries.
        omits_entries: bool,
    },
    /// Pipelined.
    Replicate {
        /// Appends with entries that are not acknowledged yet.
        window: InflightWindow,
        /// When `matched` last advanced, or when the leader last sent something to find out why it does not.
        progressed_at: Nanos,
        /// Nothing was acknowledged for too long, so an empty append is due, which the follower must accept or
        /// reject.
        needs_empty_append: bool,
    },
    /// The caller was asked to transfer a snapshot.
    Snapshot,
}

/// How the leader replicates to a follower; see [`crate::PeerStatus`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeedState {
    /// The leader is searching for where the logs agree, one append at a time.
    Probe,
    /// Appends are pipelined.
    Replicate,
    /// The follower is waiting for a snapshot transfer.
    Snapshot,
}

/// Appends in flight to one follower, oldest first.
#[derive(Debug, Default)]
pub(crate) struct InflightWindow {
    appends: ShortQueue<(Index, usize)>,
    bytes: usize,
}

impl InflightWindow {
    /// Records an append whose last entry is `last`.
    pub(crate) fn push(&mut self, last: Index, bytes: usize) {
        let newest = self.appends.last().map_or(0, |&(newest, _)| newest);
        assert!(newest < last, "append up to {last} while one up to {newest} is in flight");
        self.appends.push((last, bytes));
        self.bytes += bytes;
    }

    /// Removes the appends that an acknowledgement of `matched` covers.
    pub(crate) fn free(&mut self, matched: Index) {
        while let Some((_, bytes)) = self.appends.pop_if(|&(last, _)| last <= matched) {
            self.bytes -= bytes;
        }
    }

    /// Whether the window has no room for another append. The last append may exceed the byte limit, so an empty
    /// window accepts one of any size.
    pub(crate) fn is_full(&self, config: &Config) -> bool {
        self.appends.len() >= config.inflight_messages_max || self.bytes >= config.inflight_bytes_max
    }

    /// Messages and bytes in flight.
    pub(crate) fn in_flight(&self) -> (usize, usize) {
        (self.appends.len(), self.bytes)
    }
}

impl Progress {
    /// Starts to track a follower about which nothing is known. `next` is the index after the leader's last entry.
    pub(crate) fn new(id: ReplicaId, next: Index, now: Nanos) -> Self {
        Self {
            id,
            matched: 0,
            next,
            state: ProgressState::Probe { sent_at: None, omits_entries: false },
            heard_at: now,
            has_responded: false,
            sent_at: 0,
            read_round: 0,
            sent_commit: 0,
            commit_sent_since: Nanos::MAX,
            awaited_commit: next,
            support: None,
            stamps: Stamps::NONE,
            echoed_sent_at: 0,
            promised_until: 0,
            snapshot_not_before: 0,
            full_until: None,
        }
    }

    /// Switches to Probe, starting at `next`.
    pub(crate) fn become_probe(&mut self, next: Index) {
        assert!(next > self.matched, "{}: probe index {next} is not above matched {}", self.id, self.matched);
        self.next = next;
        self.state = ProgressState::Probe { sent_at: None, omits_entries: false };
    }

    /// Switches to Replicate, because the logs are known to agree up to `matched`.
    pub(crate) fn become_replicate(&mut self, now: Nanos) {
        assert!(
            !matches!(self.state, ProgressState::Replicate { .. }),
            "{} is already in Replicate",
            self.id
        );
        self.next = self.matched + 1;
        self.state = ProgressState::Replicate {
            window: InflightWindow::default(),
            progressed_at: now,
            needs_empty_append: false,
        };
    }

    /// Switches to Snapshot, because the next entry is no longer in the log.
    pub(crate) fn become_snapshot(&mut self) {
        assert!(
            matches!(self.state, ProgressState::Probe { .. }),
            "{} can enter Snapshot only from Probe",
            self.id
        );
        self.state = ProgressState::Snapshot;
    }

    /// Records that an append with entries up to `last` was sent in the Replicate state.
    pub(crate) fn record_entries_sent(&mut self, last: Index, bytes: usize, now: Nanos) {
        assert!(last >= self.next, "{}: sent up to {last}, but {} was next", self.id, self.next);
        let ProgressState::Replicate { window, progressed_at, .. } = &mut self.state else { return };
        if window.appends.is_empty() {
            *progressed_at = now;
        }
        window.push(last, bytes);
        self.next = last + 1;
    }

    /// Handles an acknowledgement of `matched`. `first_index` is the first index of the leader's log. Returns
    /// whether `matched` has advanced.
    pub(crate) fn on_accepted(&mut self, matched: Index, first_index: Index, now: Nanos) -> bool {
        let advanced = matched > self.matched;
        self.matched = self.matched.max(matched);
        self.full_until = None;

        match &mut self.state {
            // An acknowledgement below the probe's position is a delayed one, and says nothing about the probe.
            ProgressState::Probe { .. } if matched + 1 >= self.next => self.become_replicate(now),
            // The follower has reached the leader's log, so it no longer needs a snapshot.
            ProgressState::Snapshot if matched + 1 >= first_index => {
                self.become_probe(self.matched + 1);
                self.become_replicate(now);
            }
            ProgressState::Replicate { window, progressed_at, .. } => {
                window.free(matched);
                if advanced {
                    *progressed_at = now;
                }
            }
            ProgressState::Probe { .. } | ProgressState::Snapshot => {}
        }

        self.next = self.next.max(self.matched + 1);
        advanced
    }

    /// Handles an acknowledgement of `matched` from a follower whose disk is full, which has dropped everything
    /// after that. It is probed again after `backoff_ns`, or immediately if `matched` has advanced. Returns whether it
    /// has.
    pub(crate) fn on_refused(&mut self, matched: Index, now: Nanos, backoff_ns: Nanos) -> bool {
        let advanced = matched > self.matched;
        self.matched = self.matched.max(matched);
        if matches!(self.state, ProgressState::Snapshot) {
            self.next = self.next.max(self.matched + 1);
        } else {
            self.become_probe(self.matched + 1);
        }
        self.full_until = Some(if advanced { now } else { now.saturating_add(backoff_ns) });
        advanced
    }

    /// Detects a follower that has lost the end of its log: it has rejected an append at `prev_index`, sent at
    /// `sent_at`, although it had acknowledged that entry before. The leader then forgets its progress, as if it
    /// were newly elected.
    pub(crate) fn reset_if_log_lost(&mut self, prev_index: Index, sent_at: Nanos) {
        if prev_index == self.matched && sent_at > self.echoed_sent_at {
            self.matched = 0;
        }
    }

    /// Whether the rejection of an append at `prev_index` still applies, or has been superseded by a later probe or
    /// acknowledgement.
    pub(crate) fn rejection_is_current(&self, prev_index: Index) -> bool {
        prev_index > self.matched
            && match &self.state {
                ProgressState::Probe { .. } => prev_index + 1 == self.next,
                ProgressState::Replicate { .. } => prev_index < self.next,
                ProgressState::Snapshot => false,
            }
    }

    /// Handles a heartbeat response. If the follower is alive but has not responded to an append for `timeout`, a
    /// message was lost. This then allows another probe, or an empty append that the follower must accept or
    /// reject. Returns whether there is something to send.
    pub(crate) fn on_heartbeat_reply(&mut self, now: Nanos, timeout: Nanos) -> bool {
        let overdue = |since: Nanos| now.saturating_sub(since) >= timeout;
        match &mut self.state {
            ProgressState::Probe { sent_at: None, .. } => true,
            ProgressState::Probe { sent_at: Some(since), .. } if overdue(*since) => {
                self.state = ProgressState::Probe { sent_at: None, omits_entries: true };
                true
            }
            ProgressState::Replicate { progressed_at, needs_empty_append, .. }
                if self.matched + 1 < self.next && overdue(*progressed_at) =>
            {
                *progressed_at = now;
                *needs_empty_append = true;
                true
            }
            _ => false,
        }
    }

    /// Records that a message is being sent. It lets the follower commit up to `commit_sent`, while the leader's full
    /// commit index is `commit`.
    pub(crate) fn record_sent(&mut self, commit_sent: Index, commit: Index, now: Nanos) {
        self.sent_at = now;
        if commit_sent < commit {
            self.commit_sent_since = Nanos::MAX;
        } else if self.sent_commit < commit || self.commit_sent_since == Nanos::MAX {
            self.commit_sent_since = now;
        }
    }

    /// Whether a new commit index justifies a message of its own.
    pub(crate) fn awaits_commit(&self) -> bool {
        self.support.is_none() || self.sent_commit < self.awaited_commit
    }

    /// Whether the follower is known to be tied in the newest epoch of its core's support.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.support.as_ref().is_some_and(|support| !support.has_ended())
    }

    /// Whether the leader has nothing left to tell the follower: it is confirmed, has the log up to `last`, and has
    /// responded to a message that carried `commit`.
    pub(crate) fn is_settled(&self, last: Index, commit: Index) -> bool {
        let is_replicated = matches!(self.state, ProgressState::Replicate { .. }) && self.matched == last;
        is_replicated
            && self.sent_commit >= commit
            && self.echoed_sent_at >= self.commit_sent_since
            && self.is_confirmed()
    }

    /// Returns when the follower was last heard. For a confirmed follower, hearing from its core counts too.
    pub(crate) fn alive_at(&self) -> Nanos {
        self.heard_at.max(self.support.as_ref().map_or(0, |support| support.heard_at()))
    }

    /// Returns the replication state without its data.
    pub(crate) fn feed_state(&self) -> FeedState {
        match self.state {
            ProgressState::Probe { .. } => FeedState::Probe,
            ProgressState::Replicate { .. } => FeedState::Replicate,
            ProgressState::Snapshot => FeedState::Snapshot,
        }
    }

    /// Messages and bytes in flight.
    pub(crate) fn in_flight(&self) -> (usize, usize) {
        match &self.state {
            ProgressState::Probe { sent_at, .. } => (usize::from(sent_at.is_some()), 0),
            ProgressState::Replicate { window, .. } => window.in_flight(),
            ProgressState::Snapshot => (0, 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn progress() -> Progress {
        Progress::new(ReplicaId::new(2).expect("not 0"), 10, 0)
    }

    #[test]
    fn window_limits_messages_and_bytes_but_admits_one_append_of_any_size() {
        let config = Config { inflight_bytes_max: 10, inflight_messages_max: 2, ..Config::default() };
        let mut window = InflightWindow::default();
        assert!(!window.is_full(&config));
        window.push(5, 100);
        assert!(window.is_full(&config));
        window.free(4);
        assert!(window.is_full(&config));
        window.free(5);
        window.push(6, 1);
        assert!(!window.is_full(&config));
        window.push(7, 1);
        assert!(window.is_full(&config));
    }

    #[test]
    fn delayed_ack_below_the_probe_does_not_end_probing() {
        let mut progress = progress();
        progress.on_accepted(3, 1, 0);
        assert_eq!((progress.feed_state(), progress.next), (FeedState::Probe, 10));
        progress.on_accepted(9, 1, 0);
        assert_eq!((progress.feed_state(), progress.next), (FeedState::Replicate, 10));
    }

    #[test]
    fn rejection_superseded_by_probe_or_ack_is_stale() {
        let mut progress = progress();
        assert!(progress.rejection_is_current(9));
        assert!(!progress.rejection_is_current(8));
        progress.on_accepted(9, 1, 0);
        progress.next = 20;
        assert!(!progress.rejection_is_current(9));
        assert!(progress.rejection_is_current(12));
    }
}
