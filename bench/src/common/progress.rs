//! Reports progress on standard error. On a terminal it draws a progress bar. Otherwise it prints a line at the end
//! of each step, and occasional lines during a long one.

use indicatif::{ProgressBar, ProgressStyle};
use std::cell::Cell;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// The time between two lines of progress if there is no terminal.
const LINE_EVERY: Duration = Duration::from_secs(10);

/// The progress of one step.
pub struct Progress {
    bar: ProgressBar,
    label: String,
    /// Whether standard error is a terminal.
    live: bool,
    total: u64,
    last_line: Cell<Instant>,
}

impl Progress {
    /// Starts a step that consists of `total` units of work.
    pub fn new(label: impl Into<String>, total: u64) -> Self {
        let label = label.into();
        let live = std::io::stderr().is_terminal();
        let bar = if live { ProgressBar::new(total) } else { ProgressBar::hidden() };
        let style = ProgressStyle::with_template("{prefix:>14} [{bar:32}] {percent:>3}%  {msg}")
            .expect("the template is a constant")
            .progress_chars("=> ");
        bar.set_style(style);
        bar.set_prefix(label.clone());
        Self { bar, label, live, total, last_line: Cell::new(Instant::now()) }
    }

    /// Reports that `position` units are done. `message` is only called if it will be displayed.
    pub fn at(&self, position: u64, message: impl FnOnce() -> String) {
        if self.live {
            self.bar.set_position(position);
            self.bar.set_message(message());
        } else if self.last_line.get().elapsed() >= LINE_EVERY {
            let percent = 100 * position.min(self.total) / self.total.max(1);
            self.print_line(&format!("{percent} %  {}", message()));
        }
    }

    /// Prints a permanent line without ending the step.
    pub fn print_line(&self, message: &str) {
        self.last_line.set(Instant::now());
        self.bar.suspend(|| eprintln!("{:>14}  {message}", self.label));
    }

    /// Ends the step, and prints a final line.
    pub fn finish(self, message: &str) {
        self.bar.finish_and_clear();
        eprintln!("{:>14}  {message}", self.label);
    }
}
