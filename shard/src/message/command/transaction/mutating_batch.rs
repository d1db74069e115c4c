//! A *mutating batch* is a client's write to one shard that contains mutations. A plain command cannot express them, so
//! it is encoded as a `Commit` step without other parts. Such a step takes no locks and leaves no record. It therefore
//! needs no coordinator, and is routed, retried and deduplicated like any other write.
//!
//! It is the only step that a client may send. With any other, a client could abort a part of someone else's
//! transaction.

use super::part::{Change, Check, ITEM_BYTES, Part, SUM_BYTES_MAX};
use super::step::{ArchivedTransactionStep, STEP_VERSION_MUTATIONS, TransactionId, TransactionStep};
use crate::message::command::{BATCH_BYTES_MAX, CommandError, CommandHead};
use bytes::Bytes;

/// An upper bound on what a mutating batch needs besides its keys, values and operands. It covers both the size that
/// [`Part::check`] counts and the encoded step, which repeats its primary key.
pub(crate) fn mutating_batch_overhead(items: usize, additions: usize, primary: &[u8]) -> usize {
    // An addition's amount is already counted as its value, but its sum may be longer.
    let sums = additions * (SUM_BYTES_MAX - size_of::<i64>());
    size_of::<ArchivedTransactionStep>() + primary.len() + items * ITEM_BYTES + sums
}

/// Encodes a batch that has mutations. If it also has additions, the response will contain their sums.
pub(crate) fn encode_mutating_batch(part: Part, range_epoch: u64) -> Result<Bytes, CommandError> {
    part.check()?;
    let primary = part.first_key().ok_or(CommandError::EmptyBatch)?.clone();
    let wants_reply = part.changes.iter().any(|change| matches!(change, Change::Add(..)));
    let step = TransactionStep::Commit { id: TransactionId::default(), primary, others: Vec::new(), part };
    let command = step.encode_with_head(CommandHead { range_epoch, wants_reply, stamp: None });
    if command.len() > BATCH_BYTES_MAX {
        return Err(CommandError::BatchTooLarge(command.len()));
    }
    Ok(command)
}

/// Returns the conditions and writes of a valid mutating batch, and `None` for any other command.
pub fn decode_mutating_batch(command: &[u8]) -> Option<Part> {
    // Older replicas rely on the version to reject the entry.
    if CommandHead::version_of(command) != STEP_VERSION_MUTATIONS {
        return None;
    }
    let (_, payload) = CommandHead::split(command)?;
    let TransactionStep::Commit { primary, others, part, .. } = TransactionStep::decode(payload)? else {
        return None;
    };
    let is_range = |check: &Check| matches!(check, Check::Rows(..) | Check::LeaderValidated(_));
    let is_batch = others.is_empty()
        && part.first_key() == Some(&primary)
        && !part.has_appends()
        && !part.checks.iter().any(is_range);
    is_batch.then_some(part)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::command::transaction::{Append, Mutation, Span};
    use crate::message::command::{FIXED_BYTES, KEY_BYTES_MAX, WriteBatch, encode};

    fn batch() -> WriteBatch {
        WriteBatch::new().if_absent("b").mutate("a", Mutation::Max("1".into())).clone()
    }

    #[test]
    fn mutating_batch_round_trips() {
        let command = encode(&batch(), 7).unwrap();
        assert_eq!(CommandHead::split(&command).unwrap().0.range_epoch, 7);
        assert_eq!(decode_mutating_batch(&command), Some(Part::from(&batch())));
    }

    /// Applications fill a batch until `size_bytes` reaches the limit, and rely on it being accepted.
    #[test]
    fn size_bytes_covers_both_limits_of_a_batch_with_mutations() {
        let items: [fn(&mut WriteBatch, String) -> &mut WriteBatch; 8] = [
            |batch, key| batch.put(key, "value"),
            |batch, key| batch.delete(key),
            |batch, key| batch.delete_range(key, "z"),
            |batch, key| batch.add(key, 1),
            |batch, key| batch.mutate(key, Mutation::Append("odd".into())),
            |batch, key| batch.if_absent(key),
            |batch, key| batch.if_equals(key, "value"),
            |batch, key| batch.if_version(key, 1),
        ];
        for (kind, push) in items.iter().enumerate() {
            for (count, key_bytes) in (1..=16).map(|len| (1, len)).chain([(1, KEY_BYTES_MAX), (1000, 5)]) {
                let mut batch = WriteBatch::new();
                for _ in 0..count {
                    push(&mut batch, "k".repeat(key_bytes));
                }
                batch.mutate("a", Mutation::Max("1".into()));
                let needed = encode(&batch, 1).unwrap().len().max(FIXED_BYTES + Part::from(&batch).size());
                let size = batch.size_bytes();
                assert!(
                    (needed..needed + key_bytes + 100).contains(&size),
                    "{count} of kind {kind} with keys of {key_bytes} bytes need {needed} bytes, not {size}"
                );
            }
        }
    }

    #[test]
    fn other_steps_do_not_decode_as_mutating_batch() {
        let id = TransactionId::default();
        let commit = |primary: &str, others, change: fn(&mut Part)| {
            let mut part = Part::from(&batch());
            change(&mut part);
            TransactionStep::Commit { id, primary: primary.into(), others, part }
        };
        assert!(decode_mutating_batch(&commit("a", Vec::new(), |_| {}).encode(1, None)).is_some());
        for step in [
            commit("a", vec![Span::Key("z".into())], |_| {}),
            commit("z", Vec::new(), |_| {}),
            commit("a", Vec::new(), |part| part.checks.push(Check::Rows(("a".into(), "b".into()), 0, 0))),
            commit("a", Vec::new(), |part| part.changes.push(Change::Delete("".into()))),
            commit("a", Vec::new(), |part| {
                part.changes.push(Change::Append(Append::new("a".into(), "".into()).into()))
            }),
            TransactionStep::Prepare { id, primary: "a".into(), time_to_live_ms: 1, part: (&batch()).into() },
        ] {
            assert_eq!(decode_mutating_batch(&step.encode(1, None)), None, "{step:?}");
        }
    }
}
