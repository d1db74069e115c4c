//! Plain commands: one put or one delete, without conditions. Most commands are plain, and their archives differ only
//! in two lengths. So they are written without rkyv's serializer, with the same bytes.
//!
//! ```text
//! key | value | zeros up to a multiple of 4 | effect: tag u32, key, value | root: conditions, effects
//! ```
//!
//! Key, value, conditions and effects are slices. A slice is its offset from where the slice itself lies, an i32, and
//! its length, a u32. A delete has zeros in the place of the value's slice.

use super::{COMMAND_HEAD_BYTES, CommandError, CommandView, EffectView, check_key, check_pair};

/// The effect and the root.
const TAIL_BYTES: usize = size_of::<EffectView>() + size_of::<CommandView>();
const PUT: u32 = 0;
const DELETE: u32 = 1;

/// Appends the bytes that [`encode_put`](super::encode_put) makes. Readers copy a command that doesn't begin at a
/// multiple of 8 in memory.
///
/// # Errors
/// Names the limit that key or value break. `out` is unchanged then.
#[doc(hidden)]
#[inline]
pub fn append_put(out: &mut Vec<u8>, range_epoch: u64, key: &[u8], value: &[u8]) -> Result<(), CommandError> {
    check_pair(key, value)?;
    append(out, range_epoch, key, Some(value));
    Ok(())
}

/// [`append_put`] for the bytes of [`encode_delete`](super::encode_delete).
///
/// # Errors
/// Names the limit that the key breaks. `out` is unchanged then.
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

/// The effect and the root of a put with these lengths, or of a delete. The lengths are within the limits.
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
    use crate::command::{KEY_BYTES_MAX, VALUE_BYTES_MAX, WriteBatch, encode};

    #[test]
    fn a_plain_command_has_the_bytes_that_the_serializer_makes() {
        for key_len in (1..20).chain([KEY_BYTES_MAX]) {
            let key = vec![0xAB; key_len];
            for value_len in (0..20).chain([1000]) {
                let (value, mut out) = (vec![0xCD; value_len], vec![9; 3]);
                append_put(&mut out, 77, &key, &value).unwrap();
                assert_eq!(out[3..], encode(WriteBatch::new().put(key.clone(), value), 77).unwrap());
            }
            let mut out = vec![9; 3];
            append_delete(&mut out, 77, &key).unwrap();
            assert_eq!(out[3..], encode(WriteBatch::new().delete(key), 77).unwrap());
        }
    }

    #[test]
    fn a_command_beyond_the_limits_appends_nothing() {
        let mut out = vec![9];
        assert!(append_put(&mut out, 1, b"k", &vec![0; VALUE_BYTES_MAX + 1]).is_err());
        assert!(append_put(&mut out, 1, b"", b"v").is_err());
        assert!(append_delete(&mut out, 1, &[0; KEY_BYTES_MAX + 1]).is_err());
        assert_eq!(out, [9]);
    }
}
