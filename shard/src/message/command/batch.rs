//! [`Batch`] is a command together with its additions to counters, in the form that the built-in stores evaluate.
//!
//! In the archive, an addition is a put whose value is the amount as an `i64`. A list after the archive identifies
//! those puts. No valid archive ends with the list's last four bytes, so a release that does not know additions
//! rejects the command instead of misreading it.
//!
//! ```text
//! archive | indexes among the effects, ascending, u32 each | their count u32 | 0xFFFFFFFF
//! ```

use super::{CommandError, CommandView, ConditionView, EffectView, with_command};
use crate::message::command::changes::RecordedChange;
use crate::message::command::transaction::Span;
use crate::message::descriptor::KeyRange;
use crate::message::query::Versioned;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of additions in one batch.
pub const ADDITIONS_MAX: usize = 1024;
const MARKER: [u8; 4] = [0xFF; 4];

/// A command of the built-in stores, read in place.
pub struct Batch<'a> {
    /// The conditions and effects. Use [`Sums::value`] to get the value that a put writes.
    pub command: &'a CommandView,
    addition_indexes: &'a [[u8; 4]],
    /// The bytes from which the batch was read.
    pub(crate) payload: &'a [u8],
}

/// The results of a batch's additions, or the index of the first condition that fails. Additions are numbered after the
/// batch's own conditions.
pub type Verdict = Result<Sums, u32>;

/// What a condition or an addition needs of its row.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RowPart {
    /// Only the version, which a store can find without reading a long value.
    Version,
    /// The value as well.
    Value,
}

impl Batch<'_> {
    /// Whether the batch only puts and deletes single keys, so that it does not need to read any existing row.
    #[doc(hidden)]
    pub fn is_blind(&self) -> bool {
        let is_range = |effect: &EffectView| matches!(effect, EffectView::DeleteRange { .. });
        self.addition_indexes.is_empty()
            && self.command.conditions.is_empty()
            && !self.command.effects.iter().any(is_range)
    }
}

/// The results of a batch's additions.
#[derive(Clone, Debug, Default)]
pub struct Sums(Vec<Sum>);

/// The result of one addition.
#[derive(Clone, Debug)]
struct Sum {
    /// The addition's index among the effects.
    index: usize,
    value: i64,
    /// The value in decimal, as it is stored.
    text: String,
}

/// A counter's value while a batch's additions are computed.
enum Counter {
    /// The batch has not written the counter so far, so its row has the value.
    Stored,
    /// `None` stands for a value that is not a number.
    Written(Option<i64>),
}

/// An addition to a counter.
struct Addition<'a> {
    /// Its index among the effects.
    index: usize,
    key: &'a [u8],
    amount: i64,
}

impl Sums {
    /// The value that the put at index `index` writes: the sum if it is an addition, and `archived` otherwise.
    #[inline]
    pub fn value<'a>(&'a self, index: usize, archived: &'a [u8]) -> &'a [u8] {
        match self.0.binary_search_by_key(&index, |sum| sum.index) {
            Ok(at) => self.0[at].text.as_bytes(),
            Err(_) => archived,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The reply for the caller, which has each sum as a little-endian `i64`.
    pub fn reply(&self) -> Bytes {
        self.0.iter().flat_map(|sum| sum.value.to_le_bytes()).collect()
    }
}

/// Encodes the list that follows the archive of a batch with additions at these indexes.
pub(super) fn encode_addition_list(addition_indexes: &[u32]) -> Vec<u8> {
    addition_indexes
        .iter()
        .chain([&(addition_indexes.len() as u32)])
        .flat_map(|number| number.to_le_bytes())
        .chain(MARKER)
        .collect()
}

/// The length of [`encode_addition_list`] for this many additions. A batch without additions has no list.
pub(super) fn addition_list_bytes(additions: usize) -> usize {
    if additions == 0 { 0 } else { 4 * additions + 4 + MARKER.len() }
}

fn split_addition_list(payload: &[u8]) -> Option<(&[u8], &[[u8; 4]])> {
    let Some(rest) = payload.strip_suffix(&MARKER) else { return Some((payload, &[])) };
    let (rest, count) = rest.split_last_chunk()?;
    let count = u32::from_le_bytes(*count) as usize;
    if count > ADDITIONS_MAX {
        return None;
    }
    let (archive, addition_indexes) = rest.split_at(rest.len().checked_sub(4 * count)?);
    Some((archive, addition_indexes.as_chunks().0))
}

/// Like [`with_command`], for payloads that may contain additions.
///
/// # Errors
/// As for [`with_command`].
pub fn with_batch<T>(payload: &[u8], read: impl FnOnce(&Batch<'_>) -> T) -> Result<T, CommandError> {
    let (archive, addition_indexes) = split_addition_list(payload).ok_or(CommandError::Malformed)?;
    with_command(archive, |command| {
        let batch = Batch { command, addition_indexes, payload };
        let is_valid = batch.additions().count() == addition_indexes.len()
            && batch.additions().is_sorted_by(|one, next| one.index < next.index);
        if is_valid { Ok(read(&batch)) } else { Err(CommandError::Malformed) }
    })?
}

impl Batch<'_> {
    /// The additions. An index that does not refer to the put of an `i64` is skipped.
    fn additions(&self) -> impl Iterator<Item = Addition<'_>> {
        self.addition_indexes.iter().filter_map(|index| {
            let index = u32::from_le_bytes(*index) as usize;
            let EffectView::Put { key, value } = self.command.effects.get().get(index)? else { return None };
            let amount = i64::from_le_bytes(value.get().try_into().ok()?);
            Some(Addition { index, key: key.get(), amount })
        })
    }

    /// Visits the writes of a batch that was applied. `sums` is the machine's reply to it.
    pub(crate) fn visit_writes(&self, sums: &[u8], mut visit: impl FnMut(RecordedChange<'_>)) {
        let mut sums = self.additions().zip(sums.as_chunks().0).peekable();
        for (index, effect) in self.command.effects.iter().enumerate() {
            let sum = sums
                .next_if(|(addition, _)| addition.index == index)
                .map(|(_, sum)| i64::from_le_bytes(*sum).to_string());
            visit(match effect {
                EffectView::Put { key, value } => {
                    RecordedChange::Put(key.get(), sum.as_ref().map_or(value.get(), String::as_bytes))
                }
                EffectView::Delete { key } => RecordedChange::Delete(Span::Key(key.get())),
                EffectView::DeleteRange { start, end } => {
                    RecordedChange::Delete(Span::Range(start.get(), end.get()))
                }
            });
        }
    }

    /// The keys whose rows [`Batch::judge`] needs: those of the conditions, then those of the additions.
    pub fn keys_read(&self) -> impl Iterator<Item = &[u8]> {
        let conditions = self.command.conditions.iter().map(|condition| match condition {
            ConditionView::Equals { key, .. }
            | ConditionView::Absent { key }
            | ConditionView::Version { key, .. } => key.get(),
        });
        conditions.chain(self.additions().map(|addition| addition.key))
    }

    /// The smallest range that contains everything that the batch touches. It is unbounded above if the batch
    /// deletes to the end of its shard.
    pub fn span(&self) -> KeyRange {
        // An end is a pair of a key and whether that key is included.
        let effects = self.command.effects.iter().map(|effect| match effect {
            EffectView::Put { key, .. } | EffectView::Delete { key } => (key.get(), (key.get(), true)),
            EffectView::DeleteRange { start, end } => (start.get(), (end.get(), false)),
        });
        let spans = self.keys_read().map(|key| (key, (key, true))).chain(effects);
        let widest = spans.reduce(|(start, end), (other_start, other_end)| {
            // An empty end key means unbounded, so it sorts last.
            let highest_end = std::cmp::max_by_key(end, other_end, |end| (end.0.is_empty(), *end));
            (start.min(other_start), highest_end)
        });
        let (start, (end, is_included)) = widest.unwrap_or_default();
        KeyRange {
            start: Bytes::copy_from_slice(start),
            end: end.iter().copied().chain(is_included.then_some(0)).collect(),
        }
    }

    /// Checks the conditions and computes the additions. `read` returns a key's current row, whose value may be empty
    /// if only the version is asked for.
    ///
    /// A short batch can name many large rows, so each row is dropped before the next one is read.
    ///
    /// # Errors
    /// The first error of `read`.
    pub fn judge<E>(
        &self,
        mut read: impl FnMut(&[u8], RowPart) -> Result<Option<Versioned>, E>,
    ) -> Result<Verdict, E> {
        let conditions = &self.command.conditions;
        for (at, condition) in conditions.iter().enumerate() {
            let holds = match condition {
                ConditionView::Equals { key, value } => {
                    read(key, RowPart::Value)?.is_some_and(|row| row.value == value.get())
                }
                ConditionView::Absent { key } => read(key, RowPart::Version)?.is_none(),
                ConditionView::Version { key, version } => {
                    read(key, RowPart::Version)?.is_some_and(|row| row.version == version.to_native())
                }
            };
            if !holds {
                return Ok(Err(at as u32));
            }
        }
        if self.addition_indexes.is_empty() {
            return Ok(Ok(Sums::default()));
        }
        Ok(self.compute_sums(read)?.map_err(|failed| conditions.len() as u32 + failed))
    }

    /// Computes the additions, each of which sees the effects before it. A counter's row is read only once, however
    /// often it is added to.
    fn compute_sums<E>(
        &self,
        mut read: impl FnMut(&[u8], RowPart) -> Result<Option<Versioned>, E>,
    ) -> Result<Verdict, E> {
        // A deleted counter is removed from the map, so that later range deletes do not visit it again.
        let mut counters =
            BTreeMap::from_iter(self.additions().map(|addition| (addition.key, Counter::Stored)));
        let keys = BTreeSet::from_iter(counters.keys().copied());
        let mut sums = Vec::new();
        let mut additions = self.additions().peekable();
        for (index, effect) in self.command.effects.iter().enumerate() {
            if let Some(Addition { key, amount, .. }) = additions.next_if(|addition| addition.index == index)
            {
                let before = match counters.get(key) {
                    Some(Counter::Stored) => {
                        read(key, RowPart::Value)?.map_or(Some(0), |row| parse_counter(&row.value))
                    }
                    Some(Counter::Written(value)) => *value,
                    None => Some(0),
                };
                let Some(sum) = before.and_then(|before| before.checked_add(amount)) else {
                    return Ok(Err(sums.len() as u32));
                };
                counters.insert(key, Counter::Written(Some(sum)));
                sums.push(Sum { index, value: sum, text: sum.to_string() });
                continue;
            }
            match effect {
                EffectView::Put { key, value } if keys.contains(key.get()) => {
                    counters.insert(key, Counter::Written(parse_counter(value)));
                }
                EffectView::Put { .. } => {}
                EffectView::Delete { key } => _ = counters.remove(key.get()),
                EffectView::DeleteRange { start, end } => {
                    while let Some((&key, _)) = counters.range(start.get()..).next()
                        && (end.is_empty() || key < end.get())
                    {
                        counters.remove(key);
                    }
                }
            }
        }
        Ok(Ok(Sums(sums)))
    }
}

/// Parses a counter. Returns `None` if the value is not an `i64` in decimal.
#[doc(hidden)]
pub fn parse_counter(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}
