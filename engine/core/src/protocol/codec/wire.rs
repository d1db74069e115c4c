//! The archived metadata of a batch frame: one fixed-size row per message, and columns that all rows share.
//!
//! Variable-length data goes into the columns, and a row only says how many items it takes from each. For example,
//! an append of three entries takes three items each from `entry_kinds`, `entry_versions` and `lens`. Columns are
//! consumed from the front in the order of the messages, and must be used up exactly.
//!
//! Small enums are encoded as `u8`. The decoder rejects a replica id of 0.

use rkyv::{Archive, Serialize};

/// The root of the archive.
#[derive(Archive, Serialize, Default)]
pub(super) struct WireBatch {
    pub(super) beat: Option<WireBeat>,
    pub(super) beat_response: Option<WireBeatResponse>,
    pub(super) messages: Vec<WireMessage>,
    /// The lengths of all payloads, in order.
    pub(super) lens: Vec<u32>,
    /// The terms of entries, run-length encoded together with `run_counts`.
    pub(super) run_terms: Vec<u64>,
    pub(super) run_counts: Vec<u32>,
    /// The kinds of all entries; parallel to `entry_versions`.
    pub(super) entry_kinds: Vec<u8>,
    pub(super) entry_versions: Vec<u8>,
    /// The versions of the rows in scan responses.
    pub(super) row_versions: Vec<u64>,
    /// The replicas of descriptors: three parallel columns.
    pub(super) place_replicas: Vec<u64>,
    pub(super) place_nodes: Vec<u64>,
    pub(super) place_roles: Vec<u8>,
    /// The replica ids in memberships, and the contents of membership changes.
    pub(super) members: Vec<u64>,
}

impl WireBatch {
    /// Empties the batch. The columns that appends and requests use keep their allocations.
    pub(super) fn clear(&mut self) {
        fn emptied<T>(column: &mut Vec<T>) -> Vec<T> {
            column.clear();
            std::mem::take(column)
        }
        *self = Self {
            messages: emptied(&mut self.messages),
            lens: emptied(&mut self.lens),
            run_terms: emptied(&mut self.run_terms),
            run_counts: emptied(&mut self.run_counts),
            entry_kinds: emptied(&mut self.entry_kinds),
            entry_versions: emptied(&mut self.entry_versions),
            ..Self::default()
        };
    }
}

/// The Raft heartbeats of many groups, with one column per field.
#[derive(Archive, Serialize, Default)]
pub(super) struct WireBeat {
    pub(super) boot_epoch: u64,
    pub(super) shards: Vec<u64>,
    pub(super) from: Vec<u64>,
    pub(super) to: Vec<u64>,
    pub(super) terms: Vec<u64>,
    pub(super) commits: Vec<u64>,
    pub(super) read_rounds: Vec<u64>,
    pub(super) sent_at_ns: Vec<u64>,
    pub(super) echoes: Vec<u64>,
    pub(super) retired: WireRetired,
}

/// Six columns that every supported release leaves empty. They keep the size of [`WireBeat`].
pub(super) type WireRetired = [Vec<u64>; 6];

/// The responses to Raft heartbeats, with one column per field.
#[derive(Archive, Serialize, Default)]
pub(super) struct WireBeatResponse {
    pub(super) boot_epoch: u64,
    pub(super) shards: Vec<u64>,
    pub(super) from: Vec<u64>,
    pub(super) to: Vec<u64>,
    pub(super) terms: Vec<u64>,
    pub(super) read_rounds: Vec<u64>,
    pub(super) echo_ns: Vec<u64>,
    pub(super) promise_ns: Vec<u64>,
    pub(super) stamps: Vec<u64>,
}

#[derive(Archive, Serialize, Clone, Copy)]
pub(super) struct WireMark {
    pub(super) term: u64,
    pub(super) index: u64,
}

#[derive(Archive, Serialize, Clone, Copy)]
pub(super) struct WireLeaderStamp {
    pub(super) sent_at_ns: u64,
    pub(super) echo: u64,
}

#[derive(Archive, Serialize, Clone, Copy)]
pub(super) struct WireFollowerStamp {
    pub(super) echo_ns: u64,
    pub(super) promise_ns: u64,
    pub(super) stamp: u64,
}

/// Sender, receiver and group of a message.
#[derive(Archive, Serialize, Clone, Copy)]
pub(super) struct WireRoute {
    pub(super) shard: u64,
    pub(super) from: u64,
    pub(super) to: u64,
}

#[derive(Archive, Serialize)]
pub(super) enum WireMessage {
    Raft { route: WireRoute, epoch_range: u64, epoch_membership: u64, term: u64, body: WireBody },
    SnapshotOffer { route: WireRoute, term: u64, generation: u64, mark: WireMark, len: u64 },
    SnapshotPull { route: WireRoute, generation: u64, offset: u64, len: u32 },
    SnapshotChunk { route: WireRoute, generation: u64, offset: u64 },
    // `unused` is 0, and receivers ignore it.
    Request { id: u64, unused: u64, remaining_ns: u64, request: WireRequest },
    Response { id: u64, answer: WireResponse },
    Placement { route: WireRoute, descriptor: WireDescriptor },
    ShortRows(Vec<ShortRow>),
    ShortRequests(Vec<ShortRequest>),
    ShortResponses(Vec<ShortResponse>),
}

/// A compact row for a client's get or write. A full-size row is about as long as a typical put.
#[derive(Archive, Serialize)]
pub(super) struct ShortRequest {
    pub(super) id: u64,
    pub(super) shard: u32,
    /// It is 0 for a write, whose command contains the epoch.
    pub(super) range_epoch: u32,
    /// The timeout, rounded down to microseconds.
    pub(super) remaining_us: u32,
    /// The length of the key or command. Short rows take their payloads without using the column `lens`.
    pub(super) len: u16,
    pub(super) kind: ShortRequestKind,
}

#[derive(Archive, Serialize)]
pub(super) enum ShortRequestKind {
    Write,
    LinearizableGet,
    LinearizableLocalGet,
    AnyAgeGet,
    /// A transaction's get. The 16 bytes of its reader's id precede the key.
    UnlockedGet {
        accepts_decided: bool,
    },
}

/// A compact row for the response to a successful get or write.
#[derive(Archive, Serialize)]
pub(super) struct ShortResponse {
    pub(super) id: u64,
    /// It is 0 if there is no value.
    pub(super) version: u64,
    pub(super) kind: ShortResponseKind,
}

#[derive(Archive, Serialize)]
pub(super) enum ShortResponseKind {
    Written,
    NoValue,
    Value {
        len: u16,
    },
    /// This and the next variant answer an `UnlockedGet`. The age is rounded down to microseconds.
    UnlockedNoValue {
        age_us: u32,
    },
    UnlockedValue {
        len: u16,
        age_us: u32,
    },
}

/// A compact row for an append or an acknowledgement whose numbers are small. With thousands of
/// groups, puts are rarely batched and each needs four such messages, so full-size rows would make up most of the
/// traffic.
#[derive(Archive, Serialize)]
pub(super) struct ShortRow {
    /// An append's `prev.index`, or an acknowledgement's `matched`.
    pub(super) index: u64,
    /// A timestamp from the leader's clock: `sent_at_ns` or `echo_ns`.
    pub(super) leader_ns: u64,
    /// The follower's stamp, or its echo.
    pub(super) stamp: u64,
    pub(super) shard: u32,
    pub(super) epoch_range: u32,
    pub(super) epoch_membership: u32,
    pub(super) term: u32,
    pub(super) from: u16,
    pub(super) to: u16,
    pub(super) body: ShortBody,
}

#[derive(Archive, Serialize)]
pub(super) enum ShortBody {
    /// `prev` and all entries have the row's term. `commit` and `held_by_all` are relative to the row's index.
    Append {
        entries: u16,
        commit: i32,
        held_by_all: i32,
    },
    Accepted {
        promise_ns: u32,
    },
}

impl ShortRow {
    /// Converts a row to the short form, if its values fit.
    #[inline(always)]
    pub(super) fn of(row: &WireMessage) -> Option<Self> {
        let WireMessage::Raft { route, epoch_range, epoch_membership, term, ref body } = *row else {
            return None;
        };
        let (index, leader_ns, stamp, body) = match *body {
            WireBody::Append { prev, commit, held_by_all, entries, runs: 0 | 1, stamp }
                if prev.term == term =>
            {
                let offset = |index: u64| i32::try_from(index.wrapping_sub(prev.index).cast_signed()).ok();
                let entries = entries.try_into().ok()?;
                let commit = offset(commit)?;
                let held_by_all = offset(held_by_all)?;
                (prev.index, stamp.sent_at_ns, stamp.echo, ShortBody::Append { entries, commit, held_by_all })
            }
            WireBody::AppendAccepted { matched, stamp } => {
                let promise_ns = stamp.promise_ns.try_into().ok()?;
                (matched, stamp.echo_ns, stamp.stamp, ShortBody::Accepted { promise_ns })
            }
            _ => return None,
        };
        Some(Self {
            index,
            leader_ns,
            stamp,
            shard: route.shard.try_into().ok()?,
            epoch_range: epoch_range.try_into().ok()?,
            epoch_membership: epoch_membership.try_into().ok()?,
            term: term.try_into().ok()?,
            from: route.from.try_into().ok()?,
            to: route.to.try_into().ok()?,
            body,
        })
    }
}

#[derive(Archive, Serialize)]
#[expect(dead_code, reason = "`Retired` is a placeholder")]
pub(super) enum WireBody {
    PreVote {
        last: WireMark,
    },
    PreVoteReply {
        granted: bool,
    },
    Vote {
        last: WireMark,
        transfer: bool,
    },
    VoteReply {
        granted: bool,
    },
    /// Takes `entries` entries (kinds, versions, lengths) and `runs` term runs.
    Append {
        prev: WireMark,
        commit: u64,
        held_by_all: u64,
        entries: u32,
        runs: u32,
        stamp: WireLeaderStamp,
    },
    AppendAccepted {
        matched: u64,
        stamp: WireFollowerStamp,
    },
    AppendRejected {
        prev: WireMark,
        hint: WireMark,
        stamp: WireFollowerStamp,
    },
    Heartbeat {
        commit: u64,
        read_round: u64,
        stamp: WireLeaderStamp,
    },
    HeartbeatReply {
        read_round: u64,
        stamp: WireFollowerStamp,
    },
    TimeoutNow,
    ReadIndex {
        context: u64,
    },
    ReadIndexReply {
        context: u64,
        index: u64,
    },
    /// Takes the four lists of a membership from `members`.
    InstallSnapshot {
        mark: WireMark,
        lists: [u32; 4],
        auto_leave: bool,
        stamp: WireLeaderStamp,
    },
    ReadIndexRejected {
        context: u64,
    },
    /// No supported release sends this. It keeps the number of the next variant.
    Retired,
    AppendFull {
        matched: u64,
        stamp: WireFollowerStamp,
    },
}

#[derive(Archive, Serialize)]
pub(super) enum WireConsistency {
    Linearizable,
    LinearizableLocal,
    /// `u64::MAX` allows any staleness.
    Stale {
        max_ns: u64,
    },
}

/// A view that a node holds. All zeros mean no view.
#[derive(Archive, Serialize)]
pub(super) struct WireView {
    pub(super) node: u64,
    pub(super) number: u64,
}

#[derive(Archive, Serialize)]
pub(super) enum WireRequest {
    Write {
        shard: u64,
    },
    Get {
        shard: u64,
        range_epoch: u64,
        consistency: WireConsistency,
    },
    Scan {
        shard: u64,
        range_epoch: u64,
        consistency: WireConsistency,
        limit: u32,
        bytes_max: u32,
        reverse: bool,
        view: WireView,
    },
    TransferLeadership {
        shard: u64,
        to: u64,
    },
    /// Takes two numbers per change from `members`: the node and its new role.
    ChangeMembers {
        shard: u64,
        changes: u32,
        force: bool,
    },
    /// A query of a custom state machine. Takes two payloads: the key and the query.
    Query {
        shard: u64,
        range_epoch: u64,
        consistency: WireConsistency,
    },
}

#[derive(Archive, Serialize)]
pub(super) enum WireResponse {
    Written {
        version: u64,
    },
    ConditionFailed {
        condition: u32,
    },
    NoValue,
    Value {
        version: u64,
    },
    /// Takes `rows` versions and twice as many payloads.
    Rows {
        rows: u32,
        more: bool,
        view: WireView,
    },
    Done,
    Busy {
        reason: u8,
    },
    NotLeader {
        leader: Option<u64>,
    },
    WrongEpoch {
        descriptor: WireDescriptor,
    },
    OutOfRange {
        descriptor: WireDescriptor,
    },
    NoSuchShard {
        shard: u64,
    },
    BadCommand,
    Overwritten,
    DeadlinePassed,
    Unavailable,
    NotAMember {
        node: u64,
    },
    Unknown {
        reason: u8,
    },
    BadChange,
    /// `u64::MAX` means that the staleness is unknown.
    TooStale {
        age_ns: u64,
    },
    ViewGone,
    /// Only sent in response to a command of version 2.
    Forgotten {
        horizon: u64,
    },
    /// Only sent over TLS.
    Denied,
    /// This and the next variant are only sent between nodes.
    Locked {
        leader: Option<u64>,
    },
    Aborted,
}

/// Takes two payloads (start and end of the range) and `places` replicas.
#[derive(Archive, Serialize)]
pub(super) struct WireDescriptor {
    pub(super) shard: u64,
    pub(super) epoch_range: u64,
    pub(super) epoch_membership: u64,
    pub(super) next_replica_id: u64,
    pub(super) feature_level: u32,
    pub(super) places: u32,
}

pin! {
    ArchivedWireBatch = 296, 8;
    ArchivedWireBeat = 120, 8;
    ArchivedWireBeatResponse = 72, 8;
    ArchivedWireMark = 16, 8;
    ArchivedWireLeaderStamp = 16, 8;
    ArchivedWireFollowerStamp = 24, 8;
    ArchivedWireRoute = 24, 8;
    ArchivedWireMessage = 120, 8;
    ArchivedWireBody = 64, 8;
    ArchivedShortRow = 56, 8;
    ArchivedShortRequest = 24, 8;
    ArchivedShortResponse = 24, 8;
    ArchivedWireConsistency = 16, 8;
    ArchivedWireRequest = 72, 8;
    ArchivedWireView = 16, 8;
    ArchivedWireResponse = 48, 8;
    ArchivedWireDescriptor = 40, 8;
}

/// The size of a row of any kind. The sender uses it to estimate a frame's size.
pub(super) const ROW_BYTES: usize = size_of::<ArchivedWireMessage>();
/// The size of the archive's root, for the same estimate.
pub(super) const ROOT_BYTES: usize = size_of::<ArchivedWireBatch>();
