//! The table of all settings. The configuration file, `floe config`, validation and run-time tuning are all driven
//! by it.
//!
//! Each row consists of a doc comment (which is shown to users), the name, the field in
//! [`Settings`](super::Settings), the unit, the bounds, and when the setting may change. The default is the field's
//! default. Constraints between settings are in `Config::validate_relations`. Keep the rows of each section
//! together.

use super::Setting;
use super::Unit::{Bytes, Count, Switch, Text, Time};
use super::settings::Changes::{AtStart, Live, LiveUpTo, Never};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const MS: u64 = 1_000_000;
const ANY: u64 = u64::MAX;
/// Limits run-time changes to election timeouts. A voter's promise not to vote for anyone else lasts one election
/// timeout, even across a restart, so a typo must not be able to extend it to hours.
const MINUTE: u64 = 60_000 * MS;
pub(crate) const CORES_MAX: u64 = 1024;
const FRAMES_MAX: u64 = floe_core::tuning::FRAMES_IN_FLIGHT_MAX as u64;
const SHARDS_MAX: u64 = floe_core::boot_record::FIRST_SHARDS_MAX as u64;

macro_rules! table {
    ($($(#[doc = $doc:literal])+ $name:literal: [$($field:tt)+], $unit:expr, $bounds:expr, $changes:expr;)+) => {
        pub(super) static TABLE: &[Setting] = &[$(Setting {
            name: $name,
            meaning: concat!($($doc),+),
            field: |settings| &mut settings.$($field)+,
            unit: $unit,
            bounds: $bounds,
            changes: $changes,
        }),+];
    };
}

table! {
    /// Names the cluster: nodes of different clusters refuse each other. A number, or up to 32 digits as "0x...".
    "cluster": [config.cluster], Count, 0..=ANY, Never;
    /// This node's number: unique in the cluster, never used again for another data directory. A node that joins gets
    /// its `node`, `cluster` and `shards` from the cluster.
    "node": [config.node], Count, 1..=ANY, Never;
    /// The data directory; created if it is missing. A relative path counts from where the node is started.
    "dir": [config.dir], Text, 0..=ANY, AtStart;
    /// Where to listen, as "host:port"; "auto" = this node's address in `members`.
    "listen": [config.listen], Text, 0..=ANY, AtStart;
    /// Where others reach a node that isn't in `members`, as "host:port"; "auto" = where it listens.
    "advertise": [advertise], Text, 0..=ANY, AtStart;
    /// The node's failure domains, the widest first: "zone=a,rack=3"; "auto" = none. A shard's replicas go to nodes
    /// that share as few labels as possible.
    "labels": [labels], Text, 0..=ANY, AtStart;
    /// The driver of input and output: "ring" (a bare io_uring per core), "epoll" or "glommio". "auto" = the ring, or
    /// epoll where io_uring can't be used.
    "driver": [driver().0], Text, 0..=ANY, AtStart;
    /// Threads that own shards. More use more processors, but each makes smaller batches. "auto" = one for each
    /// processor that the process may use at its start, within its cgroup's quota and as far as `log_memory_bytes`
    /// allows.
    "cores": [config.cores], Count, 1..=CORES_MAX, AtStart;
    /// Shards into which the key space is split evenly when the cluster first starts. The same on all nodes.
    "shards": [config.shards], Count, 1..=SHARDS_MAX, Never;
    /// The keys at which the first shards begin, in place of `shards`: "orders/,users/" makes three shards. Write a
    /// comma, a backslash or any other byte as \xNN. "auto" = none. The same on all nodes.
    "boundaries": [boundaries], Text, 0..=ANY, Never;
    /// Replicas of each shard, or the number of nodes if that is smaller. The same on all nodes. In a running cluster,
    /// `floe balance --replication` changes the number.
    "replication": [config.replication], Count, 1..=7, Never;
    /// Whether a lone node without an address finishes an upgrade when it starts. If not, its former release can open
    /// the directory until the program calls `Admin::finish_upgrade`.
    "finish_upgrade_alone": [finish_upgrade_alone], Switch, 0..=ANY, AtStart;
    /// Within this time the scrub reads all of the node's tables, and compares the replicas of each shard that the node
    /// leads. A shorter one finds damage sooner, but reads more. "never" is possible.
    "scrub_period": [scrub_period], Time, 1000 * MS..=ANY, Live;
    /// Pins each core's thread to one of the processors that the process may use, in their order.
    "pin_cores": [config.pin_cores], Switch, 0..=ANY, AtStart;
    /// How long a core spins before it sleeps. Spinning wakes it within 5 us instead of 25 to 55, but keeps a
    /// processor busy.
    "spin_before_park": [config.spin_before_park], Time, 0..=ANY, AtStart;
    /// Shortest election timeout, and the length of a lease. Timeouts are drawn at random between this and
    /// `election_timeout_max`. A shorter one replaces a dead leader sooner, but mistakes a slow one for dead more
    /// often.
    "election_timeout_min": [config.election_timeout_min], Time, 0..=ANY, LiveUpTo(MINUTE);
    /// Longest election timeout: above `election_timeout_min`. A wider span splits fewer votes, but elects later.
    "election_timeout_max": [config.election_timeout_max], Time, 0..=ANY, LiveUpTo(2 * MINUTE);
    /// Time between two heartbeats of a core: below half of every node's `election_timeout_min`. A shorter one
    /// tolerates more lost messages, but costs more processor time.
    "heartbeat_interval": [config.heartbeat_interval], Time, 1..=ANY, Live;
    /// Within this time, and 1 s at most, followers learn of the last commit of a shard that has become idle. A shard
    /// with a member on an older release stops its heartbeats after this long without use. "never" is possible.
    "quiet_after": [config.quiet_after], Time, 0..=ANY, Live;
    /// Whether leaders read under leases, without a round over the network. Turn it off where machines may be
    /// suspended, or where their hardware's clocks run more than 1 % apart.
    "leases": [config.leases], Switch, 0..=ANY, Live;
    /// A leader ends its lease this much early: below `election_timeout_min`. More allows for coarser clocks, but more
    /// reads take a round over the network.
    "lease_slack": [core.shard.raft.lease_slack_ns], Time, 0..=ANY, Live;
    /// Timeout of calls in the node's own process that don't set their own. A longer one outlasts longer outages, but
    /// reports them later. A client keeps the value that it was made with.
    "timeout": [config.timeout], Time, 1..=ANY, Live;
    /// Requests under way per core. Further ones are refused as busy. More absorb longer bursts, but wait longer and
    /// take more memory.
    "requests_max": [config.requests_max], Count, 1..=1 << 24, AtStart;
    /// Remote clients at once. Further ones are refused. Each takes a file descriptor. "auto" follows the limit of open
    /// files.
    "clients_max": [config.clients_max], Count, 0..=65_536, Live;
    /// Bytes that may wait to be sent to one core of another node. Frames beyond that are dropped and sent again.
    "send_queue_bytes_max": [config.send_queue_bytes_max], Bytes, 32 * MIB..=ANY, AtStart;
    /// Bytes of log after which a shard flushes its state. Less means shorter restarts, but more flushes. 0 = by need:
    /// when its memtable is large, when memory is short, or when it keeps an old part of the log. Other bounds then
    /// take this one for 4 MiB.
    "flush_log_bytes": [config.flush_log_bytes], Bytes, 0..=ANY, Live;
    /// Size of a shard's in-memory log above which slow followers must catch up by a snapshot: at least
    /// `flush_log_bytes`. A log that is smaller than half of the shard's state is still kept for them. A large shard
    /// flushes at half of its state, or at this size: less takes less memory, but more compaction.
    "log_bytes_max": [config.log_bytes_max], Bytes, 0..=ANY, Live;
    /// Memory for the node in all. Of the write buffer, the cache and the logs in memory, those that aren't set share
    /// it. Queues can take more under overload. "auto" = only the budgets that say "auto" are fitted, to half of the
    /// machine's memory or of the cgroup's limit.
    "memory_bytes": [budgets.memory_bytes], Bytes, 128 * MIB..=ANY, AtStart;
    /// Memory for the logs of all shards, divided among the cores: at least twice `flush_log_bytes` per core. At half
    /// of it, slow followers must catch up by snapshots. When it is used up, writes are refused as busy.
    /// "auto" = an eighth of `memory_bytes`.
    "log_memory_bytes": [config.log_memory_bytes], Bytes, 0..=ANY, Live;

    /// The file with the CAs that peers and clients must have their certificates from, and with the lists of revoked
    /// ones. "off" = no TLS. `floe cert` makes all three files; they may be replaced while the node runs.
    "tls.ca": [tls.ca], Text, 0..=ANY, AtStart;
    /// The file with this node's certificate, which names its number. "off" = no TLS.
    "tls.cert": [tls.cert], Text, 0..=ANY, AtStart;
    /// The file with this node's private key. "off" = no TLS.
    "tls.key": [tls.key], Text, 0..=ANY, AtStart;
    /// Whether a node with TLS refuses plain text. Turn it off only while a running cluster changes to TLS: anybody who
    /// reaches the node may then read and write.
    "tls.required": [tls.is_required], Switch, 0..=ANY, AtStart;
    /// The role of clients whose certificates name none: "admin", "write", "read", one for a prefix as "read:orders/",
    /// or "none".
    "tls.default_role": [tls.default_role], Text, 0..=ANY, AtStart;

    /// Entries in one message to a follower. More cost less per entry, but the first one arrives later.
    "raft.append_entries_max": [core.limits.append_entries_max], Count, 1..=1 << 20, Live;
    /// Bytes in one message to a follower; one entry always fits. More cost less per entry, but the first one arrives
    /// later.
    "raft.append_bytes_max": [core.shard.raft.append_bytes_max], Bytes, KIB..=8 * MIB, Live;
    /// The window in messages: how many a shard's follower may leave unanswered. More keep a long network path busy.
    /// Fewer make larger batches, which wait for a round trip.
    "raft.inflight_messages_max": [core.shard.raft.inflight_messages_max], Count, 1..=4096, Live;
    /// The window in bytes; one message always fits. More keep a long network path busy, but all shards' windows share
    /// `send_queue_bytes_max`.
    "raft.inflight_bytes_max": [core.shard.raft.inflight_bytes_max], Bytes, KIB..=256 * MIB, Live;
    /// Bytes of a shard's writes that wait for their commit. Further ones are refused as busy. More absorb longer
    /// bursts, but wait longer.
    "raft.uncommitted_bytes_max": [core.shard.raft.uncommitted_bytes_max], Bytes, KIB..=GIB, Live;
    /// Rounds of reads that a shard's follower may wait for at its leader. More suit a long network path, but take more
    /// memory.
    "raft.peer_reads_max": [core.shard.raft.peer_reads_max], Count, 1..=65_536, Live;
    /// Campaigns that a core has under way at once. More elect many shards' leaders sooner, but can flood slow peers.
    "raft.campaigns_max": [core.shard.campaigns_per_turn_max], Count, 1..=4096, Live;

    /// Requests that a core takes from its mailbox in one turn. More make larger batches, but longer turns.
    "turn.requests_max": [core.turn_requests_max], Count, 1..=65_536, Live;
    /// While a core has more than 64 writes under way, new ones wait until they are as many, but no longer than this.
    /// A longer wait makes larger batches. With 0 no write waits.
    "turn.write_wait_max": [core.write_wait_ns_max], Time, 0..=100 * MS, Live;
    /// Replicas that a core steps in one turn. More share one write to the log, but delay heartbeats.
    "turn.replicas_max": [core.limits.turn_replicas_max], Count, 16..=65_536, Live;
    /// A turn ends when it has applied this many bytes. More catch up faster, but delay heartbeats and answers.
    "turn.apply_bytes_max": [core.shard.turn_apply_bytes_max], Bytes, KIB..=64 * MIB, Live;
    /// Bytes that one shard applies in one turn; one entry always fits. More favour a busy shard over the others.
    "turn.shard_apply_bytes_max": [core.shard.raft.apply_bytes_max], Bytes, KIB..=64 * MIB, Live;
    /// Bytes that one shard proposes in one turn; one write always fits. More favour a busy shard over the others.
    "turn.shard_propose_bytes_max": [core.shard.turn_bytes_max], Bytes, KIB..=64 * MIB, Live;

    /// A client session expires on a shard no sooner than this after its last exactly-once write there. Keep it above
    /// the clients' timeouts. A shorter time frees memory sooner.
    "sessions.expire_after": [core.sessions.expire_after_ns], Time, 1000 * MS..=ANY, Live;
    /// Memory for one shard's session table, which holds the results of exactly-once writes. At three quarters of it,
    /// new ones are refused as busy. The value on the shard's leader applies. Each flush of the shard writes the whole
    /// table.
    "sessions.shard_bytes_max": [core.sessions.shard_bytes_max], Bytes, 64 * KIB..=32 * MIB, Live;
    /// Memory for the session tables of all shards of a core. When it is used up, the shards that the core leads refuse
    /// exactly-once writes as busy, except those that free older results.
    "sessions.core_bytes_max": [core.sessions.core_bytes_max], Bytes, 64 * KIB..=ANY, Live;

    /// Memory for the recent changes of all watched shards of this node. Beyond it the oldest changes are evicted, and
    /// a consumer that still needs them gets a gap.
    "watch.buffer_bytes": [core.watch.buffer_bytes], Bytes, 64 * KIB..=ANY, Live;
    /// A shard goes on recording for this long after the last request of a watch, so that its consumer can come back.
    "watch.keep_for": [core.watch.keep_for_ns], Time, 1000 * MS..=ANY, Live;

    /// Bytes of a snapshot that a follower pulls at a time: a multiple of 4096. More catch up faster, but delay other
    /// messages.
    "dump.chunk_bytes": [core.shard.dump_chunk_bytes], Bytes, 4 * KIB..=4 * MIB, AtStart;
    /// Shards that a core flushes or snapshots at once. More free memory sooner, but compete with the log for the disk.
    "dump.saves_max": [core.shard.dumps_in_flight], Count, 1..=64, Live;

    /// Size of a log's first segment: a multiple of 4096. Each later one is twice as long, up to `segment_bytes_max`. A
    /// smaller one is ready sooner, but is full sooner. A log to which little was ever written has segments of at most
    /// 768 KiB.
    "wal.segment_bytes_min": [config.wal.segment_bytes_min], Bytes, 64 * KIB..=ANY, LiveUpTo(1024 * MIB);
    /// Largest size of a segment: a multiple of 4096. Larger ones are made less often, but are freed later.
    "wal.segment_bytes_max": [config.wal.segment_bytes_max], Bytes, 64 * KIB..=ANY, LiveUpTo(1024 * MIB);
    /// Synced writes under way at once. More shorten the wait on a disk that works in parallel. Fewer make larger
    /// batches, which cost less processor time.
    "wal.frames_in_flight": [config.wal.frames_in_flight], Count, 1..=FRAMES_MAX, Live;
    /// A synced write below 64 KiB waits for the one before it, but only until that one has taken this long. A longer
    /// gap makes larger batches. A shorter one makes use of a fast disk that works in parallel.
    "wal.frame_gap": [core.frame_gap_ns], Time, 0..=10 * MS, Live;
    /// Largest size of one synced write. Larger ones need fewer syncs, but each takes longer.
    "wal.frame_bytes_max": [config.wal.frame_bytes_max], Bytes, 16 * KIB..=4 * MIB, Live;
    /// Segments kept ready. More absorb longer bursts, but take more of the disk.
    "wal.spares": [config.wal.spares], Count, 0..=ANY, LiveUpTo(16);
    /// Size of a node's log in use: at least four times `segment_bytes_max`. Beyond it, shards that keep old segments
    /// from being freed are flushed. At four times this size, writes are refused as busy. The cores share it equally,
    /// but each may use at least four segments. A restart reads the whole log.
    /// "auto" = a quarter more than the write buffer, and at least 512 MiB.
    "wal.bytes_max": [config.wal.bytes_max], Bytes, 0..=ANY, Live;
    /// Bytes that may wait for the log before requests are refused as busy. More absorb longer bursts, but wait longer.
    "wal.queued_bytes_max": [config.wal.queued_bytes_max], Bytes, 0..=ANY, Live;
    /// A core stops leading if a write to its log takes longer than this while other nodes commit: at least
    /// `heartbeat_interval`. "auto" = `election_timeout_max`. A shorter time leaves a dead disk sooner, but moves
    /// leaders for mere stalls.
    "wal.stuck_after": [config.wal.stuck_after], Time, 0..=ANY, Live;
    /// An idle log is sealed after this time. Until then, damage to its last writes looks like a torn write. A shorter
    /// time costs more synced writes.
    "wal.seal_after": [core.seal_after_ns], Time, MS..=1000 * MS, Live;

    /// Where the shards' state is kept. "memory": in memory, saved whole from time to time. "lsm": in tables on disk.
    /// The store's other settings are for "lsm", and for all shards together.
    "store.kind": [config.store], Text, 0..=ANY, Never;
    /// Memory for memtables. At half of it, the shards with the largest ones are flushed. From five eighths on writers
    /// are slowed, and when it is used up they are refused as busy. Give it 256 KiB for each shard that is written, or
    /// flushes make tiny tables.
    /// "auto" = a quarter of `memory_bytes`. Beyond 256 MiB it is at most 8 GiB per TiB of the disk, and 16 GiB.
    "store.write_buffer_bytes": [lsm().write_buffer_bytes], Bytes, MIB..=ANY, AtStart;
    /// Memory for the block cache. Filters and indexes take up to three quarters of it. With more, fewer reads need the
    /// disk.
    /// "auto" = seven sixteenths of `memory_bytes`.
    "store.cache_bytes": [lsm().cache_bytes], Bytes, MIB..=ANY, AtStart;
    /// Table files that are kept open. With more, fewer reads have to open one.
    /// "auto" = half of what the process may open beyond 8,192 files, from 256 to 65,536.
    "store.open_files_max": [lsm().open_files_max], Count, 16..=ANY, AtStart;
    /// Bytes that flushes and compaction together may write per second. Flushes go beyond it while memory is short,
    /// and so do merges that are behind. More keep up with more writes, but compete with the log for the disk.
    "store.background_bytes_per_second": [lsm().background_bytes_per_second], Bytes, MIB..=ANY, Live;
    /// Bytes that a flush or a compaction hands to the disk at a time. More write tables faster, but the log's writes
    /// wait behind them.
    "store.step_bytes": [compaction.step_bytes], Bytes, 64 * KIB..=16 * MIB, Live;
    /// So many runs of tables of like size are merged into one. With more, rows are rewritten less often, but reads
    /// look into more tables.
    "store.compact_after_tables": [compaction.after_tables], Count, 2..=16, Live;
    /// How new tables are compressed: `lz4` or `none`. Blocks that don't shrink are stored as they are. An
    /// upgraded cluster compresses nothing until `floe upgrade finish`.
    "store.compression": [compaction.compression], Text, 0..=ANY, Live;
    /// Size of a table before compression. Larger ones make fewer files, but compaction needs more free space.
    "store.table_bytes": [compaction.table_bytes], Bytes, MIB..=64 * MIB, Live;
    /// Shards that are compacted at once, each by a thread. More keep up with more writes, but take more processors.
    /// "auto" = one for two processors, from 2 to 32.
    "store.compactors": [compaction.threads], Count, 1..=64, AtStart;
}
