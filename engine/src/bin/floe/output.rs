//! Output other than a command's result: progress, confirmations, warnings and a node's log. A message that cannot
//! be written is dropped, and the command continues.
//!
//! A node must also never block on its output, which may be a pipe that nobody reads. After [`spool`] is called,
//! each stream is therefore written by a background thread. A writer still waits briefly for that thread, so that
//! the last lines before a crash are not lost. Once such a wait has timed out, writers stop waiting until the
//! thread has caught up.

use parking_lot::{Condvar, Mutex};
use std::fmt::Display;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Replaces the standard library's macro throughout this binary, because that one panics if the write fails.
macro_rules! eprintln {
    ($($format:tt)+) => {
        $crate::output::STDERR.send((format!($($format)+) + "\n").as_bytes())
    };
}

/// How long a writer waits for a stream's thread. `DRAIN_LIMIT` is how long the process waits before it exits.
const WRITE_LIMIT: Duration = Duration::from_millis(20);
const DRAIN_LIMIT: Duration = Duration::from_secs(2);
/// Messages are dropped while this many bytes are queued for a stream.
const QUEUED_BYTES_MAX: usize = 1 << 20;

static STDOUT: Stream =
    Stream::new(|bytes| io::stdout().write_all(bytes).and_then(|()| io::stdout().flush()));
pub static STDERR: Stream = Stream::new(|bytes| io::stderr().write_all(bytes));

/// Prints a message on standard output.
pub fn print_message(text: &str) {
    STDOUT.send(text.as_bytes());
}

/// Formats a number of things whose plural ends in "s", as in "1 row" and "2 rows".
pub fn counted(count: impl Display, thing: &str) -> String {
    let count = count.to_string();
    format!("{count} {thing}{}", if count == "1" { "" } else { "s" })
}

/// Like [`counted`], followed by "is" or "are".
pub fn counted_are(count: impl Display, thing: &str) -> String {
    let verb = if count.to_string() == "1" { "is" } else { "are" };
    format!("{} {verb}", counted(count, thing))
}

/// Starts the background threads. From now on, a blocked stream cannot block a writer.
pub fn spool() -> Result<(), String> {
    for stream in [&STDOUT, &STDERR] {
        crate::spawn("floe-output", || stream.serve())?;
        stream.is_spooled.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Waits briefly for queued messages to be written. Call it before the process exits.
pub fn drain() {
    for stream in [&STDOUT, &STDERR] {
        stream.changed.wait_while_for(&mut stream.queue.lock(), |queue| queue.is_busy, DRAIN_LIMIT);
    }
}

/// Standard output or standard error.
pub struct Stream {
    write: fn(&[u8]) -> io::Result<()>,
    is_spooled: AtomicBool,
    queue: Mutex<Queue>,
    changed: Condvar,
}

struct Queue {
    bytes: Vec<u8>,
    /// The number of messages after `bytes` that were dropped because the queue was full.
    dropped: u64,
    /// Whether data is queued or being written.
    is_busy: bool,
    /// Whether a writer's wait has timed out since the thread was last idle.
    is_behind: bool,
}

impl Stream {
    const fn new(write: fn(&[u8]) -> io::Result<()>) -> Self {
        let queue = Mutex::new(Queue { bytes: Vec::new(), dropped: 0, is_busy: false, is_behind: false });
        Self { write, is_spooled: AtomicBool::new(false), queue, changed: Condvar::new() }
    }

    pub fn send(&self, message: &[u8]) {
        if !self.is_spooled.load(Ordering::Relaxed) {
            return drop((self.write)(message));
        }
        let mut queue = self.queue.lock();
        if queue.bytes.len() < QUEUED_BYTES_MAX {
            queue.bytes.extend_from_slice(message);
        } else {
            queue.dropped += 1;
        }
        queue.is_busy = true;
        self.changed.notify_all();
        self.changed.wait_while_for(&mut queue, |queue| queue.is_busy && !queue.is_behind, WRITE_LIMIT);
        queue.is_behind = queue.is_busy;
    }

    fn serve(&self) {
        loop {
            let mut queue = self.queue.lock();
            while queue.bytes.is_empty() {
                queue.is_busy = false;
                queue.is_behind = false;
                self.changed.notify_all();
                self.changed.wait(&mut queue);
            }
            let mut bytes = std::mem::take(&mut queue.bytes);
            let dropped = std::mem::take(&mut queue.dropped);
            drop(queue);
            if dropped > 0 {
                let notice = format!("{dropped} messages were dropped: this output was read too slowly");
                bytes.extend(crate::server::logging::own_line(tracing::Level::WARN, &notice).bytes());
            }
            drop((self.write)(&bytes));
        }
    }
}

impl Write for &Stream {
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        self.send(message);
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
