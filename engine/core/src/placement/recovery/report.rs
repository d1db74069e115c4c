//! [`RecoveryReport`] combines the surveys of all survivors into the state of each shard and the owner of each key.
//!
//! Surviving replicas can be arbitrarily stale, so their ranges may overlap. Keys are assigned in descending order
//! of range epoch. For example, if a stale replica of shard 1 still covers `a..z` but its child, with a higher
//! epoch, covers `m..z`, then shard 1 keeps only the *piece* `a..m`. A shard that has lost its own start key in
//! this way is superseded and is left out.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use floe_raft::{Index, if_planted};
use floe_shard::ownership::{PendingAbsorb, ReplicaReport, Service};
use floe_shard::{Descriptor, KeyRange, ShardId};

use super::floors::Floors;
use super::stale_copy::StaleCopy;
use super::{RecoveryError, Survey};

/// A shard of which some survivor has a replica with data.
pub(super) struct SurvivingShard<'a> {
    /// The survivor with the newest log. If the shard has a leader, this is its node.
    pub node: u64,
    pub best: &'a ReplicaReport,
    /// The newest descriptor that any survivor has applied.
    pub descriptor: Descriptor,
    /// Whether the survivors can elect a leader without help.
    pub has_majority: bool,
    pub has_lease: bool,
    /// The parts of its range that no newer shard owns, in order. The first piece begins at the shard's start key.
    pub pieces: Vec<KeyRange>,
}

#[derive(Default)]
pub(super) struct RecoveryReport<'a> {
    /// All shards that are not superseded.
    pub shards: BTreeMap<u64, SurvivingShard<'a>>,
    /// The stale copies that have the newest surviving rows of their ranges. They do not overlap.
    pub stale_copies: Vec<StaleCopy<'a>>,
    /// The end and the shard of each piece, by start key.
    owners: BTreeMap<Bytes, (Bytes, u64)>,
    /// The highest numbers that the surviving replicas use.
    pub highest: Floors,
}

/// One replica on a survivor.
struct SurvivingReplica<'a> {
    node: u64,
    report: &'a ReplicaReport,
    /// The descriptor that it has applied.
    descriptor: Descriptor,
}

impl SurvivingReplica<'_> {
    /// Whether the replica has any log or state. One that is waiting for its first snapshot has none.
    fn has_data(&self) -> bool {
        let (_, last_index) = self.report.last;
        last_index > 0
    }
}

impl<'a> RecoveryReport<'a> {
    /// Takes O(replicas × log shards) time.
    pub fn new(surveys: &'a [Survey]) -> Result<Self, RecoveryError> {
        let mut replicas_by_shard = BTreeMap::<u64, Vec<SurvivingReplica>>::new();
        let mut tombstones = BTreeMap::new();
        let mut highest = Floors::default();
        for Survey { node, replicas, tombstones: own, .. } in
            surveys.iter().filter(|survey| !survey.is_blank())
        {
            tombstones.insert(*node, BTreeMap::from_iter(own.iter().copied()));
            highest.shard = own.iter().map(|(shard, _)| *shard).fold(highest.shard, u64::max);
            for report in replicas {
                let descriptor = Descriptor::decode(&report.descriptor)
                    .map_err(|error| RecoveryError::InvalidSurvey { node: *node, error })?;
                highest.include(report, &descriptor);
                let replicas_of_shard = replicas_by_shard.entry(descriptor.shard.0).or_default();
                replicas_of_shard.push(SurvivingReplica { node: *node, report, descriptor });
            }
        }

        // Assign keys to the newest shards first. For equal epochs, a serving shard wins.
        let mut shards = Vec::from_iter(
            replicas_by_shard.values().filter_map(|replicas| SurvivingShard::of(replicas, &tombstones)),
        );
        shards.sort_by_key(|shard| Reverse((shard.descriptor.epoch.range, shard.is_serving())));
        let mut report = Self { highest, ..Self::default() };
        for shard in shards {
            report.add(shard);
        }

        // Find the rows that survive only in replicas that the recovery would destroy or split.
        let absorbs = Vec::from_iter(report.shards.values().flat_map(|shard| &shard.best.absorbs));
        let lost = report.shards.iter().filter(|(_, shard)| !shard.has_majority);
        let dropped = lost
            .flat_map(|(id, shard)| report.dropped_by_forced_quorum(shard, &replicas_by_shard[id], &absorbs));
        let without_data =
            replicas_by_shard.values().filter(|replicas| !replicas.iter().any(SurvivingReplica::has_data));
        let spares = without_data
            .flatten()
            .filter_map(|replica| StaleCopy::spare_of(replica.node, replica.report, &replica.descriptor));
        report.keep_newest(dropped.chain(spares).collect(), &absorbs);
        Ok(report)
    }

    /// The stale copies in a shard's replicas that would be lost if its quorum were forced now.
    fn dropped_by_forced_quorum(
        &self,
        shard: &SurvivingShard,
        replicas: &[SurvivingReplica<'a>],
        absorbs: &[&'a PendingAbsorb],
    ) -> Vec<StaleCopy<'a>> {
        let best = replicas
            .iter()
            .find(|replica| replica.node == shard.node)
            .expect("the best replica is in the list");
        let is_dropped = |copy: &StaleCopy| {
            if copy.node == shard.node {
                // The best replica stays, so it loses only what a split or a merge takes from it.
                copy.is_split_off || copy.merge_absorbing(&copy.range.start, absorbs).is_some()
            } else {
                // Every other replica is removed, which matters if it has keys that the best one has given away.
                copy.range_epoch < best.descriptor.epoch.range
            }
        };

        let mut dropped = Vec::new();
        for SurvivingReplica { node, report, descriptor } in
            replicas.iter().filter(|replica| replica.has_data())
        {
            let mut through = self.trusted_through(report, descriptor);
            // Stop before an uncommitted removal that would destroy a replica that is still needed.
            if let Some((index, removed)) = &report.removal
                && (removed.contains(&report.replica) || removed.contains(&shard.best.replica))
            {
                through = through.min(index - 1);
            }
            dropped
                .extend(StaleCopy::all_of(*node, report, descriptor, through).into_iter().filter(is_dropped));
        }
        dropped
    }

    /// Keeps the newest copy of each range. An older copy that overlaps a kept one is left for the next plan.
    fn keep_newest(&mut self, mut stale_copies: Vec<StaleCopy<'a>>, absorbs: &[&'a PendingAbsorb]) {
        stale_copies.sort_by_key(|copy| Reverse((copy.range_epoch, copy.through)));
        for stale_copy in stale_copies {
            let is_newer = |owner: &SurvivingShard| {
                owner.is_serving() || owner.descriptor.epoch.range > stale_copy.range_epoch
            };
            let ranges = self.gaps(&stale_copy.range, |shard| is_newer(&self.shards[&shard]));
            for part in ranges.into_iter().filter_map(|range| stale_copy.restricted_to(range, absorbs)) {
                if !self.stale_copies.iter().any(|kept| kept.overlaps(&part)) {
                    self.stale_copies.push(part);
                }
            }
        }
    }

    /// The ranges of which no survivor has any data.
    pub fn missing(&self) -> Vec<KeyRange> {
        let mut owners = self.owners.clone();
        for StaleCopy { shard, range, .. } in &self.stale_copies {
            owners.extend(self.unowned(range).into_iter().map(|gap| (gap.start, (gap.end, *shard))));
        }
        Self { owners, ..Self::default() }.unowned(&KeyRange::all())
    }

    /// Gives a shard the parts of its range that shards with higher range epochs have not taken.
    fn add(&mut self, mut shard: SurvivingShard<'a>) {
        let Descriptor { shard: id, ref range, .. } = shard.descriptor;
        if id != ShardId::META {
            shard.pieces = self.unowned(range);
            if shard.pieces.first().is_none_or(|first| first.start != range.start) {
                return;
            }
            self.owners
                .extend(shard.pieces.iter().map(|piece| (piece.start.clone(), (piece.end.clone(), id.0))));
            if_planted!(Bug::ParentKeepsRange => shard.pieces = vec![range.clone()]);
        }
        self.shards.insert(id.0, shard);
    }

    /// The parts of a range that no shard owns.
    pub fn unowned(&self, range: &KeyRange) -> Vec<KeyRange> {
        self.gaps(range, |_| true)
    }

    /// The parts of a range that are not owned by any shard for which `counts` is true.
    fn gaps(&self, range: &KeyRange, counts: impl Fn(u64) -> bool) -> Vec<KeyRange> {
        let first =
            self.owners.range(..=range.start.clone()).next_back().map_or(&range.start, |(start, _)| start);
        let mut free = Vec::new();
        let mut from = range.start.clone();
        let pieces = self
            .owners
            .range(first.clone()..)
            .take_while(|(start, _)| range.end.is_empty() || **start < range.end);
        for (start, (end, _)) in pieces.filter(|(_, (_, shard))| counts(*shard)) {
            if from < start {
                free.push(KeyRange { start: from.clone(), end: start.clone() });
            }
            if end.is_empty() {
                return free;
            }
            from = from.max(end.clone());
        }
        if range.contains(&from) {
            free.push(KeyRange { start: from, end: range.end.clone() });
        }
        free
    }

    pub fn owner_of(&self, key: &Bytes) -> Option<&SurvivingShard<'a>> {
        let (_, (end, shard)) = self.owners.range(..=key.clone()).next_back()?;
        if end.is_empty() || key < end { self.shards.get(shard) } else { None }
    }

    /// Whether a shard needs a `Release` in order to serve again. A frozen shard does if it can no longer be
    /// absorbed, for example because a shard that is now lost had already absorbed it.
    pub fn needs_release(&self, shard: &SurvivingShard) -> bool {
        let Descriptor { range, epoch, .. } = &shard.descriptor;
        let left =
            self.owners.range(..range.start.clone()).next_back().map(|(_, (_, left))| &self.shards[left]);
        let is_refused = left.is_some_and(|neighbor| {
            neighbor.descriptor.range.end == range.start
                && neighbor.best.ownership.absorb_fence_epoch >= epoch.range
        });
        match shard.best.ownership.service {
            Service::Serving => false,
            Service::Frozen => is_refused || !shard.owns_whole_range(),
            Service::Held => true,
        }
    }

    /// Whether the recovery has to give a shard orders before it serves again.
    pub fn is_lost(&self, shard: &SurvivingShard) -> bool {
        !shard.has_majority || self.needs_release(shard)
    }

    /// The shards that need no orders, but that a lost shard may have absorbed. Writes to their keys since that merge
    /// went to the lost shard's log, and the recovered shard absorbs the same frozen rows again.
    ///
    /// For example, if shard 1 is lost and is followed by the frozen shards 2 and 3, it may have absorbed both.
    pub fn possibly_absorbed(&self) -> BTreeSet<u64> {
        let mut absorbed = BTreeSet::new();
        // The end of the last piece that is known to have all its writes.
        let mut intact_until = &Bytes::new();
        for (start, (end, id)) in &self.owners {
            let shard = &self.shards[id];
            if self.is_lost(shard) {
                continue;
            }
            // Until a shard has settled, its log may have a `Freeze` that it has not applied yet.
            let may_be_frozen = shard.best.ownership.service == Service::Frozen || !shard.best.is_settled;
            if may_be_frozen && start != intact_until {
                absorbed.insert(*id);
            } else {
                intact_until = end;
            }
        }
        absorbed
    }

    /// The index of the last entry in a log that can have been committed. An `Absorb` cannot have been if a
    /// surviving child proves that the shard split instead.
    pub fn trusted_through(&self, report: &ReplicaReport, descriptor: &Descriptor) -> Index {
        let overwritten = report.absorbs.iter().find(|absorb| {
            let within = self
                .owners
                .range(descriptor.range.start.clone()..)
                .take_while(|(start, _)| **start < absorb.boundary);
            let mut others = within
                .map(|(_, (_, id))| &self.shards[id].descriptor)
                .filter(|other| other.shard != descriptor.shard);
            others.any(|other| (absorb.epochs.0 + 1..=absorb.epochs.1).contains(&other.epoch.range))
        });
        overwritten.map_or(report.last.1, |absorb| absorb.index - 1)
    }
}

impl<'a> SurvivingShard<'a> {
    /// Combines the replicas of one shard. Returns `None` if none of them has any data.
    fn of(replicas: &[SurvivingReplica<'a>], tombstones: &BTreeMap<u64, BTreeMap<u64, u64>>) -> Option<Self> {
        let with_data = || replicas.iter().filter(|replica| replica.has_data());
        let descriptors = with_data().map(|replica| &replica.descriptor);
        let descriptor = descriptors.max_by_key(|descriptor| descriptor.epoch)?.clone();

        let votes_for = |candidate: &ReplicaReport, (id, node): (u64, u64)| {
            if let Some(SurvivingReplica { report: voter, .. }) =
                replicas.iter().find(|replica| replica.node == node)
            {
                // A follower that was surveyed after its leader may appear to be ahead of it.
                let follows_candidate = candidate.leads && voter.term == candidate.term;
                let abstains = tombstones
                    .get(&node)
                    .is_some_and(|lowest| lowest.get(&descriptor.shard.0) == Some(&u64::MAX));
                return voter.replica == id
                    && !abstains
                    && (voter.last <= candidate.last || follows_candidate);
            }
            // A voter that has missed the split that created its shard still counts, because it is created on
            // demand. That needs a surviving node that has not destroyed this voter. Such a node has had a replica of
            // the parent, so a blank one is not in `tombstones`: it has lost the voter with its directory.
            let Some(destroyed) = tombstones.get(&node) else { return false };
            let may_be_created = destroyed.get(&descriptor.shard.0).is_none_or(|&lowest| lowest <= id);
            descriptor.epoch.range > 1 && may_be_created
        };

        // Simulate an election: some replica must win a majority in both halves of a joint configuration.
        let has_majority = with_data().any(|SurvivingReplica { report: candidate, .. }| {
            let wins = |half: &Vec<_>| {
                let votes = half.iter().filter(|voter| votes_for(candidate, **voter)).count();
                half.is_empty() || votes > half.len() / 2
            };
            candidate.may_campaign && candidate.voters.iter().all(wins)
        });

        // As in an election, the last entry's term counts for more than the length of the log.
        let best = with_data().max_by_key(|SurvivingReplica { report, .. }| {
            let (last_term, last_index) = report.last;
            if_planted!(Bug::LongestLogChosen => return (0, report.leads, last_index));
            (last_term, report.leads, last_index)
        })?;
        Some(Self {
            node: best.node,
            best: best.report,
            descriptor,
            has_majority,
            has_lease: with_data().any(|replica| replica.report.has_lease),
            pieces: Vec::new(),
        })
    }

    /// Whether a recovery has only just created the shard, so that it may not be durable yet.
    pub fn is_new(&self) -> bool {
        let is_alone = self.best.voters.iter().flatten().map(|(id, _)| *id).eq([self.best.replica]);
        is_alone && self.best.ownership.service == Service::Held && !self.best.leads
    }

    pub fn is_serving(&self) -> bool {
        self.has_majority && self.best.ownership.service == Service::Serving
    }

    pub fn owns_whole_range(&self) -> bool {
        self.pieces.iter().all(|piece| *piece == self.descriptor.range)
    }

    /// Whether the shard's descriptor is final, as far as its own log is concerned.
    pub fn is_settled(&self) -> bool {
        self.has_majority
            && self.best.is_settled
            && self.best.descriptor == self.descriptor.encode()
            && (self.owns_whole_range() || !self.is_serving())
    }
}
