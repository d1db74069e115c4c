//! A *mutating batch* is a client's write to one shard that contains mutations. A plain command cannot express them, so
//! it is encoded as a `Commit` step without other parts. Such a step takes no locks and leaves no record. It therefore
//! needs no coordinator, and is routed, retried and deduplicated like any other write.
//!
//! It is the only step that a client may send. With any other, a client could abort a part of someone else's
//! transaction.

use super::part::{Change, Check, Part};
use super::step::{STEP_VERSION_OF_0_5, TransactionId, TransactionStep};
use crate::command::{BATCH_BYTES_MAX, CommandError, CommandHead};
use bytes::Bytes;

/// Encodes a batch that has mutations. If it also has additions, the response will contain their sums.
pub(crate) fn encode_mutating_batch(part: Part, range_epoch: u64) -> Result<Bytes, CommandError> {
    part.check()?;
    let primary = part.first_key().ok_or(CommandError::EmptyBatch)?.clone();
    let wants_reply = part.changes.iter().any(|change| matches!(change, Change::Add(..)));
    let step = TransactionStep::Commit { id: TransactionId::default(), primary, others: Vec::new(), part };
    let command = step.encode_under(CommandHead { range_epoch, wants_reply, stamp: None });
    if command.len() > BATCH_BYTES_MAX {
        return Err(CommandError::BatchTooLarge(command.len()));
    }
    Ok(command)
}

/// Returns the conditions and writes of a valid mutating batch, and `None` for any other command.
pub fn decode_mutating_batch(command: &[u8]) -> Option<Part> {
    // Older replicas rely on the version to reject the entry.
    if CommandHead::version_of(command) != STEP_VERSION_OF_0_5 {
        return None;
    }
    let (_, payload) = CommandHead::split(command)?;
    let TransactionStep::Commit { primary, others, part, .. } = TransactionStep::decode(payload)? else {
        return None;
    };
    let is_range = |check: &Check| matches!(check, Check::Rows(..) | Check::Vouched(_));
    let is_batch = others.is_empty()
        && part.first_key() == Some(&primary)
        && !part.has_appends()
        && !part.checks.iter().any(is_range);
    is_batch.then_some(part)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::{WriteBatch, encode};
    use crate::transaction::{Append, Mutation, Span};

    fn batch() -> WriteBatch {
        WriteBatch::new().if_absent("b").mutate("a", Mutation::Max("1".into())).clone()
    }

    #[test]
    fn a_batch_with_mutations_is_read_back_as_it_was_built() {
        let command = encode(&batch(), 7).unwrap();
        assert_eq!(CommandHead::split(&command).unwrap().0.range_epoch, 7);
        assert_eq!(decode_mutating_batch(&command), Some(Part::from(&batch())));
    }

    #[test]
    fn no_other_step_passes_for_a_batch() {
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
            commit("a", Vec::new(), |it| it.checks.push(Check::Rows(("a".into(), "b".into()), 0, 0))),
            commit("a", Vec::new(), |it| it.changes.push(Change::Delete("".into()))),
            commit("a", Vec::new(), |it| {
                it.changes.push(Change::Append(Append::new("a".into(), "".into()).into()))
            }),
            TransactionStep::Prepare { id, primary: "a".into(), time_to_live_ms: 1, part: (&batch()).into() },
        ] {
            assert_eq!(decode_mutating_batch(&step.encode(1, None)), None, "{step:?}");
        }
    }
}
