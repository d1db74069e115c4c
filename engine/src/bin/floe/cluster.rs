//! The connection options shared by all commands that talk to a cluster.

use clap::Args;
use floe::remote::Connector;
use floe::{Client, Tls};
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::Duration;

/// The cluster to talk to, and how long to wait for it.
#[derive(Args)]
pub struct Cluster {
    /// Addresses of one or more nodes of the cluster, separated by commas; the other nodes are found through them.
    /// Required, here or in the environment.
    #[arg(
        long,
        env = "FLOE_ENDPOINTS",
        value_delimiter = ',',
        value_parser = parse_endpoint,
        value_name = "HOST:PORT,..."
    )]
    pub endpoints: Vec<String>,
    /// Give up on a request after this many seconds.
    #[arg(long, default_value = "10", value_parser = parse_timeout, value_name = "SECONDS")]
    pub timeout: Duration,
    /// For TLS: the file with the CA that issued the nodes' certificates.
    #[arg(long, env = "FLOE_CA", hide_env_values = true, value_name = "FILE")]
    ca: Option<OsString>,
    /// For TLS: the file with this client's certificate.
    #[arg(long, env = "FLOE_CERT", hide_env_values = true, value_name = "FILE")]
    cert: Option<OsString>,
    /// For TLS: the file with this client's private key.
    #[arg(long = "key", alias = "tls-key", env = "FLOE_KEY", hide_env_values = true, value_name = "FILE")]
    tls_key: Option<OsString>,
    /// Cached, so that all of a command's requests go to one cluster.
    #[arg(skip)]
    connector: OnceLock<Connector>,
}

fn parse_endpoint(text: &str) -> Result<String, String> {
    let port =
        text.trim().rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse());
    match port {
        Some(Ok(1..=u16::MAX)) => Ok(text.trim().to_owned()),
        _ => Err("an address is HOST:PORT, such as 127.0.0.1:7401, with a port of 1 to 65535".into()),
    }
}

pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = floe::cli::units::seconds(text)?;
    let is_valid = (Duration::from_millis(1)..=Duration::from_hours(1)).contains(&timeout);
    is_valid.then_some(timeout).ok_or_else(|| "must be 0.001 to 3600 seconds".into())
}

impl Cluster {
    pub fn request_timeout(&self) -> Duration {
        self.timeout
    }

    /// The endpoints given on the command line or in the environment. Fails if there are none.
    pub fn require_endpoints(&self) -> Result<&[String], String> {
        if self.endpoints.is_empty() {
            return Err(
                "no cluster specified: give the address of one of its nodes as --endpoints HOST:PORT, or set \
                 FLOE_ENDPOINTS; `floe local` starts a test cluster"
                    .into(),
            );
        }
        Ok(&self.endpoints)
    }

    /// Returns the connector for reaching nodes. It is cached, so that all of a command's requests go to one
    /// cluster.
    pub fn connector(&self) -> Result<Connector, String> {
        if let Some(connector) = self.connector.get() {
            return Ok(connector.clone());
        }
        let connector = self.new_connector()?.for_one_cluster();
        Ok(self.connector.get_or_init(|| connector).clone())
    }

    /// Builds a connector from the TLS options. An empty environment variable counts as unset.
    fn new_connector(&self) -> Result<Connector, String> {
        let files =
            [&self.ca, &self.cert, &self.tls_key].map(|file| file.as_ref().filter(|name| !name.is_empty()));
        let missing = match files.map(|file| file.map(PathBuf::from)) {
            [None, None, None] => return Ok(Connector::default()),
            [Some(ca), Some(cert), Some(key)] => {
                return Connector::with_tls(&Tls::new(ca, cert, key)).map_err(|error| error.to_string());
            }
            [None, ..] => "--ca or FLOE_CA",
            [_, None, _] => "--cert or FLOE_CERT",
            [.., None] => "--key (--tls-key for `floe import`) or FLOE_KEY",
        };
        Err(format!("TLS needs three files, and one is missing: {missing}"))
    }

    /// Connects a client to the cluster.
    pub fn client(&self) -> Result<Client, String> {
        let client =
            self.connector()?.connect(self.require_endpoints()?).map_err(|error| error.to_string())?;
        Ok(client.with_timeout(self.request_timeout()))
    }

    /// Connects a client for administrative requests. This works even if the nodes have reached `clients_max`.
    pub fn admin_client(&self) -> Result<Client, String> {
        let client = self
            .connector()?
            .connect_to_administer(self.require_endpoints()?)
            .map_err(|error| error.to_string())?;
        Ok(client.with_timeout(self.request_timeout()))
    }
}
