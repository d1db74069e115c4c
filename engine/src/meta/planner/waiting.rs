//! What each order waits for. An order that only waits for its turn, or for another order, is left out.

use super::{Concern, Host, Planner};
use crate::meta::directory::Listing;
use crate::meta::registry::{MoveRecord, SplitRecord, Standing};
use crate::meta::stalls::{Order, Waiting};

impl Planner<'_> {
    /// O(shards × nodes) for each node that leaves.
    pub fn waiting(&self) -> Vec<Waiting> {
        let moves = self.registry.moves.iter().map(|record| self.waiting_move(record));
        let splits = self.registry.splits.iter().map(|record| self.waiting_split(record));
        let nodes = self.hosts.values().filter_map(|host| self.waiting_node(host));
        moves.chain(splits).chain(self.waiting_cuts()).chain(nodes).collect()
    }

    /// Why a shard can carry out no order.
    fn obstacle(&self, shard: u64) -> Option<String> {
        match self.directory.get(shard) {
            None => Some(format!("no node has reported shard {shard}")),
            Some(known) if self.leader(known).is_none() => {
                Some(format!("shard {shard} has no leader that reports, and needs a majority of its nodes"))
            }
            Some(_) if self.directory.stored(shard).is_none() => {
                Some(format!("the meta shard hasn't stored the members of shard {shard}"))
            }
            Some(_) => None,
        }
    }

    fn waiting_move(&self, record: &MoveRecord) -> Waiting {
        let shard = self.directory.get(record.shard);
        let mut nodes = record.to.into_iter().chain(shard.into_iter().flat_map(Listing::voters));
        let silent = nodes.find(|&node| !self.is_up(node)).map(|node| format!("node {node} doesn't report"));
        let why = self.obstacle(record.shard).or(silent);
        let why = why.as_deref().unwrap_or("its leader takes no next step: see that node's log");
        Waiting {
            order: Order::Move(record.shard),
            progress: shard.map_or([0; 2], |it| [it.descriptor.epoch.membership, it.percent.into()]),
            text: format!("{}; {why}", self.show(record)),
        }
    }

    fn waiting_split(&self, record: &SplitRecord) -> Waiting {
        let SplitRecord { shard, range_epoch, child, .. } = *record;
        let has_split = self.directory.get(shard).is_some_and(|it| it.descriptor.epoch.range > range_epoch);
        let why = self.obstacle(shard).or_else(|| self.obstacle(child).filter(|_| has_split));
        let why = why.as_deref().unwrap_or("its leader doesn't carry it out: see that node's log");
        Waiting {
            order: Order::Split(child),
            progress: [has_split.into(), 0],
            text: format!("the split of shard {shard}; {why}"),
        }
    }

    fn waiting_cuts(&self) -> Option<Waiting> {
        let cuts = &self.registry.cuts;
        cuts.first()?;
        let is_cut = |shard: &&Listing| {
            let range = &shard.descriptor.range;
            cuts.range(range.start.to_vec()..).next().is_some_and(|key| range.contains(key))
                && !self.registry.has_order(shard.shard())
        };
        let of_shard = || self.directory.of_users().filter(is_cut).find_map(|it| self.obstacle(it.shard()));
        let why = self.registry.check_abilities().err().or_else(of_shard)?;
        let text = format!("a split that was asked for; {why}");
        Some(Waiting { order: Order::Cuts, progress: [0; 2], text })
    }

    fn waiting_node(&self, host: &Host) -> Option<Waiting> {
        let node = host.node();
        let (what, undo) = match host.record.standing {
            Standing::Draining => ("drain", format!("floe drain {node} --cancel")),
            Standing::Evicting => ("eviction", format!("floe admit {node}")),
            Standing::Active | Standing::Evicted | Standing::Gone => return None,
        };
        let left = Vec::from_iter(self.directory.all().filter(|shard| shard.is_on(node)));
        let hindrance = |shard: &&Listing| self.need(shard, Concern::Drain)?.err();
        let why = match self.directory.lacking(self.registry) {
            _ if host.record.standing == Standing::Evicting && left.iter().any(|it| !it.is_meta()) => {
                format!("it is still a member of shards: run `floe evict {node}` again")
            }
            Some(shard) if left.is_empty() => self.obstacle(shard)?,
            None if left.is_empty() && self.is_up(node) => "it still has replicas that were removed".into(),
            _ => left.iter().filter(|it| !self.registry.has_order(it.shard())).find_map(hindrance)?,
        };
        Some(Waiting {
            order: Order::Leave(node),
            progress: [left.len() as u64, 0],
            text: format!("the {what} of node {node}; {why}. `{undo}` ends it"),
        })
    }
}
