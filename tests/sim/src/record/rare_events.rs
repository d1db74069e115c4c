//! Counts of rare events in a run.

/// Counts of rare events. They show whether the seeds actually reach the rare code paths.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct RareEvents {
    /// Starts of processes.
    pub starts: u64,
    /// Cores that found a torn tail in their WAL.
    pub torn_tails: u64,
    /// Replicas that were recovered from the WAL streams of another core count.
    pub rehomed: u64,
    /// Snapshots from leaders that were installed.
    pub installs: u64,
    /// Replicas that started from a checkpoint, on the disks that are left at the end.
    pub checkpoints: u64,
    /// Bytes that compactions of the real store wrote.
    pub compacted_bytes: u64,
    /// Cores that failed because of their disk.
    pub failed_cores: u64,
    /// Nodes that are permanently gone, because their disks were corrupt or they were lost or drained.
    #[serde(rename = "condemned")]
    pub retired_nodes: u64,
    /// Lease reads that clients served without going through a core.
    #[serde(rename = "reads_here")]
    pub view_reads: u64,
    /// Changes of a running node's settings.
    pub tunings: u64,
    /// Nodes that joined.
    pub joins: u64,
    /// Nodes that were drained.
    pub drains: u64,
    /// Moves that were ordered.
    pub moves: u64,
    /// Manual membership changes that were requested in the middle of a move.
    #[serde(rename = "meddlings")]
    pub changes_during_moves: u64,
    /// Handshakes that reached a different node than intended.
    #[serde(rename = "strays")]
    pub misdirected_handshakes: u64,
    /// Contacts with a node of another cluster.
    pub strangers: u64,
    /// Splits that were committed.
    pub splits: u64,
    /// Merges that were applied.
    pub merges: u64,
    /// Orders in the plans of recoveries.
    pub recovery_orders: u64,
    /// Shards that had lost their majority, and whose longest surviving log wasn't the newest.
    pub forked_logs: u64,
    /// Nodes that took part in a recovery with an empty directory.
    pub emptied_survivors: u64,
    /// Transactions and batches that committed during or after a recovery.
    pub commits_after_loss: u64,
    /// Splits that were cancelled in time.
    pub cancelled_splits: u64,
    /// Exactly-once writes that were sent again because their outcome was unknown.
    #[serde(rename = "second_copies")]
    pub resent_writes: u64,
    /// Committed expiry entries that ended client sessions.
    pub expiries: u64,
    /// Committed writes that a full session table rejected.
    #[serde(rename = "refused_at_bound")]
    pub rejected_by_session_table: u64,
    /// Transactions and batches that have committed.
    pub commits: u64,
    /// Cross-shard snapshots of which more than one shard was read.
    pub snapshots: u64,
    /// Times that a leader asked the primary for the status of an overdue transaction part.
    pub overdue_parts: u64,
    /// Watch events that were checked.
    pub events: u64,
    /// Rows that have expired.
    pub expired_rows: u64,
    /// The paths that the calls on snapshots have taken.
    pub snapshot_calls: SnapshotCallCounts,
}

/// Counts of the paths of `read`, `snapshot_all`, and transactions that read a snapshot and write.
#[derive(Clone, Copy, Debug, Default, serde::Serialize)]
pub struct SnapshotCallCounts {
    /// Attempts of `read` that ran on a snapshot.
    pub attempts_on_snapshots: u64,
    /// Calls of `read` that returned from such an attempt, all of whose reads had succeeded.
    pub successes_on_snapshots: u64,
    /// Attempts that followed a read outside the previous snapshot.
    pub widenings: u64,
    /// Widenings that had to cover all keys.
    pub widenings_to_all_keys: u64,
    /// Calls of `snapshot_all` that got the same snapshot as the previous one.
    pub shared_snapshots: u64,
    /// Transactions on snapshots that have committed a write.
    pub commits: u64,
    /// Those whose commit has conflicted instead.
    pub conflicts: u64,
}

impl SnapshotCallCounts {
    /// Returns each count with a description.
    pub fn named(&self) -> [(&'static str, u64); 7] {
        [
            ("reads on snapshots", self.attempts_on_snapshots),
            ("successful reads on snapshots", self.successes_on_snapshots),
            ("widenings", self.widenings),
            ("widenings to all keys", self.widenings_to_all_keys),
            ("shared snapshots", self.shared_snapshots),
            ("commits on snapshots", self.commits),
            ("conflicts on snapshots", self.conflicts),
        ]
    }
}

impl std::ops::AddAssign for SnapshotCallCounts {
    fn add_assign(&mut self, other: Self) {
        self.attempts_on_snapshots += other.attempts_on_snapshots;
        self.successes_on_snapshots += other.successes_on_snapshots;
        self.widenings += other.widenings;
        self.widenings_to_all_keys += other.widenings_to_all_keys;
        self.shared_snapshots += other.shared_snapshots;
        self.commits += other.commits;
        self.conflicts += other.conflicts;
    }
}

impl std::ops::AddAssign for RareEvents {
    fn add_assign(&mut self, other: Self) {
        self.starts += other.starts;
        self.torn_tails += other.torn_tails;
        self.rehomed += other.rehomed;
        self.installs += other.installs;
        self.checkpoints += other.checkpoints;
        self.compacted_bytes += other.compacted_bytes;
        self.failed_cores += other.failed_cores;
        self.retired_nodes += other.retired_nodes;
        self.view_reads += other.view_reads;
        self.tunings += other.tunings;
        self.joins += other.joins;
        self.drains += other.drains;
        self.moves += other.moves;
        self.changes_during_moves += other.changes_during_moves;
        self.misdirected_handshakes += other.misdirected_handshakes;
        self.strangers += other.strangers;
        self.splits += other.splits;
        self.merges += other.merges;
        self.recovery_orders += other.recovery_orders;
        self.forked_logs += other.forked_logs;
        self.emptied_survivors += other.emptied_survivors;
        self.commits_after_loss += other.commits_after_loss;
        self.commits += other.commits;
        self.snapshots += other.snapshots;
        self.overdue_parts += other.overdue_parts;
        self.events += other.events;
        self.expired_rows += other.expired_rows;
        self.snapshot_calls += other.snapshot_calls;
        self.cancelled_splits += other.cancelled_splits;
        self.resent_writes += other.resent_writes;
        self.expiries += other.expiries;
        self.rejected_by_session_table += other.rejected_by_session_table;
    }
}
