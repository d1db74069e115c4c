//! [`RangePin`]: an operator's rules for a range of keys.

mod stored;

use bytes::Bytes;
use floe_shard::{KEY_BYTES_MAX, KeyRange};
use std::fmt;

/// Rules for the shards that lie within a range: see `Admin::pin`. Shards with `replication` or
/// `labels` are placed as under [`Balance::Full`](super::Balance), whatever the cluster's balance is.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangePin {
    /// The range's first key.
    pub start: Vec<u8>,
    /// The first key after the range; empty = it has no end.
    pub end: Vec<u8>,
    /// Whether new boundaries may come within the range. Those that it has already stay.
    pub may_split: bool,
    /// Voters of each shard, 1 to 7; `None` = as in the rest of the cluster.
    pub replication: Option<u32>,
    /// Only nodes with all of these labels get replicas.
    pub labels: Vec<String>,
    /// Voters on nodes with this label lead, as long as one of them can. It moves no replica.
    pub leader: Option<String>,
}

impl RangePin {
    /// A pin of the keys from `start`, inclusive, to `end`, exclusive. It has no rules yet.
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
        let (start, end) = (start.as_ref().to_vec(), end.as_ref().to_vec());
        Self { start, end, may_split: true, replication: None, labels: Vec::new(), leader: None }
    }

    /// A pin of all keys that begin with `prefix`. It has no rules yet.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let KeyRange { start, end } = KeyRange::prefix(Bytes::copy_from_slice(prefix.as_ref()));
        Self::range(start, end)
    }

    /// Forbids splits within the range, so that one batch can always write any of its keys.
    #[must_use]
    pub fn no_split(self) -> Self {
        Self { may_split: false, ..self }
    }

    /// Sets the number of voters of each shard in the range.
    #[must_use]
    pub fn replication(self, voters: u32) -> Self {
        Self { replication: Some(voters), ..self }
    }

    /// Keeps the range on nodes with this label, such as `disk=ssd`.
    #[must_use]
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.labels.push(label.into());
        self
    }

    /// Prefers leaders on nodes with this label, such as `region=eu`. It needs cluster version 0.4.
    #[must_use]
    pub fn leader(self, label: impl Into<String>) -> Self {
        Self { leader: Some(label.into()), ..self }
    }

    fn all_labels(&self) -> impl Iterator<Item = &String> {
        self.labels.iter().chain(&self.leader)
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && (self.end.is_empty() || *key < *self.end)
    }

    pub(super) fn covers(&self, range: &KeyRange) -> bool {
        self.contains(&range.start)
            && (self.end == range.end || !range.end.is_empty() && self.contains(&range.end))
    }

    /// Whether the pin says where replicas are to be.
    pub(super) fn places(&self) -> bool {
        self.replication.is_some() || !self.labels.is_empty()
    }

    /// What the pin takes in the registry, roughly.
    pub(super) fn bytes(&self) -> usize {
        64 + self.start.len() + self.end.len() + self.all_labels().map(|label| 8 + label.len()).sum::<usize>()
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        let rules = [
            (self.contains(&self.start), "a pin's end must be above its start"),
            (self.start.len().max(self.end.len()) <= KEY_BYTES_MAX, "a pin's keys may have 16 KiB each"),
            (self.replication.is_none_or(|voters| (1..=7).contains(&voters)), "replication must be 1 to 7"),
            (self.all_labels().all(|label| label.contains('=')), "a label is a pair, such as \"disk=ssd\""),
            (
                !self.all_labels().any(|label| label.contains(',')),
                "a label has no comma: give each by itself",
            ),
        ];
        rules.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(rule.into()))
    }
}

impl fmt::Display for RangePin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rules = (!self.may_split).then(|| "no split".to_owned()).into_iter();
        let rules = rules.chain(self.replication.map(|voters| format!("{voters} voters")));
        let rules = rules.chain(self.leader.iter().map(|label| format!("led from {label}")));
        let rules = Vec::from_iter(rules.chain(self.labels.iter().map(|label| format!("on {label}"))));
        let rules = if rules.is_empty() { "no rules".into() } else { rules.join(", ") };
        write!(f, "\"{}\"..\"{}\" ({rules})", self.start.escape_ascii(), self.end.escape_ascii())
    }
}
