//! [`Authority`] is the certificate authority (CA) that `floe cert` keeps in a directory.
//!
//! | File | Contents |
//! |---|---|
//! | `ca.crt` | The CA's certificate and its certificate revocation list |
//! | `ca.key` | The CA's private key |
//! | `node-3.crt`, `node-3.key`, `client-app.crt`, `client-app.key` | Issued certificates and their keys |
//! | `replaced/node-3-SERIAL.crt` | Certificates that were renewed, kept so that they can still be revoked |
//!
//! Keys are ECDSA P-256, and their files are readable only by their owner. Each file is replaced atomically.

use crate::tls::ca_file::CaFile;
use crate::tls::pem::{self, Pem};
use crate::tls::{Certificate, Holder, NODE_NAME, Role, Tls, date};
use floe_os::clock::{random, wall_s};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams,
};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use time::OffsetDateTime;
use x509_parser::extensions::ParsedExtension;
use x509_parser::x509::X509Name;
use x509_parser::{parse_x509_certificate, parse_x509_crl};
use zeroize::Zeroizing;

/// The number of seconds in a day.
pub const DAY_S: i64 = 24 * 3600;
/// Certificates are backdated by this many seconds, to tolerate clocks that are behind.
const SKEW_S: i64 = 3600;
const NAME_BYTES_MAX: usize = 64;

/// A certificate authority in a directory, which issues and revokes certificates. The directory is locked while this is
/// open.
pub struct Authority {
    dir: PathBuf,
    key: Zeroizing<KeyPair>,
    /// The certificate in `ca.crt` that matches the key. The file holds two while the CA is being rotated.
    ca_certificate: Vec<u8>,
    expires_at: i64,
    /// Prevents concurrent commands from overwriting each other's revocations.
    _lock: File,
}

impl Authority {
    /// Creates a CA that is valid for `lifetime_s` seconds.
    ///
    /// # Errors
    /// Fails if the directory already has a CA or cannot be written.
    pub fn create(dir: &Path, lifetime_s: i64) -> Result<Self, String> {
        let file = dir.join("ca.crt");
        let key_file = dir.join("ca.key");
        if let Some(existing) = [&file, &key_file].into_iter().find(|path| path.exists()) {
            return Err(format!(
                "{} already exists: use that CA, or choose another --dir",
                existing.display()
            ));
        }
        // Revocation lists are matched to their CA by name, so the name must be unique.
        let holder = Holder::Authority(format!("Floe CA {:016x}", random()));
        let key = new_key()?;
        let mut params = params(&holder, &[], wall_s().saturating_add(lifetime_s))?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let certificate = params.self_signed(&*key).map_err(creation_error)?;
        save(&key_file, &pem::section(pem::KEY, key.serialized_der()), 0o600)?;
        save(&file, &pem::section(pem::CERTIFICATE, certificate.der()), 0o644)?;
        Self::open(dir)
    }

    /// Opens the CA in a directory. Blocks while another process has it open.
    ///
    /// # Errors
    /// Fails if the directory has no CA, or if the key does not match a certificate in `ca.crt`.
    pub fn open(dir: &Path) -> Result<Self, String> {
        let file = dir.join("ca.crt");
        let key_file = dir.join("ca.key");
        let lock = File::open(&key_file).and_then(|lock| lock.lock().map(|()| lock)).map_err(|error| {
            format!(
                "can't read {}: {error}; `floe cert ca` makes a CA, and --dir says where it is",
                key_file.display()
            )
        })?;

        let key =
            Pem::read("CA's key", &key_file)?.with_key(|key| KeyPair::try_from(key).map(Zeroizing::new))?;
        let key = key.map_err(|error| format!("{} can't be used: {error}", key_file.display()))?;

        let matches_key = |bytes: &Vec<u8>| {
            let parsed = parse_x509_certificate(bytes);
            parsed.is_ok_and(|(_, certificate)| {
                certificate.public_key().subject_public_key.data == key.public_key_raw()
            })
        };
        let ca_certificate = Pem::read("CA file", &file)?.certificates()?.into_iter().find(matches_key);
        let ca_certificate = ca_certificate
            .ok_or_else(|| format!("{} isn't the key of a CA in {}", key_file.display(), file.display()))?;
        let expires_at = Certificate::parse(&ca_certificate)?.expires_at;
        Ok(Self { dir: dir.to_owned(), key, ca_certificate, expires_at, _lock: lock })
    }

    /// The paths of a holder's files in a CA's directory. The files do not need to exist.
    pub fn files_in(dir: &Path, holder: &Holder) -> Tls {
        let stem = match holder {
            Holder::Node(node) => format!("node-{}", node.0),
            Holder::Client { name, .. } => format!("client-{name}"),
            Holder::Authority(_) => "ca".into(),
        };
        Tls::new(dir.join("ca.crt"), dir.join(format!("{stem}.crt")), dir.join(format!("{stem}.key")))
    }

    /// Issues a new key and certificate, replacing any that the holder had. The certificate is valid for `lifetime_s`
    /// seconds, but no longer than the CA. A node's certificate also covers `hosts`, for HTTPS.
    ///
    /// # Errors
    /// Fails if a name or role is invalid, if the CA has expired, or if the directory cannot be written.
    pub fn issue(&self, holder: &Holder, hosts: &[String], lifetime_s: i64) -> Result<Tls, String> {
        let mut names = Vec::new();
        let mut uses = vec![ExtendedKeyUsagePurpose::ClientAuth];
        match holder {
            Holder::Node(_) => {
                names.extend([NODE_NAME.into()].into_iter().chain(hosts.iter().cloned()));
                uses.push(ExtendedKeyUsagePurpose::ServerAuth);
            }
            Holder::Client { name, role } => check_client(name, role.as_deref())?,
            Holder::Authority(_) => return Err("a CA cannot issue another CA".into()),
        }
        if self.expires_at < wall_s() {
            return Err(format!("the CA expired on {}: create a new one", date(self.expires_at)));
        }

        let key = new_key()?;
        let mut params = params(holder, &names, wall_s().saturating_add(lifetime_s).min(self.expires_at))?;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = uses;
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(&*key, &self.issuer()?).map_err(creation_error)?;
        self.check_name(parse_x509_certificate(certificate.der()).map_err(creation_error)?.1.issuer())?;

        let files = Self::files_in(&self.dir, holder);
        self.keep_replaced(&files.cert)?;
        save(&files.key, &pem::section(pem::KEY, key.serialized_der()), 0o600)?;
        save(&files.cert, &pem::section(pem::CERTIFICATE, certificate.der()), 0o644)?;
        Ok(files)
    }

    fn issuer(&self) -> Result<Issuer<'static, &KeyPair>, String> {
        Issuer::from_ca_cert_der(&self.ca_certificate[..].into(), &*self.key).map_err(creation_error)
    }

    /// Checks that the issuer name in a newly signed object equals the CA's name. rcgen keeps only one attribute of
    /// each type, so it can alter the name of an externally created CA, and verifiers would then not find that CA.
    fn check_name(&self, written: &X509Name<'_>) -> Result<(), String> {
        let (_, ca_certificate) = parse_x509_certificate(&self.ca_certificate).map_err(creation_error)?;
        if written.as_raw() == ca_certificate.subject().as_raw() {
            return Ok(());
        }
        Err(format!(
            "`floe cert` can't sign as the CA \"{}\": it would write that name as \"{written}\". Nothing was changed. \
             Issue and revoke with the tool that made this CA, and append its list to ca.crt as PEM",
            ca_certificate.subject()
        ))
    }

    /// The time at which the CA expires, in seconds since the Unix epoch.
    pub fn expires_at(&self) -> i64 {
        self.expires_at
    }

    fn keep_replaced(&self, file: &Path) -> Result<(), String> {
        let (Ok(before), Ok(text)) = (Certificate::read(file), fs::read_to_string(file)) else {
            return Ok(());
        };
        let stem = file.file_stem().unwrap_or_default().to_string_lossy();
        save(&self.dir.join(format!("replaced/{stem}-{}.crt", before[0].serial)), &text, 0o644)
    }

    /// Returns the serial number of a certificate issued by this CA.
    ///
    /// # Errors
    /// Fails if the file contains no node or client certificate issued by this CA.
    pub fn serial_of(&self, file: &Path) -> Result<Vec<u8>, String> {
        let bytes: Vec<u8> = Pem::read("certificate", file)?.certificates()?.swap_remove(0);
        let (_, ca_certificate) = parse_x509_certificate(&self.ca_certificate).map_err(creation_error)?;
        let (_, certificate) = parse_x509_certificate(&bytes).map_err(creation_error)?;
        if certificate.issuer() != ca_certificate.subject() || certificate.is_ca() {
            return Err(format!(
                "{} is not a node or client certificate issued by the CA in {}",
                file.display(),
                self.dir.display()
            ));
        }
        Ok(certificate.serial.to_bytes_be())
    }

    /// Adds serial numbers to the CA's revocation list in `ca.crt`. Returns the new length of the list.
    ///
    /// # Errors
    /// Fails if the file cannot be read or written, or if the resulting list would have no effect.
    pub fn revoke(&self, serials: &[Vec<u8>]) -> Result<usize, String> {
        let path = self.dir.join("ca.crt");
        let file = Pem::read("CA file", &path)?;
        let (_, ca_certificate) = parse_x509_certificate(&self.ca_certificate).map_err(creation_error)?;
        // The file is about to be rewritten, which would drop any list that the parser skips.
        file.check_no_list_is_skipped()?;

        // Merge this CA's existing revocations into the new list, and keep other CAs' lists unchanged.
        let mut lists = Vec::new();
        let now = to_datetime(wall_s())?;
        let mut revoked = BTreeMap::new();
        for bytes in file.all::<Vec<u8>>(pem::REVOKED)? {
            let (_, list) = parse_x509_crl(&bytes)
                .map_err(|_| file.fault("has a corrupt list of revoked certificates"))?;
            if list.issuer() == ca_certificate.subject() {
                let entries = list.iter_revoked_certificates();
                revoked.extend(
                    entries.map(|entry| (entry.serial().to_bytes_be(), entry.revocation_date.to_datetime())),
                );
            } else {
                lists.push(bytes.clone().into());
            }
        }
        for serial in serials {
            revoked.entry(serial.clone()).or_insert(now);
        }

        let count = revoked.len();
        let entry = |(serial, revocation_time): (Vec<u8>, _)| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time,
            reason_code: None,
            invalidity_date: None,
        };
        let key_id =
            ca_certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(KeyIdMethod::PreSpecified(id.0.to_vec())),
                _ => None,
            });
        let list = CertificateRevocationListParams {
            this_update: to_datetime(wall_s() - SKEW_S)?,
            next_update: to_datetime(self.expires_at)?,
            crl_number: (count as u64).into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.into_iter().map(entry).collect(),
            key_identifier_method: key_id.unwrap_or(KeyIdMethod::Sha256),
        };
        let list = list.signed_by(&self.issuer()?).map_err(creation_error)?;
        self.check_name(parse_x509_crl(list.der()).map_err(creation_error)?.1.issuer())?;
        lists.push(list.der().clone());

        let certificates = file.certificates()?;
        let new = CaFile::new(certificates.clone(), lists)
            .map_err(|why| format!("nothing was revoked, because then {}", file.fault(why)))?;
        let sections = certificates.iter().map(|der| pem::section(pem::CERTIFICATE, der));
        let sections = sections.chain(new.lists.iter().map(|der| pem::section(pem::REVOKED, der)));
        let text: String = sections.map(|section| section.to_string()).collect();
        save(&path, &text, 0o644).map(|()| count)
    }
}

fn check_client(name: &str, role: Option<&str>) -> Result<(), String> {
    let is_plain = |c: char| c.is_alphanumeric() || "-_.@".contains(c);
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_plain) {
        return Err(format!(
            "{name:?} is not a valid client name: use 1 to {NAME_BYTES_MAX} letters, digits and -_.@"
        ));
    }
    role.map_or(Ok(()), |role| role.parse::<Role>().map(drop).map_err(|error| error.to_string()))
}

fn new_key() -> Result<Zeroizing<KeyPair>, String> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map(Zeroizing::new).map_err(creation_error)
}

fn params(holder: &Holder, names: &[String], expires_at: i64) -> Result<CertificateParams, String> {
    let mut params = CertificateParams::new(names).map_err(creation_error)?;
    let (name, unit) = holder.subject();
    params.distinguished_name = DistinguishedName::new();
    if let Some(unit) = unit {
        params.distinguished_name.push(DnType::OrganizationalUnitName, unit);
    }
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = to_datetime(wall_s().min(expires_at) - SKEW_S)?;
    params.not_after = to_datetime(expires_at)?;
    Ok(params)
}

fn to_datetime(seconds: i64) -> Result<OffsetDateTime, String> {
    OffsetDateTime::from_unix_timestamp(seconds).map_err(creation_error)
}

fn creation_error(error: impl std::fmt::Display) -> String {
    format!("can't create the certificate: {error}")
}

/// Replaces a file atomically and durably.
fn save(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    let dir = path.parent().unwrap_or(path);
    let new = path.with_added_extension("new");
    let write = || -> io::Result<()> {
        crate::paths::check_no_tilde(dir).map_err(std::io::Error::other)?;
        fs::create_dir_all(dir)?;
        // Remove any leftover temporary file, which would keep its old mode.
        let _ = fs::remove_file(&new);
        let mut file = File::options().write(true).create_new(true).mode(mode).open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)?;
        File::open(dir.join("."))?.sync_all()
    };
    write().map_err(|error| format!("can't write {}: {error}", path.display()))
}
