//! Allocates loopback ports for the nodes that tests start.
//!
//! The usual trick of binding port 0 and closing the socket is racy, because any outgoing connection can take that
//! port before the node listens on it. So these ports are below the kernel's ephemeral range, which starts at 32768
//! by default. A shared counter hands them out in rotation, so concurrent callers in one process get different
//! ports.

use std::net::TcpListener;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST: u16 = 10_000;
const COUNT: u16 = 7_000;

static TAKEN: AtomicU32 = AtomicU32::new(0);

/// Returns `count` ports on which nothing is listening.
///
/// # Panics
/// If there are not enough free ports.
pub fn free_ports(count: usize) -> Vec<u16> {
    // Concurrent test processes have similar ids, so multiply to move their starting points apart.
    let start = std::process::id().wrapping_mul(97);
    let candidates = std::iter::repeat_with(|| start.wrapping_add(TAKEN.fetch_add(1, Ordering::Relaxed)))
        .map(|number| FIRST + (number % u32::from(COUNT)) as u16)
        .take(usize::from(COUNT));
    let free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).map(stop_listening).is_ok();
    let ports: Vec<_> = candidates.filter(free).take(count).collect();
    assert_eq!(ports.len(), count, "too few free ports from {FIRST} to {}", FIRST + COUNT);
    ports
}

/// Shuts the socket down explicitly. Closing it is not enough, because a child process that another thread is
/// spawning briefly holds a copy of every descriptor.
fn stop_listening(listener: TcpListener) {
    floe_os::sys::shutdown(listener.as_fd());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_port_is_free_while_another_thread_spawns_processes() {
        let start = || std::process::Command::new("true").status().expect("it is installed");
        let starter = std::thread::spawn(move || std::iter::repeat_with(start).take(200).count());
        // Use at most half of the range, so that the counter doesn't wrap around to another test's ports.
        for _ in (0..COUNT / 2).take_while(|_| !starter.is_finished()) {
            let listener = TcpListener::bind(("127.0.0.1", free_ports(1)[0]));
            assert!(listener.is_ok(), "{listener:?}");
        }
    }
}
