//! Store liveness between cores, called *support* here. Each pair of cores exchanges one heartbeat and one response
//! per direction and interval, regardless of how many Raft groups they share.
//!
//! A core that receives a heartbeat promises that, for the minimum election timeout, its followers will not vote
//! against the sender's leaders. `Supports` owns both directions for every peer: the support that this core gives
//! (`OutgoingSupport`) and the support that it gets (`IncomingSupport`). `Leadership` feeds it messages and the
//! time. It shares each direction with the replicas through one handle, and `raft/src/support.rs` explains how they
//! use these handles.
//!
//! ```text
//! leader's core                                                follower's core
//!   Heartbeat { sent_at, asks, releases }  ---------------->   GrantedSupport, one per peer core and boot
//!   Support, one per epoch  <--  HeartbeatAnswer { sent_at, epoch, promise }
//! ```
//!
//! # Example
//!
//! Core A has leaders whose followers are on core B. The settings are the defaults, times are in milliseconds, and
//! for simplicity both clocks agree.
//!
//! ```text
//! 1000     A sends a heartbeat that asks for support.
//! 1002     B receives it, and supports A until 1152. It responds: sent_at 1000, epoch 0, promise 150.
//! 1004     A extends its Support until 1000 + 150 - 1.5 (drift) - 1 (slack) = 1147.5.
//! 1030     A's next heartbeat would extend it to 1177.5, but from now on the network drops everything.
//! 1147.5   B no longer counts toward the leases of A's leaders.
//! 1152     B's GrantedSupport lapses, and a pass schedules the campaigns of the tied replicas.
//! ```
//!
//! If the network recovers before any of those replicas has voted, B responds in epoch 0 again. A then extends the
//! same `Support`, which restores all leases at once. If one has voted, B responds in a higher epoch. A then
//! creates a new `Support`, and each leader has to confirm its follower again before B counts toward its lease.
//!
//! # Rules
//!
//! 1. Each epoch gets a new `Support`, and an older one is never extended. Otherwise a group that has elected
//!    another leader would see its old lease come back to life. An epoch consists of the supporter's boot and a
//!    counter.
//! 2. A `GrantedSupport` is for one boot of the peer, and a core asks for support only from cores that it hears.
//!    Otherwise a leader that has restarted, or that can send but not receive, would keep its followers from
//!    electing forever.
//! 3. A *release*, by which a former leader lets a follower vote again, is repeated until a heartbeat that carried
//!    it gets a response.
//! 4. A response promises no more than the length that is stored on disk, so that the next boot can wait the
//!    promise out (rule 4 of `raft/src/lease.rs`). Responding therefore needs no disk write.
//! 5. A link is *slow* while both cores say that they share no group. It then carries one heartbeat per second,
//!    which does not ask for support. Either core ends this with an immediate heartbeat, ahead of the new group's
//!    first message.

use crate::message::ids::{CoreAddr, NodeId, ShardId};
use crate::replica::table::ReplicaTable;
use crate::state::peer_cores::CoreHealth;
use floe_raft::{Config, GrantedSupport, LATE_MAX, Nanos, ReplicaId, Support, Term, if_planted};
use rkyv::{Archive, Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most releases in one heartbeat.
pub const RELEASES_MAX: usize = 1024;
/// The time between the heartbeats of a slow link.
const SLOW_INTERVAL_NS: Nanos = 1_000_000_000;
/// The longest pause that a peer may announce.
const PAUSE_NS_MAX: Nanos = 3_000_000_000;

/// Identifies one run of a node's process, as reported by one of its cores. Its archived layout is on the wire.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boot {
    /// The node's boot epoch, which rises with each start.
    pub epoch: u64,
    /// Distinguishes two data directories of the node that have reached the same boot epoch.
    pub nonce: u64,
}

/// Everything that one core tells another about support in one turn.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SupportMessage {
    /// The sender's boot.
    pub boot: Boot,
    /// The sender's heartbeat, if one is due.
    pub heartbeat: Option<Heartbeat>,
    /// The response to the receiver's newest heartbeat, if one is pending.
    pub answer: Option<HeartbeatResponse>,
}

/// A core's periodic sign of life, which usually asks for support.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// When the heartbeat was created, on the sender's clock.
    pub sent_at: Nanos,
    /// Whether the sender asks for support.
    pub asks: bool,
    /// Whether the sender shares no Raft group with the receiver.
    pub shares_nothing: bool,
    /// How well the sender can do a leader's work.
    pub health: CoreHealth,
    /// How much later than usual the next heartbeat may be: see `pauses.rs`.
    pub pause_ns: u32,
    /// The followers that the sender's leaders release, at most [`RELEASES_MAX`].
    pub releases: Vec<Release>,
}

/// The response to a [`Heartbeat`]. Its archived layout is on the wire.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeartbeatResponse {
    /// The boot that sent the heartbeat.
    pub to: Boot,
    /// The heartbeat's `sent_at`.
    pub sent_at: Nanos,
    /// The counter of the support's epoch.
    pub epoch: u64,
    /// For this long after the heartbeat was received, no replica that is tied to its sender votes or campaigns.
    pub promise_ns: Nanos,
}

/// Tells a follower that its leader no longer relies on it, so that it may vote although its core's support
/// continues.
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

/// The support that this core gives to one boot of a peer.
struct OutgoingSupport {
    boot: Boot,
    given: Arc<GrantedSupport>,
    /// When the last promise ends.
    until: Nanos,
    /// When the pause that the last heartbeat announced ends, or 0 if it announced none.
    paused_until: Nanos,
}

impl OutgoingSupport {
    /// Returns when the support lapses, or `Nanos::MAX` if it is not running.
    ///
    /// If this core has not had a turn for a while, heartbeats may be waiting in its sockets, so the lapse is
    /// deferred until `deaf_until`. That delay is limited, because a core that rarely gets a turn would otherwise never
    /// notice that a peer has died. Lapsing late is always safe: it only delays elections.
    fn lapses_at(&self, deaf_until: Nanos, config: &Config) -> Nanos {
        let until = self.until.max(self.paused_until);
        let latest = until.saturating_add(LATE_MAX * config.election_timeout_max_ns);
        if self.given.is_running() { until.max(deaf_until.min(latest)) } else { Nanos::MAX }
    }
}

/// Identifies an epoch of a peer's support (rule 1).
#[derive(Clone, Copy, PartialEq, Eq)]
struct SupportEpoch {
    boot: Boot,
    counter: u64,
}

/// The support that this core gets from a peer, in the newest epoch.
struct IncomingSupport {
    epoch: SupportEpoch,
    support: Arc<Support>,
}

/// The state for one peer core.
#[derive(Default)]
struct PeerLink {
    is_connected: bool,
    /// When the peer last sent anything, including the hello of a new connection.
    heard_at: Nanos,
    /// When it last responded on this connection, or `None` if it has not for an election timeout.
    answered_at: Option<Nanos>,
    /// The shortest round trip since the last call of `take_round_trips`.
    round_trip_ns: Option<Nanos>,
    /// The round trip that this call last reported.
    usual_round_trip_ns: Option<Nanos>,
    /// Whether the cores share no group, according to this core.
    shares_nothing: bool,
    /// The same according to the peer's last heartbeat.
    peer_shares_nothing: bool,
    outgoing: Option<OutgoingSupport>,
    incoming: Option<IncomingSupport>,
    is_heartbeat_due: bool,
    answer: Option<HeartbeatResponse>,
    /// Releases that no heartbeat has carried yet.
    releases: BTreeMap<(ShardId, ReplicaId), Release>,
    /// The releases that every heartbeat repeats (rule 3).
    repeated: Vec<Release>,
    /// When those were first sent.
    repeated_since: Nanos,
}

/// The support that this core gives and gets.
pub(crate) struct Supports {
    boot: Boot,
    links: BTreeMap<CoreAddr, PeerLink>,
    /// The support for earlier boots of peers. It is kept until it lapses, because its promises still hold.
    former: Vec<OutgoingSupport>,
    has_messages: bool,
    /// When slow links have their next heartbeat.
    slow_at: Nanos,
    /// The pause that this core's heartbeats currently announce.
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

    /// Handles a new connection. The first heartbeat is sent immediately, so that the peer already has a
    /// `GrantedSupport` when the first appends arrive.
    pub(super) fn connect(&mut self, peer: CoreAddr, now: Nanos) {
        let link = self.links.entry(peer).or_default();
        link.is_connected = true;
        link.heard_at = now;
        link.is_heartbeat_due = true;
        link.shares_nothing = false;
        link.peer_shares_nothing = false;
        self.has_messages = true;
    }

    /// Handles a lost connection. The support continues, because the peer may still rely on it. It ends only by
    /// expiring.
    pub(super) fn disconnect(&mut self, peer: CoreAddr) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.is_connected = false;
            link.answered_at = None;
            link.answer = None;
        }
    }

    /// Schedules the heartbeats of one interval.
    pub(super) fn on_interval(&mut self, table: &mut ReplicaTable) {
        let now = table.now();
        let timeout_ns = table.config().raft.election_timeout_max_ns;
        // Once per slow interval, find out which peers still share a group with this core. Slow links get their
        // heartbeat only then.
        let partners = (now >= self.slow_at).then(|| table.refresh_partners());
        for (peer, link) in self.links.iter_mut().filter(|(_, link)| link.is_connected) {
            if link.is_slow() && partners.is_none() {
                continue;
            }

            let is_slow = link.is_slow();
            // Forget a response that is too old, so that the next one counts as the peer's return.
            link.answered_at.take_if(|at| !is_slow && now.saturating_sub(*at) >= timeout_ns);
            // A link does not become slow while releases are still to be delivered.
            let owes_nothing = link.releases.is_empty() && link.repeated.is_empty();
            link.shares_nothing |= owes_nothing && partners.is_some_and(|all| !all.contains(peer));
            link.is_heartbeat_due = true;
            self.has_messages = true;
        }

        if partners.is_some() {
            self.slow_at = now + SLOW_INTERVAL_NS;
        }
    }

    /// Records that this core shares a group with the peer, which ends a slow link immediately (rule 5).
    pub(super) fn on_partner(&mut self, now: Nanos, peer: CoreAddr) {
        if_planted!(Bug::SharedLinkStaysSlow => return);
        if let Some(link) = self.links.get_mut(&peer).filter(|link| link.shares_nothing) {
            // Resetting `heard_at` lets this heartbeat ask for support, although the slow link may have been silent
            // for up to a second.
            link.shares_nothing = false;
            link.heard_at = now;
            link.is_heartbeat_due = true;
            self.has_messages = true;
        }
    }

    pub(super) fn is_slow(&self, peer: CoreAddr) -> bool {
        self.links.get(&peer).is_some_and(PeerLink::is_slow)
    }

    pub(super) fn are_all_slow(&self) -> bool {
        self.links.values().all(|link| link.is_slow() || !link.is_connected)
    }

    /// Returns the shortest recent round trip to a peer, or 0 if none is known.
    pub(crate) fn round_trip_ns(&self, peer: CoreAddr) -> Nanos {
        let Some(link) = self.links.get(&peer) else { return 0 };
        [link.round_trip_ns, link.usual_round_trip_ns].into_iter().flatten().min().unwrap_or(0)
    }

    /// Sets the pause that heartbeats announce. If it has grown, heartbeats are sent immediately.
    pub(super) fn announce_pause(&mut self, pause_ns: Nanos) {
        let pause_ns = pause_ns.min(PAUSE_NS_MAX) as u32;
        if std::mem::replace(&mut self.pause_ns, pause_ns) < pause_ns {
            for link in self.links.values_mut().filter(|link| link.is_connected) {
                link.is_heartbeat_due = true;
                self.has_messages = true;
            }
        }
    }

    /// Whether `peer` is within a pause that it has announced.
    pub(super) fn has_paused(&self, peer: CoreAddr, now: Nanos) -> bool {
        self.links.get(&peer).is_some_and(|link| link.has_paused(now))
    }

    /// Handles a heartbeat, and prepares a response that promises at most `allowed_ns`, the length that is durable.
    /// Returns whether the support has begun or resumed.
    pub(super) fn on_heartbeat(
        &mut self,
        now: Nanos,
        (peer, boot): (CoreAddr, Boot),
        heartbeat: &Heartbeat,
        allowed_ns: Nanos,
        config: &Config,
    ) -> bool {
        let Some(link) = self.links.get_mut(&peer).filter(|link| link.is_connected) else { return false };

        // If the peer ends a slow link, send our own heartbeat immediately too (rule 5).
        link.is_heartbeat_due |= link.is_slow() && !heartbeat.shares_nothing;
        link.peer_shares_nothing = heartbeat.shares_nothing;

        // A restarted peer gets a new `GrantedSupport` (rule 2). The old one is no longer renewed, so the followers
        // of its former leaders will hold elections.
        let mut has_restarted = link.outgoing.as_ref().is_some_and(|outgoing| outgoing.boot != boot);
        if_planted!(Bug::LeaderRestartIgnored if has_restarted => has_restarted = false);
        if has_restarted
            && let Some(former) = link.outgoing.take()
            && former.given.is_running()
        {
            self.former.push(former);
        }
        let outgoing = link.outgoing.get_or_insert_with(|| OutgoingSupport {
            boot,
            given: Arc::default(),
            until: 0,
            paused_until: 0,
        });

        // The support runs for a full timeout even if less is promised below, because it also replaces the
        // followers' election timers.
        let resumes = heartbeat.asks && !outgoing.given.is_running();
        if heartbeat.asks {
            outgoing.until = outgoing.until.max(now.saturating_add(config.election_timeout_min_ns));
            outgoing.given.set_running(true);
        }

        // An announced pause delays the lapse, but is not part of the promise, so it does not lengthen any lease.
        let pause_ns = Nanos::from(heartbeat.pause_ns).min(PAUSE_NS_MAX);
        let has_paused = heartbeat.asks && pause_ns > 0;
        outgoing.paused_until = if has_paused { outgoing.until.saturating_add(pause_ns) } else { 0 };

        // Rule 4. The epoch tells the peer whether a tied replica has voted since the last response.
        let promises = heartbeat.asks && config.leases;
        let promise_ns = if promises { allowed_ns.min(config.election_timeout_min_ns) } else { 0 };
        debug_assert!(
            promise_ns == 0 || now.saturating_add(promise_ns) <= outgoing.until,
            "a promise of {promise_ns} ns at {now} outlasts the support, which ends at {}",
            outgoing.until
        );
        let sent_at = heartbeat.sent_at;
        let epoch = outgoing.given.epoch();
        link.answer = Some(HeartbeatResponse { to: boot, sent_at, epoch, promise_ns });
        link.heard_at = now;
        self.has_messages = true;
        resumes
    }

    /// Handles the response to a heartbeat. Returns whether the peer is back after a silence or has a new epoch, in
    /// which case a pass is needed.
    pub(super) fn on_answer(
        &mut self,
        now: Nanos,
        (peer, boot): (CoreAddr, Boot),
        answer: HeartbeatResponse,
        config: &Config,
    ) -> bool {
        // A response to an earlier boot of this node echoes a time from another clock, so it must be ignored.
        let is_ours = |link: &&mut PeerLink| link.is_connected && answer.to == self.boot;
        let Some(link) = self.links.get_mut(&peer).filter(is_ours) else { return false };

        let is_back = link.answered_at.replace(now).is_none();
        link.heard_at = now;
        link.round_trip_ns =
            Some(now.saturating_sub(answer.sent_at).min(link.round_trip_ns.unwrap_or(Nanos::MAX)));

        // Every heartbeat since `repeated_since` has carried these releases, so the peer has received them (rule 3).
        if answer.sent_at >= link.repeated_since {
            link.repeated = Vec::new();
            link.repeated_since = Nanos::MAX;
        }

        // Rule 1. Leaders keep the old `Support` until they confirm their followers again. It is marked as over and
        // never extended, so leases that rest on it simply expire.
        let epoch = SupportEpoch { boot, counter: answer.epoch };
        let is_new = link.incoming.as_ref().is_none_or(|known| {
            if_planted!(Bug::SupportReused => return known.epoch.boot != boot);
            if_planted!(Bug::EpochOfFormerBoot => return known.epoch.counter != answer.epoch);
            known.epoch != epoch
        });
        if is_new {
            let before =
                link.incoming.replace(IncomingSupport { epoch, support: Arc::new(Support::new(now)) });
            if let Some(before) = before.as_ref() {
                before.support.end();
            }
            self.epochs += 1;
        }

        if let Some(incoming) = &link.incoming {
            incoming.support.extend(now, answer.sent_at, answer.promise_ns, config);
        }
        if is_new {
            self.end_former_boots(peer, boot);
        }
        is_back || is_new
    }

    /// Ends the support from all cores of the peer's earlier boots. The node may have restarted with fewer cores,
    /// and those that are gone would never report a new epoch.
    fn end_former_boots(&mut self, peer: CoreAddr, boot: Boot) {
        for (_, link) in self.links.iter_mut().filter(|(other, _)| other.node == peer.node) {
            if let Some(former) = link.incoming.take_if(|known| known.epoch.boot.epoch != boot.epoch) {
                former.support.end();
            }
        }
    }

    /// Returns when the next support that this core gives will lapse. O(peers).
    pub(super) fn lapse_at(&self, deaf_until: Nanos, config: &Config) -> Nanos {
        let outgoing = self.links.values().filter_map(|link| link.outgoing.as_ref()).chain(&self.former);
        outgoing.map(|outgoing| outgoing.lapses_at(deaf_until, config)).min().unwrap_or(Nanos::MAX)
    }

    /// Ends the supports that have expired, and returns them.
    pub(super) fn lapse(
        &mut self,
        now: Nanos,
        deaf_until: Nanos,
        config: &Config,
    ) -> Vec<Arc<GrantedSupport>> {
        let outgoing = self.links.values().filter_map(|link| link.outgoing.as_ref()).chain(&self.former);
        let mut lapsed = Vec::new();
        for outgoing in outgoing.filter(|outgoing| outgoing.lapses_at(deaf_until, config) <= now) {
            // The peer's leases rest on the promise, so a replica that voted before its end could cause a stale read.
            debug_assert!(
                outgoing.until <= now,
                "a support lapses at {now}, but was promised until {}",
                outgoing.until
            );
            outgoing.given.set_running(false);
            lapsed.push(Arc::clone(&outgoing.given));
        }
        self.former.retain(|former| former.given.is_running());

        // A lapse on a slow link is expected, so it is not counted in the metric.
        let on_slow_links =
            self.links.values().filter(|link| link.is_slow()).filter_map(|link| link.outgoing.as_ref());
        let has_lapsed =
            |outgoing: &&OutgoingSupport| lapsed.iter().any(|given| Arc::ptr_eq(given, &outgoing.given));
        let expected = on_slow_links.filter(has_lapsed).count();
        self.lapses += (lapsed.len() - expected) as u64;
        lapsed
    }

    /// Returns the support that this core gives to `peer`, if that is connected and has sent a heartbeat.
    pub(crate) fn given(&self, peer: CoreAddr) -> Option<&Arc<GrantedSupport>> {
        Some(&self.links.get(&peer).filter(|link| link.is_connected)?.outgoing.as_ref()?.given)
    }

    /// Returns the support that this core gets from `peer`, if that has responded to a heartbeat.
    pub(crate) fn support(&self, peer: CoreAddr) -> Option<&Arc<Support>> {
        Some(&self.links.get(&peer)?.incoming.as_ref()?.support)
    }

    /// Whether `peer` is responding to heartbeats. [`Supports::on_answer`] reports when it starts to.
    pub(super) fn answers(&self, peer: CoreAddr) -> bool {
        self.links.get(&peer).is_some_and(|link| link.answered_at.is_some())
    }

    /// Queues a release for the next heartbeats to `peer`. Readers must already have lost the lease that it ends.
    pub(super) fn release(&mut self, peer: CoreAddr, release: Release) {
        if let Some(link) = self.links.get_mut(&peer) {
            let known = link.releases.entry((release.shard, release.to)).or_insert(release);
            // Only the release of the newest term is kept, because it also ends the ties of older terms.
            if release.term >= known.term {
                *known = release;
            }
        }
    }

    /// Like [`Supports::release`], on behalf of a replica that does not exist here. The release is dropped if a
    /// full heartbeat's worth is already queued, because a peer could name any number of such replicas. A follower
    /// that really is tied will call again.
    pub(super) fn maybe_release(&mut self, peer: CoreAddr, release: Release) {
        if self.links.get(&peer).is_some_and(|link| link.releases.len() < RELEASES_MAX) {
            self.release(peer, release);
        }
    }

    /// Passes all pending heartbeats and responses to `send`. If `may_ask` is false, the heartbeats do not ask for
    /// support, so peers let their support for this core lapse.
    pub(super) fn take_messages(
        &mut self,
        now: Nanos,
        may_ask: bool,
        health: CoreHealth,
        config: &Config,
        mut send: impl FnMut(CoreAddr, SupportMessage),
    ) {
        if !std::mem::take(&mut self.has_messages) {
            return;
        }

        for (&peer, link) in self.links.iter_mut().filter(|(_, link)| link.is_connected) {
            // Rule 2. If this core can send but not receive, it must stop asking, so that its followers can elect
            // other leaders.
            let is_heard =
                now.saturating_sub(link.heard_at) < config.election_timeout_max_ns || link.has_paused(now);
            let mut asks = may_ask && !link.is_slow() && is_heard;
            if_planted!(Bug::AsksWhenDeaf if may_ask && !link.is_slow() && !is_heard => asks = true);

            let heartbeat = std::mem::take(&mut link.is_heartbeat_due)
                .then(|| link.heartbeat(now, asks, health, self.pause_ns));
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

    /// Returns the numbers of lapses and of epochs so far.
    pub(super) fn counts(&self) -> (u64, u64) {
        (self.lapses, self.epochs)
    }
}

impl PeerLink {
    fn is_slow(&self) -> bool {
        self.shares_nothing && self.peer_shares_nothing
    }

    fn has_paused(&self, now: Nanos) -> bool {
        self.outgoing.as_ref().is_some_and(|outgoing| now < outgoing.paused_until)
    }

    fn heartbeat(&mut self, now: Nanos, asks: bool, health: CoreHealth, pause_ns: u32) -> Heartbeat {
        // Start on the next batch of releases only after the previous batch was acknowledged (rule 3).
        let mut is_acknowledged = self.repeated.is_empty();
        if_planted!(Bug::ReleaseOnce if !is_acknowledged => is_acknowledged = true);
        if is_acknowledged {
            let next = std::iter::from_fn(|| self.releases.pop_first()).take(RELEASES_MAX);
            self.repeated = next.map(|(_, release)| release).collect();
            self.repeated_since = now;
        }
        Heartbeat {
            sent_at: now,
            asks,
            shares_nothing: self.shares_nothing,
            health,
            pause_ns,
            releases: self.repeated.clone(),
        }
    }
}
