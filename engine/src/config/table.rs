//! The table of all settings. The configuration file, `floe config`, validation and run-time tuning are all driven
//! by it.
//!
//! Each row consists of a doc comment (which is shown to users), the name, the field in
//! [`Settings`](super::Settings), the unit, the bounds, and when the setting may change. The default is the field's
//! default. Constraints between settings are in `Config::validate_relations`. Keep the rows of each section
//! together.

use super::Setting;
use super::Unit::{Bytes, Count, Switch, Text, Time};
use super::settings::Mutability::{AtStart, Live, LiveUpTo, Never};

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
const SHARDS_MAX: u64 = floe_core::boot_record::INITIAL_SHARDS_MAX as u64;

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
    /// The cluster's id. Nodes of different clusters reject each other. A number, or up to 32 hex digits as "0x...".
    "cluster": [config.cluster], Count, 0..=ANY, Never;
    /// This node's id. It must be unique in the cluster, and never reused for another data directory. A joining node
    /// gets its `node`, `cluster` and `shards` from the cluster.
    "node": [config.node], Count, 1..=ANY, Never;
    /// The data directory; created if it is missing. A relative path is resolved against the working directory.
    "dir": [config.dir], Text, 0..=ANY, AtStart;
    /// The address to listen on, as "host:port"; "auto" = this node's address in `members`.
    "listen": [config.listen], Text, 0..=ANY, AtStart;
    /// The address at which others reach a node that isn't in `members`, as "host:port"; "auto" = the listen address.
    "advertise": [advertise], Text, 0..=ANY, AtStart;
    /// The node's failure domains, the widest first: "zone=a,rack=3"; "auto" = none. A shard's replicas go to nodes
    /// that share as few labels as possible.
    "labels": [labels], Text, 0..=ANY, AtStart;
    /// The I/O driver: "ring" (a bare io_uring per core), "epoll" or "glommio". "auto" = the ring, or epoll where
    /// io_uring is unavailable.
    "driver": [driver().0], Text, 0..=ANY, AtStart;
    /// Number of threads that own shards. More cores use more CPUs, but each forms smaller batches. "auto" = one per
    /// CPU available to the process at startup, limited by its cgroup's quota and by `log_memory_bytes`.
    "cores": [config.cores], Count, 1..=CORES_MAX, AtStart;
    /// Number of shards into which the key space is split evenly at bootstrap. Must be the same on all nodes.
    "shards": [config.shards], Count, 1..=SHARDS_MAX, Never;
    /// The start keys of the initial shards, as an alternative to `shards`: "orders/,users/" creates three shards.
    /// Escape a comma, a backslash or any other byte as \xNN. "auto" = none. Must be the same on all nodes.
    "boundaries": [boundaries], Text, 0..=ANY, Never;
    /// Replicas per shard, capped at the number of nodes. Must be the same on all nodes. In a running cluster, change
    /// it with `floe balance --replication`.
    "replication": [config.replication], Count, 1..=7, Never;
    /// Whether a single node without an address finalizes an upgrade at startup. If not, the previous release can still
    /// open the directory until the application calls `Admin::finish_upgrade`.
    "finish_upgrade_alone": [finish_upgrade_alone], Switch, 0..=ANY, AtStart;
    /// The period in which the scrub reads all of the node's SSTables and compares the replicas of each shard that the
    /// node leads. A shorter period finds corruption sooner, but reads more. "never" disables it.
    "scrub_period": [scrub_period], Time, 1000 * MS..=ANY, Live;
    /// Pins each core's thread to one of the CPUs available to the process, in order.
    "pin_cores": [config.pin_cores], Switch, 0..=ANY, AtStart;
    /// How long a core spins before it sleeps. A spinning core wakes within 5 us instead of 25 to 55, but keeps a CPU
    /// busy.
    "spin_before_park": [config.spin_before_park], Time, 0..=ANY, AtStart;
    /// Minimum election timeout, and the length of a lease. Timeouts are chosen at random between this and
    /// `election_timeout_max`. A shorter timeout replaces a dead leader sooner, but more often mistakes a slow leader
    /// for a dead one.
    "election_timeout_min": [config.election_timeout_min], Time, 0..=ANY, LiveUpTo(MINUTE);
    /// Maximum election timeout; must be above `election_timeout_min`. A wider range causes fewer split votes, but
    /// delays elections.
    "election_timeout_max": [config.election_timeout_max], Time, 0..=ANY, LiveUpTo(2 * MINUTE);
    /// Interval between a core's heartbeats; must be below half of every node's `election_timeout_min`. A shorter
    /// interval tolerates more lost messages, but uses more CPU.
    "heartbeat_interval": [config.heartbeat_interval], Time, 1..=ANY, Live;
    /// Followers learn the last commit of an idle shard within this time, or within 1 s if that is shorter.
    "quiet_after": [config.quiet_after], Time, 0..=ANY, Live;
    /// Whether leaders serve reads under leases, without a network round trip. Turn it off if machines may be
    /// suspended, or if their hardware clock rates differ by more than 1 %.
    "leases": [config.leases], Switch, 0..=ANY, Live;
    /// A leader ends its lease this much early; must be below `election_timeout_min`. More slack tolerates coarser
    /// clocks, but more reads need a network round trip.
    "lease_slack": [core.shard.raft.lease_slack_ns], Time, 0..=ANY, Live;
    /// Default timeout of calls made in the node's own process. A longer timeout rides out longer outages, but reports
    /// them later. A client keeps the value that it was created with.
    "timeout": [config.timeout], Time, 1..=ANY, Live;
    /// Maximum requests in flight per core; further requests are rejected as busy. A higher limit absorbs longer
    /// bursts, but increases queueing delay and memory use.
    "requests_max": [config.requests_max], Count, 1..=1 << 24, AtStart;
    /// Maximum concurrent remote clients; further clients are rejected. Each uses a file descriptor. "auto" is derived
    /// from the open file limit and `memory_bytes`.
    "clients_max": [config.clients_max], Count, 0..=65_536, Live;
    /// Maximum bytes queued for one core of another node. Frames beyond this are dropped and sent again later.
    "send_queue_bytes_max": [config.send_queue_bytes_max], Bytes, 32 * MIB..=ANY, AtStart;
    /// A shard flushes its state after this many bytes of Raft log. A lower value shortens restarts, but causes more
    /// flushes. 0 = on demand: when its memtable is large, when memory is short, or when it retains an old part of the
    /// WAL. When it is 0, the limits derived from it assume 4 MiB.
    "flush_log_bytes": [config.flush_log_bytes], Bytes, 0..=ANY, Live;
    /// Size of a shard's in-memory Raft log above which slow followers must catch up from a snapshot; at least
    /// `flush_log_bytes`. A log smaller than half of the shard's state is still kept for them. A large shard flushes
    /// when its log reaches half of its state or this size, so a lower value saves memory but causes more compaction.
    "log_bytes_max": [config.log_bytes_max], Bytes, 0..=ANY, Live;
    /// The bound on the node's memory, including its clients, peers, snapshots and watches. Every limit that is not set
    /// explicitly is a share of it. "auto" = half of the machine's memory or of the cgroup's limit, or three quarters
    /// with the memory store; only the budgets set to "auto" then grow beyond their defaults.
    "memory_bytes": [budgets.memory_bytes], Bytes, 128 * MIB..=ANY, AtStart;
    /// Memory for the Raft logs of all shards; at least twice `flush_log_bytes` per core. Each core has an equal share,
    /// and borrows what the others aren't using. When half of it is used, slow followers must catch up from snapshots.
    /// When it is exhausted, writes are rejected as busy. Shards are also saved so that the log which a restart replays
    /// fits into it.
    /// "auto" = up to an eighth of `memory_bytes`.
    "log_memory_bytes": [config.log_memory_bytes], Bytes, 0..=ANY, Live;

    /// The file with the CAs trusted to issue peer and client certificates, and their revocation lists. "off" = no TLS.
    /// `floe cert` creates all three files, and they may be replaced while the node runs.
    "tls.ca": [tls.ca], Text, 0..=ANY, AtStart;
    /// The file with this node's certificate, which contains its id. "off" = no TLS.
    "tls.cert": [tls.cert], Text, 0..=ANY, AtStart;
    /// The file with this node's private key. "off" = no TLS.
    "tls.key": [tls.key], Text, 0..=ANY, AtStart;
    /// Whether a node with TLS rejects plaintext connections. Turn it off only while migrating a running cluster to
    /// TLS, because anyone who can reach the node may then read and write.
    "tls.required": [tls.is_required], Switch, 0..=ANY, AtStart;
    /// The role of clients whose certificates specify none: "admin", "write", "read", a role for a prefix such as
    /// "read:orders/", or "none".
    "tls.default_role": [tls.default_role], Text, 0..=ANY, AtStart;

    /// Maximum entries per message to a follower. Larger messages cost less per entry, but delay the first entry.
    "raft.append_entries_max": [core.limits.append_entries_max], Count, 1..=1 << 20, Live;
    /// Maximum bytes per message to a follower; one entry always fits. Larger messages cost less per entry, but delay
    /// the first entry.
    "raft.append_bytes_max": [core.shard.raft.append_bytes_max], Bytes, KIB..=8 * MIB, Live;
    /// Maximum unacknowledged messages per follower of a shard. A larger window keeps a high-latency link busy. A
    /// smaller one forms larger batches, which wait for a round trip.
    "raft.inflight_messages_max": [core.shard.raft.inflight_messages_max], Count, 1..=4096, Live;
    /// Maximum unacknowledged bytes per follower of a shard; one message always fits. A larger window keeps a
    /// high-latency link busy, but the windows of all shards share `send_queue_bytes_max`.
    "raft.inflight_bytes_max": [core.shard.raft.inflight_bytes_max], Bytes, KIB..=256 * MIB, Live;
    /// Maximum bytes of uncommitted writes per shard; further writes are rejected as busy. A higher limit absorbs
    /// longer bursts, but increases queueing delay.
    "raft.uncommitted_bytes_max": [core.shard.raft.uncommitted_bytes_max], Bytes, KIB..=GIB, Live;
    /// Maximum read rounds that a shard's follower may have pending at its leader. A higher limit suits high-latency
    /// links, but uses more memory.
    "raft.peer_reads_max": [core.shard.raft.peer_reads_max], Count, 1..=65_536, Live;
    /// Maximum concurrent election campaigns per core. A higher limit elects the leaders of many shards sooner, but can
    /// flood slow peers.
    "raft.campaigns_max": [core.shard.campaigns_per_turn_max], Count, 1..=4096, Live;

    /// Maximum requests that a core takes from its mailbox in one turn (an iteration of its event loop). A higher limit
    /// forms larger batches, but lengthens turns.
    "turn.requests_max": [core.turn_requests_max], Count, 1..=65_536, Live;
    /// The longest that new writes are held back to form a larger batch. They wait for the responses to a batch of 8 to
    /// 128 writes, and otherwise, behind more than 64, until they match the number in flight. 0 disables it.
    "turn.write_wait_max": [core.write_wait_ns_max], Time, 0..=100 * MS, Live;
    /// Maximum replicas that a core steps in one turn. A higher limit lets more of them share one WAL write, but delays
    /// heartbeats.
    "turn.replicas_max": [core.limits.turn_replicas_max], Count, 16..=65_536, Live;
    /// A turn ends once it has applied this many bytes. Each SSTable block that a condition reads counts as 2 KiB. A
    /// higher limit speeds up catching up, but delays heartbeats and responses.
    "turn.apply_bytes_max": [core.shard.turn_apply_bytes_max], Bytes, KIB..=64 * MIB, Live;
    /// Maximum bytes that one shard applies in one turn; one entry always fits. A higher limit favors a busy shard over
    /// the others.
    "turn.shard_apply_bytes_max": [core.shard.raft.apply_bytes_max], Bytes, KIB..=64 * MIB, Live;
    /// Maximum bytes that one shard proposes in one turn; one write always fits. A higher limit favors a busy shard
    /// over the others.
    "turn.shard_propose_bytes_max": [core.shard.turn_bytes_max], Bytes, KIB..=64 * MIB, Live;

    /// A client session expires on a shard no sooner than this after its last exactly-once write there. Keep it above
    /// the clients' timeouts. A shorter time frees memory sooner.
    "sessions.expire_after": [core.sessions.expire_after_ns], Time, 1000 * MS..=ANY, Live;
    /// Memory for one shard's session table, which holds the results of exactly-once writes. When it is three quarters
    /// full, new exactly-once writes are rejected as busy. The value on the shard's leader applies. Each flush of the
    /// shard writes the whole table.
    "sessions.shard_bytes_max": [core.sessions.shard_bytes_max], Bytes, 64 * KIB..=32 * MIB, Live;
    /// Memory for the session tables of all shards of a core. When it is exhausted, the shards that the core leads
    /// reject exactly-once writes as busy, except those that free older results. The default is lowered on a small
    /// node.
    "sessions.core_bytes_max": [core.sessions.core_bytes_max], Bytes, 64 * KIB..=ANY, Live;

    /// Memory for the recent changes of all watched shards of this node. Beyond it the oldest changes are evicted, and
    /// a consumer that still needs them gets a gap. The default is lowered on a small node.
    "watch.buffer_bytes": [core.watch.buffer_bytes], Bytes, 64 * KIB..=ANY, Live;
    /// A shard keeps recording changes for this long after a watch's last request, so that the consumer can resume.
    "watch.keep_for": [core.watch.keep_for_ns], Time, 1000 * MS..=ANY, Live;

    /// Bytes of a snapshot that a follower fetches at a time; a multiple of 4096. Larger chunks speed up catching up,
    /// but delay other messages.
    "dump.chunk_bytes": [core.shard.snapshot_chunk_bytes], Bytes, 4 * KIB..=4 * MIB, AtStart;
    /// Maximum flushes and snapshots that a core has in progress. A core has one thread for flushes, so they queue
    /// rather than run in parallel. A higher limit keeps that thread busy and frees memory sooner, but competes with
    /// the WAL for the disk. Flushes below 1 MiB and small checkpoints do not count, and run on eight other threads.
    "dump.saves_max": [core.shard.snapshots_in_flight], Count, 1..=64, Live;

    /// Size of a WAL's first segment; a multiple of 4096. Each later segment is twice as large, up to
    /// `segment_bytes_max`. A smaller segment is ready sooner, but also fills sooner. A WAL that has seen few writes
    /// uses segments of at most 768 KiB.
    "wal.segment_bytes_min": [config.wal.segment_bytes_min], Bytes, 64 * KIB..=ANY, LiveUpTo(1024 * MIB);
    /// Maximum size of a segment; a multiple of 4096. Larger segments are created less often, but are freed later.
    "wal.segment_bytes_max": [config.wal.segment_bytes_max], Bytes, 64 * KIB..=ANY, LiveUpTo(1024 * MIB);
    /// Maximum synced writes in flight. A higher limit reduces latency on a disk that handles writes in parallel. A
    /// lower one forms larger batches, which use less CPU.
    "wal.frames_in_flight": [config.wal.frames_in_flight], Count, 1..=FRAMES_MAX, Live;
    /// A synced write below 64 KiB waits for the previous write, but only until that write has taken this long. A
    /// longer gap forms larger batches. A shorter one makes use of a fast disk that handles writes in parallel.
    "wal.frame_gap": [core.frame_gap_ns], Time, 0..=10 * MS, Live;
    /// Maximum size of one synced write. Larger writes need fewer syncs, but each takes longer.
    "wal.frame_bytes_max": [config.wal.frame_bytes_max], Bytes, 16 * KIB..=4 * MIB, Live;
    /// Number of preallocated segments. More spares absorb longer bursts, but use more disk space.
    "wal.spares": [config.wal.spares], Count, 0..=ANY, LiveUpTo(16);
    /// Target size of a node's live WAL; at least four times `segment_bytes_max`. Above it, shards that retain old
    /// segments are flushed. Writes are throttled from 1.5 times this size, and rejected as busy at four times. Each
    /// core has an equal share of at least four segments, and borrows what the others aren't using. A restart after a
    /// crash reads the whole WAL, so while saving the shards is cheap it is kept as small as a quarter of this size or
    /// 128 MiB. If it is not set, or "auto", it is a quarter more than the write buffer, up to 1/32 of the disk, but at
    /// least 512 MiB.
    "wal.bytes_max": [config.wal.bytes_max], Bytes, 0..=ANY, Live;
    /// Maximum bytes queued for the WAL before requests are rejected as busy. A higher limit absorbs longer bursts, but
    /// increases queueing delay.
    "wal.queued_bytes_max": [config.wal.queued_bytes_max], Bytes, 0..=ANY, Live;
    /// A core gives up leadership if a WAL write takes longer than this while other nodes commit; at least
    /// `heartbeat_interval`. "auto" = `election_timeout_max`. A shorter time fails over from a dead disk sooner, but
    /// also moves leaders during brief stalls.
    "wal.stuck_after": [config.wal.stuck_after], Time, 0..=ANY, Live;
    /// An idle WAL is sealed after this time, which proves that its last frames were durable. A shorter time costs more
    /// synced writes.
    "wal.seal_after": [core.seal_after_ns], Time, MS..=1000 * MS, Live;

    /// Where the shards' state is kept. "memory": in memory, with periodic full snapshots. "lsm": in SSTables on disk.
    /// The other store settings apply to "lsm", and to all shards together.
    "store.kind": [config.store], Text, 0..=ANY, Never;
    /// Memory for memtables. When it is half full, the shards with the largest memtables are flushed. Writes are
    /// throttled from five eighths, and rejected as busy when it is full. Allow 256 KiB for each shard that receives
    /// writes, or flushes will produce tiny SSTables.
    /// "auto" = up to a quarter of `memory_bytes`. Beyond 256 MiB it is at most 8 GiB per TiB of the disk, and 16 GiB.
    "store.write_buffer_bytes": [lsm().write_buffer_bytes], Bytes, MIB..=ANY, AtStart;
    /// Memory for the block cache. Filters and indexes use up to three quarters of it. With a larger cache, fewer reads
    /// go to disk.
    /// "auto" = up to seven sixteenths of `memory_bytes`.
    "store.cache_bytes": [lsm().cache_bytes], Bytes, MIB..=ANY, AtStart;
    /// Maximum SSTable files kept open. With a higher limit, fewer reads have to open a file. If it is not set, it is
    /// a quarter of the open file limit that is left after `clients_max` and the cores, from 256 to 65,536.
    /// "auto" = half of what the process may open beyond 8,192 files, from 256 to 65,536.
    "store.open_files_max": [lsm().open_files_max], Count, 16..=ANY, AtStart;
    /// Combined write rate limit for flushes and compactions. Flushes exceed it while memory is short, and so do
    /// compactions that have fallen behind. A higher rate sustains more writes, but competes with the WAL for the disk.
    "store.background_bytes_per_second": [lsm().background_bytes_per_second], Bytes, MIB..=ANY, Live;
    /// Bytes that a flush or compaction submits to the disk at a time. Larger steps write SSTables faster, but WAL
    /// writes queue behind them.
    "store.step_bytes": [compaction.step_bytes], Bytes, 64 * KIB..=16 * MIB, Live;
    /// Number of similarly sized runs of SSTables that are compacted into one (size-tiered compaction). With a higher
    /// number, rows are rewritten less often, but reads check more tables.
    "store.compact_after_tables": [compaction.after_tables], Count, 2..=16, Live;
    /// Compression of new SSTables: `lz4` or `none`. Blocks that don't shrink are stored uncompressed. An upgraded
    /// cluster compresses nothing until `floe upgrade finish`.
    "store.compression": [compaction.compression], Text, 0..=ANY, Live;
    /// Size of an SSTable before compression. Larger tables mean fewer files, but compaction needs more free space.
    "store.table_bytes": [compaction.table_bytes], Bytes, MIB..=64 * MIB, Live;
    /// How many bytes at the end of a key are a version, such as a timestamp. New SSTables then get prefix filters, so
    /// that a scan of one row's versions skips the SSTables without that row. A wrong value never changes a result.
    /// 0 = no prefix filters. An upgraded cluster writes none until `floe upgrade finish`.
    "store.key_version_bytes": [compaction.key_version_bytes], Count, 0..=255, Live;
    /// Number of compaction threads, each working on one shard. More threads sustain more writes, but use more CPU.
    /// "auto" = one for every two CPUs, from 2 to 32.
    "store.compactors": [compaction.threads], Count, 1..=64, AtStart;
}
