//! The handshake that precedes the first frame of a connection. Between two nodes it runs as follows:
//!
//! ```text
//! dialer                           acceptor
//! hello, offering a postscript ->
//!                               <- response with code 65535: send the postscript
//! postscript ->                    checks the cluster, the target and the dialer's directory
//!                               <- response with the acceptor's hello, or a rejection
//! checks the acceptor
//! final verdict ->
//! ```
//!
//! The messages have fixed sizes. Their layouts never change, so that every release can read why it was rejected:
//!
//! ```text
//! hello, 80 bytes, little-endian        response and final verdict, 256 bytes
//!  0  magic "FLOEHELO"     8             0  magic "FLOEREPL"              8
//!  8  protocol min, max    2 + 2         8  code, 0 = accepted            2
//! 12  core, cores          2 + 2        10  length of the text            2
//! 16  target core          2            12  the sender's hello           80
//! 18  kind                 1            92  text, padded with 0         160
//! 19  for rows, postscript 1                or, if accepted: origin      16
//! 20  start                4                the last recovery             8
//! 24  node                 8                and the known tick        8 + 8
//! 32  cluster             16           252  CRC-32C of 0..252             4
//! 48  directory id        16           postscript, 36 bytes
//! 64  boot epoch           8             0  magic "FLOEPOST"              8
//! 72  known start          4             8  origin                       16
//! 76  CRC-32C of 0..76     4            24  target node                   8
//!                                       32  CRC-32C of 0..32              4
//! ```
//!
//! # Clients
//!
//! A *client* (kind 1) may connect to any node, and its connection stays with that node's gateway. Its node id,
//! directory id and boot epoch are all 0. It may also send 0 as the cluster, and learn the cluster from the response.
//! `for rows` is 1 if the client connects in order to read and write rows. It is 0 for administrative commands.
//!
//! A node *calls* an absent member as a client, with the cluster's origin in place of the directory id and the member's
//! node id in place of the boot epoch. That keeps a founder that has lost its directory from starting a second cluster.
//!
//! # The postscript
//!
//! An address does not prove who is listening there. So the dialer names the node that it wants
//! to reach, and both ends state their *origin*, the random identity of their cluster ([`ClusterState::origin`]).
//! The hello has no room left, so these fields are in a separate *postscript*, which a core offers by
//! setting byte 19. The acceptor requests it with a response of code 65535, and checks it before anything else. A
//! client finds the origin in the response.
//!
//! [`ClusterState::origin`]: crate::placement::ClusterState::origin
//!
//! # Detecting a lost or outdated directory
//!
//! A node must never change its data directory, or go back to an older copy of it. To detect that, each end sends a
//! random number that identifies its own latest start, and the number of the other end's latest start that it
//! knows. Both compare what they receive with what they have recorded (`incarnations.rs`). The response and the final
//! verdict also have the latest tick that was heard from the other end (`progress.rs`).
//!
//! If both nodes send a start number, the dialer gives a *final verdict*: a response in the
//! same format as the acceptor's. A connection therefore counts only once both ends have agreed, and the reason for
//! a rejection appears in the logs of both, whichever end refused.

use crate::placement::ClusterVersion;
use crate::progress::Tick;
use crate::protocol::codec::{PROTOCOL_VERSION, PROTOCOL_VERSION_MIN, checksum, is_sealed};
use crate::protocol::incarnations::HelloRejection;
use floe_shard::NodeId;

/// The size of a hello.
pub const HELLO_LEN: usize = 80;
/// The size of a response to a hello.
pub const RESPONSE_LEN: usize = 256;
/// A hello that claims more cores than this is rejected, because other nodes would connect to each of them.
const CORES_MAX: u16 = 1024;
const HELLO_MAGIC: [u8; 8] = *b"FLOEHELO";
const RESPONSE_MAGIC: [u8; 8] = *b"FLOEREPL";
const POSTSCRIPT_MAGIC: [u8; 8] = *b"FLOEPOST";
const POSTSCRIPT_LEN: usize = 36;
const CODE_SEND_POSTSCRIPT: u16 = u16::MAX;
const RESPONSE_HELLO_AT: usize = 12;
const TEXT_AT: usize = RESPONSE_HELLO_AT + HELLO_LEN;
const TEXT_LEN: usize = 160;

const _: () = assert!(TEXT_AT + TEXT_LEN + 4 == RESPONSE_LEN, "the reply must match the diagram above");

/// Whether a core or a client sends a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum HelloKind {
    /// A core of a node.
    Core = 0,
    /// A client.
    Client = 1,
}

/// The information that each end of a new connection sends about itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Oldest protocol version the sender speaks.
    pub protocol_min: u16,
    /// Newest protocol version the sender speaks.
    pub protocol_max: u16,
    /// Core or client.
    pub kind: HelloKind,
    /// The cluster.
    pub cluster: u128,
    /// The sender's node.
    pub node: NodeId,
    /// The sender's directory id.
    pub store_uuid: u128,
    /// The sender's core.
    pub core: u16,
    /// How many cores the sender's node has.
    pub cores: u16,
    /// The receiver's core.
    pub target_core: u16,
    /// Boot epoch of the sender's node.
    pub boot_epoch: u64,
    /// A random number that identifies the current start of the sender's node, or 0 if it sends none.
    pub start: u32,
    /// The number of the receiver's latest start that the sender has recorded, or 0 if it has none.
    pub known: u32,
    /// Whether the sender is a client that is known to read and write rows.
    pub for_rows: bool,
    /// Whether the sender is a core that will send a postscript on request.
    pub has_postscript: bool,
    /// The identity of the sender's cluster, or 0 if it sends none. It is carried in the postscript or in the
    /// response.
    pub origin: u128,
    /// The node that the sender wants to reach, or 0 if it names none. It is carried in the postscript.
    pub target: NodeId,
    /// When the last recovery known to the sender began, or 0 if it names none. It is carried in the response.
    pub recovered_at: u64,
    /// The receiver's latest tick that the sender has heard. It is carried in the response and in the final verdict.
    pub known_tick: Tick,
}

/// Why a hello was rejected. The numbers are part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum RejectionCode {
    /// The nodes belong to different clusters.
    WrongCluster = 1,
    /// No protocol version in common.
    Version = 2,
    /// The acceptor does not know the sender's node id, or that node has been drained or declared lost.
    UnknownNode = 3,
    /// The sender claims the acceptor's own node id.
    OwnNode = 4,
    /// The acceptor has no such core.
    NoSuchCore = 5,
    /// The sender's directory id belongs to another node or to the acceptor, so a data directory has been copied.
    DuplicateStore = 6,
    /// The sender has the higher node id, so it should accept the connection instead of dialing.
    WrongDirection = 7,
    /// The acceptor is shutting down, has been declared lost, or cannot record the sender's directory id.
    NotReady = 8,
    /// The acceptor has reached its limit on clients.
    ManyClients = 9,
    /// The sender's node used to have a different directory id: it has lost its disk, or was started on the wrong
    /// directory.
    OtherStore = 10,
    /// The sender's node runs on an older copy of its directory.
    OlderCopy = 11,
    /// The node that sends the rejection runs on an older copy of its own directory.
    OwnOlderCopy = 12,
    /// Another node or core was expected at the other end.
    WrongTarget = 13,
    /// The sender connected without TLS, or its certificate does not match the identity that it claims.
    Tls = 14,
}

impl RejectionCode {
    fn from_u16(code: u16) -> Option<Self> {
        Some(match code {
            1 => Self::WrongCluster,
            2 => Self::Version,
            3 => Self::UnknownNode,
            4 => Self::OwnNode,
            5 => Self::NoSuchCore,
            6 => Self::DuplicateStore,
            7 => Self::WrongDirection,
            8 => Self::NotReady,
            9 => Self::ManyClients,
            10 => Self::OtherStore,
            11 => Self::OlderCopy,
            12 => Self::OwnOlderCopy,
            13 => Self::WrongTarget,
            14 => Self::Tls,
            _ => return None,
        })
    }
}

/// The response to a hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HelloResponse {
    /// The connection is accepted, and frames may follow. The hello is that of the replying node.
    Accepted(Hello),
    /// Requests the postscript that the hello has offered. Another response follows after that.
    SendPostscript,
    /// The connection is rejected, and will be closed.
    Refused {
        /// The reason.
        code: RejectionCode,
        /// A description of the reason. At most 160 bytes of it are sent.
        text: String,
    },
}

/// Why received bytes are not a valid hello or response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// The bytes belong to another protocol.
    #[error("not a floe hello")]
    Magic,
    /// The bytes are corrupt.
    #[error("a hello with a wrong checksum")]
    Checksum,
    /// A field has an invalid value.
    #[error("a hello with an invalid {0}")]
    Field(&'static str),
}

/// This node's identity, as stated in its hellos. It is complete once the boot record is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HelloIdentity {
    /// The cluster.
    pub cluster: u128,
    /// This node.
    pub node: NodeId,
    /// Its directory id.
    pub store_uuid: u128,
    /// Increases with every start.
    pub boot_epoch: u64,
    /// The number of its cores.
    pub cores: u16,
}

impl HelloIdentity {
    /// The hello of one of its cores to a core of another node.
    pub fn hello(&self, core: u16, target_core: u16) -> Hello {
        let Self { cluster, node, store_uuid, boot_epoch, cores } = *self;
        let kind = HelloKind::Core;
        Hello { kind, node, store_uuid, core, cores, target_core, boot_epoch, ..Hello::of_client(cluster) }
    }
}

impl Hello {
    /// The sender's release.
    pub fn release(&self) -> ClusterVersion {
        ClusterVersion::of_protocol(self.protocol_max)
    }

    /// The hello of a client. A `cluster` of 0 accepts any cluster.
    pub fn of_client(cluster: u128) -> Self {
        Self {
            protocol_min: PROTOCOL_VERSION_MIN,
            protocol_max: PROTOCOL_VERSION,
            kind: HelloKind::Client,
            cluster,
            node: NodeId(0),
            store_uuid: 0,
            core: 0,
            cores: 1,
            target_core: 0,
            boot_epoch: 0,
            start: 0,
            known: 0,
            for_rows: false,
            has_postscript: false,
            origin: 0,
            target: NodeId(0),
            recovered_at: 0,
            known_tick: Tick::default(),
        }
    }

    /// The hello with which a node calls an absent member of the cluster `origin`.
    pub fn calling(origin: u128, member: NodeId) -> Self {
        Self { store_uuid: origin, boot_epoch: member.0, ..Self::of_client(0) }
    }

    /// Returns the origin of the sender's cluster if this hello is a [call](Self::calling) for `node`.
    pub fn calls(&self, node: NodeId) -> Option<u128> {
        (self.kind == HelloKind::Client && self.boot_epoch == node.0).then_some(self.store_uuid)
    }

    /// Checks that the sender of this hello belongs to the same cluster as `own` and wants to reach that node, as
    /// far as both have stated this. Nothing else in the hello may be trusted or acted on before this check.
    ///
    /// # Errors
    /// The sender has reached the wrong cluster or the wrong node.
    pub fn check_target(&self, own: &Self) -> Result<(), HelloRejection> {
        let are_origins_known = self.origin != 0 && own.origin != 0;
        let is_other_cluster = are_origins_known && self.origin != own.origin;
        if is_other_cluster {
            let text = format!(
                "{} of cluster {:032x} reached {} of another cluster, {:032x}: check the address",
                self.node, self.origin, own.node, own.origin
            );
            return Err((RejectionCode::WrongCluster, text));
        }
        let names_target = self.target != NodeId(0);
        if names_target && self.target != own.node {
            let text = format!("{} responds at this address instead of {}", own.node, self.target);
            return Err((RejectionCode::WrongTarget, text));
        }
        Ok(())
    }

    pub fn postscript(&self) -> [u8; POSTSCRIPT_LEN] {
        let mut out = [0; POSTSCRIPT_LEN];
        out[8..24].copy_from_slice(&self.origin.to_le_bytes());
        out[24..32].copy_from_slice(&self.target.0.to_le_bytes());
        seal(POSTSCRIPT_MAGIC, out)
    }

    pub fn with_postscript(self, bytes: &[u8; POSTSCRIPT_LEN]) -> Result<Self, HelloError> {
        check_seal(POSTSCRIPT_MAGIC, bytes)?;
        let origin = u128::from_le_bytes(field(bytes, 8));
        let target = u64::from_le_bytes(field(bytes, 24));
        Ok(Self { origin, target: NodeId(target), ..self })
    }

    /// Whether the dialer ends the handshake with a response of its own.
    pub fn sends_final_verdict(&self, other: &Self) -> bool {
        self.start != 0 && other.start != 0
    }

    /// The newest protocol version that both sides speak.
    pub fn common_version(&self, other: &Self) -> Option<u16> {
        let newest = self.protocol_max.min(other.protocol_max);
        (newest >= self.protocol_min.max(other.protocol_min)).then_some(newest)
    }

    /// Says which of two ends without a [common version](Self::common_version) must be upgraded. This one is a node.
    pub fn explain_mismatch(&self, other: &Self) -> String {
        let Self { node, protocol_min, .. } = *self;
        let own = self.release();
        let oldest = ClusterVersion::of_protocol(protocol_min);
        match other.kind {
            _ if other.protocol_max > protocol_min => {
                format!("{node} runs release {own}, which is too old: upgrade it")
            }
            HelloKind::Client => {
                format!(
                    "{node} runs release {own}, which serves clients from release {oldest} on: upgrade the client"
                )
            }
            HelloKind::Core => format!(
                "{node} runs release {own}, which can't run beside releases before {oldest}: stop all nodes, then start \
                 them with release {own}"
            ),
        }
    }

    /// Encodes the hello, without its postscript.
    pub fn encode(&self) -> [u8; HELLO_LEN] {
        let mut out = [0; HELLO_LEN];
        out[8..10].copy_from_slice(&self.protocol_min.to_le_bytes());
        out[10..12].copy_from_slice(&self.protocol_max.to_le_bytes());
        out[12..14].copy_from_slice(&self.core.to_le_bytes());
        out[14..16].copy_from_slice(&self.cores.to_le_bytes());
        out[16..18].copy_from_slice(&self.target_core.to_le_bytes());
        out[18] = self.kind as u8;
        out[19] = u8::from(self.for_rows || self.has_postscript);
        out[20..24].copy_from_slice(&self.start.to_le_bytes());
        out[24..32].copy_from_slice(&self.node.0.to_le_bytes());
        out[32..48].copy_from_slice(&self.cluster.to_le_bytes());
        out[48..64].copy_from_slice(&self.store_uuid.to_le_bytes());
        out[64..72].copy_from_slice(&self.boot_epoch.to_le_bytes());
        out[72..76].copy_from_slice(&self.known.to_le_bytes());
        seal(HELLO_MAGIC, out)
    }

    /// Parses a hello.
    ///
    /// # Errors
    /// The bytes are not a valid hello.
    pub fn parse(bytes: &[u8; HELLO_LEN]) -> Result<Self, HelloError> {
        check_seal(HELLO_MAGIC, bytes)?;
        let hello = Self {
            protocol_min: u16::from_le_bytes(field(bytes, 8)),
            protocol_max: u16::from_le_bytes(field(bytes, 10)),
            core: u16::from_le_bytes(field(bytes, 12)),
            cores: u16::from_le_bytes(field(bytes, 14)),
            target_core: u16::from_le_bytes(field(bytes, 16)),
            kind: match bytes[18] {
                0 => HelloKind::Core,
                1 => HelloKind::Client,
                _ => return Err(HelloError::Field("kind")),
            },
            node: NodeId(u64::from_le_bytes(field(bytes, 24))),
            cluster: u128::from_le_bytes(field(bytes, 32)),
            store_uuid: u128::from_le_bytes(field(bytes, 48)),
            boot_epoch: u64::from_le_bytes(field(bytes, 64)),
            start: u32::from_le_bytes(field(bytes, 20)),
            known: u32::from_le_bytes(field(bytes, 72)),
            for_rows: bytes[19] != 0 && bytes[18] == HelloKind::Client as u8,
            has_postscript: bytes[19] != 0 && bytes[18] == HelloKind::Core as u8,
            origin: 0,
            target: NodeId(0),
            recovered_at: 0,
            known_tick: Tick::default(),
        };
        if hello.protocol_min > hello.protocol_max {
            return Err(HelloError::Field("protocol version range"));
        }
        if hello.core >= hello.cores || hello.cores > CORES_MAX {
            return Err(HelloError::Field("core"));
        }
        if (hello.node.0 == 0) != (hello.kind == HelloKind::Client) {
            return Err(HelloError::Field("node id"));
        }
        Ok(hello)
    }
}

/// Writes the magic at the start and the checksum at the end.
fn seal<const N: usize>(magic: [u8; 8], mut out: [u8; N]) -> [u8; N] {
    out[..8].copy_from_slice(&magic);
    let crc = checksum(&out[..N - 4]);
    out[N - 4..].copy_from_slice(&crc.to_le_bytes());
    out
}

fn check_seal(magic: [u8; 8], bytes: &[u8]) -> Result<(), HelloError> {
    let fault = if bytes.starts_with(&magic) { HelloError::Checksum } else { HelloError::Magic };
    if is_sealed(&magic, bytes) { Ok(()) } else { Err(fault) }
}

/// Copies the `N` bytes at offset `at`. Both are constants of the layout.
fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    let mut out = [0; N];
    out.copy_from_slice(&bytes[at..at + N]);
    out
}

impl HelloResponse {
    /// Encodes the response. A text that is too long is truncated.
    pub fn encode(&self) -> [u8; RESPONSE_LEN] {
        let mut out = [0; RESPONSE_LEN];
        match self {
            Self::Accepted(hello) => {
                out[RESPONSE_HELLO_AT..TEXT_AT].copy_from_slice(&hello.encode());
                out[TEXT_AT..TEXT_AT + 16].copy_from_slice(&hello.origin.to_le_bytes());
                let numbers = [hello.recovered_at, hello.known_tick.boot_epoch, hello.known_tick.count];
                out[TEXT_AT + 16..TEXT_AT + 40].copy_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
            }
            Self::SendPostscript => out[8..10].copy_from_slice(&CODE_SEND_POSTSCRIPT.to_le_bytes()),
            Self::Refused { code, text } => {
                let text = &text.as_bytes()[..text.floor_char_boundary(TEXT_LEN)];
                out[8..10].copy_from_slice(&(*code as u16).to_le_bytes());
                out[10..12].copy_from_slice(&(text.len() as u16).to_le_bytes());
                out[TEXT_AT..TEXT_AT + text.len()].copy_from_slice(text);
            }
        }
        seal(RESPONSE_MAGIC, out)
    }

    /// Parses a response.
    ///
    /// # Errors
    /// The bytes are not a valid response.
    pub fn parse(bytes: &[u8; RESPONSE_LEN]) -> Result<Self, HelloError> {
        check_seal(RESPONSE_MAGIC, bytes)?;
        let code = u16::from_le_bytes(field(bytes, 8));
        if code == 0 {
            let origin = u128::from_le_bytes(field(bytes, TEXT_AT));
            let [recovered_at, boot_epoch, count] =
                [16, 24, 32].map(|at| u64::from_le_bytes(field(bytes, TEXT_AT + at)));
            let known_tick = Tick { boot_epoch, count };
            let hello = Hello::parse(&field(bytes, RESPONSE_HELLO_AT))?;
            return Ok(Self::Accepted(Hello { origin, recovered_at, known_tick, ..hello }));
        }
        if code == CODE_SEND_POSTSCRIPT {
            return Ok(Self::SendPostscript);
        }
        let code = RejectionCode::from_u16(code).ok_or(HelloError::Field("refusal code"))?;
        let len = usize::from(u16::from_le_bytes(field(bytes, 10)));
        let text = bytes[TEXT_AT..TEXT_AT + TEXT_LEN].get(..len);
        let text = text.ok_or(HelloError::Field("text length"))?;
        Ok(Self::Refused { code, text: String::from_utf8_lossy(text).into_owned() })
    }
}
