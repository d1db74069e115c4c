//! [`PendingHandshakes`]: the incoming connections that have not been accepted or rejected yet. Each occupies a
//! thread, so their number is limited.
//!
//! Connections that never finish their hello must not lock others out. When all slots are taken, a new connection
//! therefore evicts an unfinished one. The victim is the oldest connection from the address that holds the most
//! slots.

use parking_lot::{Condvar, Mutex};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Shutdown, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub(super) const SLOTS_MAX: usize = 64;
/// A connection keeps its slot for at least this long, so that the connections of a burst do not evict each other.
/// New ones wait in the listen backlog meanwhile.
const GRACE: Duration = Duration::from_millis(50);

/// The bounded set of incoming connections whose hellos are in progress.
#[derive(Default)]
pub(super) struct PendingHandshakes {
    /// The connections, in order of arrival.
    pending: Mutex<BTreeMap<u64, PendingHandshake>>,
    left: Condvar,
}

struct PendingHandshake {
    from: IpAddr,
    since: Instant,
    /// The socket, for evicting the connection. It is `None` once the connection has sent its hello or was evicted.
    evictable_socket: Option<Arc<TcpStream>>,
}

/// A connection's slot. Dropping it frees the slot.
pub(super) struct HandshakeSlot {
    handshakes: Arc<PendingHandshakes>,
    number: u64,
}

impl PendingHandshakes {
    /// Assigns a slot to a new connection. Returns `None` if none becomes free within a short time.
    pub(super) fn enter(self: &Arc<Self>, socket: &Arc<TcpStream>, from: IpAddr) -> Option<HandshakeSlot> {
        let mut pending = self.pending.lock();
        let is_full = |pending: &mut BTreeMap<u64, PendingHandshake>| pending.len() >= SLOTS_MAX;
        if is_full(&mut pending)
            && let Some(number) = eviction_victim(&pending)
        {
            let due = pending[&number].since + GRACE;
            if self.left.wait_while_until(&mut pending, is_full, due).timed_out()
                && let Some(evictable_socket) =
                    pending.get_mut(&number).and_then(|handshake| handshake.evictable_socket.take())
            {
                // The shutdown makes the victim's thread exit and free its slot. An error means that the connection
                // is already closed.
                let _ = evictable_socket.shutdown(Shutdown::Both);
            }
        }

        self.left.wait_while_for(&mut pending, is_full, 10 * GRACE);
        if is_full(&mut pending) {
            return None;
        }
        let number = pending.last_key_value().map_or(0, |(last, _)| last + 1);
        pending.insert(
            number,
            PendingHandshake { from, since: Instant::now(), evictable_socket: Some(Arc::clone(socket)) },
        );
        Some(HandshakeSlot { handshakes: Arc::clone(self), number })
    }
}

fn eviction_victim(pending: &BTreeMap<u64, PendingHandshake>) -> Option<u64> {
    let evictable = || pending.iter().filter(|(_, handshake)| handshake.evictable_socket.is_some());
    let slots_of = |from| evictable().filter(|(_, handshake)| handshake.from == from).count();
    evictable()
        .max_by_key(|(number, handshake)| (slots_of(handshake.from), Reverse(**number)))
        .map(|(number, _)| *number)
}

impl HandshakeSlot {
    /// Protects the connection from eviction, once it has sent its hello.
    pub(super) fn keep(&self) {
        self.handshakes
            .pending
            .lock()
            .entry(self.number)
            .and_modify(|handshake| handshake.evictable_socket = None);
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        self.handshakes.pending.lock().remove(&self.number);
        self.handshakes.left.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn oldest_handshake_of_the_address_with_most_slots_is_evicted_first() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = Arc::new(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let handshakes = Arc::<PendingHandshakes>::default();
        let slots = [1, 2, 2, 2].map(|host| handshakes.enter(&socket, [127, 0, 0, host].into()).unwrap());
        for next in [1, 2, 0, 3] {
            assert_eq!(eviction_victim(&handshakes.pending.lock()), Some(slots[next].number));
            slots[next].keep();
        }
        assert_eq!(eviction_victim(&handshakes.pending.lock()), None);
    }
}
