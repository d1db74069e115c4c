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

pub(super) const SEATS: usize = 64;
/// A connection keeps its slot for at least this long, so that the connections of a burst do not evict each other.
/// New ones wait in the listen backlog meanwhile.
const GRACE: Duration = Duration::from_millis(50);

/// The bounded set of incoming connections whose hellos are in progress.
#[derive(Default)]
pub(super) struct PendingHandshakes {
    /// The connections, in order of arrival.
    guests: Mutex<BTreeMap<u64, Guest>>,
    left: Condvar,
}

struct Guest {
    from: IpAddr,
    since: Instant,
    /// The socket, for evicting the connection. It is `None` once the connection has sent its hello or was evicted.
    stranger: Option<Arc<TcpStream>>,
}

/// A connection's slot. Dropping it frees the slot.
pub(super) struct Seat {
    handshakes: Arc<PendingHandshakes>,
    number: u64,
}

impl PendingHandshakes {
    /// Assigns a slot to a new connection. Returns `None` if none becomes free within a short time.
    pub(super) fn enter(self: &Arc<Self>, socket: &Arc<TcpStream>, from: IpAddr) -> Option<Seat> {
        let mut guests = self.guests.lock();
        let is_full = |guests: &mut BTreeMap<u64, Guest>| guests.len() >= SEATS;
        if is_full(&mut guests)
            && let Some(number) = least_welcome(&guests)
        {
            let due = guests[&number].since + GRACE;
            if self.left.wait_while_until(&mut guests, is_full, due).timed_out()
                && let Some(stranger) = guests.get_mut(&number).and_then(|guest| guest.stranger.take())
            {
                // The shutdown makes the victim's thread exit and free its slot. An error means that the connection
                // is already closed.
                let _ = stranger.shutdown(Shutdown::Both);
            }
        }

        self.left.wait_while_for(&mut guests, is_full, 10 * GRACE);
        if is_full(&mut guests) {
            return None;
        }
        let number = guests.last_key_value().map_or(0, |(last, _)| last + 1);
        guests.insert(number, Guest { from, since: Instant::now(), stranger: Some(Arc::clone(socket)) });
        Some(Seat { handshakes: Arc::clone(self), number })
    }
}

fn least_welcome(guests: &BTreeMap<u64, Guest>) -> Option<u64> {
    let strangers = || guests.iter().filter(|(_, guest)| guest.stranger.is_some());
    let seats_of = |from| strangers().filter(|(_, guest)| guest.from == from).count();
    strangers()
        .max_by_key(|(number, guest)| (seats_of(guest.from), Reverse(**number)))
        .map(|(number, _)| *number)
}

impl Seat {
    /// Protects the connection from eviction, once it has sent its hello.
    pub(super) fn keep(&self) {
        self.handshakes.guests.lock().entry(self.number).and_modify(|guest| guest.stranger = None);
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.handshakes.guests.lock().remove(&self.number);
        self.handshakes.left.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn the_oldest_stranger_of_the_address_with_the_most_seats_goes_first() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = Arc::new(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let handshakes = Arc::<PendingHandshakes>::default();
        let seats = [1, 2, 2, 2].map(|host| handshakes.enter(&socket, [127, 0, 0, host].into()).unwrap());
        for next in [1, 2, 0, 3] {
            assert_eq!(least_welcome(&handshakes.guests.lock()), Some(seats[next].number));
            seats[next].keep();
        }
        assert_eq!(least_welcome(&handshakes.guests.lock()), None);
    }
}
