//! The members of a shard, and how they change.
//!
//! A change is an entry of the log. It holds Raft's membership and says where newcomers live. When the entry is
//! *applied*, the descriptor follows, under the next membership version. Only then are other nodes told to create or
//! destroy replicas: an uncommitted change may be rolled back, and its ids are then given out again.
//!
//! - *A newcomer* joins as a learner. With each heartbeat the leader orders the newcomer's node to create it
//!   ([`crate::PeerMessage::Placement`]), until it answers. A newcomer holds nothing. It lacks even the empty state
//!   that the founders' log begins after ([`FOUNDED_AT`]), so the first thing that it gets is a snapshot.
//! - *A removed replica* is told so by whoever leads, a bounded number of times. If it misses that, it asks for votes
//!   sooner or later, and is told then. A replica that may ask nobody for votes, or only some of the members, shows
//!   the others its descriptor instead ([`Replica::is_unled`]). Whoever has a newer one without that replica says so.
//!   If all members that it knows have left, only the placement driver can tell it.
//!   The replica then destroys itself by a tombstone. That keeps the lowest id that may still come, so no late order
//!   or message brings the replica back with a blank vote.
//!
//! **Invariant:** a replica is created only when its shard is founded or split off, or by an order. It is destroyed
//! only by a descriptor that was applied and doesn't name it.

use super::replica::Replica;
use crate::descriptor::ReplicaRole;
use crate::ids::NodeId;
use crate::request::{BusyReason, MEMBER_CHANGES_MAX, MemberChange, Refusal, RequestId, Seat};
use floe_raft::{
    Change, Entry, Mark, Membership, MembershipChange, Nanos, Planted, Refused, ReplicaId, is_planted,
};

/// The log of a shard begins after this mark. The founders hold the empty state there, and a newcomer doesn't.
pub const FOUNDED_AT: Mark = Mark::new(0, 1);
/// Times that a removed replica is told.
const FAREWELLS: u8 = 32;
/// Removed replicas that are remembered. The oldest is forgotten first.
const FAREWELLS_MAX: usize = 16;
const NEWCOMER_BYTES: usize = 16;

/// Replicas that a change brings, and where they are to live.
type Newcomers = Vec<(ReplicaId, NodeId)>;

/// A replica that was removed.
pub(crate) struct Farewell {
    pub(crate) replica: ReplicaId,
    pub(crate) node: NodeId,
    /// Times that it is still to be told.
    pub(crate) left: u8,
}

/// A change that somebody asks for.
pub(crate) struct AskedChange {
    /// Who waits for the answer; `None` for a step of a move.
    pub(crate) id: Option<RequestId>,
    pub(crate) changes: Vec<MemberChange>,
    pub(crate) force: bool,
    /// Until then the change waits for its learner to catch up. Its asker may have seen that before the leader.
    pub(crate) patient_until: Nanos,
}

/// What has become of a change that was asked for.
pub(crate) enum Asked {
    Proposed,
    /// It isn't known yet which of the voters to be are alive and have caught up.
    TooEarly,
}

/// Encodes where newcomers live, as the context of a membership entry: replica u64, node u64, each.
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
    /// Proposes a change of the members.
    pub(crate) fn change_members(&mut self, now: Nanos, asked: &AskedChange) -> Result<Asked, Refusal> {
        self.check_leads()?;
        let is_pending = self.raft.membership_index() > self.applied.index;
        if is_pending && !is_planted(Planted::SecondChangeUncommitted) {
            // The descriptor is behind, and with it the next replica id.
            return Err(Refusal::Busy(BusyReason::MemberChange));
        }
        let (changes, newcomers) = self.plan(&asked.changes)?;
        self.check_keeps_healthy_voter(&changes, asked.force)?;
        let step = match changes[..] {
            [change] => MembershipChange::Simple(change),
            _ => MembershipChange::EnterJoint { changes, auto_leave: true },
        };
        let context = encode_newcomers(&newcomers);
        match self.raft.propose_membership(now, &step, asked.force, &context) {
            Ok(mark) => {
                asked.id.into_iter().for_each(|id| self.proposals.push(mark, id));
                Ok(Asked::Proposed)
            }
            Err(Refused::VotersUnheard) => Ok(Asked::TooEarly),
            Err(Refused::PromotesTooEarly) if now < asked.patient_until => Ok(Asked::TooEarly),
            Err(why) => Err(self.descriptor.refusal(why)),
        }
    }

    /// What the changes mean for replicas, and where new ones are to live.
    fn plan(&self, changes: &[MemberChange]) -> Result<(Vec<Change>, Newcomers), Refusal> {
        let bad = |reason: String| Refusal::BadChange { reason };
        let never = |reason: String| Refusal::BadCommand { reason };
        if !(1..=MEMBER_CHANGES_MAX).contains(&changes.len()) {
            return Err(never(format!("{} changes; 1 to {MEMBER_CHANGES_MAX} can be", changes.len())));
        }
        let (mut planned, mut newcomers) = (Vec::new(), Vec::new());
        for (at, &MemberChange { node, to }) in changes.iter().enumerate() {
            if changes[..at].iter().any(|earlier| earlier.node == node) {
                return Err(never(format!("node {node} is to be changed twice at once")));
            }
            let here = self.descriptor.replica_on(node).map(|place| place.replica);
            let is_learner =
                self.descriptor.replica_on(node).is_some_and(|place| place.role == ReplicaRole::Learner);
            if let Some(replica) =
                here.filter(|id| is_learner && to == Seat::Voter && self.raft.is_unheard(*id))
            {
                // Nobody creates a voter, and until the learner is heard it may not exist.
                return Err(bad(format!("{replica} on node {node} has not been heard of: promote it later")));
            }
            planned.push(match (to, here) {
                (Seat::Voter, Some(replica)) => Change::AddVoter(replica),
                (Seat::Learner, Some(replica)) => Change::AddLearner(replica),
                (Seat::Vacant, Some(replica)) => Change::Remove(replica),
                (Seat::Learner, None) => {
                    let next = self.descriptor.next_replica_id + newcomers.len() as u64;
                    let replica = ReplicaId::new(next).ok_or_else(|| bad("no replica id is left".into()))?;
                    newcomers.push((replica, node));
                    Change::AddLearner(replica)
                }
                (Seat::Voter, None) => {
                    return Err(bad(format!("node {node} has no replica: it must join as a learner first")));
                }
                (Seat::Vacant, None) => return Err(Refusal::NotAMember { node }),
            });
        }
        let touches_voter = |change: &MemberChange| {
            let role = self.descriptor.replica_on(change.node).map(|place| place.role);
            change.to == Seat::Voter || role == Some(ReplicaRole::Voter)
        };
        if changes.len() > 1 && !changes.iter().any(touches_voter) {
            return Err(never("learners come and go one at a time".into()));
        }
        Ok((planned, newcomers))
    }

    /// Replicas that come with changes which are in the log and not applied, and where they live. Without their votes
    /// there may be no leader to apply anything.
    pub(crate) fn newcomers(&self) -> impl Iterator<Item = (ReplicaId, NodeId)> {
        let entries = self.raft.membership_entries(self.applied.index);
        let contexts = entries.filter_map(|entry| Some(Membership::decode(&entry.data)?.1));
        contexts.filter_map(|context| decode_newcomers(&context)).flatten()
    }

    /// A change is applied: the descriptor follows.
    pub(crate) fn apply_membership(&mut self, entry: &Entry) {
        let next = Membership::decode(&entry.data).and_then(|(membership, context)| {
            self.descriptor.with_membership(&membership, &decode_newcomers(&context)?)
        });
        let Some(next) = next else {
            let why = format!("the membership at {} doesn't fit {:?}", entry.mark, self.descriptor);
            self.break_down(why);
            return;
        };
        for place in &*self.descriptor.replicas {
            if next.node_of(place.replica).is_none() {
                let farewell = Farewell { replica: place.replica, node: place.node, left: FAREWELLS };
                self.work.farewells.push(farewell);
            }
        }
        let surplus = self.work.farewells.len().saturating_sub(FAREWELLS_MAX);
        self.work.farewells.drain(..surplus);
        self.change_descriptor(next);
    }

    /// Whether the replica may have been removed without learning of it. It knows no leader, and its campaigns don't
    /// reach all members: it has no vote; or there are learners, who aren't asked and may be the only members left;
    /// or a change in its log, which may never be committed, decides who is asked.
    ///
    /// After a split, members may also have to be told that the shard exists: see `split/child.rs`.
    pub(crate) fn is_unled(&self) -> bool {
        let membership = self.raft.membership();
        let asks_all = membership.is_voter(self.id)
            && membership.learners.is_empty()
            && self.raft.membership_index() <= self.applied.index;
        self.raft.leader().is_none() && (!asks_all || self.descriptor.has_split())
    }

    /// Whether no entry in the log is going to change the members.
    pub(crate) fn has_final_members(&self) -> bool {
        self.applied.term == self.raft.term()
            && self.raft.membership_index() <= self.applied.index
            && !self.descriptor.is_joint()
    }

    /// Whether the replica is to be destroyed: the applied descriptor has removed it, and it leads nothing. A
    /// leader's snapshot may be older than the replica that installs it; such a descriptor doesn't name the replica
    /// *yet*.
    pub(crate) fn is_to_leave(&self) -> bool {
        self.takes_part()
            && !self.incoming.is_installing()
            && !self.raft.is_leader()
            && self.descriptor.has_removed(self.id)
            // A recovery may have made it the only voter later in its log.
            && self.raft.membership().voters != [self.id]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newcomers_come_back_as_written() {
        let rows = [(4, 40), (5, 50)].map(|(id, node)| (ReplicaId::new(id).expect("not 0"), NodeId(node)));
        let bytes = encode_newcomers(&rows);
        assert_eq!(decode_newcomers(&bytes).as_deref(), Some(&rows[..]));
        assert_eq!(decode_newcomers(&bytes[1..]), None);
        assert_eq!(decode_newcomers(&[0; 16]), None, "replica 0");
    }
}
