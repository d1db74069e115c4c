//! Which shards split next.
//!
//! A boundary that an operator wants is a *cut*, and waits in the registry. Leaders report the keys at which their
//! shards should split by size or by load. Either becomes an order, which gives the next shard id to one parent, one
//! range epoch and one key. So a second proposal of an order has no effect, and no two shards get one id. Every node
//! has a meta shard for these ids, even one without an address. A shard has one order at a time, to split or to move.
//!
//! A cancelled order stays in the registry, because a leader with an older copy may still carry it out. It asks the
//! parent to raise its range epoch without a split. The parent's log decides which of the two happens. Either way the
//! child's id is never given again.

use super::ClusterVersion;
use super::directory::{Directory, Listing};
use super::meta_request::MetaReply;
use super::range_pin::RangePin;
use super::registry::{Balance, MemberState, Registry, SplitRecord};
use crate::key_text::escape;
use floe_shard::{Descriptor, KEY_BYTES_MAX, KeyRange, ShardId};
use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};

/// Orders that get on at a time.
const ORDERS_MAX: usize = 16;
/// Orders in the registry, with those that are held up, and the bytes of their keys after which none is added.
const ORDER_RECORDS_MAX: usize = 1024;
const ORDER_BYTES_MAX: usize = 1 << 20;
/// Up to so many shards, a split passes over ids to find an empty core.
const EVENED_MAX: u64 = 1024;
/// It passes over none from here on, so that a recovery skips more ids than all splits have.
const SKIPPED_BELOW: u64 = 1 << 15;
/// What cuts may take of the registry, and what pins may.
const CUT_BYTES_MAX: usize = 256 << 10;
const PIN_BYTES_MAX: usize = 64 << 10;
/// The reply to a split ends with the key whose shards bring it to this many bytes.
const PAGE_BYTES: usize = 256 << 10;

impl Registry {
    /// Refuses unless the machines of all nodes split.
    pub(super) fn check_abilities(&self) -> Result<(), String> {
        let mut nodes = self
            .members()
            .filter(|record| record.standing != MemberState::Evicted)
            .map(|record| record.node_info.node);
        nodes.try_for_each(|node| match self.can_split.get(&node) {
            Some(true) => Ok(()),
            Some(false) => Err(format!("no shard can split: the state machine of node {node} lacks `split`")),
            None => Err(format!(
                "no shard can split before node {node} has run this release: start it, or drain it"
            )),
        })
    }

    /// The pin that a range lies within.
    pub(crate) fn pin_of(&self, range: &KeyRange) -> Option<&RangePin> {
        self.pins[..self.pins.partition_point(|pin| pin.start <= range.start)]
            .last()
            .filter(|pin| pin.covers(range))
    }

    /// Notes the cuts of a committed registry as kept, and asks again for kept boundaries that a merge has removed.
    pub(super) fn keep_cuts(&mut self, directory: &mut Directory) {
        self.cuts.iter().for_each(|key| directory.kept.set(key, true));
        let mut lost = std::mem::take(&mut directory.kept.lost);
        lost.retain(|key| {
            !directory.is_boundary(key) && self.pin_against(key).is_none() && self.cuts.insert(key.to_vec())
        });
        directory.kept.lost = lost;
    }

    /// Those of the keys that are neither kept nor among the cluster's first boundaries.
    pub(super) fn automatic_among(&self, keys: &[Vec<u8>], directory: &Directory) -> MetaReply {
        let is_first = |key: &[u8]| {
            directory.is_boundary(key)
                && directory.owner_of(key).is_some_and(|it| it.shard() <= u64::from(self.founding.1))
        };
        MetaReply::Automatic(
            keys.iter().filter(|key| !directory.kept.has(key) && !is_first(key)).cloned().collect(),
        )
    }

    /// Keeps these boundaries no longer, unless somebody has just asked for them.
    pub(super) fn make_automatic(&self, keys: &[Vec<u8>], directory: &mut Directory) -> MetaReply {
        keys.iter().filter(|key| !self.cuts.contains(*key)).for_each(|key| directory.kept.set(key, false));
        if directory.kept.is_stored() { self.automatic_among(keys, directory) } else { MetaReply::NotYet }
    }

    fn pin_against(&self, key: &[u8]) -> Option<&RangePin> {
        self.pins.iter().find(|pin| !pin.may_split && pin.contains(key) && pin.start != key)
    }

    /// Takes keys as cuts. Once all are boundaries, the reply has a page of the shards on both sides of them.
    pub(super) fn cut(&mut self, keys: &[Vec<u8>], directory: &Directory) -> Result<MetaReply, String> {
        if let Some(key) = keys.iter().find(|key| !(1..=KEY_BYTES_MAX).contains(&key.len())) {
            return Err(format!(
                "a key of {} bytes can't be a boundary: it needs 1 to {KEY_BYTES_MAX}",
                key.len()
            ));
        }
        let keys = BTreeSet::from_iter(keys.iter().map(|key| &key[..]));
        let lacking = Vec::from_iter(keys.iter().filter(|key| !directory.is_boundary(key)));
        for &key in &lacking {
            self.check_abilities()?;
            if let Some(pin) = self.pin_against(key) {
                return Err(format!("\"{}\" lies within the pin {pin}: remove that first", escape(key)));
            }
            self.cuts.insert(key.to_vec());
        }
        if self.cuts.iter().map(|key| 16 + key.len()).sum::<usize>() > CUT_BYTES_MAX {
            return Err(format!(
                "{} boundaries would wait, which is too many: ask for fewer at a time",
                self.cuts.len()
            ));
        }
        if !lacking.is_empty() || self.splits.iter().any(|order| keys.contains(&order.key[..])) {
            return Ok(MetaReply::NotYet);
        }
        Ok(page_beside(&keys, directory))
    }

    pub(super) fn pin(&mut self, pin: &RangePin, directory: &Directory) -> Result<(), String> {
        pin.validate()?;
        if pin.leader.is_some() && self.cluster_version() < ClusterVersion::V0_4 {
            return Err("preferred leaders need cluster version 0.4: run `floe upgrade finish`".into());
        }
        let open = |order: &SplitRecord| {
            let parent = directory.get(order.shard).filter(|_| !pin.may_split);
            parent.map(|it| &it.descriptor).filter(|it| it.epoch.range <= order.range_epoch)
        };
        for order @ SplitRecord { shard, key, .. } in &self.splits {
            let Some(Descriptor { range, .. }) = open(order) else { continue };
            if order.is_cancelled() && (pin.contains(&range.start) || range.contains(&pin.start)) {
                return Err(format!(
                    "the split of shard {shard} is still being cancelled: pin the range when that is done"
                ));
            }
            if pin.contains(key) && pin.start != *key && !order.is_cancelled() {
                return Err(format!(
                    "shard {shard} is being split at \"{}\", within the range: pin the range when the split is \
                     done, or after `floe cancel {shard}`",
                    escape(key)
                ));
            }
        }
        self.pins.retain(|other| (&other.start, &other.end) != (&pin.start, &pin.end));
        if let Some(other) =
            self.pins.iter().find(|other| other.contains(&pin.start) || pin.contains(&other.start))
        {
            return Err(format!("the range overlaps the pin {other}: remove that first"));
        }
        self.pins.insert(self.pins.partition_point(|other| other.start < pin.start), pin.clone());
        if self.pins.iter().map(RangePin::bytes).sum::<usize>() > PIN_BYTES_MAX {
            return Err(format!("all pins together may take {PIN_BYTES_MAX} bytes: remove some"));
        }
        self.cuts.retain(|key| pin.may_split || !pin.contains(key));
        let ends = Vec::from_iter([&pin.start, &pin.end].into_iter().filter(|key| !key.is_empty()).cloned());
        self.cut(&ends, directory).map(drop)
    }

    /// Cancels the split of a shard, and drops the cuts within it. `outdated` is a node of an earlier release.
    pub(super) fn cancel_splits(&mut self, parent: &Listing, outdated: Option<u64>) -> Result<(), String> {
        let (shard, Descriptor { range, epoch, .. }) = (parent.shard(), &parent.descriptor);
        let is_open = |order: &&mut SplitRecord| order.shard == shard && epoch.range <= order.range_epoch;
        if let Some(order) = self.splits.iter_mut().find(is_open).filter(|order| !order.is_cancelled()) {
            if let Some(node) = outdated {
                return Err(format!(
                    "no split under way can be cancelled while node {node} runs an earlier release: upgrade it, or \
                     drain it"
                ));
            }
            order.key.clear();
        }
        self.cuts.retain(|key| parent.is_meta() || !range.contains(key));
        Ok(())
    }

    /// The shards that have cuts within them, in order of their keys. O(log shards) for each.
    pub(super) fn shards_to_cut<'a>(&'a self, directory: &'a Directory) -> impl Iterator<Item = &'a Listing> {
        let mut last: Option<&Listing> = None;
        self.cuts.iter().filter_map(move |key| {
            if last.is_some_and(|shard| shard.descriptor.range.contains(key)) {
                return None;
            }
            last = directory.owner_of(key);
            last
        })
    }

    /// Ends the splits that are over, and orders the next ones. `is_led` says whether a shard has a leader that
    /// reports, and `is_stuck` whether its split has made no progress for long. O(orders + cuts).
    pub(super) fn plan_splits(
        &mut self,
        directory: &Directory,
        is_led: impl Fn(&Listing) -> bool,
        is_stuck: impl Fn(u64) -> bool,
        cores_of: impl Fn(u64) -> Option<u16>,
    ) {
        self.splits.retain(|order| !order.is_over(directory));
        self.cuts.retain(|key| !directory.is_boundary(key));
        if self.check_abilities().is_err() {
            return;
        }
        // An order that is held up keeps no other one waiting.
        let gets_on = |order: &&SplitRecord| {
            !order.is_cancelled() && directory.get(order.shard).is_some_and(&is_led) && !is_stuck(order.shard)
        };
        let free = ORDERS_MAX.saturating_sub(self.splits.iter().filter(gets_on).count());
        let free = free.min(ORDER_RECORDS_MAX.saturating_sub(self.splits.len()));
        if self.splits.iter().map(|order| order.key.len()).sum::<usize>() >= ORDER_BYTES_MAX {
            return;
        }
        let mut ordered = self.ordered();
        let wanting = self.shards_to_cut(directory).chain(directory.wishes());
        let next = wanting
            .filter(|it| is_led(it) && ordered.insert(it.shard()))
            .filter_map(|it| Some((it.shard(), it.descriptor.epoch.range, self.key_to_split_at(it)?)));
        for (shard, range_epoch, key) in Vec::from_iter(next.take(free)) {
            if !self.cuts.contains(&key) && std::mem::take(&mut self.policy.balance_after_split) {
                self.policy.balance = Balance::Full;
            }
            self.splits.push(SplitRecord { shard, range_epoch, child: self.next_shard, key });
            let cores = directory.get(shard).and_then(|parent| parent.nodes().filter_map(&cores_of).max());
            self.next_shard = self.id_on_emptiest_core(directory, cores.unwrap_or(1));
        }
    }

    /// The first id after `next_shard` whose core has the fewest shards. Many shards are even enough by chance.
    fn id_on_emptiest_core(&self, directory: &Directory, cores: u16) -> u64 {
        let (first, core_of) = (self.next_shard + 1, |id| usize::from(ShardId(id).core(cores)));
        if directory.count() > EVENED_MAX {
            return first;
        }
        let mut counts = vec![0; cores.into()];
        let unborn =
            self.splits.iter().map(|order| order.child).filter(|&child| directory.get(child).is_none());
        directory.ids_from(1).chain(unborn).for_each(|id| counts[core_of(id)] += 1);
        let fewest = counts.iter().min();
        (first..SKIPPED_BELOW).find(|&id| counts.get(core_of(id)) == fewest).unwrap_or(first)
    }

    fn key_to_split_at(&self, shard: &Listing) -> Option<Vec<u8>> {
        let range = &shard.descriptor.range;
        let from_start = self.cuts.range::<[u8], _>((Included(&range.start[..]), Unbounded));
        let cuts = Vec::from_iter(from_start.take_while(|key| range.contains(key)));
        let wish =
            shard.split_at.as_ref().filter(|key| range.is_parted_by(key) && self.pin_against(key).is_none());
        // The middle one first, so that parent and child go on splitting in parallel.
        cuts.get(cuts.len() / 2).copied().or(wish).cloned()
    }

    /// Boundaries that are wanted, or are being made.
    pub(super) fn splits_pending(&self) -> u64 {
        (self.cuts.len() + self.splits.iter().filter(|order| !self.cuts.contains(&order.key)).count()) as u64
    }
}

/// The shards on both sides of the first boundaries.
fn page_beside(keys: &BTreeSet<&[u8]>, directory: &Directory) -> MetaReply {
    let (mut page, mut bytes, mut last) = (Vec::new(), 0, None);
    for (done, key) in (0..).zip(keys) {
        if bytes >= PAGE_BYTES {
            return MetaReply::Ranges(done, page);
        }
        for shard in [directory.ending_at(key), directory.owner_of(key)].into_iter().flatten() {
            if last.replace(shard.shard()) != Some(shard.shard()) {
                let encoded = shard.descriptor.encode().to_vec();
                bytes += encoded.len();
                page.push(encoded);
            }
        }
    }
    MetaReply::Ranges(0, page)
}

impl SplitRecord {
    /// Whether the parent has left the order's range epoch, and the next placement driver finds what has come of that.
    fn is_over(&self, directory: &Directory) -> bool {
        let parent = directory.stored(self.shard).map(|parent| &parent.descriptor);
        let Some(parent) = parent.filter(|it| it.epoch.range > self.range_epoch) else {
            return directory.is_over(self.shard);
        };
        match directory.get(self.child) {
            Some(child) => child.leader.is_some() && directory.stored(self.child).is_some(),
            // After a split the parent would end where the child begins.
            None => directory.is_known_end(&parent.range.end),
        }
    }
}
