//! Writes whose result is computed when they are applied: a [`Mutation`] derives a value from the stored one, and an
//! [`Append`] derives a key from the commit's version. The archived layouts are part of the log format.

// The rkyv derive generates types for the fields of variants, but does not copy their documentation.
#![allow(missing_docs)]

use super::small_bytes::SmallBytes;
use crate::message::command::{CommandError, KEY_BYTES_MAX, check_key, check_pair};
use bytes::Bytes;
use rkyv::{Archive, Deserialize, Serialize};

/// The maximum total size of the values that the mutations of one commit produce in one shard.
pub const MUTATED_BYTES_MAX: usize = 1 << 20;
/// The highest suffix of an appended key, which consists of a 64-bit version and a 16-bit position.
const HIGHEST_SUFFIX: [u8; 10] = [u8::MAX; 10];
/// An append goes to the shard that would own its key at this version. Real versions stay below 2^53.
const ROUTING_VERSION: u64 = (1 << 56) - 1;

/// An atomic change to a value, which the key's shard computes. The caller does not read the key, so mutations never
/// conflict with each other.
///
/// The values that one commit's mutations produce in one shard may total 1 MiB. Otherwise the commit fails, and writes
/// nothing.
///
/// A mutation that changes nothing does not write the row. The row keeps its version and its time of expiry, and
/// watches see no event.
///
/// ```
/// use floe_shard::{Mutation, WriteBatch};
/// // The first byte of the value is a type tag, and the counter follows it.
/// WriteBatch::new().mutate("visits", Mutation::AddI64 { offset: 1, amount: 1 });
/// ```
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mutation {
    /// Adds to the little-endian 64-bit integer that starts at `offset`, and leaves the other bytes unchanged. The sum
    /// wraps around. A missing or short value is first extended with zeros.
    AddI64 {
        /// The position of the integer's first byte.
        offset: u32,
        /// The amount to add, which may be negative.
        amount: i64,
    },
    /// Stores these bytes if the key is missing or they sort before its value, in the same order as keys.
    Min(Bytes),
    /// Stores these bytes if the key is missing or they sort after its value.
    Max(Bytes),
    /// Appends these bytes to the value. A missing value counts as empty.
    Append(Bytes),
    /// Deletes the key if its value is exactly these bytes.
    CompareAndDelete(Bytes),
}

impl Mutation {
    /// Returns the value after all these mutations. `None` stands for a missing key. The value is copied only once.
    #[doc(hidden)]
    pub fn apply_all(mutations: &[Self], before: Option<SmallBytes>) -> Option<SmallBytes> {
        let before = before.map(|value| value.to_vec());
        let after = mutations.iter().fold(before, |value, mutation| mutation.apply(value));
        after.map(|value| value[..].into())
    }

    /// Whether the mutation would change this value.
    pub(crate) fn changes(&self, value: Option<&[u8]>) -> bool {
        let Some(value) = value else { return !matches!(self, Self::CompareAndDelete(_)) };
        match self {
            Self::AddI64 { offset, amount } => {
                *amount != 0 || value.len() < *offset as usize + size_of::<i64>()
            }
            Self::Min(bytes) => bytes[..] < *value,
            Self::Max(bytes) => bytes[..] > *value,
            Self::Append(bytes) => !bytes.is_empty(),
            Self::CompareAndDelete(bytes) => bytes[..] == *value,
        }
    }

    fn apply(&self, before: Option<Vec<u8>>) -> Option<Vec<u8>> {
        match self {
            Self::AddI64 { offset, amount } => {
                let start = *offset as usize;
                let mut value = before.unwrap_or_default();
                value.resize(value.len().max(start + size_of::<i64>()), 0);
                let integer = value[start..].first_chunk_mut().expect("the value was extended");
                *integer = i64::from_le_bytes(*integer).wrapping_add(*amount).to_le_bytes();
                Some(value)
            }
            Self::Min(bytes) => before.into_iter().chain([bytes.to_vec()]).min(),
            Self::Max(bytes) => before.into_iter().chain([bytes.to_vec()]).max(),
            Self::Append(bytes) => {
                let mut value = before.unwrap_or_default();
                value.extend_from_slice(bytes);
                Some(value)
            }
            Self::CompareAndDelete(bytes) => before.filter(|value| value[..] != bytes[..]),
        }
    }

    fn operand(&self) -> &[u8] {
        match self {
            Self::AddI64 { .. } => &[],
            Self::Min(bytes) | Self::Max(bytes) | Self::Append(bytes) | Self::CompareAndDelete(bytes) => {
                bytes
            }
        }
    }

    /// The size that counts against the limit of a batch or a transaction.
    pub(crate) fn size(&self) -> usize {
        32 + self.operand().len()
    }

    pub(super) fn check(&self) -> Result<(), CommandError> {
        let len = match self {
            Self::AddI64 { offset, .. } => *offset as usize + size_of::<i64>(),
            _ => self.operand().len(),
        };
        if len > MUTATED_BYTES_MAX { Err(CommandError::MutationTooLarge(len)) } else { Ok(()) }
    }
}

/// A put under a *versionstamped* key: the prefix, the version of the `Commit` entry, and the position among that
/// entry's appends. Both numbers are big-endian, so the keys sort in the order of their commits.
///
/// The key is not known in advance, so locks and leader-validated ranges treat an append as a write to all keys from
/// the shard's current version to `end`. The rows that were appended earlier are below that, so their readers do not
/// conflict with it.
///
/// A boundary may lie within the prefix, and all appends must still go to one shard: that of the *routing key*. That
/// key is above every real version, so after a split of the appended rows it is in the right child, whose versions are
/// above the one in the split key. Its first byte after the prefix is still zero, so it stays below a boundary such as
/// `log/m`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// The start of the key.
    pub prefix: SmallBytes,
    pub(super) end: SmallBytes,
    /// The value to store.
    pub value: SmallBytes,
}

impl Append {
    /// Creates an append.
    pub fn new(prefix: SmallBytes, value: SmallBytes) -> Self {
        Self { end: highest_key(&prefix).successor(), prefix, value }
    }

    /// The key whose shard receives the append.
    pub fn routing_key(&self) -> SmallBytes {
        self.key(ROUTING_VERSION, u16::MAX)
    }

    /// The key that it writes in the commit with this version.
    pub fn key(&self, version: u64, position: u16) -> SmallBytes {
        Bytes::from(appended_key(&self.prefix, version, position)).into()
    }

    /// The version in a key, if an append to this prefix could have written that key.
    pub(crate) fn version_in(&self, key: &[u8]) -> Option<u64> {
        let suffix =
            key.strip_prefix(&self.prefix[..]).filter(|suffix| suffix.len() == HIGHEST_SUFFIX.len())?;
        suffix.first_chunk().map(|version| u64::from_be_bytes(*version))
    }

    pub(super) fn check(&self) -> Result<(), CommandError> {
        check_key(&self.prefix)?;
        check_pair(&self.prefix, &self.value)?;
        if self.end.len() > KEY_BYTES_MAX {
            return Err(CommandError::KeyTooLong(self.end.len()));
        }
        // A client's role is checked against the end, so it must be the true one.
        if self.end != highest_key(&self.prefix).successor() {
            return Err(CommandError::Malformed);
        }
        Ok(())
    }
}

pub(super) fn appended_key(prefix: &[u8], version: u64, position: u16) -> Vec<u8> {
    [prefix, &version.to_be_bytes(), &position.to_be_bytes()].concat()
}

fn highest_key(prefix: &[u8]) -> SmallBytes {
    Bytes::from([prefix, &HIGHEST_SUFFIX].concat()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(mutation: Mutation, before: Option<&str>) -> Option<String> {
        Mutation::apply_all(&[mutation], before.map(SmallBytes::from))
            .map(|value| value.escape_ascii().to_string())
    }

    #[test]
    fn each_mutation_defines_its_result_for_missing_and_short_values() {
        let add = |offset, amount| Mutation::AddI64 { offset, amount };
        let bytes = Bytes::from_static;
        let cases = [
            (add(1, 0x41), None, Some(r"\x00A\x00\x00\x00\x00\x00\x00\x00")),
            (add(1, 1), Some("tA"), Some(r"tB\x00\x00\x00\x00\x00\x00\x00")),
            (add(1, -1), Some("tBCDEFGHIrest"), Some("tACDEFGHIrest")),
            (add(0, 0), Some("ABCDEFGH"), Some("ABCDEFGH")),
            (add(0, 0), Some("ABCDEFG"), Some(r"ABCDEFG\x00")),
            (add(0, i64::MIN), Some("ABCDEFGH"), Some(r"ABCDEFG\xc8")),
            (Mutation::Min(bytes(b"b")), None, Some("b")),
            (Mutation::Min(bytes(b"b")), Some(""), Some("")),
            (Mutation::Min(bytes(b"b")), Some("ba"), Some("b")),
            (Mutation::Max(bytes(b"b")), None, Some("b")),
            (Mutation::Max(bytes(b"b")), Some("ba"), Some("ba")),
            (Mutation::Max(bytes(b"b")), Some("b"), Some("b")),
            (Mutation::Append(bytes(b"")), None, Some("")),
            (Mutation::Append(bytes(b"")), Some("a"), Some("a")),
            (Mutation::Append(bytes(b"b")), None, Some("b")),
            (Mutation::Append(bytes(b"b")), Some("a"), Some("ab")),
            (Mutation::CompareAndDelete(bytes(b"")), None, None),
            (Mutation::CompareAndDelete(bytes(b"a")), Some("a"), None),
            (Mutation::CompareAndDelete(bytes(b"a")), Some("ab"), Some("ab")),
        ];
        for (mutation, before, expected) in cases {
            assert_eq!(after(mutation.clone(), before).as_deref(), expected, "{mutation:?} of {before:?}");
            assert_eq!(
                mutation.changes(before.map(str::as_bytes)),
                before != expected,
                "{mutation:?} of {before:?}"
            );
        }
    }
}
