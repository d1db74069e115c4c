//! [`CaFile`]: the CA certificates and certificate revocation lists (CRLs) in one file.
//!
//! CRLs are stored in the CA file, so the first revocation needs no change of settings.
//!
//! rustls finds a CRL by its issuer's name, uses the first match, and never checks whether a trusted CA is itself
//! revoked. A CRL could therefore be loaded and silently have no effect. This module prevents that, either by
//! applying the CRL itself or by rejecting the file.

use super::TlsError;
use super::pem::{self, Pem};
use super::status::{RevocationList, TrustStatus};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use std::path::Path;
use x509_parser::certificate::X509Certificate;
use x509_parser::revocation_list::CertificateRevocationList;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

/// Why a CA file was rejected. Each message is a sentence fragment that is meant to follow the file's name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CaFileError {
    #[error("has a corrupt certificate")]
    CorruptCertificate,
    #[error("has a corrupt list of revoked certificates")]
    CorruptList,
    #[error("has two lists of revoked certificates of \"{issuer}\": keep the newer one")]
    DuplicateList { issuer: String },
    #[error("has only CAs that its own lists revoke")]
    AllRevoked,
    #[error(
        "has a list of revoked certificates that revokes nothing: it names its issuer \"{issuer}\", but the CA that \
         signed it is \"{signer}\". Recreate the list with the tool that made the CA"
    )]
    WrongIssuer { issuer: String, signer: String },
    #[error(
        "has two CAs named \"{issuer}\" and a list of revoked certificates under that name. A list is found by name, \
         so all certificates of the other CA would be rejected: give the new CA a name of its own"
    )]
    AmbiguousIssuer { issuer: String },
    #[error(
        "has a list of revoked certificates that its CA \"{issuer}\" hasn't signed: it is corrupt, or comes from \
         another CA with that name"
    )]
    BadSignature { issuer: String },
}

/// The contents of a CA file, validated so that each of its CRLs takes effect.
pub(crate) struct CaFile {
    /// The trusted CAs.
    pub trusted: Vec<CertificateDer<'static>>,
    /// The CAs that a CRL in the same file revokes, and their subordinate CAs.
    pub revoked: Vec<CertificateDer<'static>>,
    pub lists: Vec<CertificateRevocationListDer<'static>>,
    summaries: Vec<RevocationList>,
}

impl CaFile {
    pub(crate) fn read(file: &Pem<'_>) -> Result<Self, TlsError> {
        let certificates = file.certificates()?;
        file.check_no_list_is_skipped()?;
        Self::new(certificates, file.all(pem::REVOKED)?).map_err(|why| file.fault(why))
    }

    /// Validates the contents of a CA file.
    pub(crate) fn new(
        certificates: Vec<CertificateDer<'static>>,
        lists: Vec<CertificateRevocationListDer<'static>>,
    ) -> Result<Self, CaFileError> {
        let cas: Result<Vec<_>, _> =
            certificates.iter().map(|der| parse_x509_certificate(der).map(|(_, ca)| ca)).collect();
        let cas = cas.map_err(|_| CaFileError::CorruptCertificate)?;
        let parsed: Result<Vec<_>, _> =
            lists.iter().map(|der| parse_x509_crl(der).map(|(_, list)| list)).collect();
        let parsed = parsed.map_err(|_| CaFileError::CorruptList)?;

        // rustls would ignore a second CRL from the same issuer, so reject it.
        for (at, list) in parsed.iter().enumerate() {
            check_issuer(list, &cas)?;
            if parsed[..at].iter().any(|other| other.issuer().as_raw() == list.issuer().as_raw()) {
                return Err(CaFileError::DuplicateList { issuer: list.issuer().to_string() });
            }
        }

        let summary = |list: &CertificateRevocationList<'_>| RevocationList {
            issuer: list.issuer().to_string(),
            count: list.iter_revoked_certificates().count() as u64,
        };
        let summaries = parsed.iter().map(summary).collect();

        // rustls does not check trust anchors for revocation, so revoked CAs are removed here.
        let mut trusted = Vec::new();
        let mut revoked = Vec::new();
        for (bytes, is_revoked) in certificates.iter().zip(find_revoked(&cas, &parsed)) {
            if is_revoked {
                revoked.push(bytes.clone());
            } else {
                trusted.push(bytes.clone());
            }
        }
        if trusted.is_empty() {
            return Err(CaFileError::AllRevoked);
        }
        Ok(Self { trusted, revoked, lists, summaries })
    }

    /// Summarizes the file's CRLs, and finds the CA that expires first among the issuers of `chain`.
    pub(super) fn status(&self, chain: &[CertificateDer<'_>]) -> TrustStatus {
        let chain = parse_all(chain);
        let trusted = parse_all(&self.trusted);
        let mut above = Vec::from_iter(chain.iter().skip(1));
        let mut below = chain.first();
        // Walk up the issuers. The loop needs a bound, because a root is its own issuer.
        for _ in 0..chain.len() + trusted.len() {
            let Some(name) = below.map(|certificate| certificate.issuer().as_raw()) else { break };
            let issuers = trusted.iter().chain(&chain).filter(|ca| ca.subject().as_raw() == name);
            below = issuers.max_by_key(|ca| ca.validity().not_after);
            above.extend(below);
        }
        let first = above.into_iter().min_by_key(|ca| ca.validity().not_after);
        TrustStatus {
            lists: self.summaries.clone(),
            ca_name: first.map_or_default(|ca| ca.subject().to_string()),
            ca_valid: first
                .map(|ca| (ca.validity().not_before.timestamp(), ca.validity().not_after.timestamp())),
        }
    }
}

impl RevocationList {
    /// Reads the revocation lists from a file of certificates. The file is validated in the same way as a node's CA
    /// file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or if one of its lists would have no effect.
    pub fn read(path: &Path) -> Result<Vec<Self>, TlsError> {
        Ok(CaFile::read(&Pem::read("certificate", path)?)?.summaries)
    }
}

fn parse_all<'a>(all: &'a [CertificateDer<'_>]) -> Vec<X509Certificate<'a>> {
    all.iter().filter_map(|der| Some(parse_x509_certificate(der).ok()?.1)).collect()
}

/// Whether a CRL was signed with this CA's key, regardless of the issuer name in the CRL.
fn has_signed(ca: &X509Certificate<'_>, list: &CertificateRevocationList<'_>) -> bool {
    let key = &ca.public_key().subject_public_key.data;
    let signed = list.tbs_cert_list.as_ref();
    let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
    algorithms
        .iter()
        .any(|algorithm| algorithm.verify_signature(key, signed, &list.signature_value.data).is_ok())
}

/// Fails unless a CRL's issuer name and signature refer to the same CA. That CA may be absent from the file,
/// because an intermediate CA can be presented in a peer's chain.
fn check_issuer(
    list: &CertificateRevocationList<'_>,
    cas: &[X509Certificate<'_>],
) -> Result<(), CaFileError> {
    let name = list.issuer();
    let named = Vec::from_iter(cas.iter().filter(|ca| ca.subject().as_raw() == name.as_raw()));
    let Some(first) = named.first() else {
        return cas.iter().find(|ca| has_signed(ca, list)).map_or(Ok(()), |ca| {
            Err(CaFileError::WrongIssuer { issuer: name.to_string(), signer: ca.subject().to_string() })
        });
    };
    if named.iter().any(|ca| ca.public_key().raw != first.public_key().raw) {
        return Err(CaFileError::AmbiguousIssuer { issuer: name.to_string() });
    }
    if !has_signed(first, list) {
        return Err(CaFileError::BadSignature { issuer: name.to_string() });
    }
    Ok(())
}

/// Returns for each CA whether it is revoked, either directly by a CRL or because all of its issuers in the file
/// are.
fn find_revoked(cas: &[X509Certificate<'_>], lists: &[CertificateRevocationList<'_>]) -> Vec<bool> {
    let is_listed = |ca: &X509Certificate<'_>| {
        let of_issuer = lists.iter().filter(|list| list.issuer().as_raw() == ca.issuer().as_raw());
        of_issuer.flat_map(|list| list.iter_revoked_certificates()).any(|entry| *entry.serial() == ca.serial)
    };
    let mut revoked = Vec::from_iter(cas.iter().map(is_listed));
    let is_orphan = |at: usize, revoked: &[bool]| {
        let is_issuer = |&other: &usize| cas[other].subject().as_raw() == cas[at].issuer().as_raw();
        let mut issuers = (0..cas.len()).filter(is_issuer).peekable();
        issuers.peek().is_some() && issuers.all(|other| revoked[other])
    };
    while let Some(at) = (0..cas.len()).find(|&at| !revoked[at] && is_orphan(at, &revoked)) {
        revoked[at] = true;
    }
    revoked
}
