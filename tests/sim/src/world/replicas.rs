//! What the running replicas show, such as leaders, members and leases. Unlike a node, the simulator sees all of them.

use crate::plan::MetaShardMode;
use crate::record::coverage::Role;
use crate::world::node::Node;
use crate::world::{World, index};
use floe_raft::{Index, Mark, Raft, Term};
use floe_shard::{Descriptor, MultiRaft, NodeId, ReplicaPlace, ShardId};

impl World {
    /// The ids of all shards, the meta shard first.
    pub(crate) fn shard_ids(&self) -> impl Iterator<Item = ShardId> + use<> {
        let shards = self.shards.clone();
        [ShardId::META].into_iter().chain((0..shards.len()).map(move |at| shards[at].shard))
    }

    /// Returns every running core that has recovered its replicas, with its node.
    pub fn multi_rafts(&self) -> impl Iterator<Item = (&Node, &MultiRaft)> {
        self.nodes.iter().flat_map(|node| {
            let cores = node.process.iter().flat_map(|process| &process.cores);
            cores.filter_map(move |core| Some((node, core.worker.multi()?)))
        })
    }

    /// Returns a node's replica of a shard.
    pub(crate) fn raft_on(&self, node: usize, shard: ShardId) -> Option<&Raft> {
        let id = self.nodes[node].id;
        self.multi_rafts()
            .filter(|(host, _)| host.id == id)
            .find_map(|(_, multi)| multi.replicas().raft(shard))
    }

    /// Returns the current Raft roles of a node's replicas.
    pub(crate) fn roles(&self, node: usize) -> Vec<Role> {
        let cores = self.nodes[node].process.iter().flat_map(|process| &process.cores);
        let multi_rafts = cores.filter_map(|core| core.worker.multi());
        let rafts = multi_rafts
            .flat_map(|multi| multi.replicas().shards().filter_map(|shard| multi.replicas().raft(shard)));
        rafts.map(Role::of).collect()
    }

    /// Returns the node whose replica currently leads the shard in the highest term.
    pub fn leader(&self, shard: ShardId) -> Option<usize> {
        let leads = |(node, multi): (&Node, &MultiRaft)| {
            let raft = multi.replicas().raft(shard).filter(|raft| raft.is_leader())?;
            Some((raft.term(), index(node.id)))
        };
        self.multi_rafts().filter_map(leads).max().map(|(_, node)| node)
    }

    /// Returns the shard and its leader's last index, if the leader has more than a megabyte of uncommitted entries.
    pub(crate) fn backlog(&self, shard: ShardId) -> Option<(ShardId, Index)> {
        let raft = self.raft_on(self.leader(shard)?, shard)?;
        (raft.uncommitted_log_bytes() > 1 << 20).then(|| (shard, raft.last_mark().index))
    }

    /// Counts the entries that the running replicas of these shards lack, up to the given indexes.
    pub(crate) fn entries_missing(&self, backlogs: &[(ShardId, Index)]) -> u64 {
        let missing = |&(shard, last): &(ShardId, Index)| -> u64 {
            let rafts = self.multi_rafts().filter_map(|(_, multi)| multi.replicas().raft(shard));
            rafts.map(|raft| last.saturating_sub(raft.last_mark().index)).sum()
        };
        backlogs.iter().map(missing).sum()
    }

    /// Returns the newest descriptor of a shard that a running replica has applied, or else the one in `shards`.
    pub fn descriptor(&self, shard: ShardId) -> Descriptor {
        let newest = self.newest_descriptor(shard);
        let initial_shards = || self.shards.iter().find(|descriptor| descriptor.shard == shard);
        newest.or_else(initial_shards).expect("the shard exists").clone()
    }

    pub(crate) fn newest_descriptor(&self, shard: ShardId) -> Option<&Descriptor> {
        let applied = self.multi_rafts().filter_map(|(_, multi)| multi.replicas().descriptor(shard));
        applied.max_by_key(|descriptor| (descriptor.epoch.membership, descriptor.epoch.range))
    }

    /// Returns the term of a lease under which this node may read the shard now, according to its own clock. Both
    /// the core's lease and the one that it has published count, and the lower term is returned.
    pub(crate) fn leased_term(&self, node: usize, multi: &MultiRaft, shard: ShardId) -> Option<Term> {
        let local = self.nodes[node].clock.local(self.queue.now());
        let on_core = multi
            .replicas()
            .readable(shard)
            .and_then(|readable| readable.lease)
            .filter(|lease| local < lease.until);
        let published = self.nodes[node].process.as_ref()?.cells.leased_term(shard, local);
        on_core.map(|lease| lease.term).into_iter().chain(published).min()
    }

    /// The node that may read a shard under a lease.
    pub(crate) fn lease_holder(&self, shard: ShardId) -> Option<usize> {
        let mut multi_rafts = self.multi_rafts().map(|(host, multi)| (index(host.id), multi));
        multi_rafts
            .find(|(node, multi)| self.leased_term(*node, multi, shard).is_some())
            .map(|(node, _)| node)
    }

    /// Returns the applied mark and the state hash of each replica of a shard.
    ///
    /// Removed replicas that may never learn of their removal are left out. A removed learner is one of these,
    /// because it never asks for votes. So is a removed voter whose peers have all left, in a run without a meta
    /// shard: only the placement driver could tell it.
    pub(crate) fn states(&self, shard: ShardId) -> Vec<(NodeId, (Mark, u64))> {
        let descriptor = self.descriptor(shard);
        let can_be_notified = |multi: &MultiRaft| {
            let is_member = |place: &ReplicaPlace| descriptor.replica_on(place.node).is_some();
            self.plan.meta != MetaShardMode::Absent
                || multi.status(shard).is_none_or(|status| status.members.iter().any(is_member))
        };
        let is_included = |multi: &MultiRaft| {
            multi.replicas().raft(shard).is_some_and(|raft| {
                !descriptor.has_removed(raft.id())
                    || raft.membership().is_voter(raft.id()) && can_be_notified(multi)
            })
        };
        let states = self.multi_rafts().filter(|(_, multi)| is_included(multi));
        states.filter_map(|(node, multi)| Some((node.id, multi.replicas().state_hash(shard)?))).collect()
    }

    pub(crate) fn describe(&self, shard: ShardId) -> String {
        let replicas = self
            .multi_rafts()
            .filter_map(|(node, multi)| {
                Some((node.id, multi.status(shard)?, multi.replicas().raft(shard)?.status()))
            })
            .map(|(node, status, raft)| format!("{node}: {status:?}\n  {raft:?}"));
        replicas.collect::<Vec<_>>().join("\n")
    }
}
