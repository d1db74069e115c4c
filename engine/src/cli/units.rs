//! Parses the durations and sizes of flags. They take the same units as settings do, such as `10m` or `2 GiB`. A bare
//! number has the unit that the flag's help names.

use crate::config::{parse_duration, parse_size};
use std::time::Duration;

/// Parses a duration that must have a unit.
///
/// # Errors
/// The message says how to write one.
pub fn duration(text: &str) -> Result<Duration, String> {
    parse_duration(text).map_err(|error| error.to_string())
}

/// Parses a duration, in which a bare number means seconds.
///
/// # Errors
/// The message says how to write one.
pub fn seconds(text: &str) -> Result<Duration, String> {
    let bare = text.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    bare.map_or_else(|| duration(text), Ok)
}

/// Like [`seconds`], for a value that is stored in whole seconds.
///
/// # Errors
/// The text is not a duration, has a fraction of a second, or is over a century.
pub fn whole_seconds(text: &str) -> Result<u32, String> {
    let duration = seconds(text)?;
    let whole = u32::try_from(duration.as_secs()).ok().filter(|_| duration.subsec_nanos() == 0);
    whole.ok_or_else(|| format!("must be a whole number of seconds, up to {}", u32::MAX))
}

/// Parses a size and returns its bytes. A bare number means MiB.
///
/// # Errors
/// The message says how to write one.
pub fn mebibytes(text: &str) -> Result<u64, String> {
    if let Ok(mebibytes) = text.parse::<u32>() {
        return Ok(u64::from(mebibytes) << 20);
    }
    let bytes = parse_size(text).ok().filter(|_| text.ends_with('B'));
    bytes.ok_or_else(|| "expected a number of MiB, or a size such as 2GiB (KiB, MiB, GiB)".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

    #[test]
    fn settings_and_flags_take_the_same_durations() {
        for (text, expected) in
            [("7d", 604_800), ("12h", 43_200), ("10m", 600), ("1.5h", 5_400), ("90 s", 90)]
        {
            assert_eq!(whole_seconds(text), Ok(expected));
            let mut settings = Settings::from(crate::Config::embedded("data"));
            settings.set("scrub_period", text).unwrap();
            assert_eq!(settings.get("scrub_period").unwrap(), format!("{expected}s"));
        }
        for text in ["", "-1", "7 days ago", "1e400", "s"] {
            assert!(seconds(text).is_err(), "{text}");
        }
    }

    #[test]
    fn bare_number_has_the_unit_of_its_flag() {
        assert_eq!(seconds("0.25"), Ok(Duration::from_millis(250)));
        assert!(duration("30").is_err() && whole_seconds("0.5").is_err());
        assert_eq!([mebibytes("64"), mebibytes("2GiB")], [Ok(64 << 20), Ok(2 << 30)]);
        assert!(mebibytes("99999999999").is_err(), "too many MiB must not be read as bytes");
    }
}
