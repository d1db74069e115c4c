//! [`RangePin`] holds an operator's placement rules for a key range. The registry stores the pins, and the planner,
//! the leader balancer and the planning of splits and merges obey them.

mod stored;

use crate::key_text::escape;
use bytes::Bytes;
use floe_shard::{KEY_BYTES_MAX, KeyRange};
use std::fmt;

/// Placement rules for the shards within a key range: whether they may split, how many voters they have, and which
/// nodes hold and lead them. Create a pin with `range` or `prefix`, add rules to it, and pass it to `Admin::pin`,
/// which also creates shard boundaries at both ends of the range.
///
/// Pins must not overlap, and all pins together may take about 64 KiB. If a pin sets `replication` or `labels`, its
/// shards are placed as under [`Balance::Full`](super::Balance), whatever the cluster's balancing mode is.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RangePin {
    /// The start of the range, inclusive.
    pub start: Vec<u8>,
    /// The end of the range, exclusive. If it is empty, the range has no upper bound.
    pub end: Vec<u8>,
    /// Whether shards within the range may split. Existing boundaries are not affected.
    pub may_split: bool,
    /// The number of voters of each shard, from 1 to 7. With `None`, the cluster's setting applies.
    pub replication: Option<u32>,
    /// Replicas are placed only on nodes that have all of these labels.
    pub labels: Vec<String>,
    /// Leaders are placed on nodes with this label, as long as a voter on such a node is able to lead. This does
    /// not move any replica.
    pub leader: Option<String>,
}

impl RangePin {
    /// Creates a pin without any rules for the keys from `start`, inclusive, to `end`, exclusive.
    pub fn range(start: impl AsRef<[u8]>, end: impl AsRef<[u8]>) -> Self {
        let start = start.as_ref().to_vec();
        let end = end.as_ref().to_vec();
        Self { start, end, may_split: true, replication: None, labels: Vec::new(), leader: None }
    }

    /// Creates a pin without any rules for all keys that begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        let KeyRange { start, end } = KeyRange::prefix(Bytes::copy_from_slice(prefix.as_ref()));
        Self::range(start, end)
    }

    /// Forbids new splits within the range. If the range is a single shard, one batch can then always write any of
    /// its keys.
    #[must_use]
    pub fn no_split(self) -> Self {
        Self { may_split: false, ..self }
    }

    /// Sets the number of voters of each shard in the range, from 1 to 7.
    #[must_use]
    pub fn replication(self, voters: u32) -> Self {
        Self { replication: Some(voters), ..self }
    }

    /// Keeps the range on nodes that have this label, such as `disk=ssd`. With several labels, a node must have all
    /// of them.
    #[must_use]
    pub fn label(mut self, label: impl Into<String>) -> Self {
        self.labels.push(label.into());
        self
    }

    /// Prefers leaders on nodes that have this label, such as `region=eu`.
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

    /// Whether the pin constrains the number or the location of replicas.
    pub(super) fn constrains_replicas(&self) -> bool {
        self.replication.is_some() || !self.labels.is_empty()
    }

    /// The approximate size of the pin in the registry.
    pub(super) fn bytes(&self) -> usize {
        64 + self.start.len() + self.end.len() + self.all_labels().map(|label| 8 + label.len()).sum::<usize>()
    }

    pub(super) fn validate(&self) -> Result<(), PinError> {
        let rules = [
            (self.contains(&self.start), "a pin's end must be greater than its start"),
            (
                self.start.len().max(self.end.len()) <= KEY_BYTES_MAX,
                "a pin's keys must be at most 16 KiB each",
            ),
            (self.replication.is_none_or(|voters| (1..=7).contains(&voters)), "replication must be 1 to 7"),
            (
                self.all_labels().all(|label| label.contains('=')),
                "a label must be a key=value pair, such as \"disk=ssd\"",
            ),
            (
                !self.all_labels().any(|label| label.contains(',')),
                "a label must not contain a comma: pass each label separately",
            ),
        ];
        for (holds, rule) in rules {
            if !holds {
                return Err(PinError::Invalid(rule));
            }
        }
        Ok(())
    }
}

/// Why a pin was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PinError {
    /// The pin violates this rule.
    #[error("{0}")]
    Invalid(&'static str),
    #[error("the split of shard {0} is still being cancelled: pin the range when that is done")]
    SplitBeingCancelled(u64),
    #[error(
        "shard {shard} is being split at \"{}\", within the range: pin the range when the split is done, or after \
         `floe cancel {shard}`",
        escape(key)
    )]
    SplitInProgress { shard: u64, key: Vec<u8> },
    #[error("the range overlaps the pin {0}: remove that pin first")]
    Overlaps(Box<RangePin>),
    #[error("the pins would exceed their total limit of {bytes_max} bytes: remove some")]
    TooMany { bytes_max: usize },
}

impl fmt::Display for RangePin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rules = Vec::new();
        if !self.may_split {
            rules.push("no split".to_owned());
        }
        if let Some(voters) = self.replication {
            rules.push(format!("{voters} voters"));
        }
        if let Some(label) = &self.leader {
            rules.push(format!("led from {label}"));
        }
        for label in &self.labels {
            rules.push(format!("on {label}"));
        }
        let rules = if rules.is_empty() { "no rules".into() } else { rules.join(", ") };
        write!(f, "\"{}\"..\"{}\" ({rules})", self.start.escape_ascii(), self.end.escape_ascii())
    }
}
