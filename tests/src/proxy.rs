//! A user-space TCP proxy that injects network faults between real processes.
//!
//! The proxy can partition one or both directions, add latency, limit bandwidth, and close all connections. A
//! partition (a *cut*) holds data back instead of dropping it, so the data arrives after healing if the connection
//! is still open. There is no fault for packet loss, because TCP retransmits, and the application only sees a
//! delay.
//!
//! It can also inject faults that TCP is supposed to prevent: a part of the stream can be lost, duplicated or
//! corrupted ([`StreamFault`]).

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(5);
const CHUNK_BYTES: usize = 16 << 10;

/// A fault to inject into the next chunk of data in each direction, on whichever connection carries one first.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum StreamFault {
    /// The chunk is dropped, but later data still arrives.
    Lost = 1,
    /// The chunk's last byte is duplicated. Duplicating the whole chunk would often replay complete requests, and
    /// protocols on top of TCP are not designed to handle that.
    Duplicated = 2,
    /// One bit of the chunk is flipped.
    Corrupted = 3,
}

/// Forwards connections until it is dropped.
pub struct Proxy {
    address: SocketAddr,
    state: Arc<ProxyState>,
}

#[derive(Default)]
struct ProxyState {
    /// Whether each direction is partitioned: first towards the target, then back from it.
    cut: [AtomicBool; 2],
    delay_ms: AtomicU64,
    /// The bandwidth limit for each direction of each connection, in bytes per second. 0 means unlimited.
    rate: AtomicU64,
    /// The pending [`StreamFault`] for each direction, or 0 for none.
    fault: [AtomicU8; 2],
    /// Incrementing this closes all connections that were accepted in an earlier generation.
    generation: AtomicU64,
    closed: AtomicBool,
    /// The total number of bytes forwarded in both directions.
    bytes_forwarded: AtomicU64,
}

impl Proxy {
    /// Listens on `listen`, and forwards each incoming connection to `target`.
    ///
    /// # Errors
    /// The address cannot be bound, or the proxy's thread cannot be started.
    pub fn start(listen: &str, target: &str) -> std::io::Result<Self> {
        let listener = TcpListener::bind(listen)?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let state = Arc::new(ProxyState::default());
        let shared = Arc::clone(&state);
        let target = target.to_owned();
        thread::Builder::new().name("proxy".into()).spawn(move || accept_all(&listener, &target, &shared))?;
        Ok(Self { address, state })
    }

    /// The address on which the proxy listens.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Sets whether data is held back on its way to the target (`to_target`) and on its way from it (`from_target`).
    pub fn cut(&self, to_target: bool, from_target: bool) {
        self.state.cut[0].store(to_target, Ordering::Release);
        self.state.cut[1].store(from_target, Ordering::Release);
    }

    /// Delays each chunk of data by `delay`, in both directions.
    pub fn delay(&self, delay: Duration) {
        self.state.delay_ms.store(delay.as_millis() as u64, Ordering::Release);
    }

    /// Limits the bandwidth of each connection in each direction. 0 removes the limit.
    pub fn throttle(&self, bytes_per_second: u64) {
        self.state.rate.store(bytes_per_second, Ordering::Release);
    }

    /// Injects a fault into the next chunk of data in each direction.
    pub fn inject_fault(&self, how: StreamFault) {
        for fault in self.state.fault.iter() {
            fault.store(how as u8, Ordering::Release);
        }
    }

    /// Closes all current connections.
    pub fn reset(&self) {
        self.state.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Removes the partition, the delay and the bandwidth limit.
    pub fn heal(&self) {
        self.cut(false, false);
        self.delay(Duration::ZERO);
        self.throttle(0);
    }

    /// The number of bytes forwarded so far, in both directions.
    pub fn bytes_forwarded(&self) -> u64 {
        self.state.bytes_forwarded.load(Ordering::Acquire)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.state.closed.store(true, Ordering::Release);
        self.reset();
    }
}

fn accept_all(listener: &TcpListener, target: &str, state: &Arc<ProxyState>) {
    while !state.closed.load(Ordering::Acquire) {
        let Ok((client, _)) = listener.accept() else {
            thread::sleep(POLL);
            continue;
        };
        // If the target is down, drop the client's connection so that it sees the failure.
        let Ok(server) = TcpStream::connect(target) else { continue };
        let generation = state.generation.load(Ordering::Acquire);
        for (direction, from, to) in [(0, &client, &server), (1, &server, &client)] {
            let (Ok(from), Ok(to)) = (from.try_clone(), to.try_clone()) else { continue };
            let state = Arc::clone(state);
            thread::spawn(move || pump(direction, &from, &to, generation, &state));
        }
    }
}

/// Forwards data in one direction until either end closes the connection or the proxy resets it.
fn pump(direction: usize, mut from: &TcpStream, mut to: &TcpStream, generation: u64, state: &ProxyState) {
    // The extra byte leaves room for `StreamFault::Repeated`.
    let mut chunk = vec![0; CHUNK_BYTES + 1];
    let is_current = || state.generation.load(Ordering::Acquire) == generation;
    let is_set = from.set_nonblocking(false).and_then(|()| from.set_read_timeout(Some(POLL)));
    let _ = to.set_nodelay(true);
    let mut free_at = Instant::now();
    while is_set.is_ok() && is_current() {
        if state.cut[direction].load(Ordering::Acquire) {
            thread::sleep(POLL);
            continue;
        }
        match from.read(&mut chunk[..CHUNK_BYTES]) {
            Ok(0) => break,
            Ok(len) => {
                let delay = state.delay_ms.load(Ordering::Acquire);
                thread::sleep(Duration::from_millis(delay));
                if let rate @ 1.. = state.rate.load(Ordering::Acquire) {
                    // Give credit for up to `POLL` of oversleeping, so that it doesn't lower the rate.
                    let earliest = free_at.max(Instant::now() - POLL);
                    free_at = earliest + Duration::from_secs(len as u64) / rate as u32;
                    thread::sleep(free_at.saturating_duration_since(Instant::now()));
                }

                // If a partition began in the meantime, it also holds back this chunk.
                while state.cut[direction].load(Ordering::Acquire) && is_current() {
                    thread::sleep(POLL);
                }
                if !is_current() {
                    break;
                }

                // Count the bytes before the other end can see them.
                state.bytes_forwarded.fetch_add(len as u64, Ordering::AcqRel);
                let fault = state.fault[direction].swap(0, Ordering::AcqRel);
                if to.write_all(corrupted(fault, &mut chunk, len)).is_err() {
                    break;
                }
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            Err(_) => break,
        }
    }

    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}

/// Applies the fault `how` to the first `len` bytes of `chunk`, and returns the bytes to forward.
fn corrupted(how: u8, chunk: &mut [u8], len: usize) -> &[u8] {
    match how {
        0 => &chunk[..len],
        how if how == StreamFault::Lost as u8 => &[],
        how if how == StreamFault::Duplicated as u8 => {
            chunk[len] = chunk[len - 1];
            &chunk[..=len]
        }
        _ => {
            chunk[len / 2] ^= 0x10;
            &chunk[..len]
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_fault_affects_only_the_next_chunk() {
        let target = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Proxy::start("127.0.0.1:0", &target.local_addr().unwrap().to_string()).unwrap();
        let mut client = TcpStream::connect(proxy.address()).unwrap();
        let (mut server, _) = target.accept().unwrap();
        // Time out instead of hanging if the data never arrives.
        server.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        for (how, arrives) in [
            (StreamFault::Lost, &b"next"[..]),
            (StreamFault::Duplicated, b"pieceenext"),
            (StreamFault::Corrupted, b"pi\x75cenext"),
        ] {
            let before = proxy.bytes_forwarded();
            proxy.inject_fault(how);
            client.write_all(b"piece").unwrap();
            while proxy.bytes_forwarded() < before + 5 {
                thread::sleep(POLL);
            }
            client.write_all(b"next").unwrap();
            let mut read = vec![0; arrives.len()];
            let end = server.read_exact(&mut read);
            assert_eq!(read, arrives, "{how:?}: {end:?}");
            // Nothing was sent in the other direction, so its fault is still pending. Clear it.
            proxy.state.fault[1].store(0, Ordering::Release);
        }
    }

    #[test]
    fn one_way_cut_holds_bytes_until_healed_and_reset_closes_connection() {
        let target = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Proxy::start("127.0.0.1:0", &target.local_addr().unwrap().to_string()).unwrap();
        let mut client = TcpStream::connect(proxy.address()).unwrap();
        let (mut server, _) = target.accept().unwrap();
        let mut byte = [0];
        client.write_all(b"a").unwrap();
        server.read_exact(&mut byte).unwrap();
        proxy.cut(true, false);
        client.write_all(b"b").unwrap();
        server.write_all(b"c").unwrap();
        client.read_exact(&mut byte).unwrap();
        assert_eq!(&byte, b"c");
        server.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        assert!(server.read_exact(&mut byte).is_err(), "it is cut in this direction");
        server.set_read_timeout(None).unwrap();
        proxy.heal();
        server.read_exact(&mut byte).unwrap();
        assert_eq!(&byte, b"b");
        assert_eq!(proxy.bytes_forwarded(), 3);
        proxy.reset();
        assert_eq!(client.read(&mut byte).unwrap_or(0), 0);
    }
}
