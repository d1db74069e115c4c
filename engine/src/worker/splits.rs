//! A core's part in splits: it passes halves between cores, keeps the node's atlas up to date, and creates voters that
//! have missed their shard's birth.
//!
//! Nodes learn of each other's splits without the meta shard. A node whose atlas has a gap, or fewer shards than the
//! steward counts, asks its peers what they have learned since it last asked.

use super::running::Running;
use crate::meta::{Board, Missed, Question, Reply, ShardReport};
use crate::seam::{CoreMessage, Effects, Parcel};
use floe_raft::{Bug, Nanos};
use floe_shard::{
    Answer, CommandHead, CoreAddr, Descriptor, NodeId, PeerMessage, Refusal, Request, ShardId, SplitEvent,
};
use std::sync::Arc;

/// The request id of every question for ranges.
pub(crate) const RANGES: u64 = u64::MAX - 3;

impl Running {
    /// Called in each turn, once the views are published.
    pub(crate) fn pass_splits_on(&mut self, now: Nanos, effects: &mut Effects) {
        let (mut ranges, cores) = (Vec::new(), self.config.cores);
        for event in self.multi.take_split_events() {
            match event {
                SplitEvent::Range(descriptor) => ranges.push(descriptor),
                SplitEvent::Half(half) => {
                    effects.to_cores.push((
                        half.shard().core(cores),
                        CoreMessage::Half(Parcel(Arc::new(Some(half).into()))),
                    ));
                }
                SplitEvent::Finished { parent, child } => {
                    effects.to_cores.push((parent.core(cores), CoreMessage::SplitFinished { parent, child }));
                }
                SplitEvent::Missed { descriptor, is_ordered } => self.on_missed(now, descriptor, is_ordered),
            }
        }
        self.config.cells.atlas.learn(&ranges);
    }

    /// Takes the half that a parent's core has sent.
    pub(crate) fn adopt(&mut self, now: Nanos, parcel: &Parcel) {
        let Some(half) = parcel.0.lock().take() else { return };
        let shard = half.shard();
        self.multi.adopt(now, *half);
        if self.multi.raft(shard).is_some() {
            tracing::info!(core = %self.config.me, %shard, "a shard was split off");
            self.config.metrics.change_leaders().entry(shard).or_default();
        }
    }

    /// Creates a voter that another replica counts on, once it is clear that no replica here is going to split it off.
    fn on_missed(&mut self, now: Nanos, descriptor: Descriptor, is_ordered: bool) {
        let Some(board) = self.config.board.as_ref().filter(|_| self.founders.is_decided()) else { return };
        let mut pins = board.pins();
        let first_seen = Missed { start: descriptor.range.start.clone(), since: now, listed: None };
        let Missed { since, listed, .. } = *pins.missed.entry(descriptor.shard).or_insert(first_seen);
        // The steward hears a node's second store only once the first one is in no shard. From then on no leader counts
        // on a voter of the first one, and the directory lists none.
        let is_listed =
            listed.is_some_and(|replica| descriptor.node_of(replica) == Some(self.config.me.node));
        let is_safe = !self.founders.has_lost_a_store() || is_ordered && pins.status.is_some() || is_listed;
        if !is_safe && !Bug::LostVoterCreated.is_planted() {
            // The reply has the directory's descriptor, if that is newer.
            let encoded = descriptor.encode().to_vec();
            let report =
                ShardReport { descriptor: encoded, term: None, bytes: 0, percent: 0, split_at: None };
            pins.untold.entry(descriptor.shard).or_insert(report);
        } else if now >= since + 2 * board.setup.interval_ns {
            drop(pins);
            let machine = self.config.machine(descriptor.shard);
            self.multi.create_missed(now, descriptor, machine);
        }
    }

    /// Tells the other cores which missed voters may still come from replicas here. O(missed × shards of this core).
    pub(crate) fn look_at_missed(&self, now: Nanos, board: &Board) {
        let descriptors = || {
            self.multi
                .shards()
                .filter(|&shard| shard != ShardId::META)
                .filter_map(|shard| self.multi.descriptor(shard))
        };
        board.pins().missed.retain(|&shard, Missed { start, since, .. }| {
            if descriptors().any(|descriptor| descriptor.range.contains(start)) {
                *since = now;
            }
            self.multi.raft(shard).is_none()
        });
    }

    /// Asks all peers for ranges, if the atlas is known to lack some.
    pub(crate) fn maybe_ask_for_ranges(&mut self, board: &Board) {
        let (atlas, shards) =
            (&self.config.cells.atlas, board.pins().status.as_ref().map_or(0, |(_, status)| status.shards));
        if !atlas.has_gaps() && atlas.map().len() as u64 >= shards {
            return;
        }
        for node in self.connections.nodes().filter(|node| !board.pins().older.contains(node)) {
            let Some(core) = self.connections.cores_of(node).map(|cores| ShardId::META.core(cores)) else {
                continue;
            };
            let request =
                Question::Ranges(self.agent.ranges_heard.get(&node).copied().unwrap_or(0)).request();
            let question =
                PeerMessage::Request { id: RANGES, origin: self.config.me.node, remaining_ns: 0, request };
            self.batches.entry(CoreAddr { node, core }).or_default().messages.push(question);
        }
    }

    pub(crate) fn tell_ranges(&mut self, to: CoreAddr, request: &Request) {
        let Some(Question::Ranges(heard)) = Question::of(request) else { return };
        let news = self.config.cells.atlas.since(heard);
        if !news.is_empty() {
            let answer = Reply::answer(&Ok(Reply::Ranges(heard + news.len() as u64, news)));
            self.batches.entry(to).or_default().messages.push(PeerMessage::Answer { id: RANGES, answer });
        }
    }

    pub(crate) fn hear_ranges(&mut self, from: CoreAddr, answer: &Answer) {
        if let Some(Ok(Reply::Ranges(heard, news))) = Reply::of(answer) {
            self.agent.ranges_heard.insert(from.node, heard);
            self.config.cells.atlas.learn_encoded(&news);
        }
    }

    /// Refuses a command of version 2 while some node may run a release that would take it for another one.
    pub(crate) fn check_version(&mut self, request: &Request) -> Result<(), Answer> {
        let Request::Write { shard, command } = request else { return Ok(()) };
        if self.agent.all_are_current || CommandHead::version_of(command) == 1 {
            return Ok(());
        }
        let stragglers = self.config.board.as_ref().map(|board| board.stragglers()).unwrap_or_default();
        self.agent.all_are_current = stragglers.is_empty();
        let led = self
            .multi
            .descriptor(*shard)
            .filter(|_| self.multi.raft(*shard).is_some_and(|raft| raft.is_leader()));
        let matters =
            |&(node, is_older): &_| is_older || led.is_some_and(|led| led.replica_on(node).is_some());
        let Some((NodeId(node), _)) = stragglers.into_iter().find(matters) else { return Ok(()) };
        let reason = format!(
            "additions and exactly-once writes need node {node} to run this release, or to be drained"
        );
        Err(Answer::Refused(Refusal::Unavailable { reason }))
    }
}
