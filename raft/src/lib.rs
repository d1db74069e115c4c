//! One Raft group as a pure state machine. The crate does no I/O, reads no clock, starts no threads and has no wire
//! codec, and its only source of randomness is a seed. The caller passes in messages and the current time, and
//! carries out the work that a [`Ready`] describes, much as with etcd's Raft library.
//!
//! In these docs, *the paper* is Ongaro and Ousterhout, *In Search of an Understandable Consensus Algorithm*
//! (extended version, 2014), and a bare section number refers to it. *The thesis* is Ongaro's dissertation of 2014.
//! A *mark* is a term and an index, and a *core* is a thread that runs the replicas of many groups.
//!
//! # How to drive it
//!
//! Feed the replica its inputs with [`Raft::step`], [`Raft::propose`], [`Raft::tick`] and so on. Then take one
//! [`Ready`] for all of them, do the work that it describes, and report back. The later you ask, the larger the
//! batch, because everything that was proposed between two calls is sent as one append per follower.
//!
//! ```
//! use bytes::Bytes;
//! use floe_raft::*;
//!
//! let id = ReplicaId::new(1).expect("not 0");
//! let restored = Restored {
//!     hard_state: HardState::default(),
//!     snapshot: Mark::ZERO,
//!     membership: Membership::of_voters([id]),
//!     entries: Vec::new(),
//!     applied: 0,
//! };
//! let mut raft = Raft::new(id, Config::default(), restored, 0, 42);
//! raft.tick(0); // the only voter campaigns at once
//! let mut ready = Ready::default();
//! let mut applied = Vec::new();
//! for turn in 0..3 {
//!     if turn == 1 {
//!         raft.propose(0, EntryKind::Command, 0, Bytes::from_static(b"x")).expect("it leads");
//!     }
//!     while raft.has_ready() {
//!         raft.ready(&mut ready); // send ready.messages, write ready.entries, ...
//!         if let Some(write) = ready.write {
//!             raft.persisted(write);
//!         }
//!         applied.extend(raft.slice(ready.committed.clone()).expect("not compacted yet").cloned());
//!         if let Some(last) = ready.committed.clone().last() {
//!             raft.applied(last);
//!         }
//!     }
//! }
//! assert_eq!(applied.last().map(|entry| &entry.data[..]), Some(&b"x"[..]));
//! ```
//!
//! # Safety
//!
//! A Raft group replicates one log. A committed entry is never lost or changed, as long as a majority of the
//! replicas keep their disks. Time is divided into *terms*, each with at most one leader. The safety argument rests
//! on the five properties of the paper's Figure 3:
//!
//! - **Election Safety** (§5.2). A term has at most one leader, because a replica votes only once per term
//!   (`Raft::on_vote`), and neither a vote nor a vote request is sent before the vote is durable
//!   (`Raft::collect_messages`). A candidate also counts its own vote only when it is durable (`Raft::maybe_win`).
//! - **Leader Append-Only** (§5.3). Only `Raft::truncate_conflict` truncates a log, and only a follower calls it.
//! - **Log Matching** (§5.3). An append names the mark that precedes its entries. A follower that lacks this mark
//!   rejects the append with a hint (`Raft::on_append`), which lets both sides skip a whole term per round trip
//!   (`Log::last_not_above`, `Raft::on_append_rejected`).
//! - **Leader Completeness** (§5.4). A replica votes only for a log that is at least as up to date as its own
//!   (`Raft::is_up_to_date`). A leader commits by counting replicas only for entries of its own term (Figure 8;
//!   `Leader::newly_committed`), which is why each term begins with a no-op entry (`Raft::become_leader`; §8).
//! - **State Machine Safety** (§5.4.3) follows from the other four.
//!
//! # Membership changes
//!
//! A membership takes effect as soon as its entry is in the log, and is rolled back if that entry is truncated
//! (`membership_log.rs`; §6, thesis ch. 4). A change either affects a single voter ([`Membership::simple`]) or goes
//! through a joint configuration ([`Membership::enter_joint`], [`Membership::leave_joint`]). In a joint
//! configuration, elections, commits, CheckQuorum and reads all need a majority of both halves (`quorum.rs`). In
//! addition:
//!
//! - At most one change is uncommitted at a time, and a leader accepts none before the first entry of its term is
//!   committed (`Raft::propose_membership`; Ongaro's note to raft-dev, 2015).
//! - A leader that is no longer a voter commits that change and then transfers its leadership
//!   (`Raft::after_membership_commit`; §6).
//! - Requests from non-members are accepted, because the entry that adds them may not have arrived yet
//!   (`Raft::accepts_sender`; thesis §4.1).
//! - A voter whose removal is uncommitted still campaigns (`Raft::may_campaign`; thesis §4.2.2).
//! - Learners receive the log, but count toward no quorum (thesis §4.2.1).
//!
//! # Liveness
//!
//! Election timeouts are randomized, and PreVote, CheckQuorum and leader stickiness (`Raft::handle_term`) are always
//! on (Howard and Abraham, 2020). As a result, a replica that returns from a partition does not raise anybody's
//! term, and a leader that is partitioned from its quorum steps down.
//!
//! An idle group needs no messages. Normally the cores of its replicas exchange heartbeats on behalf of all their
//! groups, so the group has neither heartbeats nor timers. This is known elsewhere as store liveness, and here as
//! *support* (`support.rs`).
//!
//! # Reads
//!
//! A linearizable read either uses ReadIndex (`read_index.rs`) or is served under a leader lease (`lease.rs`). For
//! reads with bounded staleness, [`Raft::fresh_at`] bounds the age of any replica's state (`freshness.rs`).
//!
//! # Durability is asynchronous
//!
//! A leader sends entries before they are on its own disk, and counts itself toward a quorum only up to its durable
//! index. A follower acknowledges only entries that are both durable and known to match the leader's. Many writes
//! may be in flight, and an index may be overwritten in the meantime, so `writes.rs` tracks which entries each
//! completed write has made durable.
//!
//! # Where each rule is implemented
//!
//! | source | rule | implementation |
//! |---|---|---|
//! | paper §5.1 | A replica that sees a higher term becomes a follower. Messages of an older term change nothing. | `Raft::handle_term`, `Raft::respond_to_stale_term` |
//! | §5.2 | Timeouts are randomized, a replica casts one durable vote per term, and a majority elects. | `timer.rs`, `Raft::on_vote`, `Raft::maybe_win` |
//! | §5.3 | Followers check log consistency, truncate conflicts, and learn the commit index. | `Raft::on_append`, `Raft::truncate_conflict`, `Raft::on_append_rejected`, `Progress::on_accepted` |
//! | §5.4.1 | Votes go only to logs that are at least as up to date. | `Raft::is_up_to_date` |
//! | §5.4.2 | Only entries of the leader's own term are committed by counting replicas. | `Leader::newly_committed` |
//! | §5.5 | Repeated messages are harmless. | `Raft::append_new_entries`, `Raft::record_match`, `Raft::can_vote_for` |
//! | §5.6 | The broadcast time must be below the election timeout. | [`Config::validate`] |
//! | §6, thesis ch. 4 | Membership changes | `change.rs`, `membership.rs`, `membership_log.rs` |
//! | §7 | Snapshots. The caller transfers the data. | `Raft::on_install_snapshot`, [`Raft::snapshot_installed`], [`Raft::compact`], [`Raft::report_snapshot`] |
//! | §8, thesis §6.4 | A term begins with a no-op entry. Reads need no log entry. | `Raft::become_leader`, `read_index.rs` |
//! | thesis §3.10 | Leadership transfer | [`Raft::transfer_leadership`], `Leader::maybe_send_timeout_now`, `Raft::on_timeout_now` |
//! | thesis §4.2.3 | A replica that hears from a leader votes for no other (leader stickiness). | `Raft::believes_leader_is_alive` |
//! | thesis §6.2 | A leader without a quorum steps down (CheckQuorum). | `Leader::tick` |
//! | thesis §6.4.1 | Leader leases | `lease.rs`, [`Raft::lease`] |
//! | thesis §9.6 | PreVote | `Raft::become_pre_candidate`, `Raft::on_pre_vote` |
//! | thesis §10.2.1 | Appends are pipelined, and the leader writes in parallel with replication. | `progress.rs`, `Leader::flush`, `writes.rs` |
//!
//! For each rule, `testscripts/README.md` names the test that fails when the rule is removed.
//!
//! The crate adds a few things that neither source has. A follower with a full disk rejects commands
//! ([`Raft::set_full`]), and a replica whose disk does not respond neither campaigns nor leads
//! ([`Raft::set_wedged`]). Replicas can have election priorities ([`Config::priority`]). A message that no correct
//! replica would send is rejected and changes nothing ([`Nonsense`]).
//!
//! # What is not implemented
//!
//! - *Splits and merges.* A group knows nothing about key ranges. The layer above limits a lease to one range
//!   epoch.
//! - *Reading old entries from disk.* Every entry after the snapshot is kept in memory.
//! - *Client sessions* (§8; thesis §6.3). Detecting duplicate commands is up to the state machine, and forwarding
//!   proposals to the leader is up to the layer above.
//! - *Witnesses.* Every voter holds the log.
//! - *Byzantine fault tolerance.* A false message is believed if it could be true.
#![forbid(unsafe_code)]

mod candidate;
mod change;
mod config;
mod error;
mod faults;
mod follower;
mod freshness;
mod lazy;
mod leader;
mod lease;
mod lend;
mod log;
mod membership;
mod membership_entry;
mod membership_log;
mod message;
mod output;
mod planted;
mod prefetch;
mod progress;
pub mod quorum;
mod raft;
mod read_index;
mod ready;
mod replication;
mod restored;
mod short_queue;
mod status;
mod steady;
mod step;
mod support;
mod timer;
mod tuning;
mod types;
mod unconfirmed;
mod validation;
mod vouch;
mod writes;

pub use change::MembershipChange;
pub use config::{Config, ConfigError};
pub use error::{ChangeError, NotHeld, Rejected};
pub use lazy::{Lazy, Part};
#[doc(hidden)]
pub use lease::ClockMargins;
pub use lease::Lease;
#[doc(hidden)]
pub use lend::{Entries, LentAppend};
pub use membership::{Change, Membership};
pub use membership_entry::MEMBERSHIP_VERSION;
pub use message::{Body, FollowerStamp, LeaderStamp, Message};
pub use planted::{Bug, Hunt};
#[doc(hidden)]
pub use prefetch::{prefetch, prefetch_front};
pub use progress::FeedState;
pub use quorum::VoteResult;
pub use raft::Raft;
pub use ready::{Leadership, ReadState, Ready, SnapshotInstall};
pub use restored::Restored;
#[doc(hidden)]
pub use short_queue::ShortQueue;
pub use status::{PeerStatus, RoleKind, Status};
#[doc(hidden)]
pub use steady::{Ack, SteadyReady};
#[doc(hidden)]
pub use support::{GrantedSupport, Support};
pub use types::{Entry, EntryKind, HardState, Index, Mark, Nanos, ReplicaId, Term, WriteId, mix};
pub use validation::{ENTRY_BYTES_MAX, Nonsense};
pub use vouch::LATE_MAX;
