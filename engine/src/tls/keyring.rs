//! [`Keyring`]: the current certificate, key and trusted CAs of a node or a client, which are reloaded when their
//! files change.
//!
//! If the new files are unusable, the previous ones stay in effect, because during a rotation the new certificate
//! may appear before its key.
//!
//! A new CA file also applies to existing connections, so a revocation cuts them off. Expiry alone does not close a
//! connection, because the holder has usually renewed its certificate by then, and a broken connection leaves the
//! outcome of writes unknown.

use super::cipher::WeakCipher;
use super::loaded::{LoadedCredentials, node_name};
use super::{Certificate, Cipher, Holder, Right, Role, Tls, TlsError, TlsStatus, date, reasons};
use floe_os::clock::wall_s;
use floe_shard::{KeyRange, NodeId};
use parking_lot::Mutex;
use rustls::pki_types::UnixTime;
use rustls::{CertificateError, ClientConnection, ServerConfig, ServerConnection};
use std::collections::BTreeSet;
use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

/// How often a node logs that its certificate expires soon, in seconds.
const REMIND_EVERY_S: i64 = 24 * 3600;
/// The maximum number of clients without a role that a node warns about.
const ROLELESS_MAX: usize = 100;

/// The certificate, key and trusted CAs of a node or a client. It creates and validates the cipher of each
/// connection.
pub struct Keyring {
    files: Tls,
    /// `None` for a client.
    node: Option<NodeId>,
    is_required: bool,
    default_role: Role,
    state: Mutex<KeyringState>,
}

struct KeyringState {
    loaded: LoadedCredentials,
    /// The files' metadata from just before they were loaded, so that a change during loading is noticed later.
    stamps: Stamps,
    /// Why the current files on disk are not in use.
    unusable: Option<TlsError>,
    /// Why peers reject this node's certificate, judging by the node's own CA file.
    refused: Option<TlsError>,
    /// The established connections, each with the time of its handshake.
    admitted: Vec<(WeakCipher, UnixTime)>,
    remind_at_s: i64,
    /// The clients for which a warning was logged that they are admins by default.
    roleless: BTreeSet<String>,
}

/// The inode number, length and change time of each file.
type Stamps = [Option<(u64, u64, i64, i64)>; 3];

fn stamps_of(files: &Tls) -> Stamps {
    let stamp = |metadata: std::fs::Metadata| {
        (metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec())
    };
    [&files.ca, &files.cert, &files.key].map(|path| std::fs::metadata(path).ok().map(stamp))
}

impl Keyring {
    /// Creates a client's keyring. Its own certificate is not verified here, because the nodes may trust a
    /// different CA than the client does.
    pub(crate) fn of_client(files: &Tls) -> Result<Self, TlsError> {
        let stamps = stamps_of(files);
        let loaded = LoadedCredentials::read(files)?;
        let state = KeyringState {
            loaded,
            stamps,
            unusable: None,
            refused: None,
            admitted: Vec::new(),
            remind_at_s: 0,
            roleless: BTreeSet::new(),
        };
        let files = files.clone();
        let state = Mutex::new(state);
        Ok(Self { files, node: None, is_required: true, default_role: Role::default(), state })
    }

    /// Creates a node's keyring. Fails if peers with the same CA file would reject its certificate.
    pub(crate) fn of_node(files: &Tls, is_required: bool, default_role: Role) -> Result<Self, TlsError> {
        let mut keyring = Self { is_required, default_role, ..Self::of_client(files)? };
        let holder = keyring.state.get_mut().loaded.own.holder.clone();
        let Holder::Node(node) = holder else {
            return Err(keyring.own_certificate_error(format!(
                "belongs to {holder}: a node needs one from `floe cert node`"
            )));
        };
        keyring.node = Some(node);
        let checked = check_own(&keyring.state.get_mut().loaded);
        checked.map_err(|error| keyring.own_certificate_error(reasons::of_certificate(&error)))?;
        Ok(keyring)
    }

    fn own_certificate_error(&self, what: String) -> TlsError {
        TlsError(format!("the certificate {} {what}", self.files.cert.display()))
    }

    /// Returns the node that the certificate identifies, or `None` for a client.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.node
    }

    /// Fails if the certificate belongs to a different node.
    pub(crate) fn check_node(&self, node: NodeId) -> Result<(), TlsError> {
        match self.node.filter(|&named| named != node) {
            Some(NodeId(named)) => Err(self.own_certificate_error(format!(
                "belongs to node {named}, but this is node {0}: create its own with `floe cert node {0}`",
                node.0
            ))),
            None => Ok(()),
        }
    }

    /// Whether plaintext connections are rejected, in both directions.
    pub(crate) fn is_required(&self) -> bool {
        self.is_required
    }

    /// Returns the role of clients whose certificates do not specify one.
    pub(crate) fn default_role(&self) -> &Role {
        &self.default_role
    }

    /// Returns the role in a client's own certificate, if it has a valid one.
    pub(crate) fn own_role(&self) -> Option<Role> {
        let state = self.state.lock();
        let Holder::Client { role: Some(role), .. } = &state.loaded.own.holder else { return None };
        role.parse().ok()
    }

    /// Creates the cipher for an outgoing connection. Call [`Keyring::admit`] after the handshake.
    pub(crate) fn dialing(&self) -> Result<Cipher, TlsError> {
        self.refresh();
        let config = self.state.lock().loaded.dialing.clone();
        let tls =
            ClientConnection::new(config, node_name()).map_err(|error| reasons::of_connection(&error))?;
        Ok(Cipher::new(tls.into()))
    }

    /// Creates the cipher for an incoming connection. Call [`Keyring::admit`] after the handshake.
    pub(crate) fn accepting(&self) -> Result<Cipher, TlsError> {
        let config = self.state.lock().loaded.accepting.clone();
        Ok(Cipher::new(ServerConnection::new(config).map_err(|error| reasons::of_connection(&error))?.into()))
    }

    /// Returns a server configuration that presents this node's certificate and does not require one from clients.
    pub fn accepting_anybody(&self) -> Arc<ServerConfig> {
        self.state.lock().loaded.accepting_anybody.clone()
    }

    /// Returns the other end's certificate after a handshake, and registers the connection to be verified again
    /// whenever the files change.
    pub(crate) fn admit(&self, cipher: &Cipher) -> Result<Certificate, TlsError> {
        let (chain, is_server) = cipher.peer_chain();
        let now = UnixTime::now();
        let mut state = self.state.lock();
        // Verify again, because the files may have changed during the handshake.
        state.loaded.trust.check(&chain, is_server, now).map_err(|error| reasons::of_connection(&error))?;
        state.admitted.retain(|(cipher, _)| !cipher.is_gone());
        state.admitted.push((cipher.downgrade(), now));

        let certificate = Certificate::parse(&chain[0])?;
        if let Holder::Client { name, role: None } = &certificate.holder
            && self.default_role.allows(Right::Admin, &KeyRange::all())
            && state.roleless.len() < ROLELESS_MAX
            && state.roleless.insert(name.clone())
        {
            tracing::warn!(
                "the certificate of client {name:?} has no role, so it is treated as an admin's. Some issuers drop the \
                 organisational unit: check it with `floe cert show`, or narrow tls.default_role"
            );
        }
        Ok(certificate)
    }

    /// Reloads the files if any has changed. Blocks on disk I/O.
    pub(crate) fn refresh(&self) {
        let mut state = self.state.lock();
        let stamps = stamps_of(&self.files);
        if stamps == state.stamps {
            state.unusable = None;
        } else if let Err(error) = self.reload(&mut state, stamps)
            && state.unusable.replace(error.clone()).as_ref() != Some(&error)
        {
            tracing::warn!(%error, "the TLS files have changed, but the previous ones remain in use");
        }
        if self.node.is_some() && wall_s() >= state.remind_at_s {
            self.maybe_remind(&mut state);
        }
    }

    /// Logs a warning if the node's certificate or its CA expires soon.
    fn maybe_remind(&self, state: &mut KeyringState) {
        let status = state.status(self.is_required);
        if status.expires_soon() {
            state.remind_at_s = wall_s() + REMIND_EVERY_S;
            tracing::warn!(
                "{}",
                self.own_certificate_error(format!("is valid until {}: renew it", date(status.expires_at)))
            );
        }
        if let Some(until) = status.trust.ca_expires_at()
            && status.trust.ca_expires_soon()
        {
            state.remind_at_s = wall_s() + REMIND_EVERY_S;
            let name = &status.trust.ca_name;
            let until = date(until);
            tracing::warn!(
                "the CA \"{name}\" is valid until {until}, and no renewal lasts longer: replace it"
            );
        }
    }

    fn reload(&self, state: &mut KeyringState, stamps: Stamps) -> Result<(), TlsError> {
        let loaded = LoadedCredentials::read(&self.files)?;
        state.refused = self.check_new_certificate(&loaded, &state.loaded)?;

        // Verify each connection as of its handshake, so that revocation closes it but expiry does not.
        state.admitted.retain(|(cipher, at)| {
            let Some(cipher) = cipher.upgrade() else { return false };
            let (chain, is_server) = cipher.peer_chain();
            let Err(error) = loaded.trust.check(&chain, is_server, *at) else { return true };
            cipher.distrust(reasons::of_connection(&error));
            false
        });

        let Certificate { serial, expires_at, .. } = &loaded.own;
        let lists = Vec::from_iter(loaded.trust_status.lists.iter().map(ToString::to_string)).join("; ");
        tracing::info!(serial, expires = date(*expires_at), %lists, "the TLS files were reloaded");
        state.loaded = loaded;
        state.stamps = stamps;
        state.unusable = None;
        Ok(())
    }

    /// Fails if the new files would cut this node off by mistake. A new CA file is accepted even if the unchanged
    /// certificate has expired or is revoked by it, because the file may revoke others too. In that case the reason
    /// is returned as `Some`.
    fn check_new_certificate(
        &self,
        new: &LoadedCredentials,
        old: &LoadedCredentials,
    ) -> Result<Option<TlsError>, TlsError> {
        let Some(node) = self.node else { return Ok(None) };
        if new.own.holder != Holder::Node(node) {
            return Err(self.own_certificate_error(format!(
                "belongs to {}, but this is node {}",
                new.own.holder, node.0
            )));
        }
        let Err(error) = check_own(new) else { return Ok(None) };
        let is_revoked_or_expired = matches!(
            error,
            rustls::Error::InvalidCertificate(
                CertificateError::Revoked | CertificateError::ExpiredContext { .. }
            )
        );
        let message = self.own_certificate_error(reasons::of_certificate(&error));
        if is_revoked_or_expired && new.chain == old.chain { Ok(Some(message)) } else { Err(message) }
    }

    /// Returns this end's TLS status, without the count of plaintext clients.
    pub(crate) fn status(&self) -> TlsStatus {
        self.state.lock().status(self.is_required)
    }
}

impl KeyringState {
    fn status(&self, is_required: bool) -> TlsStatus {
        let Certificate { serial, expires_at, .. } = self.loaded.own.clone();
        let expired = || format!("the certificate has expired on {}: renew it", date(expires_at));
        TlsStatus {
            serial,
            expires_at,
            is_required,
            plain_clients: 0,
            refused: self.refused.clone().map(String::from).or_else(|| (wall_s() > expires_at).then(expired)),
            unusable: self.unusable.clone().map(String::from),
            trust: self.loaded.trust_status.clone(),
        }
    }
}

/// Verifies a node's own certificate as both a server and a client certificate, because nodes accept and dial.
fn check_own(loaded: &LoadedCredentials) -> Result<(), rustls::Error> {
    for is_server in [true, false] {
        loaded.trust.check(&loaded.chain, is_server, UnixTime::now())?;
    }
    Ok(())
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").field("files", &self.files).finish_non_exhaustive()
    }
}
