//! The jobs that `figures` runs. Each one is a `floe-bench` command line.

/// A job of at least this many seconds runs only in the first pass. It is long enough to average out the machine's
/// noise.
const LONG_SECONDS: u32 = 300;

/// A benchmark command, which runs once in each pass unless it is long.
pub struct Job {
    pub name: &'static str,
    /// The approximate duration of one run on two CPUs.
    pub seconds: u32,
    pub line: &'static str,
}

const fn job(name: &'static str, seconds: u32, line: &'static str) -> Job {
    Job { name, seconds, line }
}

/// The jobs, in the order in which a pass runs them. Jobs that are compared with each other are close together, so
/// that they see similar conditions.
pub const JOBS: [Job; 48] = [
    job("floor", 3, "put-floor --seconds 2"),
    job("puts", 24, "cluster --phases put --seconds 20"),
    job("inserts", 20, "cluster --phases insert --seconds 10"),
    job("route-any", 7, "cluster --phases put --route any --seconds 3"),
    job("system-allocator", 7, "cluster --phases put --system-allocator --seconds 3"),
    job("half-gets", 8, "cluster --phases a --distribution uniform --seconds 3"),
    job("gets", 12, "cluster --phases get,mixed --seconds 3"),
    job("gets-route-any", 8, "cluster --phases get --route any --seconds 3"),
    job("memory-store", 13, "cluster --store memory --phases put,get --seconds 3"),
    job("1kib", 10, "cluster --phases put --payload 1024 --seconds 5"),
    job("8192-callers", 9, "cluster --phases put --payload 16 --concurrency 8192 --seconds 5"),
    job("256-callers", 6, "cluster --phases put --concurrency 256 --seconds 3"),
    job("64-callers", 6, "cluster --phases put --concurrency 64 --seconds 3"),
    job("floor-64-callers", 3, "put-floor --concurrency 64 --seconds 2"),
    job("16-callers", 6, "cluster --phases put --concurrency 16 --seconds 3"),
    job("one-caller", 8, "cluster --phases put --concurrency 1 --keys 10000 --seconds 3"),
    job("epoll", 8, "cluster --phases put --concurrency 1 --keys 10000 --seconds 3 --driver epoll"),
    job("remote", 12, "cluster --remote --phases put,get --seconds 3"),
    job("tls", 12, "cluster --remote --phases put,get --seconds 3 --tls"),
    job("16-clients", 12, "cluster --remote --clients 16 --phases put,get --seconds 3"),
    job("256-clients", 14, "cluster --remote --clients 256 --phases put,get --seconds 3"),
    job("redis", 8, "peer redis --seconds 2"),
    job("etcd", 10, "peer etcd --seconds 3"),
    job("rocksdb", 15, "peer librocksdb --keys 3000000 --seconds 3"),
    // The three nodes cache different rows, so each gets a third of RocksDB's block cache.
    job("tables", 90, "tables --compact --set store.cache_bytes=21MiB --seconds 3 --warmup 2"),
    job("fio", 9, "peer fio --keys 3000000 --seconds 3"),
    job("1000-shards", 8, "cluster --shards 1000 --phases put --seconds 3"),
    job("shards", 22, "cluster --shards 10000 --phases put,get --seconds 4"),
    job("shards-full-wal", 40, "cluster --shards 10000 --phases put --warmup 15 --seconds 10"),
    job("floor-shards", 3, "put-floor --shards 10000 --seconds 2"),
    job("idle", 28, "idle --shards 1,10000 --seconds 4"),
    job("bank", 10, "bank --seconds 8 --audit-every 0"),
    job("bank-one-caller", 3, "bank --accounts 10000 --concurrency 1 --seconds 2 --audit-every 0"),
    job("bank-remote", 10, "bank --remote --seconds 8 --audit-every 0"),
    job("tx-gets", 12, "cluster --phases tx-gets,tx-get-many --route any --seconds 3"),
    job("tx-gets-remote", 12, "cluster --phases tx-gets,tx-get-many --remote --seconds 3"),
    job("reads-1-shard", 24, "reads --shards 1 --parts costs,scans --seconds 3"),
    job("reads", 25, "reads --parts costs,scans --scans 200 --seconds 3"),
    job("reads-1000-shards", 28, "reads --shards 1000 --parts costs,sharing --seconds 12"),
    job("flushed-rows", 35, "cluster --phases conditional,tx-update --compact --keys 500000 --seconds 3"),
    job("overload", 20, "overload --concurrency 4096 --seconds 3"),
    job("split", 15, "split --splits 30 --megabytes 50"),
    job("merge", 17, "merge --shards 100"),
    job("elastic", 63, "elastic --megabytes 120 --shards 12 --quiet 3 --move-megabytes 250"),
    job("import", 20, "import --rows 1500000 --fit-shards --kill-every 0"),
    job("half-load", 320, "cluster --phases put --mode open --rate 50% --seconds 300"),
    job("long-inserts", 600, "cluster --phases insert --warmup 240 --seconds 60"),
    job("long-inserts-shards", 450, "cluster --phases insert --shards 10000 --warmup 240 --seconds 60"),
];

impl Job {
    /// Returns the arguments for `floe-bench`. If `is_quick` is set, sizes and durations are replaced by tiny ones.
    pub fn arguments(&self, is_quick: bool) -> Vec<&'static str> {
        let mut words = Vec::from_iter(self.line.split(' '));
        if !is_quick {
            return words;
        }
        let tiny = match words[0] {
            "put-floor" => "--seconds 0.3",
            "peer" => "--seconds 0.1 --keys 1000",
            "idle" => "--seconds 0.3 --shards 1,3",
            "bank" => "--seconds 0.2 --accounts 100 --concurrency 2 --shards 5",
            "reads" => "--seconds 0.2 --shards 3 --rows 100 --concurrency 2 --scans 2",
            "import" => "--rows 1000 --shards 3",
            "merge" => "--shards 2 --rate 100",
            "elastic" => "--megabytes 1 --shards 3 --quiet 1 --move-megabytes 2",
            "split" => "--splits 2 --megabytes 1 --rate 100",
            _ => "--seconds 0.5 --warmup 0 --keys 500 --concurrency 8 --shards 3",
        };
        for flag in tiny.split(' ').step_by(2) {
            if let Some(at) = words.iter().position(|word| *word == flag) {
                words.drain(at..at + 2);
            }
        }
        words.extend(tiny.split(' '));
        words
    }

    /// How many of `passes` passes include the job.
    pub fn runs_in(&self, passes: usize) -> usize {
        if self.seconds >= LONG_SECONDS { passes.min(1) } else { passes }
    }

    /// Whether the job needs the `floe` binary, because it runs nodes as child processes.
    pub fn needs_floe(&self) -> bool {
        ["split", "merge", "elastic", "import"].iter().any(|command| self.line.starts_with(command))
    }
}
