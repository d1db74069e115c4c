//! Zero-copy access to a step in its rkyv archive. The leader finds a command's keys there, and each replica
//! evaluates the conditions there. Only the writes are deserialized, when the step is applied.

use super::mutation::{ArchivedMutation, appended_key};
use super::part::{ArchivedChange, ArchivedCheck, ArchivedLeaderValidatedRange, ArchivedPart, Check};
use super::span::{Access, Span, visit_batch};
use super::step::{
    ArchivedCleanup, ArchivedTransactionId, ArchivedTransactionStep, STEP_VERSION,
    STEP_VERSION_PRECISE_MUTATIONS,
};
use crate::message::archive::Aligned;
use crate::message::command::{CommandHead, with_batch};
use crate::message::descriptor::KeyRange;
use rkyv::rancor::Failure;

/// A borrowed [`Check`], which refers either to a `Check` or to its archived form.
#[derive(Clone, Copy)]
pub(crate) enum CheckRef<'a> {
    Equals(&'a [u8], &'a [u8]),
    Absent(&'a [u8]),
    Version(&'a [u8], u64),
    Rows((&'a [u8], &'a [u8]), u32, u64),
    LeaderValidated((&'a [u8], &'a [u8])),
}

impl<'a> From<&'a Check> for CheckRef<'a> {
    fn from(check: &'a Check) -> Self {
        match check {
            Check::Equals(key, value) => Self::Equals(key, value),
            Check::Absent(key) => Self::Absent(key),
            Check::Version(key, version) => Self::Version(key, *version),
            Check::Rows((start, end), count, newest) => Self::Rows((start, end), *count, *newest),
            Check::LeaderValidated(validated) => {
                Self::LeaderValidated((&validated.range.0, &validated.range.1))
            }
        }
    }
}

impl<'a> From<&'a ArchivedCheck> for CheckRef<'a> {
    fn from(check: &'a ArchivedCheck) -> Self {
        match check {
            ArchivedCheck::Equals(key, value) => Self::Equals(key, value),
            ArchivedCheck::Absent(key) => Self::Absent(key),
            ArchivedCheck::Version(key, version) => Self::Version(key, version.into()),
            ArchivedCheck::Rows(range, count, newest) => {
                Self::Rows((&range.0, &range.1), count.into(), newest.into())
            }
            ArchivedCheck::LeaderValidated(validated) => {
                Self::LeaderValidated((&validated.range.0, &validated.range.1))
            }
        }
    }
}

impl<'a> CheckRef<'a> {
    pub(crate) fn span(self) -> Span<&'a [u8]> {
        match self {
            Self::Equals(key, _) | Self::Absent(key) | Self::Version(key, _) => Span::Key(key),
            Self::Rows((start, end), ..) | Self::LeaderValidated((start, end)) => Span::Range(start, end),
        }
    }

    pub(super) fn size(self) -> usize {
        let extra_bytes = match self {
            Self::Equals(_, value) => value.len(),
            Self::LeaderValidated(_) => {
                size_of::<ArchivedLeaderValidatedRange>() + align_of::<ArchivedLeaderValidatedRange>()
            }
            _ => 0,
        };
        self.span().size() + extra_bytes
    }
}

impl ArchivedChange {
    fn span(&self) -> Span<&[u8]> {
        match self {
            Self::Put(key, _) | Self::Delete(key) | Self::Add(key, _) | Self::Mutate(key, _) => {
                Span::Key(&key[..])
            }
            Self::DeleteRange(start, end) => Span::Range(&start[..], &end[..]),
            Self::Append(append) => Span::Range(&append.prefix[..], &append.end[..]),
        }
    }

    fn is_append(&self) -> bool {
        matches!(self, Self::Append(_))
    }
}

impl ArchivedPart {
    /// Whether the range contains all keys of the part. An append's key is checked once it is known.
    fn is_within(&self, range: &KeyRange) -> bool {
        self.changes.iter().all(|change| change.is_append() || change.span().is_within(range))
            && self.checks().all(|check| check.span().is_within(range))
    }

    pub(crate) fn checks(&self) -> impl ExactSizeIterator<Item = CheckRef<'_>> + Clone {
        self.checks.iter().map(CheckRef::from)
    }

    /// The ranges that the leader validates, each with its position among the conditions.
    pub(crate) fn validated_ranges(&self) -> impl Iterator<Item = (usize, &ArchivedLeaderValidatedRange)> {
        self.checks.iter().enumerate().filter_map(|(at, check)| match check {
            ArchivedCheck::LeaderValidated(range) => Some((at, &**range)),
            _ => None,
        })
    }

    /// The spans that the part writes.
    pub(crate) fn written_spans(&self) -> impl Iterator<Item = Span<&[u8]>> {
        self.changes.iter().map(ArchivedChange::span)
    }

    /// The keys that the part mutates, each with an upper bound on how much its value grows.
    pub(crate) fn mutated_keys(&self) -> impl Iterator<Item = (&[u8], usize)> {
        let growth = |mutation: &ArchivedMutation| match mutation {
            ArchivedMutation::AddI64 { offset, .. } => offset.to_native() as usize + size_of::<i64>(),
            ArchivedMutation::Min(bytes) | ArchivedMutation::Max(bytes) | ArchivedMutation::Append(bytes) => {
                bytes.len()
            }
            ArchivedMutation::CompareAndDelete(_) => 0,
        };
        self.changes.iter().filter_map(move |change| match change {
            ArchivedChange::Mutate(key, mutations) => Some((&key[..], mutations.iter().map(growth).sum())),
            _ => None,
        })
    }

    /// Visits the spans that the part writes, and then those that it reads. An append writes its whole prefix, or only
    /// the keys from `version_min` on.
    pub(super) fn visit(&self, version_min: Option<u64>, mut on_span: impl FnMut(Span<&[u8]>, Access)) {
        for change in self.changes.iter() {
            if let ArchivedChange::Append(append) = change
                && let Some(version) = version_min
            {
                let start = appended_key(&append.prefix, version, 0);
                on_span(Span::Range(&start, &append.end), Access::Write);
            } else {
                on_span(change.span(), Access::Write);
            }
        }
        for check in self.checks() {
            on_span(check.span(), Access::Read);
        }
    }
}

impl ArchivedTransactionStep {
    /// Validates the archive. Returns `None` if the payload is malformed.
    pub(crate) fn validate(payload: &Aligned) -> Option<&Self> {
        rkyv::access::<Self, Failure>(payload).ok()
    }

    pub(crate) fn part(&self) -> Option<&ArchivedPart> {
        match self {
            Self::Prepare { part, .. } | Self::Commit { part, .. } | Self::Stage { part, .. } => Some(part),
            Self::Cleanup(_) => None,
        }
    }

    /// If the step takes locks that outlast its entry, returns their transaction.
    pub(crate) fn locking_transaction(&self) -> Option<&ArchivedTransactionId> {
        match self {
            Self::Prepare { id, .. } | Self::Stage { id, .. } => Some(id),
            Self::Commit { .. } | Self::Cleanup(_) => None,
        }
    }

    /// Whether the step may wait for a lock or a pause. Only a single-shard commit may, because it holds no locks
    /// elsewhere.
    pub(crate) fn may_wait(&self) -> bool {
        matches!(self, Self::Commit { others, .. } if others.is_empty())
    }

    /// Whether a shard with this range owns all keys that the step needs.
    pub(crate) fn is_within(&self, range: &KeyRange) -> bool {
        let has_key = match self {
            Self::Commit { primary: key, .. }
            | Self::Stage { witness: key, .. }
            | Self::Cleanup(
                ArchivedCleanup::CheckStatus { key, .. } | ArchivedCleanup::Decide { primary: key, .. },
            ) => range.contains(key),
            Self::Prepare { .. } | Self::Cleanup(_) => true,
        };
        has_key && self.part().is_none_or(|part| part.is_within(range))
    }
}

/// The payload of a command, which is either a transaction step or a plain command.
#[derive(Clone, Copy)]
pub(crate) enum Payload<'a> {
    Step { step: &'a ArchivedTransactionStep, command_version: u8 },
    Plain(&'a [u8]),
}

impl<'a> Payload<'a> {
    /// Parses a command. A step is copied into `buffer`, which aligns it. A malformed command is treated as touching
    /// no keys.
    pub(crate) fn parse(command: &'a [u8], buffer: &'a mut Option<Aligned>) -> Self {
        let payload = CommandHead::split(command).map_or(&[][..], |(_, payload)| payload);
        let command_version = CommandHead::version_of(command);
        if command_version < STEP_VERSION {
            return Self::Plain(payload);
        }
        let aligned = buffer.insert(Aligned::copy_of(payload));
        match ArchivedTransactionStep::validate(aligned) {
            Some(step) => Self::Step { step, command_version },
            None => Self::Plain(&[]),
        }
    }

    pub(crate) fn step(self) -> Option<&'a ArchivedTransactionStep> {
        if let Self::Step { step, .. } = self { Some(step) } else { None }
    }

    /// Visits the spans that the command reads and writes, given that it is applied at `version_min` or later.
    pub(crate) fn visit(self, version_min: u64, on_span: impl FnMut(Span<&[u8]>, Access)) {
        match self {
            Self::Plain(payload) => visit_batch(payload, on_span),
            Self::Step { step, command_version } => {
                if let Some(part) = step.part() {
                    part.visit(
                        (command_version >= STEP_VERSION_PRECISE_MUTATIONS).then_some(version_min),
                        on_span,
                    );
                }
            }
        }
    }
}

/// Calls `use_keys` with the single keys whose rows are needed to apply `command`, which is a step or a batch: those
/// of its conditions, additions and mutations. A step's ranges are left out, because the transaction has just scanned
/// them.
pub fn with_keys_read<T>(
    command: &[u8],
    use_keys: impl FnOnce(&mut dyn Iterator<Item = &[u8]>) -> Option<T>,
) -> Option<T> {
    if CommandHead::version_of(command) < STEP_VERSION {
        let (_, payload) = CommandHead::split(command)?;
        return with_batch(payload, |batch| use_keys(&mut batch.keys_read())).ok()?;
    }

    let mut buffer = None;
    let part = Payload::parse(command, &mut buffer).step()?.part()?;
    let checked = part.checks().filter_map(|check| match check.span() {
        Span::Key(key) => Some(key),
        Span::Range(..) => None,
    });
    let computed = part.changes.iter().filter_map(|change| match change {
        ArchivedChange::Add(key, _) | ArchivedChange::Mutate(key, _) => Some(&key[..]),
        _ => None,
    });
    use_keys(&mut checked.chain(computed))
}
