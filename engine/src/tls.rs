//! Mutual TLS 1.3, by rustls: who is at the other end of a connection, and what it may do.
//!
//! A [`Keyring`] holds a process's own certificate and the CAs that it trusts, and reloads their files when they
//! change. It makes a [`Cipher`] for each connection. The other end's [`Certificate`] names a node by its number, or a
//! client with its [`Role`]. The node where a request comes in checks the role, before the request has any effect.
//! Nodes trust each other, so forwarded requests carry no identity.
//!
//! TLS lies below the frames, so neither a core's worker nor the simulator knows of it. A cipher turns bytes into
//! records and back, and never touches a socket. The handshake runs on the thread that exchanges hellos, never on a
//! core. The core or client poller then gets the socket and the cipher, and encrypts and decrypts in its own turn, so
//! all drivers keep their system calls. Kernel TLS would save a copy, but many kernels lack it.
//!
//! The cryptography is AWS-LC's, because it zeroes the keys that it frees.
//!
//! Invariants:
//! - No session is resumed, so every connection has shown a certificate.
//! - A cipher works only while the CA file in use accepts the certificate of its other end.
//! - A key's file and its decoded bytes are zeroed as soon as the library has the key. No error quotes a file.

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
pub use role::{Right, Role};
pub use status::{RevocationList, TlsStatus, TrustStatus};

use std::path::PathBuf;

/// The DNS name that every node's certificate has, and no client's. Nodes are known by their numbers, since their
/// addresses may change.
pub(crate) const NODE_NAME: &str = "floe-node";

/// The PEM files of one end of mutual TLS. `floe cert` makes them. They may be replaced while they are in use: a node
/// or a client notices that within a second.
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
    /// The certificates of the CAs that are trusted, and their lists of revoked certificates.
    pub ca: PathBuf,
    /// This end's certificate, followed by those of intermediate CAs.
    pub cert: PathBuf,
    /// This end's private key, without a password.
    pub key: PathBuf,
}

impl Tls {
    /// Names the three files. They are read when a node opens or a client connects.
    pub fn new(ca: impl Into<PathBuf>, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        Self { ca: ca.into(), cert: cert.into(), key: key.into() }
    }
}

/// Why files can't be used for TLS, or why a connection over TLS is refused. The text says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TlsError(pub(crate) String);

impl From<TlsError> for String {
    fn from(error: TlsError) -> Self {
        error.0
    }
}
