//! Detects nodes that come back with less data than they had. This module is pure logic, which the simulator also
//! runs, and `PeerStores` persists its state.
//!
//! A node must never return with an empty directory or with an older copy of its own, because its replicas would
//! have forgotten votes and acknowledged entries.
//!
//! - *A different directory.* Every new data directory gets a random directory id. Peers record the first id that
//!   they see for a node, and reject any other.
//! - *An older copy.* At each start, a node picks a random *start number* and persists it before telling anybody.
//!   Peers record the latest number that they have seen, and repeat it in their hellos. A node that is shown a
//!   number that it does not know must be running on a copy from before that start. Peers also reject a boot epoch
//!   that is lower than the one they know, or the same boot epoch with a different number, which needs no
//!   cooperation from the node.
//!
//! For example, node 2's directory is backed up after start A. The node restarts as B and connects to node 1, and
//! later the backup is restored. However often the copy is started, its list of starts never contains B. When node
//! 1 mentions B in its hello, node 2 knows that it is outdated.
//!
//! A node that has learned this persists the verdict and connects to no peer. A stored verdict can also be
//! about a healthy node that was once given another node's address. An operator can have such a
//! verdict dropped ([`PeerIncarnations::recheck`]), so that the peers check the node again.
//!
//! Start numbers cannot expose a copy that was taken while the node was running and restored before its next start.
//! Ticks do that (`progress.rs`).
//!
//! # File format
//!
//! ```text
//! +----------+--------+---------+---------+----------+
//! | magic  8 | ver. 4 | peers 4 | flags 4 | starts 4 |
//! +----------+--------+---------+---------+----------+------------------------------+
//! | per peer: node 8, directory id 16, last start's boot epoch 8, its number 4  ... |
//! +---------------------------------------------------+-----------------------------+
//! | per start of this node, oldest first: number 4 ... | CRC-32C of all before    4 |
//! +----------------------------------------------------+----------------------------+
//! ```
//!
//! All numbers are little-endian. Flag bit 0 says that this directory is an older copy. Bit 1 says that this was
//! shown by a peer that really meant to reach this node. Version 1 had no flags and no starts, and only the node
//! and directory id of each peer.

use crate::placement::{MemberState, NodeRecord};
use crate::protocol::codec::{checksum, is_sealed};
use crate::protocol::hello::{Hello, RejectionCode};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use floe_raft::if_planted;
use floe_shard::NodeId;
use std::collections::BTreeMap;

pub const MAGIC: &[u8; 8] = b"FLOEPEER";
const VERSION: u32 = 2;
const FLAG_OLDER_COPY: u32 = 1;
const FLAG_CERTAIN: u32 = 2;
const PEER_LEN_V1: usize = 8 + 16;
const PEER_LEN: usize = PEER_LEN_V1 + 8 + 4;
/// The number of starts that are remembered. Once the list is full, an unknown start proves nothing, because it may
/// have been forgotten.
const STARTS_MAX: usize = 1 << 16;

/// What is recorded about a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Peer {
    store: u128,
    /// The boot epoch of the peer's latest recorded start, or 0 if there is none.
    boot_epoch: u64,
    /// The number of that start, or 0 if the peer sent none.
    start: u32,
}

/// The directory id and last start of each peer, and this node's own starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerIncarnations {
    peers: BTreeMap<NodeId, Peer>,
    /// The numbers of this node's own starts that peers may have seen, oldest first.
    starts: Vec<u32>,
    is_older_copy: bool,
    /// Whether `is_older_copy` is known not to be the result of a wrong address.
    is_certain: bool,
}

/// Why a file is not a valid record of peers. The message is meant to follow the file's name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IncarnationsError {
    #[error("it is truncated")]
    Truncated,
    #[error("it is corrupt, or not a Floe peer list")]
    Corrupt,
    #[error("its format version is {0}; this build supports {VERSION}")]
    Version(u32),
    #[error("it claims {peers} peers and {starts} starts in {bytes} bytes")]
    Length { peers: usize, starts: usize, bytes: usize },
}

/// Why a connection is rejected. The text has at most 160 bytes, so that it fits into a response.
pub type HelloRejection = (RejectionCode, String);

impl PeerIncarnations {
    /// Records the number of this node's current start. It **must** be durable before any hello contains it.
    pub fn begin(&mut self, start: u32) {
        if self.starts.last() != Some(&start) {
            self.starts.push(start);
            let too_many = self.starts.len().saturating_sub(STARTS_MAX);
            self.starts.drain(..too_many);
        }
    }

    /// Whether this is the most recently recorded start.
    pub fn has_begun(&self, start: u32) -> bool {
        self.starts.last() == Some(&start)
    }

    /// Whether any of this node's starts had this number.
    pub fn knows(&self, start: u32) -> bool {
        self.starts.contains(&start)
    }

    /// Adds two numbers to a hello for `peer`: that of this node's current start, and that of the peer's latest
    /// known start.
    pub fn with_start_numbers(&self, hello: Hello, peer: NodeId) -> Hello {
        let known = self.peers.get(&peer).map_or(0, |peer| peer.start);
        Hello { start: self.starts.last().copied().unwrap_or(0), known, ..hello }
    }

    /// Decides whether to connect with the node that sent the hello `peer`. `own` is this node's hello.
    ///
    /// # Errors
    /// Either node has a copied, replaced or outdated directory.
    pub fn check_peer(&self, own: &Hello, peer: &Hello) -> Result<(), HelloRejection> {
        let node = peer.node;
        let store = peer.store_uuid;
        if self.is_older_copy {
            return Err(self.older_copy_rejection(own.node));
        }

        let other_owner = self.peers.iter().find(|(owner, known)| known.store == store && **owner != node);
        let owner = match other_owner {
            Some((owner, _)) => Some(*owner),
            None => (store == own.store_uuid).then_some(own.node),
        };
        if let Some(owner) = owner {
            let text = format!("store {store:032x} belongs to {owner}: was a data directory copied?");
            return Err((RejectionCode::DuplicateStore, text));
        }

        let Some(before) = self.peers.get(&node) else { return Ok(()) };
        if before.store != store {
            return Err(other_directory_rejection(node));
        }
        if_planted!(Bug::OlderCopyTaken => return Ok(()));
        let is_other_start = before.start != 0 && peer.start != 0 && before.start != peer.start;
        if peer.boot_epoch < before.boot_epoch || (peer.boot_epoch == before.boot_epoch && is_other_start) {
            return Err(older_copy(RejectionCode::OlderCopy, node));
        }

        // Finally check this node itself: the peer must not know of a start that this directory has never seen.
        let remembers_all_starts = self.starts.len() < STARTS_MAX;
        if peer.known != 0 && remembers_all_starts && !self.knows(peer.known) {
            return Err(own_copy_rejection(own.node));
        }
        Ok(())
    }

    /// Records a connected peer. It **must** be durable before the connection is used.
    pub fn record(&mut self, peer: &Hello) {
        let Hello { node, store_uuid: store, boot_epoch, start, known, .. } = *peer;
        let before = self.peers.insert(node, Peer { store, boot_epoch, start });
        // A node that is rebuilding its list learns from its peers which of its own starts they know.
        if before.is_none() && known != 0 && !self.knows(known) {
            self.starts.insert(0, known);
        }
    }

    pub fn knows_store_of(&self, node: NodeId) -> bool {
        self.peers.contains_key(&node)
    }

    /// Forgets a peer's directory id and starts.
    pub fn forget(&mut self, node: NodeId) {
        self.peers.remove(&node);
    }

    /// Records a forgotten peer again, if its `last` hello came from the given directory and boot.
    ///
    /// A peer that was forgotten while it was connected sends no new hello. If it then got replicas and lost its
    /// directory, it would be accepted without its votes.
    pub fn record_again(&mut self, last: &Hello, store: u128, boot_epoch: u64) {
        if (last.store_uuid, last.boot_epoch) == (store, boot_epoch) && !self.knows_store_of(last.node) {
            self.record(last);
        }
    }

    /// Records that this node runs on an older copy of its directory.
    pub fn mark_as_older_copy(&mut self) {
        self.is_older_copy = true;
        self.is_certain = true;
    }

    /// Drops an earlier build's verdict that this node runs on an older copy. Returns whether there was one.
    pub fn recheck(&mut self) -> bool {
        !self.is_certain && std::mem::take(&mut self.is_older_copy)
    }

    /// The objection with which the node `own` reports that it is an older copy.
    pub fn older_copy_rejection(&self, own: NodeId) -> HelloRejection {
        if self.is_certain || !self.is_older_copy {
            return own_copy_rejection(own);
        }
        let text = format!(
            "an earlier release marked {own} as an older copy, perhaps only due to its address. Start it with \
             `--recheck` while the other nodes are up"
        );
        (RejectionCode::OwnOlderCopy, text)
    }

    /// Whether this node is known to run on an older copy of its directory.
    pub fn is_older_copy(&self) -> bool {
        self.is_older_copy
    }

    /// Encodes the contents of the file.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(28 + PEER_LEN * self.peers.len() + 4 * self.starts.len());
        out.put_slice(MAGIC);
        out.put_u32_le(VERSION);
        out.put_u32_le(u32::try_from(self.peers.len()).expect("each peer is in the configuration"));
        let flag = |is_set, flag| if is_set { flag } else { 0 };
        out.put_u32_le(flag(self.is_older_copy, FLAG_OLDER_COPY) | flag(self.is_certain, FLAG_CERTAIN));
        out.put_u32_le(u32::try_from(self.starts.len()).expect("bounded by `begin`"));
        for (node, peer) in &self.peers {
            out.put_u64_le(node.0);
            out.put_u128_le(peer.store);
            out.put_u64_le(peer.boot_epoch);
            out.put_u32_le(peer.start);
        }
        for start in &self.starts {
            out.put_u32_le(*start);
        }
        out.put_u32_le(checksum(&out));
        out.freeze()
    }

    /// Decodes the contents of the file.
    ///
    /// # Errors
    /// The file is corrupt or has an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, IncarnationsError> {
        let (body, _) = bytes.split_last_chunk::<4>().ok_or(IncarnationsError::Truncated)?;
        if !is_sealed(MAGIC, bytes) || body.len() < 16 {
            return Err(IncarnationsError::Corrupt);
        }
        let mut rest = &body[MAGIC.len()..];
        let version = rest.get_u32_le();
        let peers = rest.get_u32_le() as usize;
        let (flags, starts, peer_len) = match version {
            1 => (0, 0, PEER_LEN_V1),
            VERSION if rest.len() >= 8 => (rest.get_u32_le(), rest.get_u32_le() as usize, PEER_LEN),
            _ => return Err(IncarnationsError::Version(version)),
        };
        if rest.len() != peers * peer_len + starts * 4 {
            return Err(IncarnationsError::Length { peers, starts, bytes: rest.len() });
        }

        let mut peer = || {
            let node = NodeId(rest.get_u64_le());
            let store = rest.get_u128_le();
            let (boot_epoch, start) =
                if version == 1 { (0, 0) } else { (rest.get_u64_le(), rest.get_u32_le()) };
            (node, Peer { store, boot_epoch, start })
        };
        let peers = (0..peers).map(|_| peer()).collect();
        let starts = (0..starts).map(|_| rest.get_u32_le()).collect();
        Ok(Self {
            peers,
            starts,
            is_older_copy: flags & FLAG_OLDER_COPY != 0,
            is_certain: flags & FLAG_CERTAIN != 0,
        })
    }
}

/// Checks a peer against its record in the registry, which also covers peers that this node has never been
/// connected to.
///
/// # Errors
/// The peer is gone, or has a replaced or outdated directory.
pub fn check_against_registry(record: &NodeRecord, peer: &Hello) -> Result<(), HelloRejection> {
    let Hello { node, store_uuid, boot_epoch, .. } = *peer;
    if record.state == MemberState::Gone {
        let text = format!("{node} was drained, or given up as lost. To rejoin, it needs an empty directory");
        return Err((RejectionCode::UnknownNode, text));
    }
    if record.has_other_store(store_uuid) {
        return Err(other_directory_rejection(node));
    }
    if record.has_later_boot_epoch(store_uuid, boot_epoch) {
        return Err(older_copy(RejectionCode::OlderCopy, node));
    }
    Ok(())
}

fn other_directory_rejection(node: NodeId) -> HelloRejection {
    let number = node.0;
    let text = format!(
        "{node} has a different data directory and forgot its votes. Restore the old one; if it is lost, run \
         `floe evict {number}`, then `floe admit {number}`"
    );
    (RejectionCode::OtherStore, text)
}

fn own_copy_rejection(own: NodeId) -> HelloRejection {
    older_copy(RejectionCode::OwnOlderCopy, own)
}

fn older_copy(code: RejectionCode, node: NodeId) -> HelloRejection {
    let number = node.0;
    let text = format!(
        "{node} runs on an older copy of its directory and forgot votes. Run `floe evict {number}`, empty its \
         `dir`, start it, then run `floe admit {number}`"
    );
    (code, text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::hello::HelloIdentity;

    /// A node, with its recorded incarnations and the number of its starts.
    #[derive(Clone)]
    struct Node {
        id: u64,
        boots: u64,
        incarnations: PeerIncarnations,
    }

    impl Node {
        fn new(id: u64) -> Self {
            Self { id, boots: 0, incarnations: PeerIncarnations::default() }
        }

        fn start(&mut self, number: u32) {
            self.boots += 1;
            self.incarnations.begin(number);
        }

        fn hello(&self, to: &Self) -> Hello {
            let own = HelloIdentity {
                cluster: 1,
                node: NodeId(self.id),
                store_uuid: 100 + u128::from(self.id),
                boot_epoch: self.boots,
                cores: 1,
            };
            self.incarnations.with_start_numbers(own.hello(0, 0), NodeId(to.id))
        }
    }

    /// Runs a handshake. If both ends accept it, they record each other and the result is `None`. Otherwise returns
    /// the id of the node that was found to run on an older copy of its directory.
    fn connect(one: &mut Node, other: &mut Node) -> Option<u64> {
        let from_one = one.hello(other);
        let from_other = other.hello(one);
        let verdicts = [
            one.incarnations.check_peer(&from_one, &from_other),
            other.incarnations.check_peer(&from_other, &from_one),
        ];
        for (verdict, (judge, judged)) in verdicts.into_iter().zip([(one.id, other.id), (other.id, one.id)]) {
            match verdict {
                Ok(()) => {}
                Err((RejectionCode::OwnOlderCopy, _)) => return Some(judge),
                Err((RejectionCode::OlderCopy, _)) => return Some(judged),
                Err(other) => panic!("{other:?}"),
            }
        }
        one.incarnations.record(&from_other);
        other.incarnations.record(&from_one);
        None
    }

    #[test]
    fn older_copy_is_rejected_however_often_it_is_started() {
        let mut first = Node::new(1);
        let mut second = Node::new(2);
        first.start(11);
        for number in [21, 22, 23] {
            second.start(number);
            assert_eq!(connect(&mut first, &mut second), None, "a restarted node is not an older copy");
            assert_eq!(connect(&mut first, &mut second), None, "another core may connect too");
        }
        let copy = second.clone();
        second.start(24);
        second.start(25);
        assert_eq!(connect(&mut first, &mut second), None);
        for starts in 1..6 {
            let mut restored = copy.clone();
            for number in 0..starts {
                restored.start(90 + number);
            }
            assert_eq!(connect(&mut first, &mut restored), Some(2), "started {starts} times");
        }
        assert_eq!(connect(&mut first, &mut second), None, "the real directory is still accepted");
        second.start(26);
        assert_eq!(connect(&mut first, &mut second), None);
    }

    #[test]
    fn node_marked_as_older_copy_rejects_all_peers_after_restart() {
        let mut first = Node::new(1);
        let mut second = Node::new(2);
        let mut third = Node::new(3);
        for node in [&mut first, &mut second, &mut third] {
            node.start(node.id as u32);
        }
        second.incarnations.mark_as_older_copy();
        second.incarnations = PeerIncarnations::decode(&second.incarnations.encode()).unwrap();
        second.start(22);
        assert_eq!([connect(&mut first, &mut second), connect(&mut second, &mut third)], [Some(2); 2]);
    }

    #[test]
    fn node_that_rebuilt_its_peer_list_is_not_treated_as_older_copy() {
        let mut first = Node::new(1);
        let mut second = Node::new(2);
        first.start(11);
        second.start(21);
        assert_eq!(connect(&mut first, &mut second), None);
        second.incarnations = PeerIncarnations::default();
        for number in [22, 23] {
            second.start(number);
            // The peer receives the hello, but the connection breaks before the peer records it.
            let hello = first.hello(&second);
            assert_eq!(second.incarnations.check_peer(&second.hello(&first), &hello), Ok(()));
            second.incarnations.record(&hello);
        }
        assert_eq!(connect(&mut first, &mut second), None);
    }

    #[test]
    fn older_copy_without_start_numbers_is_detected_by_boot_epoch() {
        let mut first = Node::new(1);
        let mut second = Node::new(2);
        first.start(11);
        let connect = |first: &mut Node, second: &mut Node| {
            second.incarnations = PeerIncarnations::default();
            connect(first, second)
        };
        second.boots = 5;
        assert_eq!([connect(&mut first, &mut second), connect(&mut first, &mut second)], [None; 2]);
        second.boots = 4;
        assert_eq!(connect(&mut first, &mut second), Some(2));
    }

    #[test]
    fn decoding_rejects_every_bit_flip_and_truncation() {
        let mut incarnations = PeerIncarnations::default();
        for start in [3, 5, 7] {
            incarnations.begin(start);
        }
        let mut one = Node::new(1);
        let mut other = Node::new(7);
        one.start(9);
        other.boots = u64::MAX;
        incarnations.record(&one.hello(&other));
        incarnations.record(&other.hello(&one));
        let bytes = incarnations.encode();
        assert_eq!(PeerIncarnations::decode(&bytes), Ok(incarnations));
        for bit in 0..bytes.len() * 8 {
            let mut corrupted = bytes.to_vec();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(PeerIncarnations::decode(&corrupted).is_err(), "bit {bit}");
        }
        for len in 0..bytes.len() {
            assert!(PeerIncarnations::decode(&bytes[..len]).is_err(), "truncated to {len} bytes");
        }
    }
}
