//! Lease reads and stale reads on the caller's thread, from the views that the cores publish.
//!
//! A core publishes one [`Open`] per shard. It contains a view of the replica's state, the range that the view
//! covers, a time at which the view was known to be current, and a shared *grant* that says until when the leader's
//! lease holds.
//!
//! A linearizable read takes three steps, whose order matters:
//!
//! 1. It loads the `Open`.
//! 2. It reads the clock.
//! 3. It reads the end of the grant.
//!
//! If the time is before that end, no other node was leader when the view was loaded, so the view contains every
//! acknowledged write (`raft/src/lease.rs`). If the clock were read first, the thread could be descheduled past the
//! end of the lease, and then read a view that a new leader has made stale.
//!
//! A grant belongs to one term and one range epoch. It is extended while both last, and ends permanently as soon as
//! either does, so a view from an older term can never be read under the lease of a newer one. A grant also refers
//! to the *supports* (store liveness) of the leader's confirmed voters (`raft/src/support.rs`), which all shards
//! share. While enough of them are valid, the lease continues without the core publishing anything.
//!
//! A stale read also reads the clock after loading the view, and compares it with the time at which the view was
//! current. That time advances only until a newer view is published (`raft/src/freshness.rs` says where it comes
//! from). Every replica can publish such views, even without a lease.
//!
//! Invariant: a core publishes before anything from its turn leaves. That is before writers get their responses,
//! and before any node can act on a vote, a `TimeoutNow` or a new descriptor that ends the grant.
//!
//! A view forces later writes to copy the data that it shares, so views are published only on demand. When several
//! consecutive views of a shard were not read, the next write withdraws the last one. A reader that finds no view sends
//! its request to the core, and sets a flag that asks for one.

use crate::metrics::ViewReads;
use crate::op::{Op, Response};
use crate::routing::port::DatedRow;
use crate::routing::routing_table::RoutingTable;
use crate::views::checks::Checks;
use crate::views::compactions::Compactions;
use crate::views::held_views::HeldViews;
use arc_swap::{ArcSwapOption, Guard};
use floe_raft::{Index, Nanos, Support, Term};
use floe_shard::descriptor::Descriptor;
use floe_shard::request::{Consistency, Query, Rejection, Versioned};
use floe_shard::transaction::ViewNote;
use floe_shard::{MultiRaft, NodeId, Readable, ShardId, StateView, View};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Shard ids are allocated sequentially. Shards from 2^24 on have no cell, and are always read through their cores.
const BUCKETS: usize = 24;

/// Permission to read one shard linearizably, within one term and one range epoch.
struct Grant {
    /// The lease's term, or 0 if there is no lease and never will be under this grant.
    term: Term,
    range_epoch: u64,
    /// The lease holds until this time on the local clock, regardless of the supports. It is 0 permanently once the
    /// grant has ended.
    until: AtomicU64,
    /// The lease also holds while `needed` of these supports are valid.
    supports: Box<[Arc<Support>]>,
    needed: usize,
}

/// What a core could publish for a shard right now.
struct Publishable<'a> {
    multi: &'a MultiRaft,
    shard: ShardId,
    readable: Readable,
    /// The term of the lease, even if its supports have expired, or 0 if there is none.
    term: Term,
}

impl<'a> Publishable<'a> {
    fn of(multi: &'a MultiRaft, shard: ShardId) -> Option<Self> {
        let readable = multi.replicas().readable(shard)?;
        let term = readable
            .lease
            .map(|lease| lease.term)
            .or_else(|| Some(multi.replicas().lease_supports(shard)?.term));
        Some(Self { multi, shard, readable, term: term.unwrap_or(0) })
    }

    /// The value for `Grant::until`. A lease that relies only on supports gets 1, which is in the past but does not
    /// mean that the grant has ended.
    fn until(&self) -> Nanos {
        self.readable.lease.map_or(Nanos::from(self.term > 0), |lease| lease.until)
    }

    /// The number of supports that the lease needs, and the supports to choose from.
    fn supports(&self) -> (usize, impl Iterator<Item = &'a Arc<Support>> + use<'a>) {
        let lease = self.multi.replicas().lease_supports(self.shard);
        let needed = lease.as_ref().map_or(usize::MAX, |lease| lease.needed);
        (needed, lease.into_iter().flat_map(|lease| lease.supports))
    }
}

impl Grant {
    fn new(current: &Publishable<'_>) -> Arc<Self> {
        let (needed, supports) = current.supports();
        let until = AtomicU64::new(current.until());
        let supports = supports.cloned().collect();
        Arc::new(Self {
            term: current.term,
            range_epoch: current.readable.range_epoch,
            until,
            supports,
            needed,
        })
    }

    /// Whether this grant is for the current term, range epoch and supports, so that it can be extended.
    fn can_extend_to(&self, current: &Publishable<'_>) -> bool {
        let (needed, supports) = current.supports();
        let same_supports =
            needed == self.needed && supports.map(Arc::as_ptr).eq(self.supports.iter().map(Arc::as_ptr));
        let same_lease = self.term == current.term && same_supports;
        same_lease && self.range_epoch == current.readable.range_epoch
    }

    fn holds(&self, now: Nanos) -> bool {
        let until = self.until.load(Ordering::SeqCst);
        if now < until {
            return true;
        }
        // Supports outlive grants, so they count only while this grant has not ended.
        let has_ended = until == 0;
        let valid = self.supports.iter().filter(|support| now < support.until());
        !has_ended && valid.take(self.needed).count() == self.needed
    }
}

/// A published view of a shard, with the conditions under which it may be read.
pub struct Open {
    grant: Arc<Grant>,
    state: StateView,
    /// The index of the last entry that the view includes.
    applied: Index,
    note: Option<ViewNote>,
    /// The latest local time at which the view is known to have been current, or 0 if that is unknown.
    fresh_at: AtomicU64,
    /// Whether the view has been read since it was published.
    used: AtomicBool,
    /// How many consecutive views before this one were never read.
    unread_before: u8,
}

/// The state that one shard's core shares with its readers.
#[derive(Default)]
struct Cell {
    open: ArcSwapOption<Open>,
    /// Whether `open` is set. It is cheaper to check, and only the core uses it.
    is_open: AtomicBool,
    /// A linearizable reader found no view with a lease.
    wanted_leased: AtomicBool,
    /// A stale reader found no view.
    wanted: AtomicBool,
}

/// The cells of a node's shards. Only a shard's own core publishes to its cell.
pub struct ReadCells {
    /// A lock-free growable array. Bucket n holds the cells of the shards from 2^n up to 2^(n+1). It is allocated
    /// for the first of them, and never moves.
    buckets: [OnceLock<Box<[Cell]>>; BUCKETS],
    /// See [`ReadCells::keep_unread_views`].
    unread_max: AtomicU8,
    /// Maps keys to shards.
    pub routing_table: RoutingTable,
    /// The views that scans in progress continue to read.
    pub views: HeldViews,
    /// The views that are being compared with those of other replicas.
    pub checks: Checks,
    pub compactions: Compactions,
    /// The reads that views have served. The callers of this type count them.
    pub served: ViewReads,
}

impl ReadCells {
    /// Creates empty cells for a cluster that was bootstrapped with these shards. See [`HeldViews::new`] for
    /// `seed`.
    pub fn new(node: NodeId, seed: u64, shards: &[Descriptor]) -> Arc<Self> {
        let cells = Self {
            buckets: Default::default(),
            unread_max: AtomicU8::new(1),
            routing_table: RoutingTable::new(shards),
            views: HeldViews::new(node, seed),
            checks: Checks::default(),
            compactions: Compactions::default(),
            served: ViewReads::default(),
        };
        for descriptor in shards {
            cells.cell_or_new(descriptor.shard);
        }
        Arc::new(cells)
    }

    /// Withdraws a shard's view only after `count` consecutive unread ones. If it were withdrawn after the first, a
    /// third of all gets would have to go through the core when gets and puts are equally frequent.
    pub fn keep_unread_views(&self, count: u8) {
        self.unread_max.store(count, Ordering::Relaxed);
    }

    /// Reads a key if that needs no waiting. `None` means that the read must be sent as a request. `clock` is
    /// called once, after the view is loaded.
    pub fn get_now(
        &self,
        (shard, range_epoch): (ShardId, u64),
        key: &[u8],
        consistency: Consistency,
        clock: impl FnOnce() -> Nanos,
    ) -> Option<Option<Versioned>> {
        let open = self.peek(shard, consistency)?;
        open.as_ref()?.view_with(range_epoch, key, consistency, clock())?.get_now(key)
    }

    /// Like [`ReadCells::get_now`], for a transaction. It also returns `None` unless the row is known to be old.
    pub fn get_dated(&self, key: &[u8], clock: impl FnOnce() -> Nanos) -> Option<DatedRow> {
        let route = self.routing_table.map().locate(key)?.route();
        let open = self.peek(route.shard, Consistency::Linearizable)?;
        let open = open.as_ref()?;
        let note = open.note()?;
        let row = open.view_with(route.range_epoch, key, Consistency::Linearizable, clock())?.get_now(key)?;
        let unchanged_since = note.unchanged_since(row.as_ref().map(|row| row.version))?;
        Some(DatedRow { row, unchanged_since })
    }

    /// Reads a page of a scan if that needs no waiting. `None` means that the read must be sent as a request.
    pub fn page_now(&self, request: &Op, clock: impl Fn() -> Nanos) -> Option<Response> {
        let Op::Read { query, .. } = request else { return None };
        let state = self.state_for(request, &clock)?;
        let page = state.view.read_now(query, &state.range)?.into_answer(query, || Some(state.clone()));
        Some(self.views.hold_rest(clock(), request.view(), page.into()))
    }

    /// Returns the view that can serve a read, or `None` if the core must be asked. The view may be read at any
    /// later time, because it was current at some moment during the call. `clock` is called once, after the view is
    /// loaded.
    pub fn state_for(&self, request: &Op, clock: impl FnOnce() -> Nanos) -> Option<StateView> {
        let Op::Read { shard, range_epoch, query, consistency, .. } = request else { return None };
        if let Some(view) = request.view() {
            return self.views.get(clock(), view);
        }
        let open = self.peek(*shard, *consistency)?;
        let open = open.as_ref()?;
        let is_foreign = matches!(query, Query::Get { key } if !open.state.range.contains(key));
        (!is_foreign && open.may_be_read(*range_epoch, *consistency, clock())).then(|| open.state.clone())
    }

    /// Reads a key on the calling thread, which may block on the disk. `None` means that the core must be asked.
    /// `clock` is called once, after the view is loaded.
    pub fn get(
        &self,
        (shard, range_epoch): (ShardId, u64),
        key: &[u8],
        consistency: Consistency,
        clock: impl FnOnce() -> Nanos,
    ) -> Option<Option<Versioned>> {
        let open = self.peek(shard, consistency)?;
        open.as_ref()?.get(range_epoch, key, consistency, clock())
    }

    /// Serves a read on the calling thread, which may block on the disk. `None` means that the core must be asked.
    /// `clock` is called once, after the view is loaded.
    pub fn read(&self, request: &Op, clock: impl FnOnce() -> Nanos) -> Option<Response> {
        let Op::Read { shard, range_epoch, query, consistency, .. } = request else { return None };
        if let Some(view) = request.view() {
            if view.node != self.views.node() {
                return None;
            }
            return match self.views.read(clock(), view, query) {
                // Leave a failed read to the core, which knows whether another replica can serve it.
                Response::Rejected(Rejection::Unavailable { .. }) => None,
                page => Some(page),
            };
        }
        let open = self.peek(*shard, *consistency)?;
        let now = clock();
        let answer = open.as_ref()?.read(*range_epoch, query, *consistency, now)?;
        Some(self.views.hold_rest(now, None, answer))
    }

    /// Loads what a shard's core has published, or returns `None` if the core must be asked. The caller must read
    /// its clock after this call, and pass the time to [`Open::get`] or [`Open::read`], as [`ReadCells::get`] and
    /// [`ReadCells::read`] do.
    pub fn load(&self, shard: ShardId, consistency: Consistency) -> Option<Arc<Open>> {
        Guard::into_inner(self.peek(shard, consistency)?)
    }

    fn cell(&self, shard: ShardId) -> Option<&Cell> {
        let bucket = shard.0.checked_ilog2()?;
        self.buckets.get(bucket as usize)?.get()?.get(shard.0 as usize - (1 << bucket))
    }

    fn cell_or_new(&self, shard: ShardId) -> Option<&Cell> {
        let bucket = shard.0.checked_ilog2()? as usize;
        self.buckets.get(bucket)?.get_or_init(|| (0..1 << bucket).map(|_| Cell::default()).collect());
        self.cell(shard)
    }

    /// Like [`ReadCells::load`], but without incrementing the reference count, on which many reader threads would
    /// contend.
    fn peek(&self, shard: ShardId, consistency: Consistency) -> Option<Guard<Option<Arc<Open>>>> {
        let cell = self.cell(shard)?;
        let open = cell.open.load();
        let is_linearizable = consistency.is_linearizable();
        if open.as_ref().is_none_or(|open| is_linearizable && open.grant.term == 0) {
            let wanted = if is_linearizable { &cell.wanted_leased } else { &cell.wanted };
            set_flag(wanted);
        }
        Some(open)
    }

    /// Publishes the state of one of this core's shards. The core calls it after a turn, before anything from that
    /// turn leaves.
    pub fn refresh(&self, shard: ShardId, multi: &MultiRaft) {
        let Some(cell) = self.cell_or_new(shard) else { return };
        let is_requested = cell.wanted.load(Ordering::Relaxed) || cell.wanted_leased.load(Ordering::Relaxed);
        if !cell.is_open.load(Ordering::Relaxed) && !is_requested {
            return;
        }
        match (Publishable::of(multi, shard), cell.open.load_full()) {
            (None, open) => cell.close(open),
            (Some(current), Some(open)) => {
                cell.renew(&current, open, self.unread_max.load(Ordering::Relaxed))
            }
            (Some(current), None) if cell.is_wanted(&current) => {
                cell.publish(&current, Grant::new(&current), 0)
            }
            (Some(_), None) => {}
        }
    }

    /// Calls [`ReadCells::refresh`] for each shard. The cells are prefetched first, so that their cache misses overlap.
    pub(crate) fn refresh_all(&self, shards: &[ShardId], multi: &MultiRaft) {
        for cell in shards.iter().filter_map(|&shard| self.cell(shard)) {
            floe_raft::prefetch(cell);
        }
        for &shard in shards {
            self.refresh(shard, multi);
        }
    }

    /// The term of the lease under which the shard could be read at `now`, if any. The simulator's checkers use
    /// this.
    pub fn leased_term(&self, shard: ShardId, now: Nanos) -> Option<Term> {
        let open = self.cell(shard)?.open.load();
        open.as_ref().filter(|open| open.grant.holds(now)).map(|open| open.grant.term)
    }

    /// Withdraws the views of these shards, because their core has stopped.
    pub fn close(&self, shards: impl Iterator<Item = ShardId>) {
        for cell in shards.filter_map(|shard| self.cell(shard)) {
            cell.close(cell.open.load_full());
        }
    }
}

impl Cell {
    /// Updates a published view, or withdraws it if it is outdated and nobody reads it.
    fn renew(&self, current: &Publishable<'_>, open: Arc<Open>, unread_max: u8) {
        let keeps_grant = open.grant.can_extend_to(current);
        // Update or end the grant first, because readers may still hold the old `Open`.
        open.grant.until.store(if keeps_grant { current.until() } else { 0 }, Ordering::SeqCst);
        let is_same = keeps_grant && open.applied == current.readable.applied;
        let has_newer_note =
            || current.multi.view_note(current.shard).is_some_and(|note| note.supersedes(open.note));
        if is_same && !open.state.view.is_outdated() && !has_newer_note() {
            return open.fresh_at.store(current.readable.fresh_at, Ordering::Relaxed);
        }

        let is_in_use = is_same || open.used.load(Ordering::Relaxed) || self.is_wanted(current);
        let unread = if is_in_use { 0 } else { open.unread_before + 1 };
        if unread < unread_max {
            let grant = if keeps_grant { open.grant.clone() } else { Grant::new(current) };
            self.publish(current, grant, unread);
        } else {
            self.close(Some(open));
        }
    }

    /// Whether a reader has asked for a view that could be published now. Clears the flags that it can satisfy.
    fn is_wanted(&self, current: &Publishable<'_>) -> bool {
        let leased = current.term > 0 && self.wanted_leased.swap(false, Ordering::Relaxed);
        self.wanted.swap(false, Ordering::Relaxed) || leased
    }

    fn publish(&self, current: &Publishable<'_>, grant: Arc<Grant>, unread_before: u8) {
        let Some(state) = current.multi.replicas().view(current.shard) else { return };
        debug_assert_eq!(
            grant.range_epoch, current.readable.range_epoch,
            "a grant must not outlive its range epoch in shard {}",
            current.shard
        );
        let applied = current.readable.applied;
        let fresh_at = AtomicU64::new(current.readable.fresh_at);
        self.is_open.store(true, Ordering::Relaxed);
        self.open.store(Some(Arc::new(Open {
            grant,
            state,
            applied,
            note: current.multi.view_note(current.shard),
            fresh_at,
            used: AtomicBool::new(false),
            unread_before,
        })));
    }

    fn close(&self, open: Option<Arc<Open>>) {
        if let Some(open) = open {
            open.grant.until.store(0, Ordering::SeqCst);
            self.open.store(None);
            self.is_open.store(false, Ordering::Relaxed);
        }
    }
}

impl fmt::Debug for Open {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Grant { term, range_epoch, until, .. } = &*self.grant;
        let Self { applied, fresh_at, .. } = self;
        write!(
            f,
            "state at {applied} as of {fresh_at:?}, of term {term}, epoch {range_epoch}, until {until:?}"
        )
    }
}

/// Sets a flag. Most readers find it already set and skip the write, so its cache line stays shared.
fn set_flag(flag: &AtomicBool) {
    if !flag.load(Ordering::Relaxed) {
        flag.store(true, Ordering::Relaxed);
    }
}

impl Open {
    /// See [`View::prefetch`]. It needs no lease, because it returns nothing.
    #[inline]
    pub fn prefetch(&self, key: &[u8], depth: u8) {
        self.state.view.prefetch(key, depth);
    }

    /// Tells a transaction how old the view's rows are. There is a note only if transactions have read the shard.
    #[inline]
    pub fn note(&self) -> Option<&ViewNote> {
        self.note.as_ref()
    }

    /// Whether the view may be read with this consistency. `now` must have been read after the view was loaded.
    fn may_be_read(&self, range_epoch: u64, consistency: Consistency, now: Nanos) -> bool {
        if range_epoch != self.grant.range_epoch {
            return false;
        }
        let is_readable = self.grant.holds(now) || consistency.allows(self.age_ns(now));
        if is_readable {
            set_flag(&self.used);
        }
        is_readable
    }

    /// An upper bound on the staleness of the view, or `None` if it is unknown.
    fn age_ns(&self, now: Nanos) -> Option<Nanos> {
        let fresh_at = self.fresh_at.load(Ordering::Relaxed);
        (fresh_at > 0).then(|| now.saturating_sub(fresh_at))
    }

    /// Reads a key. `now` must have been read after this was loaded. `None` means that the core must be asked.
    pub fn get(
        &self,
        range_epoch: u64,
        key: &[u8],
        consistency: Consistency,
        now: Nanos,
    ) -> Option<Option<Versioned>> {
        // A failed read, for example of a locked key, is left to the core, which waits or reports the reason.
        self.view_with(range_epoch, key, consistency, now)?.get(key).ok()
    }

    /// Returns the view if its range contains the key and it may be read at `now`.
    pub fn view_with(
        &self,
        range_epoch: u64,
        key: &[u8],
        consistency: Consistency,
        now: Nanos,
    ) -> Option<&dyn View> {
        let is_readable = self.state.range.contains(key) && self.may_be_read(range_epoch, consistency, now);
        is_readable.then_some(&*self.state.view)
    }

    /// Serves a query. `now` must have been read after this was loaded. `None` means that the core must be asked.
    pub fn read(
        &self,
        range_epoch: u64,
        query: &Query,
        consistency: Consistency,
        now: Nanos,
    ) -> Option<Response> {
        if let Query::Get { key } = query {
            return self.get(range_epoch, key, consistency, now).map(Response::Value);
        }
        if !self.may_be_read(range_epoch, consistency, now) {
            return None;
        }
        self.state.read(query).ok().map(Response::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    use floe_shard::{CoreAddr, MemoryStore, RequestId, ShardConfig, encode_put, pre_split};
    use std::ops::Range;

    const SHARD: ShardId = ShardId(1);

    /// Creates a core with the only replica of a shard, and runs it until that replica is the leader.
    fn sole_leader(descriptors: &[Descriptor]) -> MultiRaft {
        let me = CoreAddr { node: NodeId(1), core: 0 };
        let mut multi = MultiRaft::new(me, ShardConfig::default(), 1, 7);
        multi.replicas_mut().allow_promises(1);
        multi.bootstrap(1, descriptors[0].clone(), Box::new(MemoryStore::new()));
        run(&mut multi, 1..20);
        multi
    }

    fn run(multi: &mut MultiRaft, times: Range<Nanos>) {
        for now in times {
            let mut output = floe_shard::testing::Turns::default();
            multi.tick(now);
            output.run(multi, now);
            multi.persisted(&output.persists);
        }
    }

    /// Returns a sole voter that is the leader, and the cells in which its view is published. The view can also serve
    /// linearizable reads.
    fn published_leader() -> (MultiRaft, Arc<ReadCells>) {
        let descriptors = pre_split(&[NodeId(1)], 1, 1);
        let multi = sole_leader(&descriptors);
        let cells = ReadCells::new(NodeId(1), 1, &descriptors);
        assert!(cells.load(SHARD, Consistency::Linearizable).is_none());
        cells.refresh(SHARD, &multi);
        assert_eq!(get(&cells, || 20), Some(None));
        (multi, cells)
    }

    fn get(cells: &ReadCells, clock: impl FnOnce() -> Nanos) -> Option<Option<Versioned>> {
        cells.get((SHARD, 1), b"a", Consistency::Linearizable, clock)
    }

    fn request() -> Op {
        let query = Query::Get { key: Bytes::from_static(b"a") };
        Op::Read { shard: SHARD, range_epoch: 1, query, consistency: Consistency::Linearizable }
    }

    fn read(cells: &ReadCells, clock: impl FnOnce() -> Nanos) -> Option<Response> {
        cells.read(&request(), clock)
    }

    /// Commits a write and publishes the new view. Tests call this from a reader's clock callback, to interleave it
    /// with the read. Returns the time afterwards.
    fn put(multi: &mut MultiRaft, cells: &ReadCells, at: Nanos) -> Nanos {
        let command = encode_put(1, b"a", b"1").expect("the put is valid");
        let id = RequestId(at);
        multi.submit_write(at, id, SHARD, command).expect("the replica is the leader");
        run(multi, at..at + 10);
        cells.refresh(SHARD, multi);
        at + 10
    }

    #[test]
    fn view_is_withdrawn_only_after_consecutive_unread_ones() {
        let (mut multi, cells) = published_leader();
        cells.keep_unread_views(3);
        let mut now = 30;
        for (puts, is_published) in [(3, true), (3, true), (4, false)] {
            for _ in 0..puts {
                now = put(&mut multi, &cells, now);
            }
            assert_eq!(get(&cells, || now).is_some(), is_published, "after {puts} puts");
        }
    }

    #[test]
    fn every_shard_gets_a_cell_regardless_of_order() {
        let mut descriptors = pre_split(&[NodeId(1)], 9, 1);
        descriptors.reverse();
        let cells = ReadCells::new(NodeId(1), 1, &descriptors);
        assert!(descriptors.iter().all(|descriptor| cells.cell(descriptor.shard).is_some()));
        assert!(cells.cell(ShardId(0)).is_none() && cells.cell(ShardId(16)).is_none());
    }

    #[test]
    fn reader_loads_the_view_before_reading_the_clock() {
        let (mut multi, cells) = published_leader();
        assert_eq!(get(&cells, || put(&mut multi, &cells, 30)), Some(None), "the view before the write");
        let Some(Some(first)) = get(&cells, || 40) else { panic!("the written row is missing") };
        let before = read(&cells, || put(&mut multi, &cells, 50));
        assert_eq!(before, Some(Response::Value(Some(first.clone()))), "the view before the second write");
        let Some(Some(second)) = get(&cells, || 60) else { panic!("the written row is missing") };
        assert!(second.version > first.version, "{second:?} after {first:?}");
        let before =
            cells.get_now((SHARD, 1), b"a", Consistency::Linearizable, || put(&mut multi, &cells, 70));
        assert_eq!(before, Some(Some(second)), "the view before the third write");
        let third = get(&cells, || 80);
        let before =
            cells.state_for(&request(), || put(&mut multi, &cells, 90)).expect("the leader has a lease");
        assert_eq!(before.view.get(b"a").ok(), third, "the view before the fourth write");
    }

    #[test]
    fn read_is_not_served_if_the_lease_ends_while_it_reads_the_clock() {
        for has_ended in [false, true] {
            let (_multi, cells) = published_leader();
            let until = |ns| {
                let open = cells.load(SHARD, Consistency::Linearizable).expect("the view was published");
                open.grant.until.store(ns, Ordering::SeqCst);
            };
            until(100);
            assert_eq!(get(&cells, || 99), Some(None));
            let late = || {
                if has_ended {
                    until(0);
                    return 99;
                }
                100
            };
            assert_eq!(get(&cells, late), None, "ended early: {has_ended}");
            assert_eq!(read(&cells, late), None, "ended early: {has_ended}");
            assert_eq!(cells.state_for(&request(), late), None, "ended early: {has_ended}");
        }
    }
}
