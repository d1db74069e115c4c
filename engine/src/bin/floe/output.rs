//! Messages beside a command's result: progress, confirmations, warnings and a node's log. A message that can't be
//! written is dropped, and the command goes on.
//!
//! A node must not wait for its output either, which may be a pipe that nobody reads. So after [`spool`], a thread per
//! stream does the writing. A writer waits for that thread, which keeps the last lines before a crash. If that takes
//! too long, nobody waits until the thread has caught up.

use parking_lot::{Condvar, Mutex};
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Takes the place of the standard library's macro in all of this command, since that one panics if the write fails.
macro_rules! eprintln {
    ($($format:tt)+) => {
        $crate::output::STDERR.send((format!($($format)+) + "\n").as_bytes())
    };
}

/// How long a writer waits for a stream's thread, and how long the process does before it ends.
const WRITE_LIMIT: Duration = Duration::from_millis(20);
const DRAIN_LIMIT: Duration = Duration::from_secs(2);
/// Further messages are dropped while so much waits for a stream.
const QUEUED_BYTES_MAX: usize = 1 << 20;

static STDOUT: Stream =
    Stream::new(|bytes| io::stdout().write_all(bytes).and_then(|()| io::stdout().flush()));
pub static STDERR: Stream = Stream::new(|bytes| io::stderr().write_all(bytes));

/// Prints a message on standard output.
pub fn tell(text: &str) {
    STDOUT.send(text.as_bytes());
}

/// From now on, no message holds up its writer.
pub fn spool() -> Result<(), String> {
    for stream in [&STDOUT, &STDERR] {
        crate::spawn("floe-output", || stream.serve())?;
        stream.is_spooled.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Gives spooled messages some time to be written. Called before the process ends.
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
    /// Messages that came after these bytes, and found no room.
    dropped: u64,
    /// Something is queued, or being written.
    is_busy: bool,
    /// A writer has waited in vain since the thread was last idle.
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
                (queue.is_busy, queue.is_behind) = (false, false);
                self.changed.notify_all();
                self.changed.wait(&mut queue);
            }
            let (mut bytes, dropped) = (std::mem::take(&mut queue.bytes), std::mem::take(&mut queue.dropped));
            drop(queue);
            if dropped > 0 {
                bytes.extend(
                    format!("floe: {dropped} messages were dropped: this output was read too slowly\n")
                        .bytes(),
                );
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
