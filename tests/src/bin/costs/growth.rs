//! The table of how the cost of each operation may grow, and its check.

use crate::Result;
use crate::measure::Cost;
use crate::operations as op;
use Growth::{Constant, Falling, Linear, Quadratic};

/// A cost may grow this many times faster than the table says. That covers logarithms, caches and noise, and is still
/// far from the next power of the size.
const TOLERANCE: f64 = 3.0;

#[derive(Clone, Copy, Debug)]
enum Growth {
    /// Concurrent callers share rounds of consensus, so each costs less when there are more of them.
    Falling,
    Constant,
    Linear,
    Quadratic,
}

impl Growth {
    /// Returns the factors by which the CPU time and the log entries may grow at ten times the size.
    fn limits(self) -> (f64, f64) {
        match self {
            Falling => (0.6, TOLERANCE),
            Constant => (TOLERANCE, TOLERANCE),
            Linear => (10.0 * TOLERANCE, 10.0 * TOLERANCE),
            Quadratic => (100.0 * TOLERANCE, 100.0 * TOLERANCE),
        }
    }
}

/// One line of the table: an operation, and how its cost may grow.
struct Case {
    operation: &'static str,
    /// The size that could affect the cost.
    size: &'static str,
    /// The smaller of the two values of that size.
    n: usize,
    growth: Growth,
    /// Measures the operation at a given size.
    measure: fn(usize) -> Result<Cost>,
}

const fn case(
    operation: &'static str,
    size: &'static str,
    n: usize,
    growth: Growth,
    measure: fn(usize) -> Result<Cost>,
) -> Case {
    Case { operation, size, n, growth, measure }
}

const TABLE: &[Case] = &[
    case("get", "rows", 20_000, Constant, op::get_among_rows),
    case("put", "rows", 20_000, Constant, op::put_among_rows),
    case("conditional write", "rows", 20_000, Constant, op::conditional_write_among_rows),
    case("scan of ten rows", "rows", 20_000, Constant, op::short_scan_among_rows),
    case("scan of all rows", "rows", 20_000, Linear, op::full_scan),
    case("size_of", "rows", 20_000, Constant, op::size_of_rows),
    case("count", "rows", 10_000, Linear, op::count_rows),
    case("get_many", "keys", 500, Linear, op::get_many),
    case("batch", "keys", 500, Linear, op::batch),
    case("scan of the first row", "deleted rows", 5_000, Linear, op::scan_past_deleted_rows),
    case("get", "range deletes", 1_000, Constant, op::get_among_range_deletes),
    case("delete_prefix", "range deletes", 1_000, Constant, op::delete_among_range_deletes),
    case("scan of all rows", "range deletes", 1_000, Linear, op::scan_among_range_deletes),
    case("transaction of gets", "keys", 500, Linear, op::transaction_of_gets),
    case("transaction of puts", "keys", 1_000, Linear, op::transaction_of_puts),
    case("transaction of appends", "keys", 100, Linear, op::transaction_of_appends),
    // Each mutation copies the key's earlier ones, of which there are at most 1,024.
    case("transaction of mutations of one key", "mutations", 100, Quadratic, op::transaction_of_mutations),
    case("transaction with savepoints", "keys", 1_000, Linear, op::transaction_with_savepoints),
    case("scan of a transaction's own puts", "keys", 1_000, Linear, op::scan_of_own_puts),
    case("scan in a transaction", "range deletes", 400, Linear, op::scan_among_own_range_deletes),
    case("add to one key", "waiting callers", 4, Falling, op::contended_add),
    case("transaction on one key", "waiting callers", 4, Constant, op::contended_transaction),
    case("transaction with a shared counter", "waiting callers", 4, Falling, op::counter_beside_first_key),
    case("get", "shards", 50, Constant, op::get_among_shards),
    case("put", "shards", 50, Constant, op::put_among_shards),
    case("transaction in two shards", "shards", 50, Constant, op::transfer_among_shards),
    case("write_across in all shards", "shards", 50, Linear, op::write_across_all_shards),
    case("scan of all rows", "shards", 50, Linear, op::scan_of_all_shards),
    case("snapshot", "shards", 50, Linear, op::snapshot_of_all_shards),
    case("put", "watches of other keys", 100, Constant, op::put_beside_watches),
    case("watch", "watches of other keys", 100, Constant, op::watch_beside_watches),
    case("put", "open snapshots", 100, Constant, op::put_beside_snapshots),
    case("snapshot", "open snapshots", 100, Constant, op::snapshot_beside_snapshots),
];

/// Measures and prints the lines that contain `filter`. Fails if a cost grows too fast.
pub fn check(filter: &str) -> Result {
    println!(
        "{:<52} {:>6} {:<9} {:>10} {:>7} {:>9}",
        "operation", "n", "growth", "CPU µs", "at 10 n", "entries"
    );
    let mut measured = 0;
    let mut failed = Vec::new();
    for &Case { operation, size, n, growth, measure } in TABLE {
        let name = format!("{operation}, by {size}");
        if !name.contains(filter) {
            continue;
        }
        let measure = |size| measure(size).map_err(|error| format!("{name}, at {size}: {error}"));
        let small = measure(n)?;
        let large = measure(10 * n)?;
        let cpu_ratio = large.cpu_ns / small.cpu_ns;
        // Reads have no entries of their own, but may meet one of the placement driver's.
        let entries_ratio = large.log_entries.max(1.0) / small.log_entries.max(1.0);
        let (cpu_ratio_max, entries_ratio_max) = growth.limits();
        let is_too_fast = cpu_ratio > cpu_ratio_max || entries_ratio > entries_ratio_max;
        println!(
            "{name:<52} {n:>6} {:<9} {:>10.1} {cpu_ratio:>6.1}x {entries_ratio:>8.1}x{}",
            format!("{growth:?}").to_lowercase(),
            small.cpu_ns / 1e3,
            if is_too_fast { "  TOO FAST" } else { "" }
        );
        measured += 1;
        failed.extend(is_too_fast.then_some(name));
    }
    if measured == 0 {
        return Err(format!("no line of the table contains {filter:?}").into());
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(format!("these costs grow too fast: {}", failed.join("; ")).into())
    }
}
