//! The TTL rules, which say which key ranges expire. They are stored in one row of the meta shard, together with
//! the clock that measures the age of their marks (see the `expiry` module). The archived layouts are an on-disk
//! format and part of the protocol.

use crate::key_text::escape;
use bytes::Bytes;
use floe_raft::Nanos;
use floe_shard::KeyRange;
use floe_shard::archive::{decode_with_magic, encode_with_magic};
use floe_shard::transaction::Span;
use rkyv::{Archive, Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

const MAGIC: &[u8] = b"floettl1";
const RULES_BYTES_MAX: usize = 64 << 10;
const TTL_NS_MIN: Nanos = 1_000_000_000;

/// Why a TTL rule was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TtlError {
    #[error("the range is empty: its end must be greater than its start")]
    EmptyRange,
    #[error("the range overlaps the rule {0}, which can only be removed by giving its exact range")]
    Overlaps(Box<TtlRule>),
    #[error("a TTL must be at least 1 s")]
    TooShort,
    #[error("the TTL rules would exceed their total limit of {RULES_BYTES_MAX} bytes: remove some")]
    TooManyRules,
    #[error("only the built-in stores support expiry")]
    CustomMachine,
}

/// A key range whose rows expire. See `Admin::set_ttl`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TtlRule {
    /// The keys to which the rule applies.
    pub range: KeyRange,
    /// How long after its last write a row expires. Expired rows are deleted in the background, so a row can remain
    /// somewhat longer.
    pub ttl: Duration,
    /// How long the oldest expired rows have been waiting to be deleted.
    pub overdue: Duration,
}

impl TtlRule {
    #[doc(hidden)]
    pub fn new(range: KeyRange, ttl: Duration) -> Self {
        Self { range, ttl, overdue: Duration::ZERO }
    }
}

impl fmt::Display for TtlRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let KeyRange { start, end } = &self.range;
        let seconds = self.ttl.as_secs_f64();
        let units = [(86_400.0, 'd'), (3600.0, 'h'), (60.0, 'm')];
        let (each, unit) = units.into_iter().find(|(each, _)| seconds % each == 0.0).unwrap_or((1.0, 's'));
        write!(f, "\"{}\"..\"{}\" after {}{unit}", escape(start), escape(end), seconds / each)
    }
}

/// A [`TtlRule`] as it is stored.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// The id by which marks refer to the rule. Shortening the TTL assigns a new id, which discards the old marks.
    pub(crate) id: u64,
    pub(crate) span: Span,
    pub(crate) ttl_ns: Nanos,
}

impl Rule {
    pub fn to_ttl_rule(&self, overdue_ns: Nanos) -> TtlRule {
        TtlRule {
            range: self.span.to_range(),
            ttl: Duration::from_nanos(self.ttl_ns),
            overdue: Duration::from_nanos(overdue_ns),
        }
    }
}

/// All rules, as the meta shard stores them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// Incremented by every accepted request, so that delayed copies of earlier requests are rejected.
    pub version: u64,
    /// The clock that ages the marks. It never runs faster than real time, so no row expires early.
    pub clock: Nanos,
    /// The rules, in key order.
    pub all: Vec<Rule>,
    /// The rules that a recovery has removed. They are kept until the next change, so that operators can see them.
    pub removed: Vec<Rule>,
}

impl Rules {
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        decode_with_magic(MAGIC, bytes)
    }

    pub fn encode(&self) -> Bytes {
        encode_with_magic(MAGIC, self)
    }

    /// Returns the next version of the rules, in which the range has this TTL, or no TTL for `None`.
    pub fn with(&self, span: &Span, ttl_ns: Option<Nanos>) -> Result<Self, TtlError> {
        let mut next = Self { version: self.version + 1, removed: Vec::new(), ..self.clone() };
        let former = next.all.extract_if(.., |rule| rule.span == *span).next();
        // Under a shorter TTL the old marks could be due immediately, and leave no time to undo a mistake. A new id
        // discards them, so existing rows count from now, as they do under a new rule.
        let id = match former {
            Some(former) if ttl_ns >= Some(former.ttl_ns) => former.id,
            _ => next.version,
        };

        // Only an empty span does not overlap itself.
        if !span.overlaps(span) {
            return Err(TtlError::EmptyRange);
        }
        if let Some(other) = next.all.iter().find(|other| other.span.overlaps(span)) {
            return Err(TtlError::Overlaps(other.to_ttl_rule(0).into()));
        }

        if let Some(ttl_ns) = ttl_ns {
            if ttl_ns < TTL_NS_MIN {
                return Err(TtlError::TooShort);
            }
            next.all.push(Rule { id, span: span.clone(), ttl_ns });
        }
        next.all.sort_by(|one, other| one.span.start().cmp(other.span.start()));
        if next.encode().len() > RULES_BYTES_MAX {
            return Err(TtlError::TooManyRules);
        }
        Ok(next)
    }

    /// Removes all rules after a recovery of the meta shard. The recovery may have lost an operator's removal of a
    /// rule, and that rule must not delete rows again.
    pub fn recovered(mut self) -> Self {
        self.removed.append(&mut self.all);
        Self { version: self.version + (1 << 32), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_gets_new_id_only_when_its_ttl_is_shortened() {
        let span = Span::from(KeyRange::all());
        let set = |rules: &Rules, seconds: u64| rules.with(&span, Some(seconds * TTL_NS_MIN)).unwrap();
        let first = set(&Rules::default(), 60);
        assert_eq!(set(&first, 90).all[0].id, first.all[0].id);
        let shorter = set(&first, 30);
        assert_ne!(shorter.all[0].id, first.all[0].id);
        assert_eq!(set(&shorter, 30).all, shorter.all, "a retry must find its own change");
    }
}
