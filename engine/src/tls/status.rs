//! [`TlsStatus`]: what a node tells of its certificate. The archived layout is part of the protocol.

use rkyv::{Archive, Deserialize, Serialize};

/// Seconds before its end from which a certificate is worth a warning.
const SOON_S: i64 = 14 * 24 * 3600;

/// How a node's TLS stands.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsStatus {
    /// The serial number of the certificate in use, in hexadecimal.
    pub serial: String,
    /// When that certificate expires, in seconds since 1970.
    pub expires_at: i64,
    /// Whether the node refuses plain text: `tls.required`.
    pub is_required: bool,
    /// Clients that are connected in plain text.
    pub plain_clients: u64,
    /// Why nobody takes the certificate for a new connection: it has expired, or was revoked.
    pub refused: Option<String>,
    /// Why files that have changed aren't in use. The node goes on with the ones before.
    pub unusable: Option<String>,
}

impl TlsStatus {
    /// Whether the certificate expires within 14 days, or has expired.
    pub fn expires_soon(&self) -> bool {
        self.expires_at < super::now_s() + SOON_S
    }
}
