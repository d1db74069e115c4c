//! [`RecoveryReport`]: what the surveys of all survivors say of each shard, and whose each key is.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use floe_raft::{Bug, Index, if_planted};
use floe_shard::ownership::{PendingAbsorb, ReplicaReport, Service};
use floe_shard::{Descriptor, KeyRange, ShardId};

use super::Survey;
use super::floors::Floors;
use super::stale_copy::StaleCopy;

/// One shard of which some survivor has a state.
pub(super) struct Shard<'a> {
    /// The survivor with the newest log, which is the leader if there is one.
    pub node: u64,
    pub best: &'a ReplicaReport,
    /// The newest that any survivor has applied.
    pub descriptor: Descriptor,
    /// Whether the survivors can elect a leader by themselves.
    pub has_majority: bool,
    pub has_lease: bool,
    /// Its keys that no newer shard has, in order. The first piece begins where the shard does.
    pub pieces: Vec<KeyRange>,
}

#[derive(Default)]
pub(super) struct RecoveryReport<'a> {
    /// Without those that are superseded.
    pub shards: BTreeMap<u64, Shard<'a>>,
    /// Those that are newer than all other rows of their keys. They don't overlap.
    pub stale_copies: Vec<StaleCopy<'a>>,
    /// The end and the shard of each piece, by its start.
    owners: BTreeMap<Bytes, (Bytes, u64)>,
    /// The highest numbers that the surviving replicas use.
    pub highest: Floors,
}

type Replicas<'a> = Vec<(u64, &'a ReplicaReport, Descriptor)>;

impl<'a> RecoveryReport<'a> {
    /// O(replicas × log shards).
    pub fn new(surveys: &'a [Survey]) -> Result<Self, String> {
        let (mut groups, mut tombstones, mut highest) =
            (BTreeMap::<u64, Replicas>::new(), BTreeMap::new(), Floors::default());
        for Survey { node, replicas, tombstones: own, .. } in surveys {
            tombstones.insert(*node, BTreeMap::from_iter(own.iter().copied()));
            highest.shard = own.iter().map(|(shard, _)| *shard).fold(highest.shard, u64::max);
            for report in replicas {
                let it = Descriptor::decode(&report.descriptor)
                    .map_err(|error| format!("node {node}: {error}"))?;
                highest.include(report, &it);
                groups.entry(it.shard.0).or_default().push((*node, report, it));
            }
        }
        let mut shards =
            Vec::from_iter(groups.values().filter_map(|replicas| Shard::of(replicas, &tombstones)));
        shards.sort_by_key(|shard| Reverse((shard.descriptor.epoch.range, shard.is_serving())));
        let mut report = Self { highest, ..Self::default() };
        shards.into_iter().for_each(|shard| report.add(shard));
        let absorbs = Vec::from_iter(report.shards.values().flat_map(|it| &it.best.absorbs));
        let lost = report.shards.iter().filter(|(_, shard)| !shard.has_majority);
        let dropped =
            lost.flat_map(|(id, shard)| report.dropped_by_forced_quorum(shard, &groups[id], &absorbs));
        let unfed = groups.values().filter(|replicas| replicas.iter().all(|(_, it, _)| it.last.1 == 0));
        let spares = unfed.flatten().filter_map(|(node, it, half)| StaleCopy::spare_of(*node, it, half));
        report.keep_newest(dropped.chain(spares).collect(), &absorbs);
        Ok(report)
    }

    fn dropped_by_forced_quorum(
        &self,
        shard: &Shard,
        replicas: &Replicas<'a>,
        absorbs: &[&'a PendingAbsorb],
    ) -> Vec<StaleCopy<'a>> {
        let (.., best) = replicas.iter().find(|it| it.0 == shard.node).expect("the best is one of them");
        let all =
            replicas.iter().filter(|(_, report, _)| report.last.1 > 0).flat_map(|(node, report, applied)| {
                // Once it is applied, such a removal would destroy a replica that is needed.
                let removal = report
                    .removal
                    .iter()
                    .filter(|(_, ids)| ids.contains(&report.replica) || ids.contains(&shard.best.replica));
                let through = removal
                    .map(|(index, _)| index - 1)
                    .fold(self.trusted_through(report, applied), Index::min);
                StaleCopy::all_of(*node, report, applied, through)
            });
        let is_dropped = |it: &StaleCopy| match it.node == shard.node {
            true => it.is_split_off || it.taker_of(&it.range.start, absorbs).is_some(),
            false => it.range_epoch < best.epoch.range,
        };
        all.filter(is_dropped).collect()
    }

    /// Keeps the newest copy of each range. An older copy that overlaps it is left for the next round.
    fn keep_newest(&mut self, mut stale_copies: Vec<StaleCopy<'a>>, absorbs: &[&'a PendingAbsorb]) {
        stale_copies.sort_by_key(|it| Reverse((it.range_epoch, it.through)));
        for stale_copy in stale_copies {
            let is_newer = |it: &Shard| it.is_serving() || it.descriptor.epoch.range > stale_copy.range_epoch;
            let ranges = self.gaps(&stale_copy.range, |shard| is_newer(&self.shards[&shard]));
            for part in ranges.into_iter().filter_map(|range| stale_copy.within(range, absorbs)) {
                if !self.stale_copies.iter().any(|it| it.overlaps(&part)) {
                    self.stale_copies.push(part);
                }
            }
        }
    }

    /// The ranges of which no survivor has a state.
    pub fn missing(&self) -> Vec<KeyRange> {
        let mut owners = self.owners.clone();
        for StaleCopy { shard, range, .. } in &self.stale_copies {
            owners.extend(self.unowned(range).into_iter().map(|it| (it.start, (it.end, *shard))));
        }
        Self { owners, ..Self::default() }.unowned(&KeyRange::all())
    }

    /// Gives a shard what those with higher range epochs have left of its range.
    fn add(&mut self, mut shard: Shard<'a>) {
        let Descriptor { shard: id, ref range, .. } = shard.descriptor;
        if id != ShardId::META {
            shard.pieces = self.unowned(range);
            if shard.pieces.first().is_none_or(|first| first.start != range.start) {
                return;
            }
            self.owners.extend(shard.pieces.iter().map(|it| (it.start.clone(), (it.end.clone(), id.0))));
            if_planted!(Bug::ParentKeepsRange => shard.pieces = vec![range.clone()]);
        }
        self.shards.insert(id.0, shard);
    }

    /// The parts of a range that no shard has.
    pub fn unowned(&self, range: &KeyRange) -> Vec<KeyRange> {
        self.gaps(range, |_| true)
    }

    /// The parts of a range that none of some shards has.
    fn gaps(&self, range: &KeyRange, counts: impl Fn(u64) -> bool) -> Vec<KeyRange> {
        let first =
            self.owners.range(..=range.start.clone()).next_back().map_or(&range.start, |(start, _)| start);
        let (mut free, mut from) = (Vec::new(), range.start.clone());
        let pieces =
            self.owners.range(first.clone()..).take_while(|(it, _)| range.end.is_empty() || **it < range.end);
        for (start, (end, _)) in pieces.filter(|(_, (_, shard))| counts(*shard)) {
            free.extend((from < start).then(|| KeyRange { start: from.clone(), end: start.clone() }));
            if end.is_empty() {
                return free;
            }
            from = from.max(end.clone());
        }
        free.extend(range.contains(&from).then(|| KeyRange { start: from, end: range.end.clone() }));
        free
    }

    pub fn owner_of(&self, key: &Bytes) -> Option<&Shard<'a>> {
        let (_, (end, shard)) = self.owners.range(..=key.clone()).next_back()?;
        self.shards.get(shard).filter(|_| end.is_empty() || key < end)
    }

    /// Whether a shard waits for a `Release`. A frozen one does if it was taken in before, by a shard that is lost.
    pub fn needs_release(&self, shard: &Shard) -> bool {
        let Descriptor { range, epoch, .. } = &shard.descriptor;
        let left =
            self.owners.range(..range.start.clone()).next_back().map(|(_, (_, left))| &self.shards[left]);
        let is_refused = left.is_some_and(|it| {
            it.descriptor.range.end == range.start && it.best.ownership.end_epoch >= epoch.range
        });
        match shard.best.ownership.service {
            Service::Serving => false,
            Service::Frozen => is_refused || !shard.is_whole(),
            Service::Held => true,
        }
    }

    /// The last entry of a log that may be committed. A merge can't have been, if the shard has split instead.
    pub fn trusted_through(&self, report: &ReplicaReport, descriptor: &Descriptor) -> Index {
        let overwritten = report.absorbs.iter().find(|absorb| {
            let within = self
                .owners
                .range(descriptor.range.start.clone()..)
                .take_while(|(it, _)| **it < absorb.boundary);
            let mut others = within
                .map(|(_, (_, it))| &self.shards[it].descriptor)
                .filter(|it| it.shard != descriptor.shard);
            others.any(|it| (absorb.epochs.0 + 1..=absorb.epochs.1).contains(&it.epoch.range))
        });
        overwritten.map_or(report.last.1, |absorb| absorb.index - 1)
    }
}

impl<'a> Shard<'a> {
    fn of(replicas: &Replicas<'a>, tombstones: &BTreeMap<u64, BTreeMap<u64, u64>>) -> Option<Self> {
        let fed = || replicas.iter().filter(|(_, report, _)| report.last.1 > 0);
        let descriptor = fed().map(|(.., it)| it).max_by_key(|it| it.epoch)?.clone();
        let votes_for =
            |candidate: &ReplicaReport, (id, node): (u64, u64)| match replicas.iter().find(|it| it.0 == node)
            {
                // A follower that was surveyed later may be ahead of its leader.
                Some((_, voter, _)) => {
                    voter.replica == id
                        && (voter.last <= candidate.last || candidate.leads && voter.term == candidate.term)
                }
                // A voter that has missed the split that made its shard is created when it is needed.
                None => {
                    descriptor.epoch.range > 1
                        && tombstones.get(&node).is_some_and(|own| {
                            own.get(&descriptor.shard.0).is_none_or(|&lowest| lowest <= id)
                        })
                }
            };
        let has_majority = fed().any(|(_, it, _)| {
            let wins = |half: &Vec<_>| {
                half.is_empty() || half.iter().filter(|voter| votes_for(it, **voter)).count() > half.len() / 2
            };
            it.may_stand && it.voters.iter().all(wins)
        });
        let term = |it: &ReplicaReport| if Bug::LongestLogChosen.is_planted() { 0 } else { it.last.0 };
        let &(node, best, _) = fed().max_by_key(|(_, it, _)| (term(it), it.leads, it.last.1))?;
        Some(Self {
            node,
            best,
            descriptor,
            has_majority,
            has_lease: fed().any(|(_, it, _)| it.has_lease),
            pieces: Vec::new(),
        })
    }

    /// Whether a recovery has just made the shard, so that it may not be durable yet.
    pub fn is_new(&self) -> bool {
        let is_alone = self.best.voters.iter().flatten().map(|(id, _)| *id).eq([self.best.replica]);
        is_alone && self.best.ownership.service == Service::Held && !self.best.leads
    }

    pub fn is_serving(&self) -> bool {
        self.has_majority && self.best.ownership.service == Service::Serving
    }

    pub fn is_whole(&self) -> bool {
        self.pieces.iter().all(|piece| *piece == self.descriptor.range)
    }

    /// Whether its descriptor is final, as far as its own log goes.
    pub fn is_settled(&self) -> bool {
        self.has_majority
            && self.best.is_settled
            && self.best.descriptor == self.descriptor.encode()
            && (self.is_whole() || !self.is_serving())
    }
}
