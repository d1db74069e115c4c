//! A PEM parser that is safe for private keys.
//!
//! The parsers in the available libraries leave copies of a key in freed memory and quote input lines in their
//! errors. Here, every buffer is allocated at its final size, so it is never reallocated, and is zeroed when it is
//! dropped.

use super::TlsError;
use base64ct::{Base64, Encoding};
use rustls::pki_types::PrivateKeyDer;
use std::fs::File;
use std::io::Read;
use std::path::Path;
use zeroize::Zeroizing;

pub(crate) const CERTIFICATE: &str = "CERTIFICATE";
pub(crate) const REVOKED: &str = "X509 CRL";
pub(crate) const KEY: &str = "PRIVATE KEY";

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";
/// The shortest word that is treated as a line of Base64. Tools write lines of 64 or 76 characters, and words in
/// comments are shorter.
const BASE64_LINE_MIN: usize = 40;
/// Enough for a few hundred thousand revoked certificates.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// The contents of a PEM file.
pub(crate) struct Pem<'a> {
    path: &'a Path,
    bytes: Zeroizing<Vec<u8>>,
}

impl<'a> Pem<'a> {
    /// Reads a file. `what` describes it in error messages.
    pub(crate) fn read(what: &str, path: &'a Path) -> Result<Self, TlsError> {
        // If the PEM text was passed in place of a path, the usual error would print it, including any key.
        if path.to_string_lossy().contains(DASHES) && !path.exists() {
            return Err(TlsError(format!("the {what} must be given as the name of a file, not as its text")));
        }
        let fail = |error| TlsError(format!("can't read the {what} {}: {error}", path.display()));
        // Reject pipes, which would block and could not be read again on a reload.
        let metadata = std::fs::metadata(path).map_err(fail)?;
        if !metadata.is_file() || metadata.len() > FILE_BYTES_MAX {
            return Err(fail(std::io::Error::other("it must be a plain file of 16 MiB at most")));
        }
        let mut bytes = Zeroizing::new(vec![0; metadata.len() as usize]);
        File::open(path).and_then(|mut file| file.read_exact(&mut bytes)).map_err(fail)?;
        Ok(Self { path, bytes })
    }

    /// Builds an error about this file.
    pub(crate) fn fault(&self, what: impl std::fmt::Display) -> TlsError {
        TlsError(format!("{} {what}", self.path.display()))
    }

    /// Returns the label and body of each section. Text between sections is ignored.
    fn sections(&self) -> Result<Vec<(&str, &str)>, TlsError> {
        let mut sections = Vec::new();
        for text in self.bytes.utf8_chunks().flat_map(|chunk| chunk.valid().split(BEGIN).skip(1)) {
            let section = text.split_once(DASHES).and_then(|(label, rest)| {
                let (body, end) = rest.split_once(END)?;
                end.strip_prefix(label)?.starts_with(DASHES).then_some((label, body))
            });
            sections.push(
                section.ok_or_else(|| self.fault("has an unterminated section: is the file truncated?"))?,
            );
        }
        Ok(sections)
    }

    /// Fails if the file contains something that may be a revocation list in a form that would be ignored. Comments
    /// between sections are allowed.
    pub(crate) fn check_no_list_is_skipped(&self) -> Result<(), TlsError> {
        let reject = |what: &str| {
            Err(self.fault(format!(
                "has {what}, which would be skipped. A list of revoked certificates must be PEM, from \
                 \"{BEGIN}{REVOKED}{DASHES}\" on: `openssl crl -inform DER` converts one"
            )))
        };
        // DER uses such bytes as the tags of integers and object identifiers.
        if self.bytes.iter().any(|&byte| byte < b'\t') {
            return reject("binary data such as DER");
        }

        let is_other_list =
            |label: &str| label != REVOKED && ["CRL", "PKCS", "CMS"].iter().any(|word| label.contains(word));
        if self.sections()?.iter().any(|(label, _)| is_other_list(label)) {
            return reject("a section for lists or bundles with another label");
        }

        let intermediates = self.bytes.utf8_chunks().flat_map(|chunk| {
            let mut parts = chunk.valid().split(BEGIN);
            parts.next().into_iter().chain(parts.filter_map(|part| Some(part.split_once(END)?.1)))
        });
        let mut words = intermediates
            .flat_map(|text| text.split(|c: char| !c.is_ascii_alphanumeric() && !"+/".contains(c)));
        // These are the prefixes of Base64-encoded DER and of a Base64-encoded PEM file.
        if words
            .any(|word| word.len() >= BASE64_LINE_MIN && (word.starts_with("MI") || word.starts_with("LS0t")))
        {
            return reject("Base64 outside of a section");
        }
        Ok(())
    }

    fn decode(&self, body: &str) -> Result<Zeroizing<Vec<u8>>, TlsError> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(body.len()));
        bytes.extend(body.bytes().filter(|byte| !byte.is_ascii_whitespace()));
        let decoded = Base64::decode_in_place(&mut bytes).map(<[u8]>::len);
        bytes.truncate(decoded.map_err(|_| self.fault("has a section that isn't Base64: is it corrupt?"))?);
        Ok(bytes)
    }

    /// Decodes all sections with this label. The results are not zeroed, so they must not be secret.
    pub(crate) fn all<T: From<Vec<u8>>>(&self, label: &str) -> Result<Vec<T>, TlsError> {
        let bodies = self.sections()?.into_iter().filter(|section| section.0 == label);
        bodies.map(|(_, body)| Ok(self.decode(body)?.to_vec().into())).collect()
    }

    /// Returns the certificates, and fails if there are none.
    pub(crate) fn certificates<T: From<Vec<u8>>>(&self) -> Result<Vec<T>, TlsError> {
        let certificates = self.all(CERTIFICATE)?;
        if certificates.is_empty() {
            return Err(self.fault("has no certificate: it needs PEM, as `floe cert` writes it"));
        }
        Ok(certificates)
    }

    /// Calls `take` with the first private key, and zeroes the decoded bytes afterwards.
    pub(crate) fn with_key<T>(&self, take: impl FnOnce(&PrivateKeyDer<'_>) -> T) -> Result<T, TlsError> {
        let key = self.sections()?.into_iter().find(|(label, _)| label.ends_with(KEY));
        let (label, body) =
            key.ok_or_else(|| self.fault("has no private key: it needs PEM, as `floe cert` writes it"))?;
        if label.starts_with("ENCRYPTED") || body.contains("Proc-Type:") {
            return Err(self.fault("has a password: `openssl pkey` writes a key without one"));
        }
        let bytes = self.decode(body)?;
        let key =
            PrivateKeyDer::try_from(&bytes[..]).map_err(|_| self.fault("has a key in an unknown format"))?;
        Ok(take(&key))
    }
}

/// Encodes one PEM section.
#[cfg(feature = "cli")]
pub(crate) fn section(label: &str, bytes: &[u8]) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::with_capacity(2 * (bytes.len() + label.len()) + 64));
    let mut line = Zeroizing::new([0; 64]);
    text.extend([BEGIN, label, DASHES, "\n"]);
    for part in bytes.chunks(48) {
        text.extend([Base64::encode(part, &mut *line).expect("48 bytes take 64 characters"), "\n"]);
    }
    text.extend([END, label, DASHES, "\n"]);
    text
}
