//! [`TlsStatus`]: what a node reports about its certificate and its CA file.

use floe_core::protocol::control::{CertificateInfo, TrustInfo};
use floe_os::clock::wall_s;
use rkyv::{Archive, Deserialize, Serialize};

/// How many seconds before its expiry a certificate triggers a warning.
const SOON_S: i64 = 14 * 24 * 3600;
/// A CA triggers a warning in the last `1 / CA_LAST_PART` of its lifetime, because replacing it takes far longer
/// than renewing a certificate.
const CA_WARNING_DIVISOR: i64 = 10;

/// The state of a node's TLS: its certificate, its CA and its revocation lists.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsStatus {
    /// The serial number of the certificate in use, in hexadecimal.
    pub serial: String,
    /// When that certificate expires, in seconds since the Unix epoch.
    pub expires_at: i64,
    /// Whether the node rejects plaintext connections (`tls.required`).
    pub is_required: bool,
    /// The number of clients that are connected without TLS.
    pub plain_clients: u64,
    /// Why new connections reject the certificate, if it has expired or was revoked.
    pub refused: Option<String>,
    /// Why the changed TLS files cannot be used. The node continues with the previous ones.
    pub unusable: Option<String>,
    /// A summary of the CA file in use.
    #[rkyv(with = rkyv::with::Skip)]
    pub trust: TrustStatus,
}

/// A summary of a node's CA file.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrustStatus {
    /// The certificate revocation lists in the file.
    pub lists: Vec<RevocationList>,
    /// The subject of the CA that expires first among the issuers of the node's certificate.
    pub ca_name: String,
    /// The start and end of that CA's validity, in seconds since the Unix epoch.
    pub ca_valid: Option<(i64, i64)>,
}

/// A summary of one certificate revocation list.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RevocationList {
    /// The subject of the CA that issued the list.
    pub issuer: String,
    /// The number of certificates that it revokes.
    pub count: u64,
}

impl TrustStatus {
    /// Returns when the CA expires, in seconds since the Unix epoch.
    pub fn ca_expires_at(&self) -> Option<i64> {
        self.ca_valid.map(|(_, until)| until)
    }

    /// Whether the CA is in the last tenth of its lifetime, or has expired.
    pub fn ca_expires_soon(&self) -> bool {
        self.ca_valid.is_some_and(|(from, until)| wall_s() > until - (until - from) / CA_WARNING_DIVISOR)
    }
}

impl std::fmt::Display for RevocationList {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "list of \"{}\" with {} revoked", self.issuer, self.count)
    }
}

impl TlsStatus {
    pub(crate) fn of((certificate, trust): (CertificateInfo, TrustInfo)) -> Self {
        let CertificateInfo { serial, expires_at, is_required, plain_clients, refused, unusable } =
            certificate;
        let lists = trust.lists.into_iter().map(|(issuer, count)| RevocationList { issuer, count }).collect();
        let trust = TrustStatus { lists, ca_name: trust.ca_name, ca_valid: trust.ca_valid };
        Self { serial, expires_at, is_required, plain_clients, refused, unusable, trust }
    }

    pub(crate) fn into_info(self) -> (CertificateInfo, TrustInfo) {
        let Self { serial, expires_at, is_required, plain_clients, refused, unusable, trust } = self;
        let lists = trust.lists.into_iter().map(|list| (list.issuer, list.count)).collect();
        let trust = TrustInfo { lists, ca_name: trust.ca_name, ca_valid: trust.ca_valid };
        (CertificateInfo { serial, expires_at, is_required, plain_clients, refused, unusable }, trust)
    }

    /// Whether the certificate expires within 14 days, or has expired.
    pub fn expires_soon(&self) -> bool {
        self.expires_at < wall_s() + SOON_S
    }
}
