//! Parses and prints the values of settings, such as `150ms`, `64 MiB` or `true`. The configuration file and the
//! command line use the same syntax.

use super::Store;
use crate::tls::{InvalidRole, Role};
use floe_core::boot_record::cluster_text;
use floe_shard::NodeId;
use floe_store::Compression;
use std::path::PathBuf;
use std::time::Duration;

const TIME_UNITS: [(&str, u64); 4] = [("s", 1_000_000_000), ("ms", 1_000_000), ("us", 1000), ("ns", 1)];
const SIZE_UNITS: [(&str, u64); 4] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("", 1)];

/// Why a text is not a valid value for a setting. Most variants name the kind of value that was expected, and hold
/// the text.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    #[error(
        "`{0}` is not a valid duration: write a number and a unit, such as \"150ms\" (ns, us, ms, s, m, h, d)"
    )]
    Duration(String),
    #[error(
        "`{0}` is not a valid size: write a number of bytes, or a string such as \"64 MiB\" (KiB, MiB, GiB)"
    )]
    Size(String),
    #[error("`{0}` is not a non-negative integer")]
    Integer(String),
    #[error("`{0}` is too large")]
    TooLarge(String),
    #[error("`{0}` is neither a number nor \"0x\" and up to 32 hexadecimal digits")]
    ClusterId(String),
    #[error("`{0}` is neither true nor false")]
    Switch(String),
    #[error("`{0}` is not a valid compression: choose `lz4` or `none`")]
    Compression(String),
    #[error("`{0}` is not a valid store kind: choose `lsm` or `memory`")]
    Store(String),
    #[error("`{0}` is not a valid driver: choose \"auto\", \"ring\", \"epoll\" or \"glommio\"")]
    Driver(String),
    #[error("{0}: write a number, or \"auto\"")]
    Cores(Box<ValueError>),
    #[error(transparent)]
    Role(#[from] InvalidRole),
}

/// The unit of a setting's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unit {
    /// A whole number.
    Count,
    /// A size: `4096`, `64 MiB` (KiB, MiB, GiB).
    Bytes,
    /// A duration: `150ms` or `7d` (ns, us, ms, s, m, h, d), or `never`.
    Time,
    /// `true` or `false`.
    Switch,
    /// A name, a path or an address.
    Text,
}

impl Unit {
    /// Parses a number in this unit. Durations are returned in nanoseconds, and `never` is `u64::MAX`.
    fn parse(self, text: &str) -> Result<u64, ValueError> {
        match self {
            Self::Time if text == "never" => Ok(u64::MAX),
            Self::Time => parse_duration(text).map(nanos),
            Self::Bytes => parse_size(text),
            _ => text.parse().map_err(|_| ValueError::Integer(text.into())),
        }
    }

    /// Formats a number using the largest unit that divides it exactly.
    pub(super) fn print(self, number: u64) -> String {
        let (units, space) = match self {
            Self::Time if number == u64::MAX => return "never".into(),
            Self::Time => (TIME_UNITS, ""),
            Self::Bytes if number > 0 => (SIZE_UNITS, " "),
            _ => return number.to_string(),
        };
        let fits = units.into_iter().find(|(_, scale)| number.is_multiple_of(*scale));
        let (unit, scale) = fits.expect("every number is a multiple of 1");
        format!("{}{space}{unit}", number / scale).trim_end().into()
    }
}

/// Parses a duration with a unit, such as `150ms`, `1.5h` or `7d`.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, ValueError> {
    humantime::parse_duration(text).map_err(|_| ValueError::Duration(text.into()))
}

/// Parses a number of bytes, or a size with a unit, such as `64 MiB`.
pub(crate) fn parse_size(text: &str) -> Result<u64, ValueError> {
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let scale = SIZE_UNITS.iter().find(|(name, _)| *name == unit.trim());
    let bytes = scale.and_then(|(_, scale)| digits.parse::<u64>().ok()?.checked_mul(*scale));
    bytes.ok_or_else(|| ValueError::Size(text.into()))
}

/// Converts a duration to nanoseconds, saturating at `u64::MAX`.
pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// A field that holds a setting.
pub(super) trait Value {
    /// Parses and stores a new value. On error, the old value is kept.
    fn set(&mut self, text: &str, unit: Unit) -> Result<(), ValueError>;

    fn text(&self, unit: Unit) -> String {
        self.number().map_or_default(|number| unit.print(number))
    }

    /// The number that the setting's bounds apply to. A type that returns `None` must override `text`.
    fn number(&self) -> Option<u64> {
        None
    }
}

macro_rules! numbers {
    ($($type:ty),+) => {$(
        impl Value for $type {
            fn set(&mut self, text: &str, unit: Unit) -> Result<(), ValueError> {
                *self = Self::try_from(unit.parse(text)?).map_err(|_| ValueError::TooLarge(text.into()))?;
                Ok(())
            }

            fn number(&self) -> Option<u64> {
                u64::try_from(*self).ok()
            }
        }
    )+};
}

numbers!(u8, u16, u32, u64, usize);

impl Value for NodeId {
    fn set(&mut self, text: &str, unit: Unit) -> Result<(), ValueError> {
        self.0.set(text, unit)
    }

    fn number(&self) -> Option<u64> {
        Some(self.0)
    }
}

impl Value for Duration {
    fn set(&mut self, text: &str, unit: Unit) -> Result<(), ValueError> {
        *self = match unit.parse(text)? {
            u64::MAX => Self::MAX,
            nanos => Self::from_nanos(nanos),
        };
        Ok(())
    }

    fn number(&self) -> Option<u64> {
        Some(nanos(*self))
    }
}

/// The cluster id.
impl Value for u128 {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), ValueError> {
        let number =
            text.strip_prefix("0x").map_or_else(|| text.parse(), |digits| Self::from_str_radix(digits, 16));
        *self = number.map_err(|_| ValueError::ClusterId(text.into()))?;
        Ok(())
    }

    fn text(&self, _: Unit) -> String {
        cluster_text(*self)
    }
}

impl Value for bool {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), ValueError> {
        *self = text.parse().map_err(|_| ValueError::Switch(text.into()))?;
        Ok(())
    }

    fn text(&self, _: Unit) -> String {
        self.to_string()
    }
}

impl Value for String {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), ValueError> {
        *self = text.into();
        Ok(())
    }

    fn text(&self, _: Unit) -> String {
        self.clone()
    }
}

impl Value for PathBuf {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), ValueError> {
        *self = text.into();
        Ok(())
    }

    fn text(&self, _: Unit) -> String {
        self.to_string_lossy().into_owned()
    }
}

impl Value for Role {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), ValueError> {
        *self = text.parse()?;
        Ok(())
    }

    fn text(&self, _: Unit) -> String {
        self.to_string()
    }
}

impl Value for Compression {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), ValueError> {
        *self = match text {
            "lz4" => Self::Lz4,
            "none" => Self::None,
            _ => return Err(ValueError::Compression(text.into())),
        };
        Ok(())
    }

    fn text(&self, _: Unit) -> String {
        if *self == Self::Lz4 { "lz4" } else { "none" }.into()
    }
}

/// The kind of the store.
impl Value for Store {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), ValueError> {
        match (text, &*self) {
            ("lsm", Self::Lsm(_)) => {}
            ("lsm", Self::Memory) => *self = Self::default(),
            ("memory", _) => *self = Self::Memory,
            _ => return Err(ValueError::Store(text.into())),
        }
        Ok(())
    }

    fn text(&self, _: Unit) -> String {
        match self {
            Self::Memory => "memory".into(),
            Self::Lsm(_) => "lsm".into(),
        }
    }
}

/// `auto`, or a value.
impl<T: Value + Default> Value for Option<T> {
    fn set(&mut self, text: &str, unit: Unit) -> Result<(), ValueError> {
        if text == "auto" {
            *self = None;
            return Ok(());
        }
        let mut value = T::default();
        value.set(text, unit)?;
        *self = Some(value);
        Ok(())
    }

    fn text(&self, unit: Unit) -> String {
        self.as_ref().map_or_else(|| "auto".into(), |value| value.text(unit))
    }

    fn number(&self) -> Option<u64> {
        self.as_ref()?.number()
    }
}
