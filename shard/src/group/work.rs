//! [`Work`]: what a replica has under way besides Raft and plain writes. Most replicas have none of it, and keep no
//! memory for it.

use super::members::{AskedChange, Farewell};
use super::reads::Reads;
use super::replica::OnDurable;
use super::requests::Held;
use crate::changes::ParkedPolls;
use crate::output::LogWrite;
use crate::ownership::Merge;
use crate::placement::Move;
use crate::repair::Damage;
use crate::request::RequestId;
use crate::snapshot::Outgoing;
use crate::split::{SplitOrder, Splitting};
use crate::transaction::Participant;
use floe_raft::{Nanos, Part, ReplicaId, WriteId};
use std::collections::{BTreeMap, VecDeque};

/// A replica's unfinished business.
#[derive(Default)]
pub(crate) struct Work {
    /// Records of this crate's own for the next turn, in order.
    pub(crate) own_records: Vec<LogWrite>,
    /// What waits for such records that are on their way to the disk, oldest first.
    pub(crate) own_writes: VecDeque<(WriteId, OnDurable)>,
    /// Reads that wait for their index.
    pub(crate) reads: Reads,
    /// Commands that wait for a later turn, and their bytes.
    pub(crate) held: VecDeque<Held>,
    pub(super) held_bytes: usize,
    /// The first held command, while a job reads its rows (`preread.rs`).
    pub(super) prereading: Option<RequestId>,
    /// What the entry after `applied` waits for.
    pub(crate) fetching: Option<Fetching>,
    /// Why the replica is [`super::replica::Lifecycle::Broken`], if it is.
    pub(crate) broken: String,
    /// What is wrong with its state, until a snapshot has replaced that.
    pub(crate) damage: Option<Box<Damage>>,
    /// The members that have asked for a repair, and until when they count as damaged.
    pub(crate) damaged_members: BTreeMap<ReplicaId, Nanos>,
    /// Who has asked to hand the leadership over, and to whom.
    pub(super) handing_over: Option<(RequestId, ReplicaId)>,
    /// A change of members that waits for its voters to be heard.
    pub(crate) asked_change: Option<AskedChange>,
    /// The move that this replica carries out as the leader.
    pub(crate) moving: Option<Move>,
    /// The split that this replica prepares as the leader.
    pub(crate) split_order: Option<Box<SplitOrder>>,
    /// Splits that the replica has applied, and that aren't finished on this node.
    pub(crate) splitting: Option<Box<Splitting>>,
    pub(crate) merge: Merge,
    /// The replica was split off, and its first snapshot isn't saved yet.
    pub(crate) is_unborn: bool,
    pub(crate) outgoing: Outgoing,
    /// Removed replicas that are still to be told so by whoever leads.
    pub(crate) farewells: Vec<Farewell>,
    pub(crate) participant: Participant,
    pub(crate) polls: Option<Box<ParkedPolls>>,
}

/// The job that brings what a replica's next command needs.
pub(crate) enum Fetching {
    /// The job with this number is under way.
    Runs(u64),
    /// The job has failed. Another one follows at this time.
    Failed { why: String, again_at: Nanos },
}

impl Part for Work {
    fn empty() -> &'static Self {
        static EMPTY: Work = Work {
            own_records: Vec::new(),
            own_writes: VecDeque::new(),
            reads: Reads::new(),
            held: VecDeque::new(),
            held_bytes: 0,
            prereading: None,
            fetching: None,
            broken: String::new(),
            damage: None,
            damaged_members: BTreeMap::new(),
            handing_over: None,
            asked_change: None,
            moving: None,
            split_order: None,
            splitting: None,
            merge: Merge::IDLE,
            is_unborn: false,
            outgoing: Outgoing::IDLE,
            farewells: Vec::new(),
            participant: Participant::IDLE,
            polls: None,
        };
        &EMPTY
    }

    fn is_empty(&self) -> bool {
        self.own_records.is_empty()
            && self.own_writes.is_empty()
            && self.reads.len() == 0
            && self.held.is_empty()
            && self.prereading.is_none()
            && self.fetching.is_none()
            && self.broken.is_empty()
            && self.damage.is_none()
            && self.damaged_members.is_empty()
            && self.handing_over.is_none()
            && self.asked_change.is_none()
            && self.moving.is_none()
            && self.split_order.is_none()
            && self.splitting.is_none()
            && !self.merge.is_under_way()
            && !self.is_unborn
            && self.outgoing.is_idle()
            && self.farewells.is_empty()
            && self.participant.is_idle()
            && self.polls.is_none()
    }
}
