//! Reads on callers' threads, from what the cores have published of their shards.
//!
//! The core publishes one [`Open`] per shard. It has a view of the replica's state, the range that the state covers, a
//! time at which the view was up to date, and a shared *grant* with the time at which the lease ends.
//!
//! - A linearizable reader takes the `Open`, *then* reads its clock, *then* the grant's end. If the clock is before
//!   that end, nobody else led when the view was taken, so the view has every write that was acknowledged (see
//!   `raft/src/lease.rs`). A grant is of one term and one range epoch. It is extended while both last, and ends for
//!   good as soon as either does. So a view of an older term can't be read under the lease of a newer one.
//! - A grant also names the supports of the leader's confirmed voters (`raft/src/support.rs`). While enough of them
//!   run, the lease goes on without the core publishing anything. All shards share these supports.
//! - A reader that accepts a stale state reads its clock after the load, and compares it with the time at which the
//!   view was up to date. Each view has a time of its own, which moves on only until a newer view is published
//!   (`raft/src/freshness.rs` says where it comes from). Every replica has such views, even without a lease.
//!
//! The core publishes before anything of its turn leaves: before writers are answered, and before anybody
//! can make use of a vote, a TimeoutNow or a new descriptor that ends the grant.
//!
//! A view makes later writes copy what it shares with the state. So a view is kept up to date only while somebody reads
//! it. One that wasn't used since it was published is withdrawn with the next write. A reader that finds no view asks
//! the core, and leaves a mark that a view is wanted.

mod planted;

use crate::op::{Op, Reply};
use crate::routing::routing_table::RoutingTable;
use crate::views::checks::Checks;
use crate::views::compactions::Compactions;
use crate::views::held_views::HeldViews;
use arc_swap::{ArcSwapOption, Guard};
use floe_raft::{Index, Nanos, Planted, Support, Term, if_planted, is_planted};
use floe_shard::descriptor::Descriptor;
use floe_shard::request::{Consistency, Query, Refusal, Versioned};
use floe_shard::{MultiRaft, NodeId, Readable, ShardId, StateView, View, ViewId};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Ids of shards are given in order. Those from 2^24 on are always read through their cores.
const SHELVES: usize = 24;

/// Until when one shard may be read linearizably, in one term and range epoch.
struct Grant {
    /// 0 = there is no lease, and never will be under this grant.
    term: Term,
    range_epoch: u64,
    /// The lease holds until then by this node's clock, whatever the supports say; 0 for good once the grant has ended.
    until: AtomicU64,
    /// It also holds while `needed` of these run.
    supports: Box<[Arc<Support>]>,
    needed: usize,
}

/// What a core can publish of a shard at the moment.
struct Current<'a> {
    multi: &'a MultiRaft,
    shard: ShardId,
    readable: Readable,
    /// The term of its lease, even if the supports for that have lapsed; 0 = none.
    term: Term,
}

impl<'a> Current<'a> {
    fn of(multi: &'a MultiRaft, shard: ShardId) -> Option<Self> {
        let readable = multi.readable(shard)?;
        let term = readable.lease.map(|lease| lease.term).or_else(|| Some(multi.lease_supports(shard)?.term));
        Some(Self { multi, shard, readable, term: term.unwrap_or(0) })
    }

    /// A time in the past keeps a grant alive that rests on supports alone.
    fn until(&self) -> Nanos {
        self.readable.lease.map_or(Nanos::from(self.term > 0), |lease| lease.until)
    }

    /// How many of which supports the lease needs.
    fn supports(&self) -> (usize, impl Iterator<Item = &'a Arc<Support>> + use<'a>) {
        let lease = self.multi.lease_supports(self.shard);
        (lease.as_ref().map_or(usize::MAX, |it| it.needed), lease.into_iter().flat_map(|it| it.supports))
    }
}

impl Grant {
    fn new(now: &Current<'_>) -> Arc<Self> {
        let (needed, supports) = now.supports();
        let (until, supports) = (AtomicU64::new(now.until()), supports.cloned().collect());
        Arc::new(Self { term: now.term, range_epoch: now.readable.range_epoch, until, supports, needed })
    }

    fn is_of(&self, now: &Current<'_>) -> bool {
        let (needed, supports) = now.supports();
        let same_supports =
            needed == self.needed && supports.map(Arc::as_ptr).eq(self.supports.iter().map(Arc::as_ptr));
        let same_lease = self.term == now.term && same_supports || is_planted(Planted::GrantOutlivesTerm);
        same_lease && self.range_epoch == now.readable.range_epoch
    }

    fn holds(&self, now: Nanos) -> bool {
        let until = self.until.load(Ordering::SeqCst);
        let running = self.supports.iter().filter(|support| now < support.until());
        now < until || until > 0 && running.take(self.needed).count() == self.needed
    }
}

/// A shard's state as it may be read now.
pub struct Open {
    grant: Arc<Grant>,
    state: StateView,
    /// Index of the last entry that is in the state.
    applied: Index,
    /// When the view was up to date, by this node's clock; 0 = not known.
    fresh_at: AtomicU64,
    /// Somebody has read it.
    used: AtomicBool,
}

/// Where one shard's core and its readers meet.
#[derive(Default)]
struct Cell {
    open: ArcSwapOption<Open>,
    /// Whether `open` has something. It is cheaper to look at, and only the core does.
    is_open: AtomicBool,
    /// Somebody found nothing to read linearizably.
    wanted_leased: AtomicBool,
    /// Somebody found nothing to read at all.
    wanted: AtomicBool,
}

/// The cells of a node's shards. Each is written by the shard's core alone.
pub struct ReadCells {
    /// Shelf n has the cells of the shards from 2^n on. It is made for the first of them, and never moves.
    shelves: [OnceLock<Box<[Cell]>>; SHELVES],
    /// Which shard has which keys.
    pub routing_table: RoutingTable,
    /// The states that scans under way go on in.
    pub views: HeldViews,
    /// The states that are being compared with those of other replicas.
    pub checks: Checks,
    pub compactions: Compactions,
}

impl ReadCells {
    /// Empty cells, in a cluster that was founded with these shards. `seed`: see [`HeldViews::new`].
    pub fn new(node: NodeId, seed: u64, shards: &[Descriptor]) -> Arc<Self> {
        let cells = Self {
            shelves: Default::default(),
            routing_table: RoutingTable::new(shards),
            views: HeldViews::new(node, seed),
            checks: Checks::default(),
            compactions: Compactions::default(),
        };
        for descriptor in shards {
            cells.cell_or_new(descriptor.shard);
        }
        Arc::new(cells)
    }

    /// A key's value, if it can be read without a wait; `None` = post the read. `clock` is called once, after the view
    /// was taken.
    pub fn get_now(
        &self,
        (shard, range_epoch): (ShardId, u64),
        key: &[u8],
        consistency: Consistency,
        clock: impl FnOnce() -> Nanos,
    ) -> Option<Option<Versioned>> {
        let open = self.look(shard, consistency)?;
        open.as_ref()?.view_with(range_epoch, key, consistency, clock())?.get_now(key)
    }

    /// A page of a scan, if it can be read without a wait; `None` = post the read.
    pub fn page_now(&self, request: &Op, clock: impl Fn() -> Nanos) -> Option<Reply> {
        let Op::Read { query, .. } = request else { return None };
        let state = self.state_for(request, &clock)?;
        let page = state.view.read_now(query, &state.range)?.into_answer(query, || Some(state.clone()));
        Some(self.views.hold_rest(clock(), request.view(), page.into()))
    }

    /// The state that answers a read; `None` = ask the core. It may be read at any later time, because it was right at
    /// a moment of the call. `clock` is called once, after the view was taken.
    pub fn state_for(&self, request: &Op, clock: impl FnOnce() -> Nanos) -> Option<StateView> {
        let Op::Read { shard, range_epoch, query, consistency, .. } = request else { return None };
        if let Some(view) = request.view() {
            return self.views.get(clock(), view);
        }
        let open = self.look(*shard, *consistency)?;
        let open = open.as_ref()?;
        let is_foreign = matches!(query, Query::Get { key } if !open.state.range.contains(key));
        (!is_foreign && open.may_be_read(*range_epoch, *consistency, clock())).then(|| open.state.clone())
    }

    /// A key's value, read on this thread, which may wait for the disk; `None` = ask the core. `clock` is called once,
    /// after the view was taken.
    pub fn get(
        &self,
        (shard, range_epoch): (ShardId, u64),
        key: &[u8],
        consistency: Consistency,
        clock: impl FnOnce() -> Nanos,
    ) -> Option<Option<Versioned>> {
        let open = self.look(shard, consistency)?;
        open.as_ref()?.get(range_epoch, key, consistency, clock())
    }

    /// The answer to a read on this thread, which may wait for the disk; `None` = ask the core. `clock` is called once,
    /// after the view was taken.
    pub fn read(&self, request: &Op, clock: impl FnOnce() -> Nanos) -> Option<Reply> {
        let Op::Read { shard, range_epoch, query, consistency, .. } = request else { return None };
        if let Some(view) = request.view() {
            let page = (view.node == self.views.node()).then(|| self.go_on_in(*shard, view, query, clock()));
            // The core knows whether another replica can serve what this one can't read.
            return page.filter(|page| !matches!(page, Reply::Refused(Refusal::Unavailable { .. })));
        }
        let open = self.look(*shard, *consistency)?;
        let now = clock();
        let answer = open.as_ref()?.read(*range_epoch, query, *consistency, now)?;
        Some(self.views.hold_rest(now, None, answer))
    }

    /// A later page of a scan, from the view that it names.
    fn go_on_in(&self, shard: ShardId, view: ViewId, query: &Query, now: Nanos) -> Reply {
        if_planted!(Planted::PageOfCurrentState => return self.read_current(shard, view, query, now));
        self.views.read(now, view, query)
    }

    /// What a shard's core has published. The caller must read its clock after this call, and hand the time to
    /// [`Open::get`] or [`Open::read`], as [`ReadCells::get`] and [`ReadCells::read`] do. `None` = ask the core.
    pub fn load(&self, shard: ShardId, consistency: Consistency) -> Option<Arc<Open>> {
        Guard::into_inner(self.look(shard, consistency)?)
    }

    fn cell(&self, shard: ShardId) -> Option<&Cell> {
        let shelf = shard.0.checked_ilog2()?;
        self.shelves.get(shelf as usize)?.get()?.get(shard.0 as usize - (1 << shelf))
    }

    fn cell_or_new(&self, shard: ShardId) -> Option<&Cell> {
        let shelf = shard.0.checked_ilog2()? as usize;
        self.shelves.get(shelf)?.get_or_init(|| (0..1 << shelf).map(|_| Cell::default()).collect());
        self.cell(shard)
    }

    /// [`ReadCells::load`] without counting a reference: readers on many threads would fight for the counter.
    fn look(&self, shard: ShardId, consistency: Consistency) -> Option<Guard<Option<Arc<Open>>>> {
        let cell = self.cell(shard)?;
        let open = cell.open.load();
        let is_linearizable = consistency.is_linearizable();
        if open.as_ref().is_none_or(|open| is_linearizable && open.grant.term == 0) {
            let wanted = if is_linearizable { &cell.wanted_leased } else { &cell.wanted };
            raise(wanted);
        }
        Some(open)
    }

    /// Publishes the state of one of this core's shards after a turn, before anything of that turn leaves.
    pub fn refresh(&self, shard: ShardId, multi: &MultiRaft) {
        let Some(cell) = self.cell_or_new(shard) else { return };
        let is_asked = cell.wanted.load(Ordering::Relaxed) || cell.wanted_leased.load(Ordering::Relaxed);
        if !cell.is_open.load(Ordering::Relaxed) && !is_asked {
            return;
        }
        match (Current::of(multi, shard), cell.open.load_full()) {
            (None, open) => cell.close(open),
            (Some(now), Some(open)) => cell.renew(&now, open),
            (Some(now), None) if cell.is_wanted(&now) => cell.publish(&now, Grant::new(&now)),
            (Some(_), None) => {}
        }
    }

    /// The term of the lease under which a reader could read the shard at `now`, if any. For checkers.
    pub fn leased_term(&self, shard: ShardId, now: Nanos) -> Option<Term> {
        let open = self.cell(shard)?.open.load();
        open.as_ref().filter(|open| open.grant.holds(now)).map(|open| open.grant.term)
    }

    /// Withdraws what was published of these shards, because their core has ended.
    pub fn close(&self, shards: impl Iterator<Item = ShardId>) {
        for cell in shards.filter_map(|shard| self.cell(shard)) {
            cell.close(cell.open.load_full());
        }
    }
}

impl Cell {
    /// Brings what is published up to date.
    fn renew(&self, now: &Current<'_>, open: Arc<Open>) {
        let goes_on = open.grant.is_of(now);
        open.grant.until.store(if goes_on { now.until() } else { 0 }, Ordering::SeqCst);
        let is_same = goes_on && open.applied == now.readable.applied;
        if is_same && !open.state.view.is_outdated() {
            open.fresh_at.store(now.readable.fresh_at, Ordering::Relaxed);
        } else if is_same || open.used.load(Ordering::Relaxed) || self.is_wanted(now) {
            let grant = if goes_on { open.grant.clone() } else { Grant::new(now) };
            self.publish(now, grant);
        } else {
            self.close(Some(open));
        }
    }

    /// Whether somebody has looked for what could be published now.
    fn is_wanted(&self, now: &Current<'_>) -> bool {
        let leased = now.term > 0 && self.wanted_leased.swap(false, Ordering::Relaxed);
        self.wanted.swap(false, Ordering::Relaxed) || leased
    }

    fn publish(&self, now: &Current<'_>, grant: Arc<Grant>) {
        let Some(state) = now.multi.view(now.shard) else { return };
        let (applied, fresh_at) = (now.readable.applied, AtomicU64::new(now.readable.fresh_at));
        self.is_open.store(true, Ordering::Relaxed);
        self.open.store(Some(Arc::new(Open {
            grant,
            state,
            applied,
            fresh_at,
            used: AtomicBool::new(false),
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

/// Sets a flag. Most readers find it set and don't write, so they share its cache line.
fn raise(flag: &AtomicBool) {
    if !flag.load(Ordering::Relaxed) {
        flag.store(true, Ordering::Relaxed);
    }
}

impl Open {
    /// Whether the state may be read with this consistency at `now`, a time after it was loaded.
    fn may_be_read(&self, range_epoch: u64, consistency: Consistency, now: Nanos) -> bool {
        if range_epoch != self.grant.range_epoch {
            return false;
        }
        let may = self.grant.holds(now) || consistency.allows(self.age_ns(now));
        if may {
            raise(&self.used);
        }
        may
    }

    /// The greatest age that the state can have; `None` = not known.
    fn age_ns(&self, now: Nanos) -> Option<Nanos> {
        let fresh_at = self.fresh_at.load(Ordering::Relaxed);
        (fresh_at > 0).then(|| now.saturating_sub(fresh_at))
    }

    /// A key's value. `now` was read from the clock after this was loaded; `None` = ask the core.
    pub fn get(
        &self,
        range_epoch: u64,
        key: &[u8],
        consistency: Consistency,
        now: Nanos,
    ) -> Option<Option<Versioned>> {
        // What can't be read here is refused by the core, which says why.
        self.view_with(range_epoch, key, consistency, now)?.get(key).ok()
    }

    /// The view, if it has the key's range and may be read at `now`.
    pub fn view_with(
        &self,
        range_epoch: u64,
        key: &[u8],
        consistency: Consistency,
        now: Nanos,
    ) -> Option<&dyn View> {
        let may = self.state.range.contains(key) && self.may_be_read(range_epoch, consistency, now);
        may.then_some(&*self.state.view)
    }

    /// The answer to a query. `now` was read from the clock after this was loaded; `None` = ask the core.
    pub fn read(
        &self,
        range_epoch: u64,
        query: &Query,
        consistency: Consistency,
        now: Nanos,
    ) -> Option<Reply> {
        if let Query::Get { key } = query {
            return self.get(range_epoch, key, consistency, now).map(Reply::Value);
        }
        let may = self.may_be_read(range_epoch, consistency, now);
        may.then(|| self.state.read(query).ok().map(Reply::from)).flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use floe_shard::output::Output;
    use floe_shard::{CoreAddr, MemoryStore, RequestId, ShardConfig, encode_put, pre_split};
    use std::ops::Range;

    const SHARD: ShardId = ShardId(1);

    /// The only replica of a shard, which leads.
    fn sole_leader(descriptors: &[Descriptor]) -> MultiRaft {
        let me = CoreAddr { node: NodeId(1), core: 0 };
        let mut multi = MultiRaft::new(me, ShardConfig::default(), 1, 7);
        multi.allow_promises(1);
        multi.bootstrap(1, descriptors[0].clone(), Box::new(MemoryStore::new()));
        run(&mut multi, 1..20);
        multi
    }

    fn run(multi: &mut MultiRaft, times: Range<Nanos>) {
        for now in times {
            let mut output = Output::default();
            multi.tick(now);
            multi.collect(now, &mut output);
            multi.persisted(&output.persists);
        }
    }

    /// A sole voter that leads, and cells in which its state is published, also for linearizable reads.
    fn opened() -> (MultiRaft, Arc<ReadCells>) {
        let descriptors = pre_split(&[NodeId(1)], 1, 1);
        let (multi, cells) = (sole_leader(&descriptors), ReadCells::new(NodeId(1), 1, &descriptors));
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
        Op::Read {
            shard: SHARD,
            range_epoch: 1,
            query,
            consistency: Consistency::Linearizable,
            is_keys_only: false,
        }
    }

    fn read(cells: &ReadCells, clock: impl FnOnce() -> Nanos) -> Option<Reply> {
        cells.read(&request(), clock)
    }

    /// A write is published while the reader looks at its clock.
    fn put(multi: &mut MultiRaft, cells: &ReadCells, at: Nanos) -> Nanos {
        let command = encode_put(1, b"a", b"1").expect("it is small");
        let id = RequestId(at);
        multi.submit_write(at, id, SHARD, command).expect("it leads");
        run(multi, at..at + 10);
        cells.refresh(SHARD, multi);
        at + 10
    }

    #[test]
    fn every_shard_has_its_cell_in_whatever_order_they_come() {
        let mut descriptors = pre_split(&[NodeId(1)], 9, 1);
        descriptors.reverse();
        let cells = ReadCells::new(NodeId(1), 1, &descriptors);
        assert!(descriptors.iter().all(|descriptor| cells.cell(descriptor.shard).is_some()));
        assert!(cells.cell(ShardId(0)).is_none() && cells.cell(ShardId(16)).is_none());
    }

    #[test]
    fn a_reader_takes_its_view_first_and_the_clock_after() {
        let (mut multi, cells) = opened();
        assert_eq!(get(&cells, || put(&mut multi, &cells, 30)), Some(None), "the view before the write");
        let Some(Some(first)) = get(&cells, || 40) else { panic!("the write isn't there") };
        let before = read(&cells, || put(&mut multi, &cells, 50));
        assert_eq!(before, Some(Reply::Value(Some(first.clone()))), "the view before the second write");
        let Some(Some(second)) = get(&cells, || 60) else { panic!("the write isn't there") };
        assert!(second.version > first.version, "{second:?} after {first:?}");
        let before =
            cells.get_now((SHARD, 1), b"a", Consistency::Linearizable, || put(&mut multi, &cells, 70));
        assert_eq!(before, Some(Some(second)), "the view before the third write");
        let third = get(&cells, || 80);
        let before = cells.state_for(&request(), || put(&mut multi, &cells, 90)).expect("it has a lease");
        assert_eq!(before.view.get(b"a").ok(), third, "the view before the fourth write");
    }

    #[test]
    fn a_lease_that_ends_while_a_reader_looks_at_its_clock_serves_it_nothing() {
        for has_ended in [false, true] {
            let (_multi, cells) = opened();
            let until = |ns| {
                let open = cells.load(SHARD, Consistency::Linearizable).expect("it was published");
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
