//! [`LoadedCredentials`]: one version of the CA, certificate and key files, converted into rustls configurations.

use super::ca_file::CaFile;
use super::pem::Pem;
use super::{Certificate, NODE_NAME, Tls, TlsError, TrustStatus};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::sync::Arc;

const VERSIONS: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// The rustls configurations built from one version of the CA, certificate and key files.
pub(super) struct LoadedCredentials {
    /// This end's certificate. Its expiry is set to the earliest expiry in its chain.
    pub own: Certificate,
    pub chain: Vec<CertificateDer<'static>>,
    pub trust: Trust,
    pub trust_status: TrustStatus,
    pub dialing: Arc<ClientConfig>,
    pub accepting: Arc<ServerConfig>,
    /// Like `accepting`, but does not require a client certificate.
    pub accepting_anybody: Arc<ServerConfig>,
}

/// The certificate verifiers that are built from the CA file.
pub(super) struct Trust {
    client_verifier: Arc<dyn ClientCertVerifier>,
    server_verifier: Arc<WebPkiServerVerifier>,
    revoked_cas: Vec<CertificateDer<'static>>,
}

/// Returns the server name that a dialing end expects.
pub(super) fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("NODE_NAME is a valid DNS name")
}

impl LoadedCredentials {
    pub fn read(files: &Tls) -> Result<Self, TlsError> {
        let provider = Arc::new(aws_lc_rs::default_provider());
        let file = Pem::read("CA file", &files.ca)?;
        let cas = CaFile::read(&file)?;
        let trust = Trust::new(&cas, &file, &provider)?;
        let (own, key) = read_own(files)?;
        let chain = key.cert.clone();
        let key = Arc::new(SingleCertAndKey::from(key));
        let mut dialing = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(VERSIONS)
            .expect("the provider has TLS 1.3")
            .with_webpki_verifier(trust.server_verifier.clone())
            .with_client_cert_resolver(key.clone());
        dialing.resumption = Resumption::disabled();
        let accepting = |verifier| {
            let mut config = ServerConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(VERSIONS)
                .expect("the provider has TLS 1.3")
                .with_client_cert_verifier(verifier)
                .with_cert_resolver(key.clone());
            config.send_tls13_tickets = 0;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            Arc::new(config)
        };
        Ok(Self {
            own,
            trust_status: cas.status(&chain),
            chain,
            dialing: Arc::new(dialing),
            accepting: accepting(trust.client_verifier.clone()),
            accepting_anybody: accepting(WebPkiClientVerifier::no_client_auth()),
            trust,
        })
    }
}

fn read_own(files: &Tls) -> Result<(Certificate, CertifiedKey), TlsError> {
    let file = Pem::read("certificate", &files.cert)?;
    let chain: Vec<CertificateDer<'_>> = file.certificates()?;
    let parsed: Result<Vec<_>, _> = chain.iter().map(|bytes| Certificate::parse(bytes)).collect();
    let parsed = parsed.map_err(|why| file.fault(format!("can't be used: {why}")))?;
    let expires_at = parsed.iter().map(|one| one.expires_at).fold(i64::MAX, i64::min);
    let key_file = Pem::read("key", &files.key)?;
    let key = key_file.with_key(aws_lc_rs::sign::any_supported_type)?;
    let key =
        key.map_err(|_| key_file.fault("has no key of ECDSA, Ed25519, or RSA with 2,048 bits or more"))?;
    let key = CertifiedKey::new(chain, key);
    key.keys_match().map_err(|error| match error {
        rustls::Error::InconsistentKeys(_) => {
            key_file.fault(format!("isn't the key of {}", files.cert.display()))
        }
        other => file.fault(format!("is corrupt, or not of X.509 version 3 ({other})")),
    })?;
    Ok((Certificate { expires_at, ..parsed[0].clone() }, key))
}

impl Trust {
    fn new(cas: &CaFile, file: &Pem<'_>, provider: &Arc<CryptoProvider>) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in &cas.trusted {
            roots
                .add(certificate.clone())
                .map_err(|error| file.fault(format!("has a corrupt certificate: {error}")))?;
        }
        let roots = Arc::new(roots);
        let lists = cas.lists.clone();
        let fail =
            |error| file.fault(format!("has a list of revoked certificates that can't be used: {error}"));
        let client_verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .with_crls(lists.clone())
            .allow_unknown_revocation_status()
            .build();
        let server_verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone())
            .with_crls(lists)
            .allow_unknown_revocation_status()
            .build();
        Ok(Self {
            client_verifier: client_verifier.map_err(fail)?,
            server_verifier: server_verifier.map_err(fail)?,
            revoked_cas: cas.revoked.clone(),
        })
    }

    /// Verifies a chain as a handshake at time `at` would. It is a server's chain if `is_server` is set, and
    /// otherwise a client's.
    pub fn check(
        &self,
        chain: &[CertificateDer<'_>],
        is_server: bool,
        at: UnixTime,
    ) -> Result<(), rustls::Error> {
        let (own, intermediates) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
        let verify = |intermediates: &[CertificateDer<'_>]| {
            if is_server {
                self.server_verifier.verify_server_cert(own, intermediates, &node_name(), &[], at).map(drop)
            } else {
                self.client_verifier.verify_client_cert(own, intermediates, at).map(drop)
            }
        };
        let Err(error) = verify(intermediates) else { return Ok(()) };
        if self.revoked_cas.is_empty() {
            return Err(error);
        }
        // Retry with the revoked CAs as intermediates, so that a certificate from one of them is reported as
        // revoked even if its chain omits that CA. The retry only improves the error and never turns it into
        // success.
        let retried = verify(&[intermediates, &self.revoked_cas].concat());
        Err(retried.err().unwrap_or(error))
    }
}
