//! The wire form of a node's certificate and CA status. The fields correspond to those of `floe::TlsStatus` and
//! `floe::TrustStatus`. The archived layouts are part of the protocol.

use rkyv::{Archive, Deserialize, Serialize};

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    pub serial: String,
    pub expires_at: i64,
    pub is_required: bool,
    pub plain_clients: u64,
    pub refused: Option<String>,
    pub unusable: Option<String>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustInfo {
    /// The issuer and the number of entries of each certificate revocation list.
    pub lists: Vec<(String, u64)>,
    pub ca_name: String,
    pub ca_valid: Option<(i64, i64)>,
}
