//! The `tls.*` settings.

use super::value::{Value, ValueError};
use super::{Config, Settings, Unit};
use crate::tls::{Keyring, Role, Tls, TlsError};
use floe_raft::ConfigError;
use std::path::PathBuf;
use std::sync::Arc;

/// The fields are documented in the `tls.*` rows of the settings table.
#[derive(Clone, Debug)]
pub(super) struct TlsSettings {
    pub ca: TlsFile,
    pub cert: TlsFile,
    pub key: TlsFile,
    pub is_required: bool,
    pub default_role: Role,
}

/// A file path, or "off".
#[derive(Clone, Debug)]
pub(super) struct TlsFile(Option<PathBuf>);

impl Value for TlsFile {
    fn set(&mut self, text: &str, _: Unit) -> Result<(), ValueError> {
        self.0 = (text != "off").then(|| text.into());
        Ok(())
    }

    fn text(&self, unit: Unit) -> String {
        self.0.as_ref().map_or_else(|| "off".into(), |path| path.text(unit))
    }
}

impl Default for TlsSettings {
    fn default() -> Self {
        let default_role = "admin".parse().expect("`admin` is a valid role");
        Self { ca: TlsFile(None), cert: TlsFile(None), key: TlsFile(None), is_required: true, default_role }
    }
}

impl Config {
    /// Requires mutual TLS for all connections with peers and clients. The certificate must contain the node's id.
    ///
    /// ```no_run
    /// use floe::{Config, Engine, Tls};
    ///
    /// let tls = Tls::new("certs/ca.crt", "certs/node-2.crt", "certs/node-2.key");
    /// let engine = Engine::open_tuned(Config::joining("data", "10.0.0.2:7401", &["10.0.0.1:7401"]).tls(tls))?;
    /// # Ok::<(), floe::OpenError>(())
    /// ```
    #[must_use]
    pub fn tls(self, files: Tls) -> Settings {
        Settings::from(self).with_tls(files)
    }
}

impl Settings {
    /// Sets `tls.ca`, `tls.cert` and `tls.key`, as [`Config::tls`] does.
    #[must_use]
    pub fn with_tls(mut self, files: Tls) -> Self {
        self.tls.ca = TlsFile(Some(files.ca));
        self.tls.cert = TlsFile(Some(files.cert));
        self.tls.key = TlsFile(Some(files.key));
        self
    }

    /// The TLS file paths, if all three are set.
    pub fn tls(&self) -> Option<Tls> {
        Some(Tls::new(self.tls.ca.0.as_ref()?, self.tls.cert.0.as_ref()?, self.tls.key.0.as_ref()?))
    }

    pub(super) fn validate_tls(&self) -> Result<(), ConfigError> {
        let files =
            [("tls.ca", &self.tls.ca.0), ("tls.cert", &self.tls.cert.0), ("tls.key", &self.tls.key.0)];
        match files.iter().find(|(_, file)| file.is_none()) {
            Some((field, _)) if files.iter().any(|(_, file)| file.is_some()) => Err(ConfigError {
                field,
                reason: "is missing: TLS needs tls.ca, tls.cert and tls.key".into(),
            }),
            _ => Ok(()),
        }
    }

    /// Loads the TLS files, if TLS is configured.
    pub(crate) fn keyring(&self) -> Result<Option<Arc<Keyring>>, TlsError> {
        let load = |files| Keyring::of_node(&files, self.tls.is_required, self.tls.default_role.clone());
        self.tls().map(|files| load(files).map(Arc::new)).transpose()
    }
}
