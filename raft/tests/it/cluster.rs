//! A Raft group with simulated disks and a simulated network, which the test drives step by step.
//!
//! It continuously checks the safety properties of the Raft paper's Figure 3: each term has at most one leader, a
//! leader holds every entry that was committed earlier, and all replicas apply the same entry at each index.
mod describe;

use bytes::Bytes;
pub use describe::{describe, describe_entry, describe_membership, describe_role};
use floe_raft::{
    Body, Config, Entry, EntryKind, HardState, Index, LeaderStamp, Mark, Membership, Message, Nanos, Raft,
    Ready, ReplicaId, Restored, SnapshotInstall, Term, WriteId,
};
use std::collections::{BTreeMap, VecDeque};

pub fn replica(number: usize) -> ReplicaId {
    ReplicaId::new(number as u64).expect("numbers start at 1")
}

/// The state that survives a crash.
#[derive(Clone, Debug)]
pub struct Disk {
    pub hard_state: HardState,
    pub base: Mark,
    pub membership: Membership,
    pub entries: Vec<Entry>,
}

/// A disk write that Raft has requested, but that is not durable yet.
pub struct PendingWrite {
    id: Option<WriteId>,
    hard_state: Option<HardState>,
    entries: Vec<Entry>,
    snapshot: Option<SnapshotInstall>,
    /// The messages to send once this write is durable.
    after_persist: Vec<Message>,
}

/// One replica, with its disk and its pending work.
pub struct Node {
    pub id: ReplicaId,
    /// `None` while crashed.
    pub raft: Option<Raft>,
    pub disk: Disk,
    pub pending: VecDeque<PendingWrite>,
    /// Committed entries that Raft has handed out, but that are not applied yet.
    pub to_apply: VecDeque<Entry>,
    pub reads: Vec<(u64, Index)>,
    pub reads_dropped: Vec<u64>,
    pub snapshots_needed: Vec<ReplicaId>,
    incarnation: u64,
}

impl Node {
    pub fn raft(&self) -> &Raft {
        self.raft.as_ref().expect("the node runs")
    }
}

/// The replicas, the network between them, and the history that the safety checks need.
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub net: VecDeque<Message>,
    pub now: Nanos,
    pub config: Config,
    pub seed: u64,
    /// Which side of a partition each node is on.
    pub side: Vec<usize>,
    pub auto_persist: bool,
    pub auto_apply: bool,
    /// The longest lease promise that voters may give, treated as durable from the start. 0 disables promises.
    pub promise_ns: Nanos,
    /// How much faster than real time each node's clock runs, in parts per million.
    pub drift_ppm: Vec<i64>,
    /// The highest index that a client may have observed, either because a leader applied it or because a replica
    /// served a read at that read index.
    pub observed_index: Index,
    /// A readable trace of all events.
    pub trace: Vec<String>,
    /// Whether the trace includes messages.
    pub trace_messages: bool,
    /// All entries that are known to be committed, each with the term in which its commit was first observed.
    pub committed: BTreeMap<Index, (Entry, Term)>,
    /// Each increase of the last index in `committed`, as the time and the new index.
    pub commit_times: Vec<(Nanos, Index)>,
    pub leaders: BTreeMap<Term, ReplicaId>,
    ready: Ready,
}

impl Cluster {
    pub fn new(voters: usize, learners: usize, config: Config, seed: u64) -> Self {
        Self::with_spares(voters, learners, 0, config, seed)
    }

    /// Also starts `spares` replicas that are not members yet, and can be added later.
    pub fn with_spares(voters: usize, learners: usize, spares: usize, config: Config, seed: u64) -> Self {
        let count = voters + learners + spares;
        let membership = Membership {
            learners: (voters + 1..=voters + learners).map(replica).collect(),
            ..Membership::of_voters((1..=voters).map(replica))
        };
        let disk =
            Disk { hard_state: HardState::default(), base: Mark::ZERO, membership, entries: Vec::new() };
        let mut cluster = Self {
            nodes: Vec::new(),
            net: VecDeque::new(),
            now: 0,
            config,
            seed,
            side: vec![0; count],
            auto_persist: true,
            auto_apply: true,
            promise_ns: 0,
            drift_ppm: vec![0; count],
            observed_index: 0,
            trace: Vec::new(),
            trace_messages: true,
            committed: BTreeMap::new(),
            commit_times: Vec::new(),
            leaders: BTreeMap::new(),
            ready: Ready::default(),
        };
        for number in 1..=count {
            cluster.nodes.push(Node {
                id: replica(number),
                raft: None,
                disk: disk.clone(),
                pending: VecDeque::new(),
                to_apply: VecDeque::new(),
                reads: Vec::new(),
                reads_dropped: Vec::new(),
                snapshots_needed: Vec::new(),
                incarnation: 0,
            });
            cluster.restart(number);
        }
        cluster
    }

    pub fn node(&self, number: usize) -> &Node {
        &self.nodes[number - 1]
    }

    pub fn log_line(&mut self, line: String) {
        self.trace.push(line);
    }

    // --- crashes

    /// Discards everything that is not durable, including the messages that were waiting for a write.
    pub fn crash(&mut self, number: usize) {
        let node = &mut self.nodes[number - 1];
        node.raft = None;
        node.pending.clear();
        node.to_apply.clear();
        node.snapshots_needed.clear();
    }

    /// Restarts a replica from its disk. Its state machine is reset to the last snapshot.
    pub fn restart(&mut self, number: usize) {
        let node = &mut self.nodes[number - 1];
        assert!(node.raft.is_none(), "{} is already running", node.id);
        node.incarnation += 1;
        let disk = node.disk.clone();
        let restored = Restored {
            hard_state: disk.hard_state,
            snapshot: disk.base,
            membership: disk.membership,
            entries: disk.entries,
            applied: disk.base.index,
        };
        let seed = self.seed ^ (node.incarnation << 48);
        let is_first = node.incarnation == 1;
        let now = self.local_time(number);
        let node = &mut self.nodes[number - 1];
        let mut raft = Raft::new(node.id, self.config.clone(), restored, now, seed);
        if !is_first {
            raft.owe_promise(now, self.promise_ns);
        }
        raft.allow_promises(self.promise_ns);
        node.raft = Some(raft);
    }

    /// Allows lease promises of up to `ns`, as if they had been allowed from the start.
    pub fn allow_promises(&mut self, ns: Nanos) {
        self.promise_ns = ns;
        for raft in self.nodes.iter_mut().filter_map(|node| node.raft.as_mut()) {
            raft.allow_promises(ns);
        }
    }

    /// Returns the time on a node's own clock.
    pub fn local_time(&self, number: usize) -> Nanos {
        self.local_time_at(number, self.now)
    }

    fn local_time_at(&self, number: usize, now: Nanos) -> Nanos {
        let drift_ns = i128::from(now) * i128::from(self.drift_ppm[number - 1]) / 1_000_000;
        u64::try_from(i128::from(now) + drift_ns).expect("clocks don't run backwards")
    }

    /// Restarts a node in `term`, with one entry for each of `terms` as its log. Use it only to set up a test.
    pub fn load(&mut self, number: usize, term: Term, terms: &[Term]) {
        self.crash(number);
        let disk = &mut self.nodes[number - 1].disk;
        disk.hard_state.term = term;
        disk.entries =
            (1..).zip(terms).map(|(index, &term)| command(Mark::new(term, index), "old")).collect();
        self.restart(number);
    }

    // --- inputs

    /// Runs `action` on a replica, unless it has crashed, and then processes its `Ready`s.
    pub fn with<T>(&mut self, number: usize, action: impl FnOnce(&mut Raft, Nanos) -> T) -> Option<T> {
        let now = self.local_time(number);
        let result = self.nodes[number - 1].raft.as_mut().map(|raft| action(raft, now));
        self.process(number);
        self.check_reads_by_clock();
        result
    }

    pub fn deliver_at(&mut self, position: usize) {
        let Some(message) = self.net.remove(position) else { return };
        self.deliver(message);
    }

    pub fn deliver(&mut self, message: Message) {
        let from = message.from.get() as usize;
        let to = message.to.get() as usize;
        if self.side[from - 1] != self.side[to - 1] || self.nodes[to - 1].raft.is_none() {
            return;
        }
        let text = describe(&message);
        if self.trace_messages {
            self.log_line(text.clone());
        }
        if let Some(Err(nonsense)) = self.with(to, |raft, now| raft.step(now, message)) {
            panic!("a correct replica's message was rejected: {nonsense}: {text}");
        }
    }

    /// Ticks every replica whose deadline has passed.
    pub fn tick(&mut self) {
        for number in 1..=self.nodes.len() {
            let now = self.local_time(number);
            if self.nodes[number - 1].raft.as_ref().is_some_and(|raft| raft.deadline() <= now) {
                self.with(number, |raft, now| raft.tick(now));
            }
        }
    }

    pub fn beat(&mut self) {
        for number in 1..=self.nodes.len() {
            self.with(number, |raft, now| raft.beat(now));
        }
    }

    /// Makes the oldest write of a node durable.
    pub fn persist_one(&mut self, number: usize) {
        let node = &mut self.nodes[number - 1];
        let Some(write) = node.pending.pop_front() else { return };
        write.save(&mut node.disk);
        let raft = node.raft.as_mut().expect("a crashed node has no writes");
        if let Some(id) = write.id {
            raft.persisted(id);
        }
        if let Some(snapshot) = write.snapshot {
            raft.snapshot_installed(snapshot.mark);
            node.to_apply.clear();
            self.log_line(format!("{} installed a snapshot at {}", replica(number), snapshot.mark));
        }
        for message in write.after_persist {
            self.send(message);
        }
        self.process(number);
        self.check_reads_by_clock();
    }

    /// Applies all entries that Raft has handed out.
    pub fn apply_all(&mut self, number: usize) {
        let node = &mut self.nodes[number - 1];
        let Some(last) = node.to_apply.back().map(|entry| entry.mark.index) else { return };
        node.to_apply.clear();
        let raft = node.raft.as_mut().expect("a crashed node applies nothing");
        raft.applied(last);
        let served = node.reads.iter().map(|(_, index)| *index).filter(|index| *index <= last).max();
        let observed = if raft.is_leader() { Some(last) } else { served };
        self.observed_index = self.observed_index.max(observed.unwrap_or(0));
        self.process(number);
    }

    /// Flushes the state machine up to index `to`, and compacts the log up to that index.
    pub fn compact(&mut self, number: usize, to: Index) {
        let node = &mut self.nodes[number - 1];
        let Some(raft) = &mut node.raft else { return };
        let disk = &mut node.disk;
        if to > disk.base.index && to <= raft.applied_index() {
            let mark = Mark::new(raft.term_at(to).expect("applied and not compacted"), to);
            disk.membership = raft.membership_at(to).clone();
            disk.entries.retain(|entry| entry.mark.index > to);
            disk.base = mark;
            raft.compact(to);
        }
        self.process(number);
    }

    /// Sends a snapshot of `from`'s applied state to `to`, as the shard layer would.
    pub fn send_snapshot(&mut self, from: usize, to: usize) {
        let raft = self.node(from).raft();
        let index = raft.applied_index();
        let mark = Mark::new(raft.term_at(index).expect("applied, so at or after the base"), index);
        let stamp = LeaderStamp::default();
        let body = Body::InstallSnapshot { mark, membership: raft.membership_at(index).clone(), stamp };
        let message = Message { from: replica(from), to: replica(to), term: raft.term(), body };
        self.nodes[from - 1].snapshots_needed.retain(|peer| *peer != replica(to));
        self.send(message);
    }

    // --- outputs

    fn send(&mut self, message: Message) {
        if self.side[message.from.get() as usize - 1] == self.side[message.to.get() as usize - 1] {
            self.net.push_back(message);
        }
    }

    /// Processes a replica's `Ready`s until it has no more work.
    pub fn process(&mut self, number: usize) {
        let mut iterations = 0;
        while self.nodes[number - 1].raft.as_ref().is_some_and(Raft::has_ready) {
            iterations += 1;
            assert!(iterations < 1000, "r{number} never runs out of work: {:?}", self.nodes[number - 1].raft);
            let mut ready = std::mem::take(&mut self.ready);
            if let Some(raft) = &mut self.nodes[number - 1].raft {
                raft.ready(&mut ready);
            }
            self.handle_ready(number, &mut ready);
            self.ready = ready;
            self.check(number);
        }
        if self.auto_persist && !self.nodes[number - 1].pending.is_empty() {
            self.persist_one(number);
        }
        if self.auto_apply && !self.nodes[number - 1].to_apply.is_empty() {
            self.apply_all(number);
        }
    }

    fn handle_ready(&mut self, number: usize, ready: &mut Ready) {
        let id = replica(number);
        if let Some(leadership) = ready.leadership {
            self.log_line(match leadership.leader {
                Some(_) if leadership.is_self => format!("{id} leads term {}", leadership.term),
                Some(leader) => format!("{id} follows {leader} in term {}", leadership.term),
                None => format!("{id} knows no leader in term {}", leadership.term),
            });
        }
        for message in ready.messages.drain(..) {
            self.send(message);
        }
        let committed = self.node(number).raft().slice(ready.committed.clone());
        let committed: Vec<_> = committed.expect("not compacted yet").cloned().collect();
        for entry in &committed {
            self.log_line(format!("{id} applies {}", describe_entry(entry)));
            self.check_committed(number, entry);
        }
        for read in &ready.reads {
            self.log_line(format!("{id} may serve read {} at {}", read.context, read.index));
        }
        for context in &ready.reads_dropped {
            self.log_line(format!("{id} drops read {context}"));
        }
        for peer in &ready.snapshots_needed {
            self.log_line(format!("{id} needs a snapshot for {peer}"));
        }
        let node = &mut self.nodes[number - 1];
        node.to_apply.extend(committed);
        node.reads.extend(ready.reads.iter().map(|read| (read.context, read.index)));
        let applied = node.raft().applied_index();
        let served = ready.reads.iter().map(|read| read.index).filter(|index| *index <= applied).max();
        self.observed_index = self.observed_index.max(served.unwrap_or(0));
        node.reads_dropped.append(&mut ready.reads_dropped);
        node.snapshots_needed.append(&mut ready.snapshots_needed);
        self.queue_write(number, ready);
    }

    fn queue_write(&mut self, number: usize, ready: &mut Ready) {
        let node = &mut self.nodes[number - 1];
        let after_persist = std::mem::take(&mut ready.messages_after_persist);
        if ready.write.is_none() && node.pending.is_empty() {
            for message in after_persist {
                self.send(message);
            }
            return;
        }
        if ready.write.is_some() || !after_persist.is_empty() {
            node.pending.push_back(PendingWrite {
                id: ready.write,
                hard_state: ready.hard_state,
                entries: std::mem::take(&mut ready.entries),
                snapshot: ready.snapshot.take(),
                after_persist,
            });
            if !self.auto_persist && self.trace_messages {
                let line = self.nodes[number - 1].pending.back().map(|write| write.describe(number));
                self.trace.extend(line.flatten());
            }
        }
    }

    // --- the paper's properties

    fn check(&mut self, number: usize) {
        let node = &self.nodes[number - 1];
        let raft = node.raft();
        check_effective_membership(raft, &node.disk);
        if raft.is_leader() {
            let term = raft.term();
            let id = raft.id();
            let elected = *self.leaders.entry(term).or_insert(id);
            assert!(elected == id, "Election Safety: {elected} and {id} lead term {term}");
            for (entry, seen_in) in self.committed.values() {
                let Mark { term: entry_term, index } = entry.mark;
                if *seen_in < term && index >= raft.first_index() {
                    let held_term = raft.term_at(index);
                    assert!(
                        held_term == Some(entry_term),
                        "Leader Completeness: {id} of {term} lacks {}",
                        entry.mark
                    );
                }
            }
        }
    }

    /// Checks the reads that rely on a replica's clock: lease reads, and reads with bounded staleness.
    fn check_reads_by_clock(&self) {
        self.check_leases();
        self.check_freshness();
    }

    /// A replica that claims to be fresh as of some time must have applied every entry that was committed anywhere
    /// before that time.
    fn check_freshness(&self) {
        for (at, node) in self.nodes.iter().enumerate() {
            let Some(raft) = &node.raft else { continue };
            let fresh_at = raft.fresh_at();
            let applied = raft.applied_index();
            let before = self
                .commit_times
                .partition_point(|(committed_at, _)| self.local_time_at(at + 1, *committed_at) < fresh_at);
            let floor = self.commit_times[..before].last().map_or(0, |(_, index)| *index);
            let id = node.id;
            assert!(
                applied >= floor,
                "{id} has applied {applied}, but claims to be fresh at {fresh_at}, when {floor} was committed"
            );
        }
    }

    /// A replica whose lease is valid on its own clock must have the latest state: no leader has been elected in a
    /// later term, and no client has observed an entry that this replica has not applied.
    pub fn check_leases(&self) {
        for (at, node) in self.nodes.iter().enumerate() {
            let Some(raft) = &node.raft else { continue };
            let Some(lease) = raft.lease().filter(|lease| self.local_time(at + 1) < lease.until) else {
                continue;
            };
            let newest = self.leaders.keys().last().copied().unwrap_or(0);
            let id = node.id;
            assert!(
                lease.term >= newest,
                "stale read: {id} holds a lease of term {}, but term {newest} has a leader",
                lease.term
            );
            let applied = raft.applied_index();
            let observed_index = self.observed_index;
            assert!(
                applied >= observed_index,
                "stale read: {id} holds a lease at {applied}, {observed_index} was seen"
            );
        }
    }

    fn check_committed(&mut self, number: usize, entry: &Entry) {
        let term = self.nodes[number - 1].raft().term();
        if self.committed.keys().last().is_none_or(|last| *last < entry.mark.index) {
            self.commit_times.push((self.now, entry.mark.index));
        }
        let (known, _) = self.committed.entry(entry.mark.index).or_insert_with(|| (entry.clone(), term));
        assert!(known == entry, "State Machine Safety: r{number} applies {entry:?}, another {known:?}");
    }

    /// Checks Log Matching: if two logs have an entry with the same term and index, they are identical up to it.
    pub fn check_log_matching(&self) {
        let live: Vec<&Raft> = self.nodes.iter().filter_map(|node| node.raft.as_ref()).collect();
        for (at, one) in live.iter().enumerate() {
            for other in &live[at + 1..] {
                let first = one.first_index().max(other.first_index());
                let last = one.last_mark().index.min(other.last_mark().index);
                let agree = (first..=last).rev().find(|&index| one.term_at(index) == other.term_at(index));
                if let Some(agree) = agree {
                    let ours = one.entries(first, agree, usize::MAX);
                    let theirs = other.entries(first, agree, usize::MAX);
                    assert!(ours == theirs, "Log Matching: {} and {} up to {agree}", one.id(), other.id());
                }
            }
        }
    }

    pub fn leader(&self) -> Option<usize> {
        let leads = |node: &&Node| node.raft.as_ref().is_some_and(Raft::is_leader);
        self.nodes
            .iter()
            .filter(leads)
            .max_by_key(|node| node.raft().term())
            .map(|node| node.id.get() as usize)
    }
}

/// Checks that the effective membership is the latest one in the log, or the stored one if the log has none (paper §6).
fn check_effective_membership(raft: &Raft, disk: &Disk) {
    let entries = raft.entries(raft.first_index(), raft.last_mark().index, usize::MAX);
    let newest = entries.iter().rfind(|entry| entry.kind == EntryKind::Membership);
    let from_log = newest.map(|entry| Membership::decode(&entry.data).expect("the entry was validated").0);
    let expected = from_log.as_ref().unwrap_or(&disk.membership);
    let effective = raft.membership();
    assert!(effective == expected, "{}: {effective:?} is in effect, instead of {expected:?}", raft.id());
}

impl PendingWrite {
    fn save(&self, disk: &mut Disk) {
        if let Some(hard_state) = self.hard_state {
            assert!(
                hard_state.term >= disk.hard_state.term,
                "the durable term fell: {:?} after {:?}",
                hard_state,
                disk.hard_state
            );
            disk.hard_state = hard_state;
        }
        if let Some(first) = self.entries.first() {
            disk.entries.retain(|entry| entry.mark.index < first.mark.index);
            // Entries may have been compacted away while the write was in flight.
            let fresh = self.entries.iter().filter(|entry| entry.mark.index > disk.base.index);
            disk.entries.extend(fresh.cloned());
        }
        if let Some(snapshot) = &self.snapshot {
            disk.base = snapshot.mark;
            disk.membership = snapshot.membership.clone();
            disk.entries.retain(|entry| snapshot.keep_suffix && entry.mark.index > snapshot.mark.index);
        }
        let starts = disk.base.index + 1;
        for (index, entry) in (starts..).zip(&disk.entries) {
            assert!(entry.mark.index == index, "the durable log has a gap: {entry:?} at {index}");
        }
    }

    fn describe(&self, number: usize) -> Option<String> {
        let id = self.id?;
        let mut line = format!("r{number} write {}:", id.0);
        if let Some(hard_state) = self.hard_state {
            let vote = hard_state.vote.map_or("nobody".into(), |vote| vote.to_string());
            line += &format!(" term {} vote {vote}", hard_state.term);
        }
        for entry in self.entries.iter() {
            line += &format!(" {}", describe_entry(entry));
        }
        if let Some(snapshot) = &self.snapshot {
            line += &format!(" snapshot {}", snapshot.mark);
        }
        Some(line)
    }
}

pub fn command(mark: Mark, data: &str) -> Entry {
    Entry { mark, kind: EntryKind::Command, version: 0, data: Bytes::copy_from_slice(data.as_bytes()) }
}
