//! Support between cores: one heartbeat and one answer per pair of cores and interval, whatever the number of groups.
//!
//! ```text
//! leader's core                                                follower's core
//!   Heartbeat { sent_at, asks, releases }  ---------------->   GrantedSupport, one per peer core and boot
//!   Support, one per epoch  <--  HeartbeatAnswer { sent_at, epoch, promise }
//! ```
//!
//! `raft/src/support.rs` says what a replica makes of the two handles. The rules here:
//!
//! 1. Each epoch gets a new `Support`, and an older one is never extended. Otherwise the lease of a group that has
//!    elected another leader would come alive again. An epoch is a boot and a counter.
//! 2. A `GrantedSupport` is for one boot, and a core asks only cores that it hears. Otherwise a leader that has
//!    restarted, or is deaf, would hold its followers for ever.
//! 3. A release is repeated until a heartbeat that carried it is answered.
//! 4. An answer promises no more than is durable, so the next boot waits the promise out (`lease.rs`, rule 4).
//! 5. A link is *slow* while both cores say that they share no group. It then has one heartbeat per second, which asks
//!    for nothing. Either core ends that with a heartbeat at once, ahead of the group's first message.

use super::Fitness;
use crate::ids::{CoreAddr, NodeId, ShardId};
use crate::table::Table;
use floe_raft::{
    Bug, Config, GrantedSupport, LATE_MAX, Nanos, Planted, ReplicaId, Support, Term, if_planted, is_planted,
};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most releases in one heartbeat.
pub const RELEASES_MAX: usize = 1024;
/// The time between the heartbeats of a slow link.
const SLOW_INTERVAL_NS: Nanos = 1_000_000_000;
/// The longest pause that a peer is given.
const PAUSE_NS_MAX: Nanos = 3_000_000_000;

/// One start of a node, as one of its cores names it. Its archived layout is part of protocol 6.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boot {
    /// The node's boot epoch.
    pub epoch: u64,
    /// Tells two directories of the node apart that have counted equally far.
    pub nonce: u64,
}

/// What one core tells another about support, in one turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SupportMessage {
    /// The sender's boot.
    pub boot: Boot,
    /// The sender's heartbeat, if one is due.
    pub heartbeat: Option<Heartbeat>,
    /// The answer to the receiver's newest heartbeat.
    pub answer: Option<HeartbeatAnswer>,
}

/// A core lives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// When it was made, by the sender's clock.
    pub sent_at: Nanos,
    /// Whether the sender asks for support.
    pub asks: bool,
    /// No replica of the sender has a member on the receiver. Nodes up to protocol 6 never say so.
    pub shares_nothing: bool,
    /// How well the sender can do a leader's work.
    pub fitness: Fitness,
    /// The next heartbeat may be so much later than usual: see `pauses.rs`.
    pub pause_ns: u32,
    /// Leaderships that have ended on the sender; [`RELEASES_MAX`] at most.
    pub releases: Vec<Release>,
}

/// The answer to a [`Heartbeat`]. Its archived layout is part of protocol 6.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatAnswer {
    /// The boot that sent the heartbeat.
    pub to: Boot,
    /// The heartbeat's `sent_at`.
    pub sent_at: Nanos,
    /// The counter of the support's epoch.
    pub epoch: u64,
    /// For so long from the heartbeat's receipt, no replica that is tied to its sender votes or campaigns.
    pub promise_ns: Nanos,
}

/// A leader doesn't count on a replica any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// The group.
    pub shard: ShardId,
    /// The leader.
    pub from: ReplicaId,
    /// The replica that is released.
    pub to: ReplicaId,
    /// The leader's term.
    pub term: Term,
}

/// The support for one boot of a peer.
struct Giving {
    boot: Boot,
    given: Arc<GrantedSupport>,
    /// When the last promise ends.
    until: Nanos,
    /// When the pause ends that the last heartbeat has announced; 0 = none.
    paused_until: Nanos,
}

impl Giving {
    /// If this core had no turn for a while, it reads its sockets before it believes a lapse. That has a limit, or a
    /// core that seldom has a turn would never notice a peer's death.
    fn lapses_at(&self, deaf_until: Nanos, config: &Config) -> Nanos {
        let until = self.until.max(self.paused_until);
        let latest = until.saturating_add(LATE_MAX * config.election_timeout_max_ns);
        if self.given.is_running() { until.max(deaf_until.min(latest)) } else { Nanos::MAX }
    }
}

/// The support from a peer, in its newest epoch.
struct Getting {
    epoch: (Boot, u64),
    support: Arc<Support>,
}

/// A peer core that takes part in support.
#[derive(Default)]
struct Link {
    is_connected: bool,
    /// When it last said anything, be it a hello.
    heard_at: Nanos,
    /// When it last answered on this connection; `None` = not for an election timeout.
    answered_at: Option<Nanos>,
    /// The shortest one since it was last taken.
    round_trip_ns: Option<Nanos>,
    /// The one that was taken last.
    usual_round_trip_ns: Option<Nanos>,
    /// What this core says, and what the peer has said last.
    shares_nothing: [bool; 2],
    giving: Option<Giving>,
    getting: Option<Getting>,
    is_heartbeat_due: bool,
    answer: Option<HeartbeatAnswer>,
    /// Releases that no heartbeat has carried yet.
    releases: BTreeMap<(ShardId, ReplicaId), Release>,
    /// Releases that are in every heartbeat since this time.
    repeated: (Vec<Release>, Nanos),
}

/// The support that this core gives and gets.
pub(crate) struct Supports {
    boot: Boot,
    links: BTreeMap<CoreAddr, Link>,
    /// Support for former boots of peers, until it has lapsed.
    former: Vec<Giving>,
    has_messages: bool,
    /// When slow links have their next heartbeat.
    slow_at: Nanos,
    /// The pause that heartbeats announce.
    pause_ns: u32,
    /// How often a support that this core gave has lapsed.
    lapses: u64,
    /// How many epochs of peers this core has seen.
    epochs: u64,
}

impl Supports {
    pub(super) fn new(boot: Boot) -> Self {
        Self {
            boot,
            links: BTreeMap::new(),
            former: Vec::new(),
            has_messages: false,
            slow_at: 0,
            pause_ns: 0,
            lapses: 0,
            epochs: 0,
        }
    }

    /// A connection is up. The first heartbeat leaves at once, so that the first appends find a `GrantedSupport`.
    pub(super) fn connect(&mut self, peer: CoreAddr, now: Nanos) {
        let link = self.links.entry(peer).or_default();
        (link.is_connected, link.heard_at, link.is_heartbeat_due) = (true, now, true);
        link.shares_nothing = [false; 2];
        self.has_messages = true;
    }

    /// Support outlasts a connection: it ends by time alone.
    pub(super) fn disconnect(&mut self, peer: CoreAddr) {
        if let Some(link) = self.links.get_mut(&peer) {
            (link.is_connected, link.answered_at, link.answer) = (false, None, None);
        }
    }

    /// An interval has passed.
    pub(super) fn on_interval(&mut self, table: &mut Table) {
        let (now, timeout_ns) = (table.now(), table.config().raft.election_timeout_max_ns);
        let partners = (now >= self.slow_at).then(|| table.count_partners());
        for (peer, link) in self.links.iter_mut().filter(|(_, link)| link.is_connected) {
            if link.is_slow() && partners.is_none() {
                continue;
            }
            let is_slow = link.is_slow();
            link.answered_at.take_if(|at| !is_slow && now.saturating_sub(*at) >= timeout_ns);
            let owes_nothing = link.releases.is_empty() && link.repeated.0.is_empty();
            link.shares_nothing[0] |= owes_nothing && partners.is_some_and(|all| !all.contains(peer));
            (link.is_heartbeat_due, self.has_messages) = (true, true);
        }
        self.slow_at = partners.map_or(self.slow_at, |_| now + SLOW_INTERVAL_NS);
    }

    /// This core shares a group with the peer.
    pub(super) fn on_partner(&mut self, now: Nanos, peer: CoreAddr) {
        if_planted!(Bug::SharedLinkStaysSlow => return);
        if let Some(link) = self.links.get_mut(&peer).filter(|link| link.shares_nothing[0]) {
            (link.shares_nothing[0], link.heard_at, link.is_heartbeat_due) = (false, now, true);
            self.has_messages = true;
        }
    }

    pub(super) fn is_slow(&self, peer: CoreAddr) -> bool {
        self.links.get(&peer).is_some_and(Link::is_slow)
    }

    pub(super) fn are_all_slow(&self) -> bool {
        self.links.values().all(|link| link.is_slow() || !link.is_connected)
    }

    /// The shortest recent round trip to a peer; 0 = none is known.
    pub(crate) fn round_trip_ns(&self, peer: CoreAddr) -> Nanos {
        let known =
            self.links.get(&peer).into_iter().flat_map(|it| [it.round_trip_ns, it.usual_round_trip_ns]);
        known.flatten().min().unwrap_or(0)
    }

    /// Heartbeats announce this pause from now on. A longer one than before is announced at once.
    pub(super) fn announce_pause(&mut self, pause_ns: Nanos) {
        let pause_ns = pause_ns.min(PAUSE_NS_MAX) as u32;
        if std::mem::replace(&mut self.pause_ns, pause_ns) < pause_ns {
            for link in self.links.values_mut().filter(|link| link.is_connected) {
                (link.is_heartbeat_due, self.has_messages) = (true, true);
            }
        }
    }

    /// Whether `peer` is within a pause that it has announced.
    pub(super) fn has_paused(&self, peer: CoreAddr, now: Nanos) -> bool {
        self.links.get(&peer).is_some_and(|link| link.has_paused(now))
    }

    /// Takes a heartbeat, and promises up to `allowed_ns`. Returns whether the support has begun or resumed.
    pub(super) fn on_heartbeat(
        &mut self,
        now: Nanos,
        (peer, boot): (CoreAddr, Boot),
        heartbeat: &Heartbeat,
        allowed_ns: Nanos,
        config: &Config,
    ) -> bool {
        let Some(link) = self.links.get_mut(&peer).filter(|link| link.is_connected) else { return false };
        link.is_heartbeat_due |= link.is_slow() && !heartbeat.shares_nothing;
        link.shares_nothing[1] = heartbeat.shares_nothing;
        let former = link.giving.take_if(|it| it.boot != boot && !is_planted(Planted::LeaderRestartIgnored));
        self.former.extend(former.filter(|former| former.given.is_running()));
        let giving = link.giving.get_or_insert_with(|| Giving {
            boot,
            given: Arc::default(),
            until: 0,
            paused_until: 0,
        });
        let resumes = heartbeat.asks && !giving.given.is_running();
        if heartbeat.asks {
            giving.until = giving.until.max(now.saturating_add(config.election_timeout_min_ns));
            giving.given.set_running(true);
        }
        let pause_ns = Nanos::from(heartbeat.pause_ns).min(PAUSE_NS_MAX);
        let has_paused = heartbeat.asks && pause_ns > 0;
        giving.paused_until = if has_paused { giving.until.saturating_add(pause_ns) } else { 0 };
        let promises = heartbeat.asks && config.leases;
        let promise_ns = if promises { allowed_ns.min(config.election_timeout_min_ns) } else { 0 };
        let (sent_at, epoch) = (heartbeat.sent_at, giving.given.epoch());
        link.answer = Some(HeartbeatAnswer { to: boot, sent_at, epoch, promise_ns });
        (link.heard_at, self.has_messages) = (now, true);
        resumes
    }

    /// Takes an answer. Returns whether the peer is back, or has a new epoch.
    pub(super) fn on_answer(
        &mut self,
        now: Nanos,
        (peer, boot): (CoreAddr, Boot),
        answer: HeartbeatAnswer,
        config: &Config,
    ) -> bool {
        let is_ours = |link: &&mut Link| link.is_connected && answer.to == self.boot;
        let Some(link) = self.links.get_mut(&peer).filter(is_ours) else { return false };
        let is_back = link.answered_at.replace(now).is_none();
        link.heard_at = now;
        link.round_trip_ns =
            Some(now.saturating_sub(answer.sent_at).min(link.round_trip_ns.unwrap_or(Nanos::MAX)));
        if answer.sent_at >= link.repeated.1 {
            link.repeated = (Vec::new(), Nanos::MAX);
        }
        let epoch = (boot, answer.epoch);
        let is_new = link.getting.as_ref().is_none_or(|known| {
            if_planted!(Bug::SupportReused => return known.epoch.0 != boot);
            if_planted!(Bug::EpochOfFormerBoot => return known.epoch.1 != answer.epoch);
            known.epoch != epoch
        });
        if is_new {
            let before = link.getting.replace(Getting { epoch, support: Arc::new(Support::new(now)) });
            before.iter().for_each(|before| before.support.end());
            self.epochs += 1;
        }
        link.getting.iter().for_each(|it| it.support.extend(now, answer.sent_at, answer.promise_ns, config));
        if is_new {
            self.end_former_boots(peer, boot);
        }
        is_back || is_new
    }

    /// A node may have restarted with fewer cores. The ones that are gone never answer again.
    fn end_former_boots(&mut self, peer: CoreAddr, boot: Boot) {
        for (_, link) in self.links.iter_mut().filter(|(other, _)| other.node == peer.node) {
            if let Some(former) = link.getting.take_if(|known| known.epoch.0.epoch != boot.epoch) {
                former.support.end();
            }
        }
    }

    /// When the next support lapses. O(peers).
    pub(super) fn lapse_at(&self, deaf_until: Nanos, config: &Config) -> Nanos {
        let giving = self.links.values().filter_map(|link| link.giving.as_ref()).chain(&self.former);
        giving.map(|giving| giving.lapses_at(deaf_until, config)).min().unwrap_or(Nanos::MAX)
    }

    /// Ends the supports that have run out, and returns them.
    pub(super) fn lapse(
        &mut self,
        now: Nanos,
        deaf_until: Nanos,
        config: &Config,
    ) -> Vec<Arc<GrantedSupport>> {
        let giving = self.links.values().filter_map(|link| link.giving.as_ref()).chain(&self.former);
        let over = giving.filter(|giving| giving.lapses_at(deaf_until, config) <= now);
        let lapsed = Vec::from_iter(over.map(|giving| Arc::clone(&giving.given)));
        lapsed.iter().for_each(|given| given.set_running(false));
        self.former.retain(|former| former.given.is_running());
        let unneeded =
            self.links.values().filter(|link| link.is_slow()).filter_map(|link| link.giving.as_ref());
        let unneeded = unneeded.filter(|it| lapsed.iter().any(|given| Arc::ptr_eq(given, &it.given))).count();
        self.lapses += (lapsed.len() - unneeded) as u64;
        lapsed
    }

    /// The support for `peer`, if it has sent a heartbeat.
    pub(crate) fn given(&self, peer: CoreAddr) -> Option<&Arc<GrantedSupport>> {
        Some(&self.links.get(&peer).filter(|link| link.is_connected)?.giving.as_ref()?.given)
    }

    /// The support from `peer`, if it has answered a heartbeat.
    pub(crate) fn support(&self, peer: CoreAddr) -> Option<&Arc<Support>> {
        Some(&self.links.get(&peer)?.getting.as_ref()?.support)
    }

    /// Whether `peer` answers heartbeats. When that begins, [`Supports::on_answer`] says so.
    pub(super) fn answers(&self, peer: CoreAddr) -> bool {
        self.links.get(&peer).is_some_and(|link| link.answered_at.is_some())
    }

    /// Puts a release into the next heartbeats for `peer`. The lease that it ends must be closed by then.
    pub(super) fn release(&mut self, peer: CoreAddr, release: Release) {
        if let Some(link) = self.links.get_mut(&peer) {
            let known = link.releases.entry((release.shard, release.to)).or_insert(release);
            *known = if known.term > release.term { *known } else { release };
        }
    }

    /// [`Supports::release`] for a replica that isn't here, unless a heartbeat's worth of releases waits already. A
    /// peer can name any number of such replicas, and one that really is tied calls again.
    pub(super) fn maybe_release(&mut self, peer: CoreAddr, release: Release) {
        if self.links.get(&peer).is_some_and(|link| link.releases.len() < RELEASES_MAX) {
            self.release(peer, release);
        }
    }

    /// Hands out what is to be sent. Without `may_ask`, peers let their support for this core lapse.
    pub(super) fn take_messages(
        &mut self,
        now: Nanos,
        may_ask: bool,
        fitness: Fitness,
        config: &Config,
        mut send: impl FnMut(CoreAddr, SupportMessage),
    ) {
        if !std::mem::take(&mut self.has_messages) {
            return;
        }
        for (&peer, link) in self.links.iter_mut().filter(|(_, link)| link.is_connected) {
            let is_heard =
                now.saturating_sub(link.heard_at) < config.election_timeout_max_ns || link.has_paused(now);
            let asks = may_ask && !link.is_slow() && (is_heard || Bug::AsksWhenDeaf.is_planted());
            let heartbeat = std::mem::take(&mut link.is_heartbeat_due)
                .then(|| link.heartbeat(now, asks, fitness, self.pause_ns));
            let answer = link.answer.take();
            if heartbeat.is_some() || answer.is_some() {
                send(peer, SupportMessage { boot: self.boot, heartbeat, answer });
            }
        }
    }

    pub(super) fn take_round_trips(&mut self) -> impl Iterator<Item = (NodeId, Nanos)> {
        self.links.iter_mut().filter_map(|(peer, link)| {
            link.usual_round_trip_ns = link.round_trip_ns.take();
            Some((peer.node, link.usual_round_trip_ns?))
        })
    }

    /// Lapses and epochs so far.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.lapses, self.epochs)
    }
}

impl Link {
    fn is_slow(&self) -> bool {
        self.shares_nothing == [true; 2]
    }

    fn has_paused(&self, now: Nanos) -> bool {
        self.giving.as_ref().is_some_and(|giving| now < giving.paused_until)
    }

    fn heartbeat(&mut self, now: Nanos, asks: bool, fitness: Fitness, pause_ns: u32) -> Heartbeat {
        if self.repeated.0.is_empty() || Bug::ReleaseOnce.is_planted() {
            let next = std::iter::from_fn(|| self.releases.pop_first()).take(RELEASES_MAX);
            self.repeated = (next.map(|(_, release)| release).collect(), now);
        }
        Heartbeat {
            sent_at: now,
            asks,
            shares_nothing: self.shares_nothing[0],
            fitness,
            pause_ns,
            releases: self.repeated.0.clone(),
        }
    }
}
