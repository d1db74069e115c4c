//! Defines the tables in the documentation, by mapping each cell to a metric in one job's report.
//!
//! A cell's JSON pointer is that of its row followed by that of its column. For example, the row `/phases/0` and
//! the column `/latency_us/p99` select the p99 latency of the job's first phase.

use crate::common::text::whole;

/// A table. `name` identifies the markers between which it appears in a document.
pub struct Table {
    pub name: &'static str,
    pub title: &'static str,
    pub columns: &'static [Column],
    pub rows: &'static [Row],
}

/// A column of a table.
pub struct Column {
    pub title: &'static str,
    /// The JSON pointer to append to each row's pointer.
    pub pointer: &'static str,
    /// The unit of all cells in the column. Without one, each cell has the unit of its row.
    pub unit: Option<Unit>,
}

/// A row of a table.
pub struct Row {
    pub label: &'static str,
    pub job: &'static str,
    /// A JSON pointer into the job's report.
    pub pointer: &'static str,
    /// The unit for columns that have none.
    pub unit: Unit,
}

/// A function that formats a number with its unit.
pub type Unit = fn(f64) -> String;

/// Formats a count with three significant digits, because runs don't agree on more.
pub fn count(number: f64) -> String {
    let step = 10f64.powi(number.max(100.0).log10() as i32 - 2);
    whole((number / step).round() * step)
}

fn bytes(number: f64) -> String {
    match number {
        ..1e3 => format!("{number:.0} B"),
        ..1e6 => format!("{:.1} KB", number / 1e3),
        _ => format!("{} MB", count(number / 1e6)),
    }
}

fn megabytes(number: f64) -> String {
    bytes(number * 1e6)
}

/// Formats a time with at most three significant digits.
pub fn micros(number: f64) -> String {
    let (number, unit) = match number {
        ..99.95 => return format!("{number:.1} us"),
        ..999.5 => (number, "us"),
        ..999_500.0 => (number / 1e3, "ms"),
        _ => (number / 1e6, "s"),
    };
    let decimals = usize::from(number < 99.95) + usize::from(number < 9.995);
    format!("{number:.decimals$} {unit}")
}

/// Formats a duration that is only measured to the nearest second.
fn whole_seconds(number: f64) -> String {
    format!("{number:.0} s")
}

fn seconds(number: f64) -> String {
    micros(number * 1e6)
}

fn percent(number: f64) -> String {
    format!("{number:.1} %")
}

/// Creates a row whose default unit is a plain count.
pub const fn row(label: &'static str, job: &'static str, pointer: &'static str) -> Row {
    row_in(label, job, pointer, count)
}

const fn row_in(label: &'static str, job: &'static str, pointer: &'static str, unit: Unit) -> Row {
    Row { label, job, pointer, unit }
}

const fn column(title: &'static str, pointer: &'static str, unit: Option<Unit>) -> Column {
    Column { title, pointer, unit }
}

/// The job whose stalls are listed.
pub const HALF_LOAD: &str = "half-load";

pub const FIRST: &str = "/phases/0";
const SECOND: &str = "/phases/1";
const THIRD: &str = "/phases/2";

pub const PER_SECOND: Column = column("per second", "/ops_per_second", None);
pub const PER_CPU_SECOND: Column = column("per CPU second", "/ops_per_cpu_second", None);
pub const P50: Column = column("p50", "/latency_us/p50", Some(micros));
pub const P99: Column = column("p99", "/latency_us/p99", Some(micros));
const RATES: &[Column] = &[PER_SECOND, PER_CPU_SECOND, P50, P99];
const ONE_FIGURE: &[Column] = &[column("result", "", None)];

/// The README's table, which also opens `docs/src/performance.md`.
pub const HEADLINE: Table = Table {
    name: "headline",
    title: "Headline",
    columns: RATES,
    rows: &[
        row("**puts**, synced on a majority; 1,024 callers in the nodes' process", "puts", FIRST),
        row("**inserts** of new, random keys, otherwise the same", "inserts", FIRST),
        row("**puts from 64 callers**", "64-callers", FIRST),
        row(
            "**gets from memory**: lease reads of 14 MB; 1,024 callers in the leader's process",
            "gets",
            FIRST,
        ),
        row("the same gets, entering at **any of the three nodes**", "gets-route-any", FIRST),
        row(
            "**gets from SSTables**: 432 MB in the page cache; 256 callers in the nodes' process",
            "tables",
            FIRST,
        ),
        row("**remote gets** of 14 MB; 1,024 callers of one client, over loopback TCP", "remote", SECOND),
        row("the same gets from **16 clients**", "16-clients", SECOND),
        row("**transactions** that read and write two rows in two shards; 1,024 callers", "bank", ""),
        row("**remote transactions**: the same from one client", "bank-remote", ""),
        row("**remote read-only transactions** of ten gets", "tx-gets-remote", FIRST),
        row("**10,000 shards**: puts as above, all shards in use", "shards", FIRST),
    ],
};

/// The README's plot: a heading for each workload, and a row for each of its bars.
pub const PEERS: [(&str, &[Row]); 3] = [
    (
        "Durable puts over loopback TCP, 1,024 in flight",
        &[
            row("Floe, three replicas", "remote", FIRST),
            row("etcd, three replicas", "etcd", FIRST),
            row("Redis, not replicated", "redis", FIRST),
        ],
    ),
    (
        "Gets from memory over loopback TCP, 1,024 in flight",
        &[
            row("Floe, linearizable by leader lease", "remote", SECOND),
            row("etcd, linearizable by ReadIndex", "etcd", SECOND),
            row("Redis, not replicated", "redis", SECOND),
        ],
    ),
    (
        "In-process gets from SSTables in the page cache, 3 million rows",
        &[row("Floe, 256 in flight", "tables", FIRST), row("RocksDB, one at a time", "rocksdb", FIRST)],
    ),
];

/// The tables in `docs/src/performance.md`. Its appendix repeats them with their ranges.
pub const TABLES: [Table; 23] = [
    Table {
        name: "puts",
        title: "Puts",
        columns: RATES,
        rows: &[
            row("the main job", "puts", FIRST),
            row("inserts of new, random keys", "inserts", FIRST),
            row("sent to any node, which forwards them", "route-any", FIRST),
            row("with glibc's allocator instead of mimalloc", "system-allocator", FIRST),
            row("values of 1 KiB", "1kib", FIRST),
            row("values of 16 B, 8,192 callers", "8192-callers", FIRST),
            row("`store.kind = \"memory\"`", "memory-store", FIRST),
            row("*the floor of the main job, without Floe*", "floor", FIRST),
        ],
    },
    Table {
        name: "sustained",
        title: "The last of five minutes",
        columns: RATES,
        rows: &[
            row("inserts into 48 shards", "long-inserts", FIRST),
            row("inserts into 10,000 shards", "long-inserts-shards", FIRST),
        ],
    },
    Table {
        name: "tail",
        title: "Tail latency",
        columns: &[
            PER_SECOND,
            PER_CPU_SECOND,
            P50,
            P99,
            column("p99.9", "/latency_us/p999", Some(micros)),
            column("maximum", "/latency_us/max", Some(micros)),
            column("stalls", "/stall_count", None),
        ],
        rows: &[row("puts at half of the peak", HALF_LOAD, FIRST)],
    },
    Table {
        name: "memory",
        title: "Gets from memory",
        columns: RATES,
        rows: &[
            row("gets", "gets", FIRST),
            row("gets that enter at any node", "gets-route-any", FIRST),
            row("gets with `store.kind = \"memory\"`", "memory-store", SECOND),
            row("nine gets to one put", "gets", SECOND),
            row("one get to one put", "half-gets", FIRST),
        ],
    },
    Table {
        name: "tables",
        title: "Gets from SSTables",
        columns: RATES,
        rows: &[
            row("gets from the page cache", "tables", FIRST),
            row("*RocksDB: gets from the page cache*", "rocksdb", FIRST),
            row("nine gets to one put", "tables", THIRD),
            row("cold gets", "tables", SECOND),
            row("*fio: random reads of 4 KiB*", "fio", FIRST),
        ],
    },
    Table {
        name: "cold",
        title: "What cold gets read",
        columns: ONE_FIGURE,
        rows: &[
            row_in("read from the disk per cold get", "tables", "/phases/1/disk_bytes_per_op", bytes),
            row_in(
                "read from the disk by the polling thread, in total",
                "tables",
                "/phases/1/caller_disk_bytes",
                bytes,
            ),
        ],
    },
    Table {
        name: "remote",
        title: "Remote clients",
        columns: RATES,
        rows: &[
            row("puts", "remote", FIRST),
            row("puts with TLS", "tls", FIRST),
            row("puts of 16 clients", "16-clients", FIRST),
            row("puts of 256 clients", "256-clients", FIRST),
            row("*etcd: puts*", "etcd", FIRST),
            row("*Redis, not replicated: `SET`*", "redis", FIRST),
            row("gets", "remote", SECOND),
            row("gets with TLS", "tls", SECOND),
            row("gets of 16 clients", "16-clients", SECOND),
            row("gets of 256 clients", "256-clients", SECOND),
            row("*etcd: gets*", "etcd", SECOND),
            row("*Redis, not replicated: `GET`*", "redis", SECOND),
        ],
    },
    Table {
        name: "callers",
        title: "Fewer callers",
        columns: RATES,
        rows: &[
            row("256 callers", "256-callers", FIRST),
            row("64 callers", "64-callers", FIRST),
            row("*the floor with 64 callers*", "floor-64-callers", FIRST),
            row("16 callers", "16-callers", FIRST),
        ],
    },
    Table {
        name: "one-caller",
        title: "One caller",
        columns: &[P50, P99],
        rows: &[
            row("a put, with the default driver", "one-caller", FIRST),
            row("a put, with epoll", "epoll", FIRST),
        ],
    },
    Table {
        name: "shards",
        title: "Many shards",
        columns: RATES,
        rows: &[
            row("puts, 1,000 shards", "1000-shards", FIRST),
            row("puts, 10,000 shards", "shards", FIRST),
            row("the same while snapshots free the WAL", "shards-full-wal", FIRST),
            row("*the floor with 10,000 shards*", "floor-shards", FIRST),
            row("gets from memory, 10,000 shards", "shards", SECOND),
        ],
    },
    Table {
        name: "footprint",
        title: "Memory and idle shards",
        columns: ONE_FIGURE,
        rows: &[
            row_in("memory under puts, 48 shards", "puts", "/phases/0/rss_bytes", bytes),
            row_in("memory under puts, 10,000 shards", "shards", "/phases/0/rss_bytes", bytes),
            row_in("memory per idle replica", "idle", "/figures/1/rss_bytes_per_replica", bytes),
            row_in("share of one CPU, one idle shard", "idle", "/figures/0/cpu_percent", percent),
            row_in("share of one CPU, 10,000 idle shards", "idle", "/figures/1/cpu_percent", percent),
        ],
    },
    Table {
        name: "transactions",
        title: "Transactions",
        columns: &[
            PER_SECOND,
            PER_CPU_SECOND,
            P50,
            P99,
            column("p50 of the commit alone", "/commit_us/p50", Some(micros)),
        ],
        rows: &[
            row("transfers, 1,024 callers", "bank", ""),
            row("transfers, 1,024 callers of a remote client", "bank-remote", ""),
            row("transfers, one caller", "bank-one-caller", ""),
        ],
    },
    Table {
        name: "read-only",
        title: "Read-only transactions",
        columns: RATES,
        rows: &[
            row("ten gets, embedded in one of the three nodes", "tx-gets", FIRST),
            row("the same with `get_many`", "tx-gets", SECOND),
            row("ten gets, from a remote client", "tx-gets-remote", FIRST),
            row("the same with `get_many`", "tx-gets-remote", SECOND),
        ],
    },
    Table {
        name: "read-costs",
        title: "The median latency of each kind of read",
        columns: &[
            column("`transact`", "/transact/p50", Some(micros)),
            column("`read`", "/read/p50", Some(micros)),
            column("`read` with a conflict", "/read_after_conflict/p50", Some(micros)),
            column("`snapshot`", "/snapshot/p50", Some(micros)),
            column("`snapshot_all`, new", "/snapshot_all/p50", Some(micros)),
            column("`snapshot_all`, shared", "/snapshot_all_shared/p50", Some(micros)),
        ],
        rows: &[
            row("1 shard", "reads-1-shard", "/costs"),
            row("48 shards", "reads", "/costs"),
            row("1,000 shards", "reads-1000-shards", "/costs"),
        ],
    },
    Table {
        name: "read-scans",
        title: "Large reads beside writers",
        columns: &[
            column("calls of `read`", "/calls", None),
            column("successful", "/successes", None),
            column("p50", "/read_us/p50", Some(micros)),
            column("p50 of a plain scan", "/plain_scan_us/p50", Some(micros)),
            column("puts per second", "/puts_per_second", None),
            column("of those beside plain scans", "/percent_of_baseline", Some(percent)),
        ],
        rows: &[row("1 shard", "reads-1-shard", "/scans"), row("48 shards", "reads", "/scans")],
    },
    Table {
        name: "shared-snapshots",
        title: "Shared snapshots beside writers",
        columns: &[
            column("calls per second", "/calls_per_second", None),
            column("snapshots per second", "/snapshots_per_second", Some(|rate| format!("{rate:.1}"))),
            column("puts per second", "/puts_per_second", None),
            column("of those without the calls", "/percent_of_baseline", Some(percent)),
        ],
        rows: &[row("1,000 shards", "reads-1000-shards", "/sharing")],
    },
    Table {
        name: "flushed",
        title: "Updates of rows in SSTables",
        columns: RATES,
        rows: &[
            row("a get and a conditional put", "flushed-rows", FIRST),
            row("a transaction on two rows of one shard", "flushed-rows", SECOND),
        ],
    },
    Table {
        name: "overload",
        title: "Overload",
        columns: &[PER_SECOND, P50, P99],
        rows: &[
            row("puts of 4,096 callers: the peak", "overload", FIRST),
            row("90 % of the peak is offered", "overload", SECOND),
            row("ten times the peak is offered", "overload", THIRD),
        ],
    },
    Table {
        name: "splits",
        title: "Longest waits around a split",
        columns: &[
            column("with a split", "/during_split_us/0", Some(micros)),
            column("without", "/without_split_us/0", Some(micros)),
        ],
        rows: &[
            row("write of a key that goes to the new shard", "split", "/waits/0"),
            row("read of such a key", "split", "/waits/1"),
            row("write of a key that stays", "split", "/waits/2"),
            row("read of such a key", "split", "/waits/3"),
        ],
    },
    Table {
        name: "merges",
        title: "Merges",
        columns: ONE_FIGURE,
        rows: &[
            row("shards before", "merge", "/shards_before"),
            row("shards after", "merge", "/shards_after"),
            row_in("duration of all merges", "merge", "/seconds", whole_seconds),
            row_in("the callers' p99 during the merges", "merge", "/p99_us", micros),
        ],
    },
    Table {
        name: "elastic",
        title: "A cluster that changes",
        columns: &[
            column("duration", "/seconds", Some(whole_seconds)),
            column("the callers' p99", "/p99_us", Some(micros)),
        ],
        rows: &[
            row("one node grows to five", "elastic", "/steps/0"),
            row("nothing changes", "elastic", "/steps/1"),
            row("two nodes are drained", "elastic", "/steps/2"),
            row("a node is killed and replaced", "elastic", "/steps/3"),
        ],
    },
    Table {
        name: "move",
        title: "One shard moves",
        columns: ONE_FIGURE,
        rows: &[
            row_in("a move", "elastic", "/transfer/move_seconds", seconds),
            row_in("*a raw copy*", "elastic", "/transfer/copy_seconds", seconds),
            row_in("the sender's extra disk space", "elastic", "/transfer/extra_megabytes", megabytes),
            row_in(
                "data sent for a move interrupted by five kills",
                "elastic",
                "/transfer/travelled_megabytes",
                megabytes,
            ),
        ],
    },
    Table {
        name: "import",
        title: "Import and restart",
        columns: ONE_FIGURE,
        rows: &[
            row_in("import", "import", "/import_mb_per_second", |rate| format!("{rate:.1} MB/s")),
            row_in("a node's peak memory", "import", "/node_memory_peak_bytes", bytes),
            row_in("restart after `kill -9`", "import", "/recovery_seconds", seconds),
            row_in(
                "restart after the main job and a clean shutdown",
                "puts",
                "/after_reopen/open_seconds",
                seconds,
            ),
        ],
    },
];
