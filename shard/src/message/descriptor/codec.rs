//! The encoding of a descriptor in WAL records, snapshots and frames.
//!
//! ```text
//!  0  version u8 = 1
//!  1  feature_level u32
//!  5  shard u64 | epoch.range u64 | epoch.membership u64 | next_replica_id u64
//! 37  start_len u32 | end_len u32 | replica_count u32
//! 49  start | end | replica_count x { replica u64, node u64, role u8 }
//! ```
//!
//! All numbers are little-endian. There is no padding, and nothing follows the last replica. The replicas are in
//! order of id, and must form a valid membership ([`floe_raft::Membership::broken_rule`]).

use super::{Descriptor, KeyRange, ReplicaPlace, ReplicaRole};
use crate::message::cursor::Cursor;
use crate::message::ids::{Epoch, NodeId, ShardId};
use bytes::Bytes;
use floe_raft::ReplicaId;

const VERSION: u8 = 1;
const HEAD_BYTES: usize = 49;
const REPLICA_BYTES: usize = 17;

/// The reason why some bytes cannot be decoded as a descriptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadDescriptor {
    /// The encoding has a version that this release does not know.
    #[error("descriptor encoding {0} is unknown to this build")]
    Version(u8),
    /// The bytes are truncated, have trailing data, or contain an invalid value.
    #[error("not a shard descriptor")]
    Malformed,
}

impl Descriptor {
    /// Encodes the descriptor.
    #[doc(hidden)]
    pub fn encode(&self) -> Bytes {
        let range = &self.range;
        let len = HEAD_BYTES + range.start.len() + range.end.len() + self.replicas.len() * REPLICA_BYTES;
        let mut out = Vec::with_capacity(len);
        out.push(VERSION);
        out.extend_from_slice(&self.feature_level.to_le_bytes());
        for number in [self.shard.0, self.epoch.range, self.epoch.membership, self.next_replica_id] {
            out.extend_from_slice(&number.to_le_bytes());
        }
        for len in [range.start.len(), range.end.len(), self.replicas.len()] {
            out.extend_from_slice(&(len as u32).to_le_bytes());
        }
        out.extend_from_slice(&range.start);
        out.extend_from_slice(&range.end);
        for place in &*self.replicas {
            out.extend_from_slice(&place.replica.get().to_le_bytes());
            out.extend_from_slice(&place.node.0.to_le_bytes());
            out.push(place.role as u8);
        }
        assert_eq!(out.len(), len, "a descriptor's length is known before it is written");
        Bytes::from(out)
    }

    /// Decodes a descriptor. The result does not borrow from `bytes`.
    ///
    /// # Errors
    /// The bytes are not the output of [`Descriptor::encode`].
    #[doc(hidden)]
    pub fn decode(bytes: &[u8]) -> Result<Self, BadDescriptor> {
        let mut cursor = Cursor::new(bytes);
        match cursor.u8() {
            Some(VERSION) => {}
            Some(version) => return Err(BadDescriptor::Version(version)),
            None => return Err(BadDescriptor::Malformed),
        }
        let descriptor = read_body(&mut cursor).ok_or(BadDescriptor::Malformed)?;
        if cursor.is_empty() { Ok(descriptor) } else { Err(BadDescriptor::Malformed) }
    }
}

fn read_body(cursor: &mut Cursor<'_>) -> Option<Descriptor> {
    let feature_level = cursor.u32()?;
    let shard = ShardId(cursor.u64()?);
    let epoch = Epoch { range: cursor.u64()?, membership: cursor.u64()? };
    let next_replica_id = cursor.u64()?;
    let start_len = cursor.len32()?;
    let end_len = cursor.len32()?;
    let count = cursor.len32()?;
    let start = Bytes::copy_from_slice(cursor.take(start_len)?);
    let end = Bytes::copy_from_slice(cursor.take(end_len)?);
    if cursor.rest().len() != count.checked_mul(REPLICA_BYTES)? {
        return None;
    }
    let replicas = (0..count).map(|_| read_replica(cursor)).collect::<Option<_>>()?;
    let range = KeyRange { start, end };
    let descriptor = Descriptor { shard, range, epoch, replicas, next_replica_id, feature_level };
    descriptor.membership().broken_rule().is_none().then_some(descriptor)
}

fn read_replica(cursor: &mut Cursor<'_>) -> Option<ReplicaPlace> {
    let replica = ReplicaId::new(cursor.u64()?)?;
    let node = NodeId(cursor.u64()?);
    let role = ReplicaRole::from_u8(cursor.u8()?)?;
    Some(ReplicaPlace { replica, node, role })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Descriptor {
        let place = |id: u64, role| ReplicaPlace {
            replica: ReplicaId::new(id).unwrap(),
            node: NodeId(id * 10),
            role,
        };
        Descriptor {
            shard: ShardId(7),
            range: KeyRange { start: Bytes::from_static(b"a"), end: Bytes::from_static(b"mm") },
            epoch: Epoch { range: 3, membership: 9 },
            replicas: [place(1, ReplicaRole::Voter), place(4, ReplicaRole::Learner)].into(),
            next_replica_id: 5,
            feature_level: 2,
        }
    }

    #[test]
    fn descriptor_round_trips() {
        assert_eq!(Descriptor::decode(&sample().encode()), Ok(sample()));
    }

    #[test]
    fn truncated_extended_or_unknown_descriptor_encoding_is_rejected() {
        let bytes = sample().encode();
        for len in 0..bytes.len() {
            assert!(Descriptor::decode(&bytes[..len]).is_err(), "cut at {len}");
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert_eq!(Descriptor::decode(&longer), Err(BadDescriptor::Malformed));
        longer[0] = 2;
        assert_eq!(Descriptor::decode(&longer), Err(BadDescriptor::Version(2)));
    }
}
