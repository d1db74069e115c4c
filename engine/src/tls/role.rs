//! [`Role`]: a client's permissions, which are stored in the organizational unit of its certificate.
//!
//! For example, `read:orders/,write:carts/` allows reading the keys that start with `orders/`, and reading and
//! writing those that start with `carts/`.

use floe_core::key_text;
use floe_shard::KeyRange;
use std::fmt;
use std::str::FromStr;

/// A level of access. Each right includes the ones before it. Write includes read, because conditions and counter
/// results reveal a row's contents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// Gets and scans.
    Read,
    /// Puts, deletes, batches and commands.
    Write,
    /// Splits. When granted on all keys, also every operation that changes the cluster or a node.
    Admin,
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "admin",
        })
    }
}

/// A set of rights, each granted on all keys or on a key prefix. The default role has no rights.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Role {
    grants: Vec<(Right, KeyRange)>,
    text: String,
}

impl Role {
    /// Returns the role that a node has named as its reason for denying a request.
    pub(crate) fn of_denial(reason: &str) -> Option<Self> {
        let (_, role) = reason.strip_suffix('`')?.rsplit_once("; its role is `")?;
        role.parse().ok()
    }

    /// Returns the ranges on which the role has `right` or a higher one.
    pub(crate) fn ranges(&self, right: Right) -> impl Iterator<Item = &KeyRange> {
        self.grants.iter().filter(move |grant| grant.0 >= right).map(|grant| &grant.1)
    }

    /// Whether the role has `right` on this key.
    pub fn allows_key(&self, right: Right, key: &[u8]) -> bool {
        self.ranges(right).any(|range| range.contains(key))
    }

    /// Whether the role has `right` on the whole range. The range must lie within a single granted prefix.
    pub fn allows(&self, right: Right, keys: &KeyRange) -> bool {
        self.ranges(right).any(|range| range.contains(&keys.start) && range.covers(keys))
    }
}

/// A role's text contains a grant that cannot be parsed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{grant:?} is not a valid role: write read, write or admin, alone or as read:PREFIX")]
pub struct InvalidRole {
    grant: String,
}

impl FromStr for Role {
    type Err = InvalidRole;

    fn from_str(text: &str) -> Result<Self, InvalidRole> {
        if text == "none" {
            return Ok(Self::default());
        }
        let grants = text
            .split(',')
            .map(str::trim)
            .map(|part| grant(part).ok_or_else(|| InvalidRole { grant: part.into() }));
        Ok(Self { grants: grants.collect::<Result<_, _>>()?, text: text.into() })
    }
}

fn grant(text: &str) -> Option<(Right, KeyRange)> {
    let (name, keys) = match text.split_once(':') {
        Some((name, prefix)) => (name, KeyRange::prefix(key_text::parse(prefix)?.into())),
        None => (text, KeyRange::all()),
    };
    let right =
        [Right::Read, Right::Write, Right::Admin].into_iter().find(|right| right.to_string() == name)?;
    Some((right, keys))
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.grants.is_empty() { "none" } else { &self.text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange { start: start.into(), end: end.into() }
    }

    #[test]
    fn right_applies_within_its_prefix_and_includes_lower_rights() {
        let role: Role = r"read:a/, write:b\x2c,admin:\xff".parse().unwrap();
        let most = |key: &[u8]| {
            [Right::Admin, Right::Write, Right::Read].into_iter().find(|&right| role.allows_key(right, key))
        };
        assert_eq!([&b"a"[..], b"a0", b"b", b"b-", b""].map(most), [None; 5]);
        assert_eq!(
            [&b"a/"[..], b"b,7", b"\xff\xff"].map(most),
            [Right::Read, Right::Write, Right::Admin].map(Some)
        );
        assert!(
            role.allows(Right::Read, &range("a/", "a0")) && role.allows(Right::Read, &range("b,", "b,x"))
        );
        for outside in
            [range("a/", ""), range("", "a0"), range("a/", "a0\0"), range("a/", "b,x"), range("c", "a/5")]
        {
            assert!(!role.allows(Right::Read, &outside), "{outside:?}");
        }
    }

    #[test]
    fn malformed_role_is_rejected() {
        for text in ["", "raed", "Admin", "read:", "read,", r"write:a\", "node", "none,admin"] {
            assert!(text.parse::<Role>().unwrap_err().to_string().contains("is not a valid role"), "{text}");
        }
        assert!(!"none".parse::<Role>().unwrap().allows_key(Right::Read, b"a"));
    }
}
