//! Encodes the heartbeats between cores and their responses, with which cores promise each other *support* (store
//! liveness; see `shard/src/multi_raft/leadership/support.rs`). Each frame has kind 4 and contains one rkyv archive.
//! The archived layouts are part of the protocol.

use super::{CodecError, FrameKind, OutFrame, decode_archive, encode_archive};
use floe_raft::ReplicaId;
use floe_shard::support::{Boot, Heartbeat, HeartbeatResponse, RELEASES_MAX, Release, SupportMessage};
use floe_shard::{CoreHealth, ShardId};
use rkyv::{Archive, Deserialize, Serialize};

#[derive(Archive, Serialize, Deserialize)]
struct WireSupport {
    boot: Boot,
    heartbeat: Option<WireHeartbeat>,
    answer: Option<HeartbeatResponse>,
}

#[derive(Archive, Serialize, Deserialize)]
struct WireHeartbeat {
    sent_at: u64,
    asks: bool,
    health: u8,
    shares_nothing: bool,
    pause_ns: u32,
    releases: Vec<WireRelease>,
}

const _: () = assert!(
    std::mem::offset_of!(ArchivedWireHeartbeat, pause_ns) == 12,
    "the layout is part of the protocol"
);

#[derive(Archive, Serialize, Deserialize)]
struct WireRelease {
    shard: u64,
    from: u64,
    to: u64,
    term: u64,
}

/// Encodes one frame.
pub fn encode_support(message: &SupportMessage) -> OutFrame {
    let release = |Release { shard, from, to, term }| WireRelease {
        shard: shard.0,
        from: from.get(),
        to: to.get(),
        term,
    };
    let heartbeat = |sent: &Heartbeat| WireHeartbeat {
        sent_at: sent.sent_at,
        asks: sent.asks,
        shares_nothing: sent.shares_nothing,
        health: sent.health as u8,
        pause_ns: sent.pause_ns,
        releases: sent.releases.iter().copied().map(release).collect(),
    };
    let wire = WireSupport {
        boot: message.boot,
        heartbeat: message.heartbeat.as_ref().map(heartbeat),
        answer: message.answer,
    };
    let frame = encode_archive(FrameKind::Support, &wire).expect("a heartbeat's releases fit into a frame");
    OutFrame { parts: vec![frame.into()] }
}

/// Decodes a body whose checksum has been verified.
///
/// # Errors
/// The body is invalid, and its connection should be closed.
pub fn decode_support(body: &[u8]) -> Result<SupportMessage, CodecError> {
    let wire: WireSupport = decode_archive(body)?;
    let replica = |id| ReplicaId::new(id).ok_or(CodecError::Inconsistent("a release names replica 0"));
    let release = |WireRelease { shard, from, to, term }| {
        Ok::<_, CodecError>(Release { shard: ShardId(shard), from: replica(from)?, to: replica(to)?, term })
    };
    let heartbeat = |WireHeartbeat { sent_at, asks, health, shares_nothing, pause_ns, releases }| {
        if releases.len() > RELEASES_MAX {
            return Err(CodecError::Inconsistent("a heartbeat has too many releases"));
        }
        Ok(Heartbeat {
            sent_at,
            asks,
            shares_nothing,
            health: match health {
                0 => CoreHealth::Fit,
                1 => CoreHealth::Congested,
                2 => CoreHealth::DiskShort,
                3 => CoreHealth::DiskFull,
                _ => CoreHealth::Unavailable,
            },
            pause_ns,
            releases: releases.into_iter().map(release).collect::<Result<_, _>>()?,
        })
    };
    Ok(SupportMessage {
        boot: wire.boot,
        heartbeat: wire.heartbeat.map(heartbeat).transpose()?,
        answer: wire.answer,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::codec::HEADER_LEN;
    use rkyv::util::AlignedVec;

    fn body(releases: usize) -> (SupportMessage, AlignedVec) {
        let [from, to] = [1, 2].map(|id| ReplicaId::new(id).unwrap());
        let releases = vec![Release { shard: ShardId(3), from, to, term: 4 }; releases];
        let message = SupportMessage {
            boot: Boot { epoch: 5, nonce: 6 },
            heartbeat: Some(Heartbeat {
                sent_at: 7,
                asks: true,
                health: CoreHealth::DiskShort,
                shares_nothing: false,
                pause_ns: 13,
                releases,
            }),
            answer: Some(HeartbeatResponse {
                to: Boot { epoch: 8, nonce: 9 },
                sent_at: 10,
                epoch: 11,
                promise_ns: 12,
            }),
        };
        let mut body = AlignedVec::new();
        body.extend_from_slice(&encode_support(&message).parts[0][HEADER_LEN..]);
        (message, body)
    }

    #[test]
    fn support_message_round_trips_unless_it_has_too_many_releases() {
        let (message, encoded) = body(RELEASES_MAX);
        assert_eq!(decode_support(&encoded), Ok(message));
        assert!(decode_support(&body(RELEASES_MAX + 1).1).is_err());
    }

    #[test]
    fn corrupted_or_truncated_body_is_rejected_or_decodes_differently() {
        let (message, whole) = body(2);
        assert!((0..whole.len()).all(|len| decode_support(&whole[..len]).is_err()));
        let changed = (0..whole.len()).filter(|&at| {
            let mut body = whole.clone();
            body[at] ^= 1;
            decode_support(&body).as_ref() != Ok(&message)
        });
        assert!(changed.count() > whole.len() * 3 / 4, "only a change to padding may go unnoticed");
    }
}
