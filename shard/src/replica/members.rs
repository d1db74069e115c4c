//! Membership changes of a shard.
//!
//! A change is a log entry that holds Raft's new membership and the nodes of any new replicas. When the entry is
//! *applied*, the descriptor is updated under the next membership epoch. Only then are other nodes told to create
//! or destroy replicas, because an uncommitted change may be rolled back, and its replica ids would then be
//! assigned again.
//!
//! # Adding a replica
//!
//! A new replica (a *newcomer*) joins as a learner. At each heartbeat, the leader orders the newcomer's node to
//! create it ([`crate::PeerMessage::Placement`]), until it responds. The log of a shard begins after
//! [`FOUNDED_AT`], and a newcomer lacks even that empty initial state. The first thing that it receives is
//! therefore always a snapshot.
//!
//! # Removing a replica
//!
//! A removed replica can learn of its removal in four ways:
//!
//! - The leader tells it, a limited number of times.
//! - If it misses those messages, it eventually asks for votes, and the other members tell it then.
//! - If its campaigns would reach no members or only some of them, it sends its descriptor to all of them instead
//!   ([`Replica::may_have_missed_removal`]). A member with a newer descriptor that excludes the replica replies with
//!   that.
//! - If all the members that it knows have left as well, only the placement driver can tell it.
//!
//! The replica then destroys itself and leaves a tombstone. The tombstone records the lowest replica id that may
//! still be created, so that no late order or message can bring the replica back without the memory of its vote.
//!
//! Invariant: a replica is created only when its shard is bootstrapped or split off, or by an order. A membership
//! change destroys it only through a descriptor that has been applied and does not list it.

use super::state::Replica;
use crate::message::activity::ActivityKind;
use crate::message::descriptor::ReplicaRole;
use crate::message::ids::NodeId;
use crate::message::request::{BusyReason, MEMBER_CHANGES_MAX, MemberChange, Rejection, RequestId, Seat};
use crate::state::outbox::TurnOutbox;
use floe_raft::{Change, Entry, Mark, Membership, MembershipChange, Nanos, Rejected, ReplicaId, if_planted};

/// The log of a new shard begins after this mark. The initial members hold the empty state at this mark, whereas a
/// replica that is added later must receive a snapshot.
pub const FOUNDED_AT: Mark = Mark::new(0, 1);
/// How many times a removed replica is notified.
const REMOVAL_NOTICE_SENDS: u8 = 32;
/// How many removed replicas are remembered. The oldest is forgotten first.
const REMOVAL_NOTICES_MAX: usize = 16;
const NEWCOMER_BYTES: usize = 16;

/// The replicas that a change adds, and their nodes.
type Newcomers = Vec<(ReplicaId, NodeId)>;

/// A removed replica that still has to be notified.
pub(crate) struct RemovalNotice {
    pub(crate) replica: ReplicaId,
    pub(crate) node: NodeId,
    /// The number of notifications left to send.
    pub(crate) sends_left: u8,
}

/// A requested membership change.
pub(crate) struct RequestedChange {
    /// The request that waits for the answer, or `None` for a step of a move.
    pub(crate) id: Option<RequestId>,
    pub(crate) changes: Vec<MemberChange>,
    pub(crate) force: bool,
    /// Until this time, the change waits for a learner to catch up. The caller may have seen it catch up before the
    /// leader did.
    pub(crate) wait_until: Nanos,
}

/// The outcome of trying to propose a membership change.
pub(crate) enum ChangeAttempt {
    Proposed,
    /// The leader does not know yet which of the future voters are alive and caught up.
    TooEarly,
}

/// Encodes the nodes of new replicas as the context of a membership entry. Each takes a `u64` replica id and a
/// `u64` node id, both little-endian.
pub(crate) fn encode_newcomers(newcomers: &[(ReplicaId, NodeId)]) -> Vec<u8> {
    newcomers.iter().flat_map(|(id, node)| [id.get().to_le_bytes(), node.0.to_le_bytes()].concat()).collect()
}

fn decode_newcomers(bytes: &[u8]) -> Option<Newcomers> {
    let (rows, rest) = bytes.as_chunks::<NEWCOMER_BYTES>();
    let number = |part: &[u8]| u64::from_le_bytes(part.try_into().expect("half of 16 bytes"));
    let row =
        |row: &[u8; NEWCOMER_BYTES]| Some((ReplicaId::new(number(&row[..8]))?, NodeId(number(&row[8..]))));
    if rest.is_empty() { rows.iter().map(row).collect() } else { None }
}

impl Replica {
    /// Proposes a membership change. Several changes at once go through a joint configuration.
    pub(crate) fn change_members(
        &mut self,
        now: Nanos,
        requested: &RequestedChange,
    ) -> Result<ChangeAttempt, Rejection> {
        self.check_leads()?;
        let mut is_pending = self.raft.membership_index() > self.applied.index;
        if_planted!(Bug::SecondChangeUncommitted if is_pending => is_pending = false);
        if is_pending {
            // The descriptor is out of date until that change is applied, and so is the next replica id.
            return Err(Rejection::Busy(BusyReason::MemberChange));
        }

        let (changes, newcomers) = self.plan_changes(&requested.changes)?;
        self.check_keeps_healthy_voter(&changes, requested.force)?;
        let step = match changes[..] {
            [change] => MembershipChange::Simple(change),
            _ => MembershipChange::EnterJoint { changes, auto_leave: true },
        };

        let context = encode_newcomers(&newcomers);
        match self.raft.propose_membership(now, &step, requested.force, &context) {
            Ok(mark) => {
                if let Some(id) = requested.id {
                    self.proposals.push(mark, id);
                }
                Ok(ChangeAttempt::Proposed)
            }
            Err(Rejected::VotersUnheard) => Ok(ChangeAttempt::TooEarly),
            Err(Rejected::PromotesTooEarly) if now < requested.wait_until => Ok(ChangeAttempt::TooEarly),
            Err(why) => Err(self.descriptor.rejection(why)),
        }
    }

    /// Translates changes of nodes into Raft's changes of replicas, and assigns ids to the new replicas.
    fn plan_changes(&self, changes: &[MemberChange]) -> Result<(Vec<Change>, Newcomers), Rejection> {
        let bad_change = |reason: String| Rejection::BadChange { reason };
        let bad_command = |reason: String| Rejection::BadCommand { reason };
        if !(1..=MEMBER_CHANGES_MAX).contains(&changes.len()) {
            return Err(bad_command(format!(
                "{} changes; expected 1 to {MEMBER_CHANGES_MAX}",
                changes.len()
            )));
        }

        let mut planned = Vec::new();
        let mut newcomers = Vec::new();
        for (at, &MemberChange { node, to }) in changes.iter().enumerate() {
            if changes[..at].iter().any(|earlier| earlier.node == node) {
                return Err(bad_command(format!("node {node} cannot be changed twice at once")));
            }
            let existing = self.descriptor.replica_on(node).map(|place| place.replica);
            let is_learner =
                self.descriptor.replica_on(node).is_some_and(|place| place.role == ReplicaRole::Learner);
            if let Some(replica) = existing
                && is_learner
                && to == Seat::Voter
                && self.raft.is_unheard(replica)
            {
                // Orders create only learners. One that has never responded may not exist yet, and could not be
                // created once it is a voter.
                return Err(bad_change(format!(
                    "{replica} on node {node} has not responded yet: promote it later"
                )));
            }
            planned.push(match (to, existing) {
                (Seat::Voter, Some(replica)) => Change::AddVoter(replica),
                (Seat::Learner, Some(replica)) => Change::AddLearner(replica),
                (Seat::Vacant, Some(replica)) => Change::Remove(replica),
                (Seat::Learner, None) => {
                    let next = self.descriptor.next_replica_id + newcomers.len() as u64;
                    let replica =
                        ReplicaId::new(next).ok_or_else(|| bad_change("no replica id is left".into()))?;
                    newcomers.push((replica, node));
                    Change::AddLearner(replica)
                }
                (Seat::Voter, None) => {
                    return Err(bad_change(format!(
                        "node {node} has no replica: it must join as a learner first"
                    )));
                }
                (Seat::Vacant, None) => return Err(Rejection::NotAMember { node }),
            });
        }

        let touches_voter = |change: &MemberChange| {
            let role = self.descriptor.replica_on(change.node).map(|place| place.role);
            change.to == Seat::Voter || role == Some(ReplicaRole::Voter)
        };
        if changes.len() > 1 && !changes.iter().any(touches_voter) {
            return Err(bad_command("learners must be added or removed one at a time".into()));
        }
        Ok((planned, newcomers))
    }

    /// The replicas that unapplied changes in the log add, and their nodes. They need routes already, because
    /// without their votes there may be no leader to commit those changes.
    pub(crate) fn newcomers(&self) -> impl Iterator<Item = (ReplicaId, NodeId)> {
        let entries = self.raft.membership_entries(self.applied.index);
        let contexts = entries.filter_map(|entry| Some(Membership::decode(&entry.data)?.1));
        contexts.filter_map(|context| decode_newcomers(&context)).flatten()
    }

    /// Applies a membership entry to the descriptor, and remembers the removed replicas so that they can be
    /// notified.
    pub(crate) fn apply_membership(&mut self, entry: &Entry, outbox: &mut TurnOutbox) {
        let next = Membership::decode(&entry.data).and_then(|(membership, context)| {
            self.descriptor.with_membership(&membership, &decode_newcomers(&context)?)
        });
        let Some(next) = next else {
            let why = format!("the membership at {} does not match {:?}", entry.mark, self.descriptor);
            self.mark_broken(why);
            return;
        };

        for place in &*self.descriptor.replicas {
            if next.node_of(place.replica).is_none() {
                let notice = RemovalNotice {
                    replica: place.replica,
                    node: place.node,
                    sends_left: REMOVAL_NOTICE_SENDS,
                };
                self.work.removal_notices.push(notice);
            }
        }
        let surplus = self.work.removal_notices.len().saturating_sub(REMOVAL_NOTICES_MAX);
        self.work.removal_notices.drain(..surplus);

        let Mark { term, index } = entry.mark;
        let before = self.descriptor.replicas.clone();
        let after = next.replicas.clone();
        outbox.report(self.shard, term, ActivityKind::MembersChanged { index, before, after });
        self.change_descriptor(next);
    }

    /// Whether the replica may have been removed without learning of it.
    ///
    /// That is the case if it knows no leader and its campaigns do not reach all members. There are three possible
    /// reasons:
    ///
    /// - It is not a voter, and so never campaigns.
    /// - There are learners, which get no vote requests but may be the only members left.
    /// - A change in its log, which may never be committed, decides who gets the requests.
    ///
    /// After a split, the other members may also have to be told that the shard exists (see
    /// `multi_raft/split/child.rs`).
    pub(crate) fn may_have_missed_removal(&self) -> bool {
        let membership = self.raft.membership();
        let campaign_reaches_all = membership.is_voter(self.id)
            && membership.learners.is_empty()
            && self.raft.membership_index() <= self.applied.index;
        self.raft.leader().is_none() && (!campaign_reaches_all || self.descriptor.has_split())
    }

    /// Whether the membership is settled, so that no entry in the log will change it.
    pub(crate) fn has_final_members(&self) -> bool {
        self.applied.term == self.raft.term()
            && self.raft.membership_index() <= self.applied.index
            && !self.descriptor.is_joint()
    }

    /// Whether the replica should be destroyed, because its applied descriptor has removed it and it is not the
    /// leader.
    ///
    /// A leader's snapshot may predate the replica that installs it. Its descriptor does not list that replica
    /// *yet*, which does not count as a removal.
    pub(crate) fn should_leave(&self) -> bool {
        self.is_participating()
            && !self.incoming.is_installing()
            && !self.raft.is_leader()
            && self.descriptor.has_removed(self.id)
            // A forced quorum later in its log may have made it the only voter.
            && self.raft.membership().voters != [self.id]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newcomers_round_trip_and_malformed_bytes_are_rejected() {
        let rows = [(4, 40), (5, 50)].map(|(id, node)| (ReplicaId::new(id).expect("not 0"), NodeId(node)));
        let bytes = encode_newcomers(&rows);
        assert_eq!(decode_newcomers(&bytes).as_deref(), Some(&rows[..]));
        assert_eq!(decode_newcomers(&bytes[1..]), None);
        assert_eq!(decode_newcomers(&[0; 16]), None, "0 is not a valid replica id");
    }
}
