//! [`Request`] is the released form of a request to one shard. `compat/request.rs` submits it.

use super::{Answer, Consistency, MemberChange};
use crate::command::CommandHead;
use crate::ids::{NodeId, ShardId};
use crate::query::{Query, ViewId};
use bytes::Bytes;

/// A request to one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Replicates and applies a command.
    Write {
        /// The shard that owns every key of the command.
        shard: ShardId,
        /// The encoded command. See [`crate::command`].
        command: Bytes,
    },
    /// Reads from the state machine.
    Read {
        /// The shard that owns every key of the query.
        shard: ShardId,
        /// The range epoch of the descriptor that the caller used to choose the shard.
        range_epoch: u64,
        /// What to read.
        query: Query,
        /// How fresh the result must be.
        consistency: Consistency,
    },
    /// Transfers the leadership of a shard.
    TransferLeadership {
        /// The shard.
        shard: ShardId,
        /// The node whose replica should become the leader.
        to: NodeId,
    },
    /// Changes the membership of a shard.
    ///
    /// A single change is made directly, and the answer is `Done` once it is committed. Several changes go through
    /// a joint configuration, which the leader leaves automatically. The answer is then `Done` once the joint
    /// configuration is committed.
    ChangeMembers {
        /// The shard.
        shard: ShardId,
        /// From 1 to [`MEMBER_CHANGES_MAX`](crate::MEMBER_CHANGES_MAX) changes, each for a different node.
        changes: Vec<MemberChange>,
        /// Makes the change even if too few of the resulting voters are known to be alive and caught up.
        force: bool,
    },
}

impl Request {
    /// The shard that the request is for.
    pub fn shard(&self) -> ShardId {
        match self {
            Self::Write { shard, .. }
            | Self::Read { shard, .. }
            | Self::TransferLeadership { shard, .. }
            | Self::ChangeMembers { shard, .. } => *shard,
        }
    }

    /// Whether `answer` is a valid response to this request. A faulty peer could send an answer of another kind, or
    /// rows that would make a scan skip keys or never end. Later code relies on this check.
    pub fn accepts(&self, answer: &Answer) -> bool {
        match answer {
            Answer::Refused(_) | Answer::Unknown(_) => true,
            _ if self.is_custom_query() => matches!(answer, Answer::Value(Some(_))),
            Answer::Written { .. } | Answer::ConditionFailed { .. } => matches!(self, Self::Write { .. }),
            Answer::Value(value) => match self {
                Self::Write { command, .. } => {
                    value.is_some() && CommandHead::split(command).is_some_and(|(head, _)| head.wants_reply)
                }
                _ => matches!(self, Self::Read { query: Query::Get { .. }, .. }),
            },
            Answer::Rows { rows, rest } => {
                matches!(self, Self::Read { query, .. } if query.accepts(rows, rest))
            }
            Answer::Done => matches!(self, Self::TransferLeadership { .. } | Self::ChangeMembers { .. }),
        }
    }

    /// The view in which a scan continues. The node that holds the view serves the request, regardless of who
    /// leads.
    pub fn view(&self) -> Option<ViewId> {
        match self {
            Self::Read { query: Query::Scan { view, .. }, .. } if !self.is_custom_query() => *view,
            _ => None,
        }
    }

    fn is_custom_query(&self) -> bool {
        matches!(self, Self::Read { query, .. } if query.as_custom().is_some())
    }

    /// Whether the receiving replica should serve the request itself, regardless of who leads.
    pub fn is_for_local_replica(&self) -> bool {
        matches!(self, Self::Read { consistency: Consistency::LinearizableLocal, .. })
    }

    /// The size of the request, for byte budgets.
    pub fn size(&self) -> usize {
        std::mem::size_of::<Self>()
            + match self {
                Self::Write { command, .. } => command.len(),
                Self::Read { query: Query::Get { key }, .. } => key.len(),
                Self::Read { query: Query::Scan { start, end, .. }, .. } => start.len() + end.len(),
                Self::TransferLeadership { .. } => 0,
                Self::ChangeMembers { changes, .. } => size_of_val(&changes[..]),
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{Refusal, Rest, Row, Versioned};

    fn scan(reverse: bool) -> Request {
        let start = Bytes::from_static(b"b");
        let end = Bytes::from_static(b"f");
        let query = Query::Scan { start, end, limit: 0, bytes_max: 0, reverse, view: None };
        Request::Read { shard: ShardId(1), range_epoch: 1, query, consistency: Consistency::ANY_AGE }
    }

    fn rows(keys: &[&'static str], more: bool) -> Answer {
        let value = || Versioned { version: 1, value: Bytes::new() };
        let row = |key: &&'static str| Row { key: Bytes::from_static(key.as_bytes()), value: value() };
        let rest = if more { Rest::More } else { Rest::Nothing };
        Answer::Rows { rows: keys.iter().map(row).collect(), rest }
    }

    #[test]
    fn scan_accepts_only_ordered_rows_in_range_that_make_progress() {
        let up = scan(false);
        let down = scan(true);
        assert!(up.accepts(&rows(&["b", "c"], true)) && down.accepts(&rows(&["e", "b"], true)));
        assert!(up.accepts(&rows(&[], false)));
        assert!(
            !up.accepts(&rows(&[], true)),
            "an empty page with more rows would repeat the same request forever"
        );
        for keys in [&["c", "b"][..], &["a", "c"], &["c", "f"], &["c", "c"]] {
            assert!(!up.accepts(&rows(keys, false)), "{keys:?}");
        }
        assert!(!down.accepts(&rows(&["b", "c"], false)));
    }

    #[test]
    fn request_accepts_only_its_own_kind_of_answer() {
        let write = Request::Write { shard: ShardId(1), command: Bytes::new() };
        let transfer = Request::TransferLeadership { shard: ShardId(1), to: NodeId(1) };
        let written = Answer::Written { version: 1 };
        assert!(write.accepts(&written) && !scan(false).accepts(&written) && !transfer.accepts(&written));
        assert!(transfer.accepts(&Answer::Done) && !write.accepts(&Answer::Done));
        assert!(!scan(false).accepts(&Answer::Value(None)) && !write.accepts(&Answer::Value(None)));
        assert!(write.accepts(&Answer::Refused(Refusal::Overwritten)), "any request can be rejected");
    }
}
