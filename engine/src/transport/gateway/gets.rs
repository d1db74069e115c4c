//! The fast path for the gets in a client's frame.
//!
//! Gets whose rows are in memory are answered by the thread that read the frame, which is usually a core. The
//! others are posted individually, to the node's reader threads or to the shard's core.
//!
//! A core spends only a limited time on gets in each turn. Any that remain are passed to a helper thread together,
//! because posting them individually would take the core longer than reading them.
//!
//! Gets for the same shard share one view and one clock reading. This is linearizable because every request in a
//! frame was issued before the frame was read, so a view that is current at any later moment is valid for all of
//! them.
//!
//! A transaction's get is served in the same way if its row is old, and otherwise goes to the leader's replica for a
//! lock (`views/unlocked_reads.rs` in `floe-core`). A read of several keys arrives in a control frame, and has the
//! same time limit.

use super::requests::{AdmittedRequest, PlainOp};
use super::{ClientContext, Gateway};
use crate::session::hits::Hits;
use crate::session::{Session, SessionError};
use bytes::Bytes;
use floe_core::protocol::codec::PlainRequest;
use floe_core::views::read_cell::{Open, ReadCells};
use floe_core::views::unlocked_reads;
use floe_os::clock;
use floe_raft::Nanos;
use floe_shard::ShardId;
use floe_shard::request::Consistency;
use std::sync::Arc;

/// How long a thread serves gets before it yields to other work. This applies to a core per turn, and to a helper
/// per frame.
const TURN_NS: Nanos = 1_000_000;
/// The number of gets between two clock readings, which are also prefetched together.
const GETS_PER_GROUP: usize = 16;
/// The size of a direct-mapped cache of views, which is indexed by shard id.
const VIEWS_MAX: usize = 64;

/// Gets that their session has admitted.
struct Gets {
    left: std::vec::IntoIter<PlainOp>,
    /// The frame's body, which contains their keys.
    body: Bytes,
}

/// A shard's view, and a clock reading from after it was loaded.
struct LoadedView {
    shard: ShardId,
    open: Arc<Open>,
    at: Nanos,
}

impl LoadedView {
    /// Adds the result of a get to `hits`. Returns false if the view cannot serve it.
    #[inline]
    fn read(&self, get: &PlainOp, key: &[u8], hits: &mut Hits) -> bool {
        let (_, range_epoch, consistency) = target(get);
        let Some(view) = self.open.view_with(range_epoch, key, consistency, self.at) else { return false };
        if get.unlocked.is_none() {
            return hits.read(get.ticket, view, key);
        }
        let Some(note) = self.open.note() else { return false };
        hits.read_unlocked(get.ticket, view, key, |version| note.age_ns(version, self.at))
    }
}

/// A direct-mapped cache of the views that a frame's gets have used.
struct ViewCache<'a> {
    cells: &'a ReadCells,
    loaded: [Option<LoadedView>; VIEWS_MAX],
}

impl ViewCache<'_> {
    /// Returns the view for a get, and loads it first if it is not in the cache.
    fn load(
        &mut self,
        shard: ShardId,
        consistency: Consistency,
        clock: impl FnOnce() -> Nanos,
    ) -> Option<&LoadedView> {
        let loaded = &mut self.loaded[shard.0 as usize % VIEWS_MAX];
        // Read the clock after loading the view, so that the lease is checked at a time when the view was already
        // held.
        if loaded.as_ref().is_none_or(|loaded| loaded.shard != shard) {
            *loaded = self.cells.load(shard, consistency).map(|open| LoadedView { shard, open, at: clock() });
        }
        loaded.as_ref()
    }

    fn cached(&self, shard: ShardId) -> Option<&LoadedView> {
        self.loaded[shard.0 as usize % VIEWS_MAX].as_ref().filter(|loaded| loaded.shard == shard)
    }
}

impl Gets {
    /// Serves gets until the clock reaches `until`, or their results are large. Returns those that were available
    /// without blocking, and passes the other gets to `on_miss`.
    fn read(
        &mut self,
        cells: &ReadCells,
        until: Nanos,
        mut clock: impl FnMut() -> Nanos,
        mut on_miss: impl FnMut(PlainOp, Bytes),
    ) -> Hits {
        let mut views = ViewCache { cells, loaded: [const { None }; VIEWS_MAX] };
        let mut hits = Hits::with_capacity(self.left.len());
        while self.left.len() > 0
            && !hits.is_full()
            && let now = clock()
            && now < until
        {
            self.prefetch(&mut views, &mut clock);
            for get in self.left.by_ref().take(GETS_PER_GROUP) {
                let (shard, _, consistency) = target(&get);
                let key = &self.body[get.payload.clone()];
                let loaded = views.load(shard, consistency, &mut clock);
                if now < get.deadline && loaded.is_some_and(|loaded| loaded.read(&get, key, &mut hits)) {
                    cells.served.count(consistency);
                } else {
                    let key = self.body.slice(get.payload.clone());
                    on_miss(get, key);
                }
            }
        }
        hits
    }

    /// Prefetches the index slots of the next gets, and then their rows, so that their cache misses overlap.
    fn prefetch(&self, views: &mut ViewCache, clock: &mut impl FnMut() -> Nanos) {
        let next = &self.left.as_slice()[..self.left.len().min(GETS_PER_GROUP)];
        for get in next {
            let (shard, _, consistency) = target(get);
            if let Some(loaded) = views.load(shard, consistency, &mut *clock) {
                loaded.open.prefetch(&self.body[get.payload.clone()], 1);
            }
        }
        for get in next {
            if let Some(loaded) = views.cached(get.request.shard()) {
                loaded.open.prefetch(&self.body[get.payload.clone()], 2);
            }
        }
    }
}

/// Returns a get's shard, range epoch and consistency.
fn target(get: &PlainOp) -> (ShardId, u64, Consistency) {
    let PlainRequest::Get { shard, range_epoch, consistency } = get.request else {
        unreachable!("a write is among the gets")
    };
    (shard, range_epoch, consistency)
}

impl ClientContext {
    /// Admits and serves gets during a turn that started at `began`. Their keys are in `body`. The caller sends the
    /// responses.
    pub(super) fn serve_gets(
        &self,
        mut all: Vec<PlainOp>,
        body: Bytes,
        began: Nanos,
    ) -> Result<(), SessionError> {
        self.session.begin_all(&mut all, |get| get.ticket);
        if all.is_empty() {
            return Ok(());
        }
        self.gateway.read(&self.session, Gets { left: all.into_iter(), body }, began)
    }
}

impl Gateway {
    /// Serves gets for one turn, and passes the rest to a helper thread.
    fn read(
        self: &Arc<Self>,
        session: &Arc<Session>,
        mut gets: Gets,
        began: Nanos,
    ) -> Result<(), SessionError> {
        let post = |PlainOp { ticket, deadline, request, unlocked, .. }, key: Bytes| {
            let request = match unlocked {
                Some(get) => get.with(key.into()),
                None => request.with(key),
            };
            self.post(session, AdmittedRequest { ticket, request, deadline });
        };
        loop {
            let hits = gets.read(&self.shared.cells, began + TURN_NS, clock::now, post);
            let was_full = hits.is_full();
            session.finish_gets(hits);
            if !was_full || gets.left.len() == 0 {
                break;
            }
        }
        if gets.left.len() == 0 || session.is_closed() {
            return Ok(());
        }
        self.continue_on_helper(session, move |gateway, session| gateway.read(session, gets, clock::now()))
    }

    /// Like [`Gateway::read`], for the gets of snapshots, and the reads of transactions in a control frame.
    pub(super) fn read_unlocked(
        self: &Arc<Self>,
        session: &Arc<Session>,
        mut reads: std::vec::IntoIter<AdmittedRequest>,
        began: Nanos,
    ) -> Result<(), SessionError> {
        let cells = &self.shared.cells;
        while reads.len() > 0
            && clock::now() < began + TURN_NS
            && let Some(read) = reads.next()
        {
            if let Some((response, key_count)) = unlocked_reads::serve(cells, &read.request, clock::now) {
                cells.served.count_keys(key_count);
                session.finish(read.ticket, response);
            } else {
                self.post(session, read);
            }
        }
        if reads.len() == 0 || session.is_closed() {
            return Ok(());
        }
        self.continue_on_helper(session, move |gateway, session| {
            gateway.read_unlocked(session, reads, clock::now())
        })
    }

    /// Runs `read` on a helper thread, and then sends its responses.
    fn continue_on_helper(
        self: &Arc<Self>,
        session: &Arc<Session>,
        read: impl FnOnce(&Arc<Self>, &Arc<Session>) -> Result<(), SessionError> + Send + 'static,
    ) -> Result<(), SessionError> {
        let gateway = Arc::clone(self);
        let session = Arc::clone(session);
        self.helpers
            .run(move || match read(&gateway, &session) {
                Ok(()) => session.send(),
                Err(_) => session.close(),
            })
            .map_err(SessionError::NoThread)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Backend;
    use crate::session::Ticket;
    use crate::{Config, Engine};

    /// Builds a group of gets. Each is given as a one-byte key, the shard that it is sent to, and its deadline.
    fn gets(all: &[(u8, u64, Nanos)]) -> Gets {
        let get = |(at, &(_, shard, deadline)): (usize, &(u8, u64, Nanos))| PlainOp {
            ticket: Ticket::of_plain(at as u64, b"k", true),
            deadline,
            request: PlainRequest::Get {
                shard: ShardId(shard),
                range_epoch: 1,
                consistency: Consistency::ANY_AGE,
            },
            payload: at..at + 1,
            unlocked: None,
        };
        let left = Vec::from_iter(all.iter().enumerate().map(get)).into_iter();
        Gets { left, body: all.iter().map(|(key, ..)| *key).collect() }
    }

    #[test]
    fn gets_share_views_and_clock_readings_and_stop_at_end_of_turn() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(Config { shards: 2, cores: 1, ..Config::embedded(dir.path()) }).unwrap();
        let client = engine.client();
        let Backend::Node(node) = &client.backend else { panic!("the client is embedded") };
        for (key, shard) in [(0x10, 1), (0xF0, 2)] {
            client.put_blocking([key], [key]).unwrap();
            while node.cells.load(ShardId(shard), Consistency::ANY_AGE).is_none() {
                client.get_blocking([key]).unwrap();
            }
        }
        // Each clock reading advances the time by a nanosecond.
        let read = |gets: &mut Gets, until| {
            let mut now = 0;
            let mut missed = Vec::new();
            let clock = || {
                now += 1;
                now
            };
            let hits = gets.read(&node.cells, until, clock, |_, key| missed.push(key[0]));
            let found = hits.all.iter().map(|(_, hit)| hits.row(hit).map(|(_, value)| value[0]));
            (Vec::from_iter(found), missed, now)
        };

        let mut many = gets(&[(0x10, 1, Nanos::MAX), (0xF0, 2, Nanos::MAX)].repeat(3 * GETS_PER_GROUP));
        assert_eq!(read(&mut many, 1), (vec![], vec![], 1), "the turn is over already");
        let values = |groups| [Some(0x10), Some(0xF0)].repeat(groups * GETS_PER_GROUP / 2);
        assert_eq!(
            read(&mut many, 5),
            (values(2), vec![], 5),
            "two clock readings for views, and three for the turn"
        );
        assert_eq!(read(&mut many, Nanos::MAX), (values(4), vec![], 6));

        let same_place = 1 + VIEWS_MAX as u64;
        let mut odd = gets(&[(0x11, 1, 9), (0x10, same_place, 9), (0xF0, 1, 9), (0x12, 1, 1), (0x10, 1, 9)]);
        let (hits, missed, _) = read(&mut odd, Nanos::MAX);
        assert_eq!(hits, [None, Some(0x10)]);
        assert_eq!(missed, [0x10, 0xF0, 0x12], "no such shard, another shard's key, too late");
    }
}
