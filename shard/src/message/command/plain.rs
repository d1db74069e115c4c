//! A fast path for *plain* commands, which are a single put or delete without conditions.
//!
//! Most commands are plain, and the structure of their archives depends only on two lengths. They are therefore
//! written without rkyv's serializer, producing identical bytes, and read without its validator. Anything that is
//! not exactly such an archive falls back to the validator.
//!
//! ```text
//! key | value | zeros up to a multiple of 4 | effect: tag u32, key, value | root: conditions, effects
//! ```
//!
//! The key, the value, the conditions and the effects are slices. A slice is encoded as an `i32` offset relative to
//! its own position, and a `u32` length. A delete has zeros in place of the value's slice.

use super::{COMMAND_HEAD_BYTES, CommandError, CommandView, EffectView, check_key, check_pair};

/// The size of the effect and the root.
const TAIL_BYTES: usize = size_of::<EffectView>() + size_of::<CommandView>();
const PUT: u32 = 0;
const DELETE: u32 = 1;

/// Returns the key and the value of a plain command that is within the limits. The value of a delete is `None`. The
/// payload does not need to be aligned.
///
/// Returns `None` for any other payload, which [`with_batch`](super::with_batch) then has to decode.
#[doc(hidden)]
#[inline]
pub fn as_plain(payload: &[u8]) -> Option<(&[u8], Option<&[u8]>)> {
    let (data, found_tail) = payload.split_last_chunk::<TAIL_BYTES>()?;
    let word = |at: usize| u32::from_le_bytes(found_tail.as_chunks().0[at]);
    let key_len = word(2);
    let value_len = (word(0) == PUT).then(|| word(4));
    let (key, rest) = data.split_at_checked(key_len as usize)?;
    let (value, padding) = rest.split_at_checked(value_len.unwrap_or(0) as usize)?;
    // Rebuilding the tail from the two lengths and comparing it checks every offset and tag at once.
    let is_plain = check_pair(key, value).is_ok()
        && padding.len() < 4
        && data.len().is_multiple_of(4)
        && tail(key_len, value_len).as_flattened() == found_tail;
    is_plain.then_some((key, value_len.map(|_| value)))
}

/// Appends the same bytes that [`encode_put`](super::encode_put) returns. Readers have to copy a command that is
/// not aligned to 8 bytes in memory.
///
/// # Errors
/// The key is empty, or the key or the value is too long. `out` is then unchanged.
#[doc(hidden)]
#[inline]
pub fn append_put(out: &mut Vec<u8>, range_epoch: u64, key: &[u8], value: &[u8]) -> Result<(), CommandError> {
    check_pair(key, value)?;
    append(out, range_epoch, key, Some(value));
    Ok(())
}

/// Like [`append_put`], for the bytes of [`encode_delete`](super::encode_delete).
///
/// # Errors
/// The key is empty or too long. `out` is then unchanged.
#[doc(hidden)]
#[inline]
pub fn append_delete(out: &mut Vec<u8>, range_epoch: u64, key: &[u8]) -> Result<(), CommandError> {
    check_key(key)?;
    append(out, range_epoch, key, None);
    Ok(())
}

#[inline]
fn append(out: &mut Vec<u8>, range_epoch: u64, key: &[u8], value: Option<&[u8]>) {
    let data_bytes = key.len() + value.map_or(0, <[u8]>::len);
    let padded_bytes = data_bytes.next_multiple_of(4);
    let tail_at = out.len() + COMMAND_HEAD_BYTES + padded_bytes;
    out.reserve(COMMAND_HEAD_BYTES + padded_bytes + TAIL_BYTES);
    out.extend_from_slice(&range_epoch.to_le_bytes());
    out.extend_from_slice(key);
    out.extend_from_slice(value.unwrap_or_default());
    out.extend_from_slice(&[0; 4]);
    out.truncate(tail_at);
    out.extend_from_slice(tail(key.len() as u32, value.map(|value| value.len() as u32)).as_flattened());
}

/// Encodes the effect and the root of a put with these lengths, or of a delete. The lengths must be within the
/// limits.
#[inline]
fn tail(key_len: u32, value_len: Option<u32>) -> [[u8; 4]; TAIL_BYTES / 4] {
    let tail_at = (key_len + value_len.unwrap_or(0)).next_multiple_of(4);
    let offset = |word: u32, target: u32| target.wrapping_sub(tail_at + 4 * word);
    let (tag, value_offset, value_len) =
        value_len.map_or((DELETE, 0, 0), |len| (PUT, offset(3, key_len), len));
    [tag, offset(1, 0), key_len, value_offset, value_len, offset(5, 0), 0, offset(7, tail_at), 1]
        .map(u32::to_le_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::command::{
        KEY_BYTES_MAX, VALUE_BYTES_MAX, WriteBatch, check_limits, encode, with_batch,
    };
    use floe_checker::random::Random;

    #[test]
    fn plain_encoding_equals_rkyv_encoding() {
        for key_len in (1..20).chain([KEY_BYTES_MAX]) {
            let key = vec![0xAB; key_len];
            for value_len in (0..20).chain([1000]) {
                let value = vec![0xCD; value_len];
                let mut out = vec![9; 3];
                append_put(&mut out, 77, &key, &value).unwrap();
                assert_eq!(out[3..], encode(WriteBatch::new().put(key.clone(), value), 77).unwrap());
            }
            let mut out = vec![9; 3];
            append_delete(&mut out, 77, &key).unwrap();
            assert_eq!(out[3..], encode(WriteBatch::new().delete(key), 77).unwrap());
        }
    }

    /// The result that [`as_plain`] should return, computed with the full validation.
    fn validated(payload: &[u8]) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
        let only_row = with_batch(payload, |batch| {
            if check_limits(batch.command).is_err() || batch.keys_read().count() > 0 {
                return None;
            }
            match batch.command.effects.get() {
                [EffectView::Put { key, value }] => Some((key.to_vec(), Some(value.to_vec()))),
                [EffectView::Delete { key }] => Some((key.to_vec(), None)),
                _ => None,
            }
        });
        only_row.ok().flatten()
    }

    /// Encodes random commands and then corrupts them. Whenever the fast path accepts a payload, the full validation
    /// must decode the same row from it.
    #[test]
    fn plain_decoder_agrees_with_full_validation() {
        let mut random = Random::new(3);
        let mut still_plain = 0;
        for iteration in 0..30_000 {
            let mut bytes =
                |least| Vec::from_iter((0..least + random.below(12)).map(|_| random.below(3) as u8));
            let key = bytes(1);
            let value = bytes(0);
            let mut batch = WriteBatch::new();
            match iteration % 8 {
                0 => batch.add(key, 1),
                1 => batch.if_absent(key.clone()).put(key, value),
                2 => batch.delete_range(key, ""),
                3 => batch.delete(key.clone()).put(key, value),
                4 | 5 => batch.delete(key),
                _ => batch.put(key, value),
            };
            let mut payload = encode(&batch, 1).unwrap()[COMMAND_HEAD_BYTES..].to_vec();
            let owned =
                |payload: &[u8]| as_plain(payload).map(|(key, value)| (key.to_vec(), value.map(Vec::from)));
            assert_eq!(owned(&payload), validated(&payload), "{payload:?}");
            for _ in 0..3 {
                let at = random.index(payload.len());
                match random.below(6) {
                    0 => payload[at] ^= 1 << random.below(8),
                    1 => payload[at] = payload[at].wrapping_add(1),
                    2 => payload[at] = payload[at].wrapping_sub(1),
                    3 => payload.insert(at, 0),
                    4 => drop(payload.splice(at..at, [0; 4])),
                    _ => _ = payload.remove(at),
                }
                if let Some(found) = owned(&payload) {
                    assert_eq!(Some(found), validated(&payload), "{payload:?}");
                    still_plain += 1;
                }
            }
        }
        assert!(still_plain > 1000, "{still_plain}");
    }

    #[test]
    fn plain_decoder_rejects_command_over_limits() {
        for (key_len, value_len) in [(0, 4), (KEY_BYTES_MAX + 1, 4), (1, VALUE_BYTES_MAX + 1)] {
            let mut command = Vec::new();
            append(&mut command, 1, &vec![1; key_len], Some(&vec![1; value_len]));
            assert_eq!(as_plain(&command[COMMAND_HEAD_BYTES..]), None, "{key_len} and {value_len} bytes");
        }
    }

    #[test]
    fn appending_command_over_limits_leaves_buffer_unchanged() {
        let mut out = vec![9];
        assert!(append_put(&mut out, 1, b"k", &vec![0; VALUE_BYTES_MAX + 1]).is_err());
        assert!(append_put(&mut out, 1, b"", b"v").is_err());
        assert!(append_delete(&mut out, 1, &[0; KEY_BYTES_MAX + 1]).is_err());
        assert_eq!(out, [9]);
    }
}
