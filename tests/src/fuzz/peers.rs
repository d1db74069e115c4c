//! Fuzzes `peers.floe`, the file in which a node records the data directories and boot epochs of its peers.

use floe::NodeId;
use floe::transport::{Hello, HelloIdentity};
use floe_core::protocol::codec::checksum;
use floe_core::protocol::incarnations::PeerIncarnations;

/// Parses the file after fixing up its checksum. It then updates the result as a node's startup and a handshake
/// would, and checks that the updated file can still be read.
pub fn run(bytes: &[u8]) {
    _ = PeerIncarnations::decode(bytes);
    let body = &bytes[..bytes.len().saturating_sub(4)];
    let Ok(mut peers) = PeerIncarnations::decode(&[body, &checksum(body).to_le_bytes()].concat()) else {
        return;
    };
    assert_eq!(
        PeerIncarnations::decode(&peers.encode()).as_ref(),
        Ok(&peers),
        "the value does not round-trip"
    );
    peers.begin(9);
    if peers.check_peer(&peers.with_start_numbers(hello_of(1), NodeId(2)), &hello_of(2)).is_ok() {
        peers.record(&hello_of(2));
    }
    assert_eq!(PeerIncarnations::decode(&peers.encode()), Ok(peers), "the next start can't read it");
}

fn hello_of(node: u64) -> Hello {
    HelloIdentity { cluster: 1, node: NodeId(node), store_uuid: node.into(), boot_epoch: 3, cores: 1 }
        .hello(0, 0)
}

pub(super) fn examples() -> Vec<Vec<u8>> {
    let mut peers = PeerIncarnations::default();
    for node in [2, 3] {
        peers.begin(node);
        peers.record(&hello_of(node.into()));
    }
    let version_1 = [&b"FLOEPEER\x01\0\0\0\x01\0\0\0"[..], &2u64.to_le_bytes(), &[7; 16 + 4]].concat();
    vec![peers.encode().into(), version_1]
}
