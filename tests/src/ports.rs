//! Ports of the loopback interface for nodes that are started by tests.
//!
//! A port that the kernel chose and that was given back can be taken by any outgoing connection before its
//! node listens on it. So these lie below the range from which the kernel chooses (32768 and up by
//! default), and no two callers in one process get the same one.

use std::net::TcpListener;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU32, Ordering};

const FIRST: u16 = 10_000;
const COUNT: u16 = 7_000;

static TAKEN: AtomicU32 = AtomicU32::new(0);

/// So many ports on which nobody listens.
///
/// # Panics
/// If there are not so many.
pub fn free_ports(count: usize) -> Vec<u16> {
    // Test processes that run side by side start far apart.
    let start = std::process::id().wrapping_mul(97);
    let candidates = std::iter::repeat_with(|| start.wrapping_add(TAKEN.fetch_add(1, Ordering::Relaxed)))
        .map(|number| FIRST + (number % u32::from(COUNT)) as u16)
        .take(usize::from(COUNT));
    let free = |port: &u16| TcpListener::bind(("127.0.0.1", *port)).map(stop_listening).is_ok();
    let ports: Vec<_> = candidates.filter(free).take(count).collect();
    assert_eq!(ports.len(), count, "too few free ports from {FIRST} to {}", FIRST + COUNT);
    ports
}

/// To close it isn't enough: a process that another thread is starting has a copy of each descriptor for a moment.
fn stop_listening(listener: TcpListener) {
    floe_os::sys::shutdown(listener.as_fd());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_free_while_another_thread_starts_processes() {
        let start = || std::process::Command::new("true").status().expect("it is installed");
        let starter = std::thread::spawn(move || std::iter::repeat_with(start).take(200).count());
        // Half of the ports, so that none of another test comes up again.
        for _ in (0..COUNT / 2).take_while(|_| !starter.is_finished()) {
            let listener = TcpListener::bind(("127.0.0.1", free_ports(1)[0]));
            assert!(listener.is_ok(), "{listener:?}");
        }
    }
}
