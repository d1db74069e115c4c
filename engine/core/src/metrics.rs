//! A node's counters, gauges and latency histograms.
//!
//! Each core has its own `CoreMetrics`. The core updates it, and any thread may read it. `Metrics` is the total
//! over all cores of a node at one moment.

use crate::op::Op;
use crate::protocol::control::Notice;
use crate::protocol::control::node_metrics::CoreLoad;
use crate::protocol::control::{ContendedKey, LockedKey};
use floe_os::counter::Counter;
pub use floe_os::latency::Latency;
use floe_os::latency::new_histogram;
use floe_shard::request::Consistency;
use floe_shard::{NodeId, ShardId};
use hdrhistogram::Histogram;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// Whether a metric of this kind can decrease. A counter only increases.
macro_rules! is_gauge {
    (counter) => {
        false
    };
    ($gauge:ident) => {
        true
    };
}

/// Combines the values of two cores. `highest` is a gauge of which the node reports the maximum instead of the sum.
macro_rules! combined {
    (highest, $one:expr, $other:expr) => {
        $one.max($other)
    };
    ($kind:ident, $one:expr, $other:expr) => {
        $one.wrapping_add($other)
    };
}

macro_rules! numbers {
    ($($(#[doc = $doc:literal])* $kind:ident $name:ident,)*) => {
        /// The metrics of one core. Counters only increase, and gauges can also decrease.
        #[derive(Default)]
        pub struct CoreMetrics {
            $($(#[doc = $doc])* pub $name: AtomicU64,)*
            /// Nanoseconds from a request's arrival at the core to its response.
            pub request_latency: Latency,
            /// Nanoseconds from submitting a WAL write to its completion.
            pub wal_write_latency: Latency,
            /// The durations of the core's event loop iterations (turns).
            pub turn_lengths: TurnLengths,
            /// The leader of each shard, as far as this core knows.
            pub leaders: Mutex<BTreeMap<ShardId, Option<NodeId>>>,
            /// Why the core has failed, if it has.
            pub failure: OnceLock<String>,
            /// A message for the operator while the node has no replicas. Only core 0 sets it.
            pub notice: Mutex<Option<Notice>>,
            /// Incremented at every change to [`CoreMetrics::leaders`].
            pub leader_changes: AtomicU64,
            /// When the core last did its periodic work.
            pub alive_at: AtomicU64,
            /// The replicas that were most recently found to be corrupt, each with the reason.
            pub corruption_found: Mutex<Vec<(ShardId, String)>>,
            /// Keys that have remained locked in the shards that this core leads.
            pub locked_keys: Mutex<Vec<LockedKey>>,
            /// Keys on which transactions have recently queued, and how often.
            pub contended_keys: Mutex<Vec<ContendedKey>>,
            /// The load that the core last reported to the leader balancer.
            pub load: Mutex<CoreLoad>,
            /// For each shard without a replica on this node, the node to which this core forwards its requests.
            pub forwards_to: Mutex<BTreeMap<ShardId, NodeId>>,
        }

        /// The metrics of a node at one moment, combined over all its cores.
        #[derive(Clone, Debug)]
        #[non_exhaustive]
        pub struct Metrics {
            $($(#[doc = $doc])* pub $name: u64,)*
            /// Nanoseconds from a request's arrival at a core to its response.
            pub request_latency: Histogram<u64>,
            /// Nanoseconds from submitting a WAL write to its completion.
            pub wal_write_latency: Histogram<u64>,
            /// Nanoseconds that a core spent applying a command to the durable store, sampled for one command in
            /// 61. It is empty with any other store.
            pub apply_latency: Histogram<u64>,
            /// The durations of each core's event loop iterations, indexed by core.
            pub turn_lengths: Vec<TurnsCounted>,
        }

        impl Metrics {
            /// Returns the name, description and value of every counter and gauge.
            pub fn counters(&self) -> Vec<(&'static str, &'static str, u64)> {
                vec![$((stringify!($name), concat!($($doc),*).trim_ascii(), self.$name),)*]
            }

            /// Returns whether the metric with this name in [`Self::counters`] is a gauge, and so can decrease. The
            /// description is accepted in place of the name, but its wording may change between releases.
            pub fn is_gauge(name: &str) -> bool {
                $(is_gauge!($kind) && [stringify!($name), concat!($($doc),*).trim_ascii()].contains(&name))||*
            }

            /// Reads the metrics of the given cores and combines them.
            #[doc(hidden)]
            pub fn sum<'a>(cores: impl IntoIterator<Item = &'a CoreMetrics>) -> Self {
                let mut sum = Self {
                    $($name: 0,)*
                    request_latency: new_histogram(),
                    wal_write_latency: new_histogram(),
                    apply_latency: new_histogram(),
                    turn_lengths: Vec::new(),
                };
                for core in cores {
                    $(sum.$name = combined!($kind, sum.$name, core.$name.load(Ordering::Relaxed));)*
                    core.request_latency.add_to(&mut sum.request_latency);
                    core.wal_write_latency.add_to(&mut sum.wal_write_latency);
                    sum.turn_lengths.push(core.turn_lengths.read());
                }
                sum
            }
        }
    };
}

numbers! {
    /// Requests accepted from this node's clients, including reads that no core has to handle.
    counter requests,
    /// Requests currently in flight.
    gauge requests_pending,
    /// Requests rejected because a limit was reached.
    counter busy,
    /// Requests forwarded to another node.
    counter forwarded,
    /// Commands proposed to the leaders on this node.
    counter proposals,
    /// Entries that became committed on this node's replicas.
    counter commits,
    /// Entries applied to this node's state machines.
    counter applied,
    /// Replicas that are stalled: they are not applying committed entries, or cannot continue until a restart.
    gauge replicas_standing,
    /// Elections started by this node's replicas.
    counter elections,
    /// Elections started by this node's replicas for a leadership transfer, either to stop the leader's node or to
    /// balance leaders.
    counter hand_overs,
    /// Snapshots that replicas of this node installed from their leaders, because they had fallen behind the log.
    counter dumps_installed,
    /// Flushes postponed by a second because SSTables were waiting for compaction.
    counter flushes_postponed,
    /// Linearizable gets and pages of scans served.
    counter reads,
    /// ReadIndex rounds that confirmed linearizable reads.
    counter read_rounds,
    /// Times that a core gave up leadership because its WAL's disk was unresponsive.
    counter wal_stuck,
    /// WAL frames written: each is one synced write.
    counter wal_writes,
    /// Bytes of WAL frames written.
    counter wal_bytes,
    /// Log entries in WAL frames written.
    counter wal_entries,
    /// Bytes queued for writing to the WAL.
    gauge wal_queued_bytes,
    /// Free bytes on the disk of the data directory.
    gauge disk_free_bytes,
    /// How full the disk of the data directory is: 0 = not full, 1 = only deletes are accepted, 2 = no writes are
    /// accepted.
    highest disk_full,
    /// Bytes of WAL segment files.
    gauge wal_disk_bytes,
    /// Bytes of Raft logs held in memory.
    gauge log_memory_bytes,
    /// Bytes in memory that are not yet in SSTables, or that readers of an older state still hold.
    gauge write_buffer_bytes,
    /// Frames sent to peers.
    counter frames_sent,
    /// Bytes of frames sent to peers.
    counter bytes_sent,
    /// Frames received from peers.
    counter frames_received,
    /// Raft messages rejected because no correct replica would send them, which indicates a faulty peer.
    counter messages_refused,
    /// Responses to forwarded requests that were rejected because they do not match the request, which indicates a
    /// faulty peer.
    counter answers_refused,
    /// Frames dropped because a peer's send queue was full.
    counter frames_dropped,
    /// Times that a file or connection had to wait because the process had run out of file descriptors.
    counter descriptors_lacked,
    /// Event loop iterations (turns) of all cores.
    counter turns,
    /// Times that a core of another node sent no heartbeat for a minimum election timeout, or stopped asking for
    /// support.
    counter support_lapses,
    /// Support epochs of other cores. A new epoch begins when a core starts or votes against a leader on this node.
    counter support_epochs,
    /// Shards led by this node that send their own heartbeats, because something is waiting for their followers.
    gauge groups_retrying,
    /// Shards led by this node that have a follower that is not yet up to date.
    gauge groups_settling,
    /// Cores that yield leadership to other nodes, because their disk, write buffer or log stays full, or their
    /// file calls hang or keep failing.
    gauge cores_unfit,
    /// Writes whose responses were delayed because flushes or compactions had fallen behind.
    counter writes_slowed,
    /// Replicas with a corrupt or missing file, or with incorrect rows. They also count as stalled.
    gauge replicas_damaged,
    /// Replicas whose files currently fail with I/O errors. They are not replaced, and count as stalled, too.
    gauge replicas_with_io_errors,
    /// Times that a follower had lost entries that it had acknowledged. The log output names the follower.
    counter follower_log_losses,
    /// Corrupt replicas that were replaced with a leader's snapshot.
    counter replicas_repaired,
    /// Bytes of memory holding the results of exactly-once writes.
    gauge session_bytes,
    /// Times that a replica here took part in a comparison of its shard's rows, by the scrub or by `floe check`.
    counter replicas_checked,
    /// Replicas whose rows differed from others at the last comparison, and that aren't being replaced.
    gauge replicas_differing,
    /// Transactions and batches across shards that this node has committed as their coordinator.
    counter transaction_commits,
    /// Commits whose conditions failed, and transactional reads that found that an earlier read had changed.
    counter transaction_conflicts,
    /// Attempts that `transact` retried after a conflict. Each is counted by the leader that serves its first read.
    counter transaction_retries,
    /// Commits that this node retried as their coordinator, after a lock, a claim, a pause or a split.
    counter commit_retries,
    /// Cross-shard snapshots for which this node holds views.
    gauge snapshots_held,
    /// Estimated bytes of overwritten or flushed rows that snapshot views keep in memory.
    gauge snapshot_view_bytes,
    /// Bytes of recent changes that replicas keep for watches.
    gauge watch_buffer_bytes,
    /// Gaps (missed changes) reported to watches by the shards that this node leads.
    counter watch_gaps,
    /// Expired rows deleted by this node. Sum it over all nodes.
    counter ttl_deleted_rows,
    /// How long the oldest expired rows have been waiting for deletion. Only the meta shard's leader reports it.
    highest ttl_overdue_seconds,
    /// Prepared transaction parts that hold locks in the shards that this node leads.
    gauge prepared_parts,
    /// Age of the oldest lock in the shards that this node leads, in steps of about 100 ms.
    highest oldest_lock_age_milliseconds,
    /// Bytes of prepared parts and commit records, in all replicas.
    gauge lock_table_bytes,
    /// Requests that wait for a lock, a claim, or a snapshot's pause.
    gauge requests_blocked,
    /// Remote clients that count against `clients_max`.
    gauge clients,
    /// Bytes of SSTables written by flushes.
    counter store_flushed_bytes,
    /// Bytes of SSTables written by compactions.
    counter store_merged_bytes,
    /// Compactions that failed and will be retried.
    counter store_merges_failed,
    /// Bytes of rows whose compaction is due or in progress.
    gauge store_backlog_bytes,
    /// Bytes of all SSTable files, including their indexes and filters.
    gauge store_disk_bytes,
    /// Highest number of sorted runs in any shard. At 30, that shard's flushes stall.
    highest store_runs_max,
    /// Bytes of rows, filters and indexes in the block cache.
    gauge store_cache_bytes,
    /// Block cache hits. Filters and indexes that are kept with their tables are not counted.
    counter store_cache_hits,
    /// Block cache misses.
    counter store_cache_misses,
    /// Gets and pages, linearizable or stale, that were served from a published view without a request to a core.
    counter view_reads,
    /// Flushes of a shard's memtables to SSTables.
    counter store_flushes,
    /// Compactions that have finished.
    counter store_compactions,
    /// Times that a small memtable was saved inside its shard's snapshot instead of being flushed.
    counter store_checkpoints,
}

/// The reads that a node has served from published views. They bypass the cores, and so are in no [`CoreMetrics`].
#[derive(Default)]
#[doc(hidden)]
pub struct ViewReads {
    linearizable: Counter,
    stale: Counter,
    /// Reads that another node has forwarded, and has already counted as requests.
    forwarded: Counter,
}

impl ViewReads {
    /// Counts one read.
    #[inline]
    pub fn count(&self, consistency: Consistency) {
        if consistency.is_linearizable() { self.linearizable.add(1) } else { self.stale.add(1) }
    }

    /// Counts the keys of a client's transactional read.
    pub fn count_keys(&self, keys: u64) {
        self.linearizable.add(keys);
    }

    /// Counts the keys of a transactional read that another node has forwarded.
    pub(crate) fn count_forwarded_keys(&self, keys: u64) {
        self.forwarded.add(keys);
    }

    /// Counts a request, if it is a read.
    pub fn count_request(&self, request: &Op) {
        if let Op::Read { consistency, .. } = request {
            self.count(*consistency);
        }
    }

    /// Adds the reads to the sum of a node's cores.
    pub fn add_to(&self, sum: &mut Metrics) {
        let linearizable = self.linearizable.sum();
        sum.view_reads = linearizable + self.stale.sum();
        sum.requests += sum.view_reads;
        sum.reads += linearizable + self.forwarded.sum();
    }
}

/// The upper bounds, in nanoseconds, of the buckets of [`TurnsCounted`]. One more bucket counts all longer turns. For
/// comparison, with the default settings a leader is expected to be heard from every 30 ms, and is replaced after
/// 150 to 300 ms of silence.
pub const TURN_BOUNDS_NS: [u64; 9] = [
    100_000,
    1_000_000,
    3_000_000,
    10_000_000,
    30_000_000,
    100_000_000,
    150_000_000,
    300_000_000,
    1_000_000_000,
];
const TURN_BUCKETS: usize = TURN_BOUNDS_NS.len() + 1;

/// A histogram of how long a core's turns took. A turn is one iteration of the core's event loop, during which it
/// accepts no new input. The buckets are fixed, so that one reading can be subtracted from another.
#[derive(Default)]
pub struct TurnLengths {
    counts: [AtomicU64; TURN_BUCKETS],
    sum_ns: AtomicU64,
}

/// How long the turns of one core have taken. A turn is one iteration of the core's event loop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TurnsCounted {
    /// The number of turns in each bucket. A bucket counts the turns that took longer than the previous bound in
    /// [`TURN_BOUNDS_NS`], but no longer than its own. The last bucket has no upper bound.
    pub counts: [u64; TURN_BUCKETS],
    /// The total duration of all turns, in nanoseconds.
    pub sum_ns: u64,
}

impl TurnLengths {
    /// Records a turn. Only the core's own thread may call this, because the update is not an atomic increment.
    pub fn record(&self, ns: u64) {
        add(&self.counts[TURN_BOUNDS_NS.partition_point(|&bound| bound < ns)], 1);
        add(&self.sum_ns, ns);
    }

    /// Returns the current counts.
    pub fn read(&self) -> TurnsCounted {
        let counts = self.counts.each_ref().map(|count| count.load(Ordering::Relaxed));
        TurnsCounted { counts, sum_ns: self.sum_ns.load(Ordering::Relaxed) }
    }
}

impl CoreMetrics {
    /// Locks `leaders` for a change. `leader_changes` is incremented under the lock, so a reader that sees the new
    /// count and then takes the lock also sees the change.
    pub(crate) fn change_leaders(&self) -> MutexGuard<'_, BTreeMap<ShardId, Option<NodeId>>> {
        let leaders = self.leaders.lock();
        self.leader_changes.fetch_add(1, Ordering::Release);
        leaders
    }
}

/// Adds to a counter that only this core writes. With a single writer, a load and a store can replace an atomic
/// increment.
pub fn add(counter: &AtomicU64, by: u64) {
    counter.store(counter.load(Ordering::Relaxed) + by, Ordering::Relaxed);
}

/// Sets a counter that only this core writes.
pub fn set(counter: &AtomicU64, to: u64) {
    counter.store(to, Ordering::Relaxed);
}

/// Returns the notice for the operator of the node that has these cores, or `None` if the node has replicas.
#[doc(hidden)]
pub fn notice(cores: &[Arc<CoreMetrics>]) -> Option<Notice> {
    let has_replicas = cores.iter().any(|core| !core.leaders.lock().is_empty());
    if has_replicas {
        return None;
    }
    cores.first()?.notice.lock().clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_gauge_accepts_a_name_or_a_description() {
        for (name, description, _) in Metrics::sum([]).counters() {
            assert_eq!(Metrics::is_gauge(name), Metrics::is_gauge(description), "{name}");
        }
        assert!(Metrics::is_gauge("requests_pending") && !Metrics::is_gauge("requests"));
    }

    #[test]
    fn turn_histogram_buckets_include_their_upper_bound() {
        for (at, bound) in TURN_BOUNDS_NS.into_iter().enumerate() {
            let lengths = TurnLengths::default();
            lengths.record(bound);
            lengths.record(bound + 1);
            let mut counted = TurnsCounted { sum_ns: 2 * bound + 1, ..TurnsCounted::default() };
            counted.counts[at] = 1;
            counted.counts[at + 1] = 1;
            assert_eq!(lengths.read(), counted);
        }
        assert!(TURN_BOUNDS_NS.is_sorted());
    }
}
