//! The certificates for `floe local --tls`, which are kept with their CA in `DIR/certs`.

use crate::server::cert::{CA_DAYS, DAYS, HOSTS};
use floe::cli::authority::{Authority, DAY_S};
use floe::tls::Holder;
use floe::{NodeId, Tls};
use std::path::Path;

/// The TLS files of a node.
pub(super) fn node_tls(dir: &Path, node: u16) -> Result<Tls, String> {
    ensure_tls_files(dir, &Holder::Node(NodeId(node.into())))
}

/// The TLS files of the admin client that the greeting mentions.
pub(super) fn admin_tls(dir: &Path) -> Result<Tls, String> {
    ensure_tls_files(dir, &Holder::Client { name: "admin".into(), role: Some("admin".into()) })
}

/// Returns a holder's TLS files, first creating the CA and the certificate if they do not exist.
fn ensure_tls_files(dir: &Path, holder: &Holder) -> Result<Tls, String> {
    let dir = dir.join("certs");
    let files = Authority::files_in(&dir, holder);
    if files.cert.exists() {
        return Ok(files);
    }
    let authority = if files.ca.exists() {
        Authority::open(&dir)?
    } else {
        Authority::create(&dir, i64::from(CA_DAYS) * DAY_S)?
    };
    authority.issue(holder, &HOSTS.map(String::from), i64::from(DAYS) * DAY_S)
}
