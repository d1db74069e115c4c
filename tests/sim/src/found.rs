//! Counts of what happened in a run.

/// What processes found and did, to see that the rare paths are taken.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct Found {
    /// Starts of processes.
    pub starts: u64,
    /// Cores that found a torn tail.
    pub torn_tails: u64,
    /// Replicas that came from streams of another core count.
    pub rehomed: u64,
    /// Transferred snapshots installed.
    pub installs: u64,
    /// Replicas that started from a checkpoint, on the disks that are left at the end.
    pub checkpoints: u64,
    /// Cores that failed because of their disk.
    pub failed_cores: u64,
    /// Nodes that are gone for good: they refused their damaged disks, or were lost or drained.
    pub condemned: u64,
    /// Reads that clients did without the core, under a lease.
    pub reads_here: u64,
    /// Changes of a running node's settings.
    pub tunings: u64,
    /// Nodes that joined.
    pub joins: u64,
    /// Nodes that were drained.
    pub drains: u64,
    /// Moves that were ordered.
    pub moves: u64,
    /// Changes of members that were asked for in the middle of a move.
    pub meddlings: u64,
    /// Hellos that reached another node than the one that was meant.
    pub strays: u64,
    /// Meetings with a node of another cluster.
    pub strangers: u64,
    /// Splits that were committed.
    pub splits: u64,
    /// Merges that were applied.
    pub merges: u64,
    /// Orders in the plans of recoveries.
    pub recovery_orders: u64,
    /// Shards that had lost their majority, and whose longest surviving log wasn't the newest.
    pub forked_logs: u64,
    /// Transactions and batches that have committed while a recovery ran, or after it.
    pub commits_after_loss: u64,
    /// Splits that were cancelled in time.
    pub cancelled_splits: u64,
    /// Exactly-once writes that were sent again because their outcome was unknown.
    pub second_copies: u64,
    /// Committed expiries that ended sessions.
    pub expiries: u64,
    /// Committed writes that a full session table refused.
    pub refused_at_bound: u64,
    /// Transactions and batches that have committed.
    pub commits: u64,
    /// Snapshots of which several shards were read.
    pub snapshots: u64,
    /// Times that a leader has asked what became of a part.
    pub overdue_parts: u64,
    /// Events of watches that were checked.
    pub events: u64,
    /// Rows that have expired.
    pub expired_rows: u64,
}

impl std::ops::AddAssign for Found {
    fn add_assign(&mut self, other: Self) {
        self.starts += other.starts;
        self.torn_tails += other.torn_tails;
        self.rehomed += other.rehomed;
        self.installs += other.installs;
        self.checkpoints += other.checkpoints;
        self.failed_cores += other.failed_cores;
        self.condemned += other.condemned;
        self.reads_here += other.reads_here;
        self.tunings += other.tunings;
        self.joins += other.joins;
        self.drains += other.drains;
        self.moves += other.moves;
        self.meddlings += other.meddlings;
        self.strays += other.strays;
        self.strangers += other.strangers;
        self.splits += other.splits;
        self.merges += other.merges;
        self.recovery_orders += other.recovery_orders;
        self.forked_logs += other.forked_logs;
        self.commits_after_loss += other.commits_after_loss;
        self.commits += other.commits;
        self.snapshots += other.snapshots;
        self.overdue_parts += other.overdue_parts;
        self.events += other.events;
        self.expired_rows += other.expired_rows;
        self.cancelled_splits += other.cancelled_splits;
        self.second_copies += other.second_copies;
        self.expiries += other.expiries;
        self.refused_at_bound += other.refused_at_bound;
    }
}
