//! Mutual TLS 1.3 with rustls, which authenticates the other end of a connection and determines its permissions.
//!
//! A [`Keyring`] holds a process's own certificate and its trusted CAs, and reloads their files when they change.
//! It creates a [`Cipher`] for each connection. The other end's [`Certificate`] identifies either a node, by its
//! id, or a client with a [`Role`]. The node that receives a client's request checks the role before the request
//! has any effect. Nodes trust each other, so forwarded requests carry no identity.
//!
//! TLS sits below the frame layer, so neither a core's worker nor the simulator knows about it. A cipher converts
//! between plaintext and TLS records, and never touches a socket. The handshake runs on the thread that exchanges
//! hellos, never on a core. The core or client poller then receives the socket together with the cipher, and
//! encrypts and decrypts during its own turn, so every driver makes the same system calls as without TLS. Kernel
//! TLS would save a copy, but many kernels lack it.
//!
//! The cryptographic provider is AWS-LC, because it zeroes keys when it frees them.
//!
//! # Invariants
//!
//! - Sessions are never resumed, so every connection has presented a certificate.
//! - A cipher works only while the current CA file accepts the other end's certificate.
//! - The contents of a key file and its decoded bytes are zeroed as soon as the library has the key. No error
//!   quotes a file's contents.

#![allow(clippy::disallowed_methods, reason = "certificates are not in the data directory")]

pub(crate) mod ca_file;
mod certificate;
mod cipher;
mod keyring;
mod loaded;
pub(crate) mod pem;
mod reasons;
mod role;
mod status;
#[cfg(feature = "cli")]
#[cfg(test)]
mod tests;

pub use certificate::{Certificate, Holder, date};
pub use cipher::Cipher;
pub use keyring::Keyring;
pub use role::{InvalidRole, Right, Role};
pub use status::{RevocationList, TlsStatus, TrustStatus};

use std::path::PathBuf;

/// The DNS name in every node's certificate, which no client's certificate has. Nodes are identified by their ids
/// instead of host names, because their addresses may change.
pub(crate) const NODE_NAME: &str = "floe-node";

/// The PEM files that a node or a client uses for mutual TLS. `floe cert` creates them. They may be replaced while
/// in use, and a node or a client picks up the change within a second.
///
/// ```no_run
/// use floe::{Client, Tls};
///
/// let tls = Tls::new("certs/ca.crt", "certs/client-app.crt", "certs/client-app.key");
/// let client = Client::connect_with(&["10.0.0.1:7401"], &tls)?;
/// # Ok::<(), floe::ConnectError>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tls {
    /// The certificates of the trusted CAs, and their certificate revocation lists.
    pub ca: PathBuf,
    /// This end's certificate, followed by those of any intermediate CAs.
    pub cert: PathBuf,
    /// This end's private key, which must not be protected by a password.
    pub key: PathBuf,
}

impl Tls {
    /// Specifies the three files. They are not read until a node opens or a client connects.
    pub fn new(ca: impl Into<PathBuf>, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { ca: ca.into(), cert: cert.into(), key: key.into() }
    }
}

/// Why TLS files cannot be used, or why a TLS connection was rejected. The message says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(crate) String);

impl From<TlsError> for String {
    fn from(error: TlsError) -> Self {
        error.0
    }
}
