//! Describes what each order is waiting for, so that `stalls.rs` can report the stuck ones. Work that is only
//! waiting for capacity, or for another order, is left out.

use super::{Concern, Host, Planner};
use crate::key_text::escape;
use crate::placement::directory::Listing;
use crate::placement::registry::{MemberState, MoveRecord, SplitRecord};
use crate::placement::stalls::WaitingOrder;
use crate::placement::status::Order;
use crate::placement::sweep::SLICE;

impl Planner<'_> {
    /// Lists the waiting orders. Takes O(orders) time, plus O(slice × nodes) for each node that is leaving.
    pub fn waiting(&self) -> Vec<WaitingOrder> {
        let moves = self.registry.moves.iter().map(|record| self.waiting_move(record));
        let splits = self.registry.splits.iter().map(|record| self.waiting_split(record));
        let nodes = self.hosts.values().filter_map(|host| self.waiting_node(host));
        moves.chain(splits).chain(self.waiting_cuts()).chain(nodes).collect()
    }

    /// Why a shard cannot execute any order, if it cannot.
    fn obstacle(&self, shard: u64) -> Option<String> {
        match self.directory.get(shard) {
            None => Some(format!("no node has reported shard {shard}")),
            Some(known) if self.leader(known).is_none() => Some(format!(
                "no leader of shard {shard} is reporting; the shard needs a majority of its nodes"
            )),
            Some(_) if self.directory.stored(shard).is_none() => {
                Some(format!("the meta shard hasn't stored the members of shard {shard}"))
            }
            Some(_) => None,
        }
    }

    fn waiting_move(&self, record: &MoveRecord) -> WaitingOrder {
        let shard = self.directory.get(record.shard);
        let mut nodes = record.to.into_iter().chain(shard.into_iter().flat_map(Listing::voters));
        let silent =
            nodes.find(|&node| !self.is_up(node)).map(|node| format!("node {node} is not reporting"));
        let why = self.obstacle(record.shard).or(silent);
        let why = why.as_deref().unwrap_or("its leader is making no progress: see that node's log output");
        WaitingOrder {
            order: Order::Move(record.shard),
            progress: shard
                .map_or([0; 2], |listing| [listing.descriptor.epoch.membership, listing.percent.into()]),
            text: format!("{}; {why}{}", self.show(record), cancel_hint(record.shard, !record.is_given_up)),
        }
    }

    fn waiting_split(&self, record: &SplitRecord) -> WaitingOrder {
        let SplitRecord { shard, range_epoch, child, .. } = *record;
        let has_split =
            self.directory.get(shard).is_some_and(|listing| listing.descriptor.epoch.range > range_epoch);
        let mut why = self.obstacle(shard);
        if why.is_none() && has_split {
            why = self.obstacle(child);
        }
        let why = why.as_deref().unwrap_or("its leader is not executing it: see that node's log output");
        let what = if record.is_cancelled() { "cancelled split" } else { "split" };
        let cancel_hint = cancel_hint(shard, !record.is_cancelled() && !has_split);
        WaitingOrder {
            order: Order::Split(shard),
            progress: [child, has_split.into()],
            text: format!("the {what} of shard {shard}; {why}{cancel_hint}"),
        }
    }

    fn waiting_cuts(&self) -> Option<WaitingOrder> {
        let mut to_cut = self.registry.shards_to_cut(self.directory).map(Listing::shard).peekable();
        let first = to_cut.peek().copied();
        let (shard, why) = match self.registry.check_all_can_split() {
            Err(why) if !self.registry.cuts.is_empty() => (first, why.to_string()),
            _ => to_cut
                .filter(|shard| !self.ordered.contains(shard))
                .find_map(|shard| Some((Some(shard), self.obstacle(shard)?)))?,
        };
        let cancel_hint = shard.map_or_default(|shard| cancel_hint(shard, true));
        let text = format!("a requested split; {why}{cancel_hint}");
        Some(WaitingOrder { order: Order::Boundaries, progress: [0; 2], text })
    }

    fn waiting_node(&self, host: &Host) -> Option<WaitingOrder> {
        let node = host.node();
        let (what, undo) = match host.record.state {
            MemberState::Draining => ("drain", format!("floe drain {node} --cancel")),
            MemberState::Evicting => ("eviction", format!("floe admit {node}")),
            MemberState::Active | MemberState::Evicted | MemberState::Gone => return None,
        };
        let holding = self.directory.holding(node);
        let remaining = &holding.shards;
        let hindrance = |&shard: &u64| self.need(self.directory.get(shard)?, Concern::Drain)?.err();
        let why = match self.directory.first_gap() {
            _ if host.record.state == MemberState::Evicting && holding.replicas() > 0 => {
                format!("it is still a member of some shards: run `floe evict {node}` again")
            }
            // One slice is enough. As the other shards leave, those that cannot eventually come first.
            _ if !remaining.is_empty() => remaining
                .iter()
                .take(SLICE)
                .filter(|shard| !self.ordered.contains(shard))
                .find_map(hindrance)?
                .to_string(),
            Some(key) => format!("no node has reported the shard that begins at \"{}\"", escape(key)),
            None if !self.directory.is_complete() => self.obstacle(0)?,
            None => self.is_up(node).then(|| "it has not yet deleted its removed replicas".into())?,
        };
        Some(WaitingOrder {
            order: Order::Leave(node),
            progress: [remaining.len() as u64, 0],
            text: format!("the {what} of node {node}; {why}. `{undo}` cancels it"),
        })
    }
}

fn cancel_hint(shard: u64, can_be_cancelled: bool) -> String {
    if can_be_cancelled { format!(". `floe cancel {shard}` cancels it") } else { String::new() }
}
