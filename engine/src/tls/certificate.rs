//! Extracts the holder's identity from an X.509 certificate. Verifying the certificate is left to rustls.
//!
//! | holder | common name | organizational unit |
//! |---|---|---|
//! | node 3 | `node-3` | `node` |
//! | a client | any | its [`Role`](super::Role), or none |
//!
//! A certificate identifies a node by its id instead of its host, because addresses change and several nodes may
//! share a host. A joining node therefore requests the id in its certificate, and the placement driver either
//! grants that id or rejects the node.

use super::TlsError;
use super::pem::Pem;
use floe_shard::NodeId;
use std::fmt;
use std::path::Path;
use x509_parser::x509::AttributeTypeAndValue;

/// The organizational unit of every node's certificate.
pub(crate) const NODE_UNIT: &str = "node";

/// The identity that a certificate was issued to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// A node.
    Node(NodeId),
    /// A client.
    Client {
        /// Its common name.
        name: String,
        /// Its organizational units, separated by commas. They are not necessarily a valid role.
        role: Option<String>,
    },
    /// A CA, with its common name.
    Authority(String),
}

impl Holder {
    /// Returns the common name and the organizational unit.
    #[cfg(feature = "cli")]
    pub(crate) fn subject(&self) -> (String, Option<&str>) {
        match self {
            Self::Node(node) => (format!("node-{}", node.0), Some(NODE_UNIT)),
            Self::Client { name, role } => (name.clone(), role.as_deref()),
            Self::Authority(name) => (name.clone(), None),
        }
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) => write!(f, "node {}", node.0),
            Self::Client { name, .. } => write!(f, "client {name:?}"),
            Self::Authority(name) => write!(f, "CA {name:?}"),
        }
    }
}

/// The fields of an X.509 certificate that Floe uses: its holder, serial number and expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// Whom the certificate was issued to.
    pub holder: Holder,
    /// Its serial number, in hexadecimal.
    pub serial: String,
    /// The last second of its validity, in seconds since the Unix epoch.
    pub expires_at: i64,
}

impl Certificate {
    /// Reads all certificates from a PEM file. The result is never empty. The certificates are parsed but not
    /// verified.
    ///
    /// # Errors
    /// Fails if the file cannot be read, contains no certificate, or contains one that cannot be parsed.
    pub fn read(path: &Path) -> Result<Vec<Self>, TlsError> {
        let file = Pem::read("certificate", path)?;
        let parse =
            |bytes: &Vec<u8>| Self::parse(bytes).map_err(|why| file.fault(format!("can't be used: {why}")));
        file.certificates()?.iter().map(parse).collect()
    }

    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, TlsError> {
        let (_, parsed) = x509_parser::parse_x509_certificate(bytes)
            .map_err(|_| TlsError("the certificate is corrupt".into()))?;
        let subject = parsed.subject();
        let name = texts(subject.iter_common_name())?;
        let units = texts(subject.iter_organizational_unit())?;
        let name = name.join(",");
        let holder = if parsed.is_ca() {
            Holder::Authority(name)
        } else if units.contains(&NODE_UNIT) {
            let number = name.strip_prefix("node-").and_then(|number| number.parse().ok());
            let unnumbered = || {
                TlsError(format!(
                    "a node's common name must have the form \"node-3\", but this one is {name:?}"
                ))
            };
            Holder::Node(NodeId(number.filter(|&number| number > 0).ok_or_else(unnumbered)?))
        } else {
            Holder::Client { name, role: (!units.is_empty()).then(|| units.join(",")) }
        };
        let serial = parsed.serial.to_bytes_be().iter().map(|byte| format!("{byte:02X}")).collect();
        Ok(Self { holder, serial, expires_at: parsed.validity().not_after.timestamp() })
    }
}

fn texts<'a>(parts: impl Iterator<Item = &'a AttributeTypeAndValue<'a>>) -> Result<Vec<&'a str>, TlsError> {
    parts
        .map(|part| part.as_str().map_err(|_| TlsError("the certificate's subject isn't UTF-8".into())))
        .collect()
}

/// Formats seconds since the Unix epoch, for example as `2031-05-17 09:30 UTC`.
pub fn date(seconds: i64) -> String {
    time::OffsetDateTime::from_unix_timestamp(seconds).map_or_else(
        |_| format!("second {seconds}"),
        |at| format!("{} {:02}:{:02} UTC", at.date(), at.hour(), at.minute()),
    )
}
