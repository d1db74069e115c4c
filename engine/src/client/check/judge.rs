//! Compares the checksums of a shard's replicas, and decides by majority which of them are correct.

use super::{Finding, FindingKind};
use floe_core::protocol::control::check::{Contents, ReplicaSum, Verdict};
use std::collections::BTreeMap;

/// The result of comparing one shard's checksums.
#[derive(Debug, Default)]
pub(super) struct Judgement {
    /// The verdict for each node.
    pub verdicts: Vec<(u64, Verdict)>,
    pub findings: Vec<Finding>,
    /// The row count on which the majority agrees.
    pub rows: u64,
    /// A retry would not learn more, because every voter has either reported a checksum or failed.
    pub is_final: bool,
}

/// Judges one shard. `sums` and `failed` are keyed by node. `listed` holds the voters according to the meta shard,
/// and is used only if no replica has reported its own list.
pub(super) fn judge(
    shard: u64,
    listed: &[u64],
    mut sums: BTreeMap<u64, &ReplicaSum>,
    failed: &BTreeMap<u64, String>,
    repairs: bool,
) -> Judgement {
    // The entry may be in the log twice, and a snapshot may take a replica past the first copy. Only checksums at
    // the same index are comparable.
    let first = sums.values().min_by_key(|sum| sum.index);
    let (index, voters) = first.map_or((0, listed), |sum| (sum.index, &sum.voters));
    sums.retain(|node, sum| sum.index == index && voters.contains(node));

    let count = |contents: &Contents| sums.values().filter(|sum| sum.contents == *contents).count();
    let majority = sums.values().find_map(|sum| match sum.contents {
        Contents::Rows(rows, _) if 2 * count(&sum.contents) > voters.len() => Some((rows, &sum.contents)),
        _ => None,
    });
    let mut judged = Judgement {
        rows: majority.map_or(0, |(rows, _)| rows),
        is_final: voters.iter().all(|node| sums.contains_key(node) || failed.contains_key(node)),
        ..Judgement::default()
    };

    for &node in voters {
        let (kind, reason) = match (sums.get(&node).map(|sum| &sum.contents), majority) {
            (None, _) => {
                let why = failed
                    .get(&node)
                    .map_or("the replica lags, is being replaced, or has no leader", |why| why);
                (FindingKind::Unchecked, format!("not compared: {why}"))
            }
            (Some(own @ Contents::Opaque), _) => {
                (FindingKind::Unchecked, format!("not compared: it {}", describe(own)))
            }
            (Some(own), Some((_, agreed))) if own == agreed => {
                judged.verdicts.push((node, Verdict::Agrees));
                continue;
            }
            (Some(own), Some((_, agreed))) => {
                let reason = format!(
                    "at index {index} a majority {}, and this replica {}",
                    describe(agreed),
                    describe(own)
                );
                let verdict =
                    if repairs { Verdict::Replace(reason.clone()) } else { Verdict::Differs(reason.clone()) };
                judged.verdicts.push((node, verdict));
                (FindingKind::Minority, reason)
            }
            // All replicas that responded agree, but they are too few for a majority. The missing ones are
            // reported.
            (Some(own @ Contents::Rows(..)), None) if count(own) == sums.len() => continue,
            (Some(own), None) => {
                let reason = format!(
                    "at index {index} no majority agrees, so nothing is replaced. This replica {}",
                    describe(own)
                );
                judged.verdicts.push((node, Verdict::Differs(reason.clone())));
                (FindingKind::NoMajority, reason)
            }
        };
        judged.findings.push(Finding { shard, node, kind, reason });
    }
    judged
}

fn describe(contents: &Contents) -> String {
    match contents {
        Contents::Rows(rows, sum) => format!("has {rows} rows with the sum {sum:016x}"),
        Contents::Unreadable(why) => format!("can't read its rows: {why}"),
        Contents::Opaque => {
            "has I/O errors (see the node's log), or a state machine without views of rows".into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the nodes whose replicas the check would replace. `replicas` has one character per voter: a digit is a
    /// checksum, `x` is unreadable, `l` is at a later index, and `-` has not responded.
    fn replaced(replicas: &str) -> Vec<u64> {
        let voters = Vec::from_iter(1..=replicas.len() as u64);
        let sums = Vec::from_iter((1..).zip(replicas.chars()).filter(|(_, symbol)| *symbol != '-').map(
            |(node, symbol)| {
                let contents = if symbol == 'x' {
                    Contents::Unreadable(String::new())
                } else {
                    Contents::Rows(1, symbol.into())
                };
                (
                    node,
                    ReplicaSum {
                        shard: 1,
                        index: 7 + u64::from(symbol == 'l'),
                        voters: voters.clone(),
                        contents,
                    },
                )
            },
        ));
        let judged =
            judge(1, &voters, sums.iter().map(|(node, sum)| (*node, sum)).collect(), &BTreeMap::new(), true);
        assert_eq!(judged.findings.is_empty(), replicas.chars().all(|symbol| symbol == '1'), "{replicas}");
        judged
            .verdicts
            .into_iter()
            .filter(|(_, verdict)| matches!(verdict, Verdict::Replace(_)))
            .map(|(node, _)| node)
            .collect()
    }

    #[test]
    fn replica_is_replaced_only_if_a_majority_of_voters_agrees_at_one_index() {
        for replicas in ["1", "111", "x", "12", "123", "12-", "1xx", "11l", "1ll", "112--", "1122", "---"] {
            assert_eq!(replaced(replicas), [0; 0], "{replicas}");
        }
        assert_eq!([replaced("211"), replaced("11x"), replaced("12121")], [vec![1], vec![3], vec![2, 4]]);
    }
}
