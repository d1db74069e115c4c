//! Keys as settings and certificates write them: `\xNN` stands for any byte.

use floe_shard::KEY_BYTES_MAX;

/// The key that a text stands for; `None` if it has no byte, too many, or a backslash that doesn't begin `\xNN`.
pub(crate) fn parse(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split('\\');
    let mut key = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.strip_prefix('x')?.split_at_checked(2)?;
        key.push(u8::from_str_radix(digits, 16).ok()?);
        key.extend(rest.as_bytes());
    }
    (1..=KEY_BYTES_MAX).contains(&key.len()).then_some(key)
}
