//! Translates rustls errors into messages that say which end is at fault and what to do.

use super::{NODE_NAME, TlsError, date};
use rustls::{AlertDescription as Alert, CertificateError, Error};

/// Explains why a connection failed.
pub(super) fn of_connection(error: &Error) -> TlsError {
    TlsError(match error {
        Error::InvalidCertificate(_) | Error::InvalidCertRevocationList(_) => {
            format!("the other end's certificate {}", of_certificate(error))
        }
        Error::NoCertificatesPresented => "the other end presented no certificate".into(),
        Error::PeerIncompatible(why) => format!("the other end must speak TLS 1.3 ({why:?})"),
        Error::AlertReceived(alert) => {
            let why = match alert {
                Alert::CertificateExpired => "has expired, or isn't valid yet: renew it, or check the clocks",
                Alert::CertificateRevoked => "was revoked: get a new one",
                Alert::UnknownCA | Alert::DecryptError => {
                    "was issued by a CA that the other end doesn't trust"
                }
                Alert::UnsupportedCertificate | Alert::BadCertificate | Alert::CertificateUnknown => {
                    "isn't valid for this purpose: `floe cert show` shows its holder"
                }
                other => return TlsError(format!("the other end has ended the connection ({other:?})")),
            };
            format!("this end's certificate is rejected, because it {why}")
        }
        other => other.to_string(),
    })
}

/// Explains what is wrong with a certificate, as a fragment that follows "the certificate".
pub(super) fn of_certificate(error: &Error) -> String {
    let Error::InvalidCertificate(error) = error else { return format!("can't be checked: {error}") };
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("has expired on {}: renew it", date(not_after.as_secs() as i64))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("isn't valid before {}: check the clocks", date(not_before.as_secs() as i64))
        }
        CertificateError::Revoked => "was revoked".into(),
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "was issued by a CA that is not in the local CA file".into()
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("is not a node certificate: it lacks the DNS name {NODE_NAME}")
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "isn't valid for this purpose: a node's needs serverAuth and clientAuth, and a client's needs clientAuth"
                .into()
        }
        other => format!("can't be used: {other}"),
    }
}
