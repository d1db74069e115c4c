//! Shows the progress of a long operation: a spinner on a terminal, and an occasional line otherwise.

use indicatif::ProgressBar;
use std::fmt::Display;
use std::time::{Duration, Instant};

const LINE_EVERY: Duration = Duration::from_secs(5);

/// A progress indicator, which disappears when it is dropped.
pub struct Spinner {
    bar: ProgressBar,
    printed_at: Instant,
}

impl Spinner {
    pub fn new() -> Self {
        Self { bar: ProgressBar::new_spinner(), printed_at: Instant::now() }
    }

    pub fn show(&mut self, progress: &impl Display) {
        self.bar.set_message(progress.to_string());
        self.bar.tick();
        if self.bar.is_hidden() && self.printed_at.elapsed() >= LINE_EVERY {
            eprintln!("{progress}");
            self.printed_at = Instant::now();
        }
    }

    pub fn warn(&self, warning: &str) {
        self.bar.suspend(|| eprintln!("warning: {warning}"));
    }
}
