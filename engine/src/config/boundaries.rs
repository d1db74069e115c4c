//! The `boundaries` setting: a comma-separated list of split keys, in which `\xNN` escapes any byte.

use super::Settings;
use floe_core::key_text;
use floe_raft::ConfigError;
use floe_shard::KEY_BYTES_MAX;
use std::collections::BTreeSet;

/// The maximum space that the boundaries may take in the boot record.
const BYTES_MAX: usize = 48 << 10;

impl Settings {
    /// Pre-splits a new cluster at these keys, overriding [`Config::shards`](super::Config::shards). Pass the same
    /// keys to all founders, on every start.
    ///
    /// ```
    /// let settings = floe::Settings::from(floe::Config::embedded("data")).with_boundaries(&["orders/", "users/"]);
    /// assert_eq!(settings.get("boundaries")?, "orders/,users/");
    /// # Ok::<(), floe::ConfigError>(())
    /// ```
    #[must_use]
    pub fn with_boundaries(mut self, keys: &[impl AsRef<[u8]>]) -> Self {
        let is_plain = |byte: &u8| byte.is_ascii_graphic() && !b",\\\"".contains(byte);
        let written =
            |byte: &u8| if is_plain(byte) { char::from(*byte).into() } else { format!("\\x{byte:02x}") };
        let keys =
            Vec::from_iter(keys.iter().map(|key| key.as_ref().iter().map(written).collect::<String>()));
        self.boundaries = (!keys.is_empty()).then(|| keys.join(","));
        self
    }

    /// Parses the boundaries, and returns them sorted and without duplicates.
    pub(crate) fn boundaries(&self) -> Result<Vec<Vec<u8>>, ConfigError> {
        let reject = |reason| ConfigError { field: "boundaries", reason };
        let invalid_key = |text| {
            reject(format!(
                "\"{text}\" is not a valid key: it needs 1 to {KEY_BYTES_MAX} bytes, and \\ must begin an escape \\xNN"
            ))
        };
        let texts = self.boundaries.iter().flat_map(|list| list.split(',')).map(str::trim);
        let keys: BTreeSet<_> = texts
            .map(|text| key_text::parse(text).ok_or_else(|| invalid_key(text)))
            .collect::<Result<_, _>>()?;
        match keys.iter().map(|key| 4 + key.len()).sum() {
            ..=BYTES_MAX => Ok(keys.into_iter().collect()),
            bytes => Err(reject(format!(
                "they take {bytes} bytes, and the limit is {BYTES_MAX}; create the rest with `floe split`"
            ))),
        }
    }
}
