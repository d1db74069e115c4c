//! Breaks CPU time down by component (*part*), such as cores or compaction. Threads are assigned to parts by their
//! names.

use std::collections::BTreeMap;
use std::time::Duration;

/// The name of the threads that drive the callers, and of their part.
pub const CALLERS: &str = "callers";
/// The part for nodes that run in other processes.
pub const NODES: &str = "nodes";
/// The part for all other threads, including those that exited between two readings.
const OTHER: &str = "other";
/// The unit of times in `/proc`: Linux's `USER_HZ`.
const TICKS_PER_SECOND: f64 = 100.0;

/// CPU seconds per part.
pub type Parts = BTreeMap<&'static str, f64>;

/// A snapshot of each thread's part and cumulative CPU ticks, by thread id.
pub struct Threads(BTreeMap<u32, (&'static str, u64)>);

impl Threads {
    /// Reads the threads of this process.
    pub fn read() -> Self {
        let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
        Self(
            tasks
                .filter_map(|task| parse(&std::fs::read_to_string(task.path().join("stat")).ok()?))
                .collect(),
        )
    }

    /// Divides `total`, which is the process's CPU time since `before`, among the parts.
    pub fn since(&self, before: &Self, total: Duration) -> Parts {
        let mut parts = Parts::new();
        for (id, (part, ticks)) in &self.0 {
            let ticks = ticks.saturating_sub(before.0.get(id).map_or(0, |(_, ticks)| *ticks));
            *parts.entry(part).or_default() += ticks as f64 / TICKS_PER_SECOND;
        }
        let rest = total.as_secs_f64() - parts.values().sum::<f64>();
        *parts.entry(OTHER).or_default() += rest.max(0.0);
        parts
    }
}

/// Returns the cumulative CPU time of another process, or 0 if it no longer exists.
pub fn cpu_time_of_process(id: u32) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
    Duration::from_secs_f64(parse(&stat).map_or(0.0, |(_, (_, ticks))| ticks as f64 / TICKS_PER_SECOND))
}

/// Parses a `stat` line of the form `id (name) state ...`. Fields 14 and 15 are the user and kernel ticks.
fn parse(stat: &str) -> Option<(u32, (&'static str, u64))> {
    let (id, rest) = stat.split_once(" (")?;
    let (name, fields) = rest.rsplit_once(") ")?;
    let ticks = fields.split(' ').skip(11).take(2).map(|field| field.parse::<u64>().ok());
    Some((id.parse().ok()?, (part_of(name), ticks.sum::<Option<u64>>()?)))
}

fn part_of(thread: &str) -> &'static str {
    let without_numbers = thread.replace(|letter: char| letter.is_ascii_digit(), "");
    match without_numbers.as_str() {
        CALLERS => CALLERS,
        "floe-n-c" => "cores",
        "floe-store" | "floe-compact" | "floe-remove" => "compaction",
        "floe-read" | "floe-read-watch" | "floe-helper" => "readers",
        name if name.starts_with("floe-n-c-i") => "flushes and files",
        name if name.starts_with("floe-client") || name == "floe-hello" => "client connections",
        name if name.starts_with("floe-n-c-l") => "log writers",
        name if name.starts_with("iou-") => "io_uring workers",
        _ => OTHER,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_by_part_adds_up_to_the_process_total() {
        let thread =
            |id, name, user| parse(&format!("{id} ({name}) S 1 1 1 0 -1 0 9 9 9 9 {user} 50 7 7")).unwrap();
        let before = Threads([thread(1, "floe-n1-c0", 100), thread(2, "it (ended) ", 0)].into());
        let after = Threads([thread(1, "floe-n1-c0", 300), thread(3, "floe-n2-c0-io1", 50)].into());
        let expected = Parts::from([("cores", 2.0), ("flushes and files", 1.0), (OTHER, 4.0)]);
        assert_eq!(after.since(&before, Duration::from_secs(7)), expected);
    }
}
