//! Connects to a name that resolves to several addresses, in the manner of Happy Eyeballs.
//!
//! The next address is tried as soon as an attempt has failed or has had a 250 ms head start. An attempt succeeds
//! only when its hello is answered, because the kernel also accepts connections for a process that is hung.

use super::{DialError, RejectionCode, STACK_BYTES};
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::mpsc::channel;
use std::time::Duration;

const HEAD_START: Duration = Duration::from_millis(250);

/// Returns the result of the first attempt that succeeds, or else the most informative error. Attempts are not
/// cancelled, so each must time out on its own.
pub(super) fn try_all<T: Send + 'static>(
    name: impl ToSocketAddrs,
    attempt: impl Fn(SocketAddr) -> Result<T, DialError> + Clone + Send + 'static,
) -> Result<T, DialError> {
    let unresolved = |error| DialError::Io("resolving the name", error);
    let addresses = Vec::from_iter(name.to_socket_addrs().map_err(unresolved)?);
    if let [only] = addresses[..] {
        return attempt(only);
    }
    let (report, outcomes) = channel();
    let mut errors = Vec::new();
    let mut take = |outcome: Result<T, DialError>| outcome.map_err(|error| errors.push(error)).ok();
    for address in addresses {
        let attempt = attempt.clone();
        let report = report.clone();
        let thread = std::thread::Builder::new().name("floe-dial".into()).stack_size(STACK_BYTES);
        // If another attempt has already won, the send fails and this connection is closed.
        let started = thread.spawn(move || drop(report.send(attempt(address))));
        started.map_err(|error| DialError::Io("starting a thread", error))?;
        if let Some(connected) = outcomes.recv_timeout(HEAD_START).ok().and_then(&mut take) {
            return Ok(connected);
        }
    }
    drop(report);
    outcomes.into_iter().find_map(take).ok_or_else(|| {
        let none = || unresolved(io::Error::new(ErrorKind::NotFound, "the name has no address"));
        errors.into_iter().max_by_key(informativeness).unwrap_or_else(none)
    })
}

/// Ranks errors by how informative they are. A rejection by the intended node beats one by the wrong node, which
/// beats no response.
fn informativeness(error: &DialError) -> u8 {
    use RejectionCode::{OwnNode, WrongCluster, WrongTarget};
    match error {
        DialError::Io(..) => 0,
        DialError::Wrong(_) | DialError::Refused(WrongTarget | OwnNode | WrongCluster, _) => 1,
        DialError::Tls(_) => 2,
        DialError::Refused(..) => 3,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn wrong_addresses_mask_neither_the_intended_node_nor_its_rejection() {
        let attempt = |address: SocketAddr| match address.port() {
            1 => Err(DialError::Refused(RejectionCode::WrongTarget, String::new())),
            2 => Err(DialError::Refused(RejectionCode::OtherStore, String::new())),
            3 => Err(DialError::Io("connecting", ErrorKind::TimedOut.into())),
            port => Ok(port),
        };
        let all = |ports: [u16; 4]| {
            try_all(&ports.map(|port| SocketAddr::from(([127, 0, 0, 1], port)))[..], attempt)
        };
        assert_matches!(all([1, 2, 3, 4]), Ok(4));
        assert_matches!(all([1, 2, 1, 3]), Err(DialError::Refused(RejectionCode::OtherStore, _)));
    }
}
