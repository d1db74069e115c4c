//! The planner decides which replicas to move next. The placement driver builds a `Planner` for each pass, from the
//! registry, the directory and the health of the nodes. It addresses problems in this order:
//!
//! 1. Replicas that are on dead nodes or are missing.
//! 2. Replicas on draining nodes, or on nodes that their pin does not allow.
//! 3. Surplus replicas.
//! 4. Replicas of one shard whose nodes share a label, such as a zone.
//! 5. Uneven load.
//!
//! A node's *load* is the size of its shards plus a fixed cost per replica, so one number balances both bytes and
//! replica counts. Moves in progress are counted as complete.
//!
//! Two rules prevent oscillation. A move for load never reverses the imbalance between two nodes: for example, a
//! replica that weighs 100 MiB moves only if the loads differ by at least 200 MiB. And the shard does not move back
//! for [`MOVE_BACK_COOLDOWN_NS`].

mod labels;
mod overview;
mod waiting;

use super::directory::{Directory, Listing};
use super::limits::MOVE_RECORDS_MAX;
use super::range_pin::RangePin;
use super::registry::{Balance, MemberState, MoveRecord, NodeRecord, Registry};
use super::status::NodeState;
use crate::placement::limits::mebibytes;
use floe_raft::Nanos;
use std::collections::{BTreeMap, BTreeSet};

/// After a shard has left a node, it is not moved back there for load balancing for this long.
pub(super) const MOVE_BACK_COOLDOWN_NS: Nanos = 600_000_000_000;
/// Two nodes are balanced if their loads differ by less than `1 / BALANCED_GAP_DIVISOR` of the higher one.
const BALANCED_GAP_DIVISOR: u64 = 20;
/// [`SMALL_PER_MOVE`] shards below this size count as one move.
const SMALL_BYTES: u64 = 1 << 20;
const SMALL_PER_MOVE: u32 = 8;
/// The maximum number of moves that are making progress at the same time. All moves are stored in the registry, a
/// single row that is sent to every node whenever it changes.
pub(super) const MOVES_MAX: usize = 256;

/// What the placement driver knows about a node in addition to the registry.
#[derive(Clone, Copy)]
pub(super) struct NodeHealth {
    /// `Up`, `Silent` or `Dead`.
    pub state: NodeState,
    pub room: u64,
    /// The node is a voter of the meta shard, but has never created its replica.
    pub lacks_meta_replica: bool,
    /// Whether the rate limit on moves currently allows the node to send, and to receive.
    pub may_send: bool,
    pub may_receive: bool,
}

/// A node as it will be once the moves in progress are complete.
struct Host<'a> {
    record: &'a NodeRecord,
    health: NodeHealth,
    load: u64,
    /// The moves that the node is sending and receiving, in units of one small shard.
    sending: u32,
    receiving: u32,
}

/// A reason to move a replica. The most urgent comes first.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Concern {
    Repair,
    Drain,
    Surplus,
    Labels,
    Load,
}

const CONCERNS: [Concern; 5] =
    [Concern::Repair, Concern::Drain, Concern::Surplus, Concern::Labels, Concern::Load];

/// The move that a shard needs, or the reason why it is impossible. `None` means that the shard needs no move.
type Need = Option<Result<MoveRecord, Hindrance>>;

/// Why a shard cannot get the move that it needs. Operators see this in the cluster's status.
#[derive(Debug, thiserror::Error)]
pub(super) enum Hindrance {
    #[error("no leader of shard {0} is reporting")]
    NoLeader(u64),
    #[error("the members of shard {0} are changing")]
    MembersChanging(u64),
    #[error("shard {shard} cannot give up a voter while node {node} is silent")]
    SilentVoter { shard: u64, node: u64 },
    /// `reason` says why the shard needs the move, and `objections` why each node is unsuitable.
    #[error(
        "no node can take a replica of shard {shard} (needed because {reason}){objections}. Add a node, or lower \
         the replication with `floe balance`"
    )]
    NoTarget { shard: u64, reason: String, objections: String },
    /// `outlook` says when or how the voters will be spread.
    #[error("{zone} holds a majority of shard {shard}, although there are enough zones. {outlook}")]
    MajorityInOneZone { shard: u64, zone: String, outlook: String },
}

/// The outcome of planning.
#[derive(Default)]
pub(super) struct MovePlan {
    /// Moves that may begin now.
    pub moves: Vec<MoveRecord>,
    /// Shards whose moves are waiting for capacity, most urgent first.
    pub waiting: Vec<u64>,
    /// One shard that needs a move that is impossible, and the reason.
    pub hindrance: Option<(u64, Hindrance)>,
}

pub(super) struct Planner<'a> {
    registry: &'a Registry,
    directory: &'a Directory,
    /// When each shard left each node, for moves less than [`MOVE_BACK_COOLDOWN_NS`] ago.
    left_at: &'a BTreeMap<(u64, u64), Nanos>,
    hosts: BTreeMap<u64, Host<'a>>,
    /// What each replica adds to the load besides its bytes.
    fixed_load: u64,
    /// Whether the leaders have reported the size of every shard, or have had enough time to.
    knows_loads: bool,
    /// The shards that have an order.
    ordered: BTreeSet<u64>,
    /// How many more moves may begin.
    moves_left: usize,
}

impl<'a> Planner<'a> {
    /// Takes O(nodes + orders) time. `has_waited` means that enough time has passed for every shard with a leader
    /// to have reported its size. `is_stuck` says whether a shard's move is stuck.
    pub fn new(
        registry: &'a Registry,
        directory: &'a Directory,
        left_at: &'a BTreeMap<(u64, u64), Nanos>,
        has_waited: bool,
        health: impl Fn(u64) -> NodeHealth,
        is_stuck: impl Fn(u64) -> bool,
    ) -> Self {
        let fixed_load = SMALL_BYTES + directory.bytes() / directory.count().max(1) / 4;
        let host = |record: &'a NodeRecord| {
            let node = record.node_info.node;
            let holding = directory.holding(record.node_info.node);
            let load = holding.bytes + holding.replicas() * fixed_load;
            (node, Host { record, health: health(node), load, sending: 0, receiving: 0 })
        };
        let hosts = registry.nodes.iter().map(host).collect();
        let ordered = registry.ordered();
        let knows_loads = has_waited || directory.is_measured();
        let mut planner =
            Self { registry, directory, left_at, hosts, fixed_load, knows_loads, ordered, moves_left: 0 };
        for record in registry.moves.iter() {
            planner.account_for_move(record);
        }

        // A blocked move does not count against the concurrency limit, so it cannot hold up the others.
        let is_progressing = |record: &&MoveRecord| {
            directory.get(record.shard).is_some_and(|shard| planner.leader(shard).is_some())
                && record.to.is_none_or(|to| planner.is_up(to))
                && !is_stuck(record.shard)
        };
        let free = MOVES_MAX.saturating_sub(registry.moves.iter().filter(is_progressing).count());
        planner.moves_left = free.min(MOVE_RECORDS_MAX.saturating_sub(registry.moves.len()));
        planner
    }

    /// Plans moves for these shards. Takes O(shards × nodes) time.
    pub fn plan(mut self, shards: impl Iterator<Item = u64>) -> MovePlan {
        let mut plan = MovePlan::default();
        let directory = self.directory;
        let free = shards.filter(|shard| !self.ordered.contains(shard));
        let mut unplanned = Vec::from_iter(free.filter_map(|shard| directory.get(shard)));
        for concern in CONCERNS {
            unplanned.retain(|shard| {
                match self.need(shard, concern) {
                    Some(Ok(record)) if self.moves_left > 0 && self.may_start(shard, &record) => {
                        self.moves_left -= 1;
                        self.account_for_move(&record);
                        plan.moves.push(record);
                    }
                    Some(Ok(_)) => plan.waiting.push(shard.shard()),
                    // Keep the shard in both cases, because a less urgent move may still be possible.
                    Some(Err(hindrance)) => {
                        plan.hindrance.get_or_insert((shard.shard(), hindrance));
                        return true;
                    }
                    None => return true,
                }
                false
            });
            // Stop while repairs or drains are waiting. Until they start, it is unknown where their load will go,
            // so less urgent moves would be planned on wrong numbers.
            if !plan.waiting.is_empty() && concern != Concern::Repair {
                break;
            }
        }
        plan
    }

    fn update_host(&mut self, node: Option<u64>, change: impl FnOnce(&mut Host<'a>)) {
        if let Some(host) = node.and_then(|node| self.hosts.get_mut(&node)) {
            change(host);
        }
    }

    /// Accounts for a move: the loads change as if it were complete, and it uses up concurrency on both nodes.
    fn account_for_move(&mut self, record: &MoveRecord) {
        let Some(shard) = self.directory.get(record.shard) else { return };
        if record.is_given_up {
            return;
        }
        let weight = self.weight(shard);
        self.update_host(record.from.filter(|&from| shard.is_on(from)), |host| host.load -= weight);
        self.update_host(record.to.filter(|&to| !shard.is_on(to)), |host| host.load += weight);
        self.update_host(record.to, |host| host.health.room = host.health.room.saturating_sub(shard.bytes));
        // A move that cannot progress uses no concurrency, so it does not hold up the others.
        if self.leader(shard).is_some() && record.to.is_some_and(|to| self.is_up(to)) {
            let size = if shard.bytes < SMALL_BYTES { 1 } else { SMALL_PER_MOVE };
            self.update_host(shard.leader, |host| host.sending += size);
            self.update_host(record.to, |host| host.receiving += size);
        }
    }

    /// Whether the concurrency and rate limits of both nodes allow the move to start. Removals and moves of the
    /// meta shard are exempt.
    fn may_start(&self, shard: &Listing, record: &MoveRecord) -> bool {
        let (Some(source), Some(to)) = (self.leader(shard), record.to) else { return true };
        let target = &self.hosts[&to];
        let concurrency_max = self.registry.policy.moves_per_node * SMALL_PER_MOVE;
        let has_capacity = source.sending < concurrency_max && target.receiving < concurrency_max;
        shard.is_meta() || has_capacity && source.health.may_send && target.health.may_receive
    }

    fn weight(&self, shard: &Listing) -> u64 {
        if shard.is_meta() { 0 } else { shard.bytes + self.fixed_load }
    }

    fn is_up(&self, node: u64) -> bool {
        self.hosts.get(&node).is_some_and(|host| host.health.state == NodeState::Up)
    }

    fn leader(&self, shard: &Listing) -> Option<&Host<'a>> {
        self.hosts.get(&shard.leader.filter(|&node| self.is_up(node))?)
    }

    fn voters(&self, shard: &Listing) -> impl Iterator<Item = &Host<'a>> {
        shard.voters().filter_map(|node| self.hosts.get(&node))
    }

    fn pin(&self, shard: &Listing) -> Option<&'a RangePin> {
        if shard.is_meta() { None } else { self.registry.pin_of(&shard.descriptor.range) }
    }

    /// A label that the shard's pin requires and the node lacks.
    fn lacking_label(&self, shard: &Listing, host: &Host) -> Option<&'a String> {
        self.pin(shard)?.labels.iter().find(|label| !host.record.node_info.labels.contains(label))
    }

    /// The balancing mode for a shard. The meta shard and shards whose pins constrain their placement are always
    /// fully managed, whatever the cluster's mode is.
    fn balance(&self, shard: &Listing) -> Balance {
        if shard.is_meta() || self.pin(shard).is_some_and(RangePin::constrains_replicas) {
            Balance::Full
        } else {
            self.registry.policy.balance
        }
    }

    /// The target number of voters. For the meta shard it is five if five nodes are active and not dead, and
    /// otherwise three.
    fn voters_wanted(&self, shard: &Listing) -> usize {
        if !shard.is_meta() {
            let pinned = self.pin(shard).and_then(|pin| pin.replication);
            return pinned.unwrap_or(self.registry.policy.replication) as usize;
        }
        let is_usable =
            |host: &&Host| host.record.state == MemberState::Active && host.health.state != NodeState::Dead;
        if self.hosts.values().filter(is_usable).count() >= 5 { 5 } else { 3 }
    }

    /// The move that a shard needs for one concern, if the shard is currently able to execute it.
    fn need(&self, shard: &Listing, concern: Concern) -> Need {
        let may_rebalance =
            || self.balance(shard) == Balance::Full && shard.voters().all(|node| self.is_up(node));
        let need = match concern {
            Concern::Repair if self.balance(shard) > Balance::Off => self.repair(shard),
            Concern::Drain => self.drain(shard).or_else(|| self.enforce_pin_labels(shard)),
            Concern::Surplus if may_rebalance() => self.remove_surplus_voter(shard).map(Ok),
            Concern::Labels => self.fix_labels(shard),
            Concern::Load if may_rebalance() && self.knows_loads => self.balance_load(shard).map(Ok),
            _ => None,
        }?;
        if self.leader(shard).is_none() {
            return Some(Err(Hindrance::NoLeader(shard.shard())));
        }
        if shard.descriptor.is_joint() {
            return Some(Err(Hindrance::MembersChanging(shard.shard())));
        }
        if let Ok(record) = &need
            && let Some(node) = shard.blocker(record, |node| self.is_up(node))
        {
            return Some(Err(Hindrance::SilentVoter { shard: record.shard, node }));
        }
        Some(need)
    }

    fn repair(&self, shard: &Listing) -> Need {
        if let Some(host) = self.voters(shard).find(|host| shard.is_meta() && host.health.lacks_meta_replica)
        {
            return Some(Ok(new_move(shard, Some(host), None, "the node never created its replica".into())));
        }
        let dead = self.voters(shard).find(|host| host.health.state == NodeState::Dead);
        if let Some(host) = dead {
            return self.replace(shard, host, format!("node {} is dead", host.node()));
        }
        let voters = shard.voters().count();
        let wanted = self.voters_wanted(shard);
        if voters >= wanted {
            return None;
        }
        let reason = format!("it has {voters} of {wanted} voters");
        match self.target(shard, None) {
            Some(to) => Some(Ok(new_move(shard, None, Some(to), reason))),
            None => self.no_target(shard, &reason),
        }
    }

    fn drain(&self, shard: &Listing) -> Need {
        let is_leaving = |host: &&Host| match host.record.state {
            MemberState::Active => false,
            MemberState::Evicting | MemberState::Evicted => shard.is_meta(),
            MemberState::Draining | MemberState::Gone => true,
        };
        let host = shard.nodes().filter_map(|node| self.hosts.get(&node)).find(is_leaving)?;
        self.replace(shard, host, format!("node {} is {}", host.node(), host.state()))
    }

    fn enforce_pin_labels(&self, shard: &Listing) -> Need {
        let (host, label) =
            self.voters(shard).find_map(|host| Some((host, self.lacking_label(shard, host)?)))?;
        self.replace(
            shard,
            host,
            format!("its pin requires the label {label}, which node {} lacks", host.node()),
        )
    }

    /// Moves a replica off a node, or only removes it if the shard does not need a replacement.
    fn replace(&self, shard: &Listing, from: &Host, reason: String) -> Need {
        let others = || shard.voters().filter(|&node| node != from.node());
        let is_learner = others().count() == shard.voters().count();
        let is_spare =
            is_learner || others().filter(|&node| self.is_up(node)).count() >= self.voters_wanted(shard);
        let to = if is_spare { None } else { self.target(shard, Some(from)) };
        // The meta shard shrinks with its cluster, but its replica is the last to leave a node.
        let is_last = || self.directory.holding(from.node()).replicas() == 0;
        if to.is_some() || is_spare || shard.is_meta() && others().count() > 0 && is_last() {
            return Some(Ok(new_move(shard, Some(from), to, reason)));
        }
        self.no_target(shard, &reason)
    }

    /// Explains why no node can take a replica. This is not a problem for the meta shard, which just stays smaller.
    fn no_target(&self, shard: &Listing, reason: &str) -> Need {
        if shard.is_meta() {
            return None;
        }
        let candidates =
            self.hosts.values().filter(|host| !shard.is_on(host.node()) && host.state() != NodeState::Gone);
        let objections = candidates.filter_map(|host| {
            Some(format!("; node {} {}", host.node(), self.objection(shard, host.node())?))
        });
        let objections = objections.collect();
        Some(Err(Hindrance::NoTarget { shard: shard.shard(), reason: reason.into(), objections }))
    }

    /// Removes a surplus voter, preferring one that shares labels with the others, and then the most loaded.
    fn remove_surplus_voter(&self, shard: &Listing) -> Option<MoveRecord> {
        let voters = shard.voters().count();
        let wanted = self.voters_wanted(shard);
        if voters <= wanted {
            return None;
        }
        let from =
            self.voters(shard).max_by_key(|host| (self.crowding(shard, Some(host), host), host.load))?;
        Some(new_move(shard, Some(from), None, format!("it has {voters} voters and needs {wanted}")))
    }

    /// Finds the move that narrows the largest gap in load, without making the spread over labels worse.
    fn balance_load(&self, shard: &Listing) -> Option<MoveRecord> {
        if shard.is_meta() {
            return None;
        }
        let pairs = self.voters(shard).filter_map(|from| {
            let is_better = |to: &&Host| {
                let gap = from.load.saturating_sub(to.load);
                gap >= (2 * self.weight(shard)).max(from.load / BALANCED_GAP_DIVISOR)
                    && self.objection(shard, to.node()).is_none()
                    && self.crowding(shard, Some(from), to) <= self.crowding(shard, Some(from), from)
                    && !self.left_at.contains_key(&(shard.shard(), to.node()))
            };
            Some((from, self.hosts.values().filter(is_better).min_by_key(|to| to.load)?))
        });
        let (from, to) = pairs.max_by_key(|(from, to)| from.load - to.load)?;
        let reason = format!("the nodes' loads were {} and {}", mebibytes(from.load), mebibytes(to.load));
        Some(new_move(shard, Some(from), Some(to), reason))
    }

    /// The best node for a new replica, which replaces the one on `from` if that is given.
    fn target(&self, shard: &Listing, from: Option<&Host>) -> Option<&Host<'a>> {
        let candidates = self.hosts.values().filter(|host| self.objection(shard, host.node()).is_none());
        candidates.min_by_key(|host| (self.crowding(shard, from, host), host.load))
    }

    /// Scores how many labels `host` shares with the shard's voters other than `without`. Lower is better. Each
    /// label gets four bits of the score, so that an earlier label outweighs all later ones.
    fn crowding(&self, shard: &Listing, without: Option<&Host>, host: &Host) -> u64 {
        let sharing = |label| {
            let others = self.voters(shard).filter(|other| Some(other.node()) != without.map(Host::node));
            others.filter(|other| other.record.node_info.labels.contains(label)).count().min(15) as u64
        };
        host.record
            .node_info
            .labels
            .iter()
            .zip((0..16).rev())
            .map(|(label, rank)| sharing(label) << (4 * rank))
            .sum()
    }

    /// Why a node cannot get a replica of the shard, phrased to follow "node N".
    pub fn objection(&self, shard: &Listing, node: u64) -> Option<String> {
        let Some(host) = self.hosts.get(&node) else { return Some("doesn't exist".into()) };
        host.objection(shard)
            .or_else(|| self.lacking_label(shard, host).map(|label| format!("lacks the label {label}")))
    }
}

impl Host<'_> {
    fn node(&self) -> u64 {
        self.record.node_info.node
    }

    fn state(&self) -> NodeState {
        match self.record.state {
            MemberState::Active => self.health.state,
            MemberState::Evicting | MemberState::Evicted => NodeState::Evicted,
            MemberState::Draining => NodeState::Draining,
            MemberState::Gone => NodeState::Gone,
        }
    }

    fn objection(&self, shard: &Listing) -> Option<String> {
        let has_room = shard.is_meta() || self.health.room > shard.bytes + shard.bytes * 3 / 10;
        if shard.is_on(self.node()) {
            return Some("has a replica".into());
        }
        match self.state() {
            NodeState::Up if has_room => None,
            NodeState::Up => {
                Some("lacks space for the shard plus 30 %, with a tenth of its disk in reserve".into())
            }
            state => Some(format!("is {state}")),
        }
    }
}

fn new_move(shard: &Listing, from: Option<&Host>, to: Option<&Host>, reason: String) -> MoveRecord {
    let from = from.map(Host::node);
    let to = to.map(Host::node);
    debug_assert!(from.is_some() || to.is_some(), "the move of shard {} changes nothing", shard.shard());
    debug_assert!(to.is_none_or(|to| !shard.is_on(to)), "shard {} is already on node {to:?}", shard.shard());
    let epoch = shard.descriptor.epoch.membership;
    MoveRecord { shard: shard.shard(), epoch, from, to, is_given_up: false, reason }
}
