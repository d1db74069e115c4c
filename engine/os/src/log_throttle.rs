//! Keeps bursts and repeating errors from flooding the log output.
//!
//! Each call site of [`throttled!`](crate::throttled) may write a few lines in a *window* of ten seconds: 20 at
//! `INFO`, and 5 at `WARN` or `ERROR`. Further lines are demoted to `DEBUG`, and a summary at the end of the window
//! says how many those were. If the burst is still going on then, the next window admits only one line.
//!
//! For example, a failover of 10,000 shards that takes 15 seconds is logged like this:
//!
//! | seconds | events | lines |
//! |---|---|---|
//! | 0 to 10 | 7,000 | 20, and a summary with `suppressed=6980` |
//! | 10 to 20 | 3,000 | 1, and a summary with `suppressed=2999` |
//!
//! The state is static, so the limits apply to the whole process, however many cores it has. Nothing here reads a
//! clock or starts a thread. Instead, the cores pass the time to [`tick`] during their housekeeping. The state
//! affects only the log output, so deterministic code may use it.

use floe_raft::Nanos;
use parking_lot::Mutex;
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use tracing::Level;

const TICK_NS: Nanos = 1_000_000_000;
const WINDOW_TICKS: u32 = 10;

/// The call sites that have been reached so far.
static THROTTLES: Mutex<Vec<&'static Throttle>> = Mutex::new(Vec::new());
static NEXT_TICK_AT: AtomicU64 = AtomicU64::new(0);

/// Logs a line like `tracing::event!`, unless this call site has logged too many recently. The message comes before
/// the fields and must be constant, because the summary quotes it: `throttled!(WARN, "cannot remove a file", %error)`.
#[macro_export]
macro_rules! throttled {
    ($level:ident, $message:literal $(, $($fields:tt)+)?) => {{
        // The summary is logged from here, so that it has the same target and passes the same filters.
        static THROTTLE: $crate::log_throttle::Throttle =
            $crate::log_throttle::Throttle::new(tracing::Level::$level, |suppressed| {
                tracing::event!(tracing::Level::$level, suppressed, kind = $message, "suppressed similar messages")
            });
        if THROTTLE.admit() {
            tracing::event!(tracing::Level::$level, $($($fields)+,)? $message)
        } else {
            tracing::event!(tracing::Level::DEBUG, $($($fields)+,)? $message)
        }
    }};
}

/// Advances the windows by one second if that is due, and logs the summaries of those that end. Any thread may call
/// this, as often as it likes.
pub fn tick(now: Nanos) {
    let due_at = NEXT_TICK_AT.load(Ordering::Relaxed);
    if now >= due_at
        && NEXT_TICK_AT.compare_exchange(due_at, now + TICK_NS, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    {
        summarize(ThrottleWindow::tick);
    }
}

/// Logs all pending summaries. A node calls this when it stops.
pub fn flush() {
    summarize(ThrottleWindow::take_suppressed);
}

fn summarize(take_suppressed: fn(&mut ThrottleWindow) -> u64) {
    // No lock is held while logging, because the subscriber may block.
    let throttles = THROTTLES.lock().clone();
    for throttle in throttles {
        let suppressed = take_suppressed(&mut throttle.window.lock());
        if suppressed > 0 {
            (throttle.log_summary)(suppressed);
        }
    }
}

/// The state of one call site of [`throttled!`](crate::throttled).
pub struct Throttle {
    window: Mutex<ThrottleWindow>,
    log_summary: fn(u64),
    registered: Once,
}

impl Throttle {
    pub const fn new(level: Level, log_summary: fn(u64)) -> Self {
        let lines_max = if matches!(level, Level::INFO) { 20 } else { 5 };
        Self {
            window: Mutex::new(ThrottleWindow::new(lines_max, lines_max)),
            log_summary,
            registered: Once::new(),
        }
    }

    /// Counts an event, and returns whether it may be logged at its own level.
    pub fn admit(&'static self) -> bool {
        self.registered.call_once(|| THROTTLES.lock().push(self));
        self.window.lock().admit()
    }
}

struct ThrottleWindow {
    /// The number of lines that a window admits, unless it continues a burst.
    lines_max: u64,
    /// The number of lines that this window admits.
    allowance: u64,
    events: u64,
    events_at_last_tick: u64,
    /// The number of demoted lines that no summary has counted yet.
    suppressed: u64,
    ticks: u32,
}

impl ThrottleWindow {
    const fn new(lines_max: u64, allowance: u64) -> Self {
        Self { lines_max, allowance, events: 0, events_at_last_tick: 0, suppressed: 0, ticks: 0 }
    }

    fn admit(&mut self) -> bool {
        self.events += 1;
        let is_admitted = self.events <= self.allowance;
        self.suppressed += u64::from(!is_admitted);
        is_admitted
    }

    /// Returns the number of lines to summarize, which is 0 unless the window ends now.
    fn tick(&mut self) -> u64 {
        // A window begins with its first event, so that a short burst never gets the allowances of two windows.
        if self.events == 0 {
            self.allowance = self.lines_max;
            return 0;
        }
        let is_bursting = self.events > self.lines_max && self.events > self.events_at_last_tick;
        self.events_at_last_tick = self.events;
        self.ticks += 1;
        if self.ticks < WINDOW_TICKS {
            return 0;
        }

        let suppressed = self.take_suppressed();
        *self = Self::new(self.lines_max, if is_bursting { 1 } else { self.lines_max });
        suppressed
    }

    fn take_suppressed(&mut self) -> u64 {
        std::mem::take(&mut self.suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a window of 20 lines with this many events in each second. Returns the number of admitted lines, and
    /// the summaries.
    fn run(seconds: &[&[usize]]) -> (usize, Vec<u64>) {
        let mut window = ThrottleWindow::new(20, 20);
        let mut lines = 0;
        let mut summaries = Vec::new();
        for events in seconds.concat() {
            for _ in 0..events {
                lines += usize::from(window.admit());
            }
            summaries.push(window.tick());
        }
        summaries.retain(|&suppressed| suppressed > 0);
        (lines, summaries)
    }

    #[test]
    fn events_below_the_limit_are_all_logged() {
        assert_eq!(run(&[&[2; 100]]), (200, vec![]));
    }

    #[test]
    fn burst_is_summarized_even_without_later_events() {
        assert_eq!(run(&[&[10_000], &[0; 9]]), (20, vec![9_980]));
    }

    #[test]
    fn a_short_burst_gets_one_allowance_whenever_it_begins() {
        for quiet in 0..20 {
            assert_eq!(run(&[&vec![0; quiet], &[15, 15, 15], &[0; 7]]), (20, vec![25]));
        }
    }

    #[test]
    fn a_lasting_flood_writes_one_line_and_one_summary_per_window() {
        assert_eq!(run(&[&[50; 30]]), (22, vec![480, 499, 499]));
    }

    #[test]
    fn the_full_allowance_returns_after_a_burst() {
        assert_eq!(run(&[&[100], &[0; 9], &[20], &[0; 9]]), (40, vec![80]));
        assert_eq!(run(&[&[50; 10], &[0], &[20], &[0; 9]]), (40, vec![480]));
    }

    #[test]
    fn threads_share_a_limit_and_a_flush_reports_the_rest_once() {
        static SUPPRESSED: AtomicU64 = AtomicU64::new(0);
        static THROTTLE: Throttle =
            Throttle::new(Level::WARN, |suppressed| _ = SUPPRESSED.fetch_add(suppressed, Ordering::Relaxed));
        let admit = || (0..100).map(|_| usize::from(THROTTLE.admit())).sum::<usize>();
        let threads = [(); 4].map(|()| std::thread::spawn(admit));
        let lines: usize = threads.into_iter().map(|thread| thread.join().expect("it does not panic")).sum();
        flush();
        flush();
        assert_eq!((lines, SUPPRESSED.load(Ordering::Relaxed)), (5, 395));
    }
}
