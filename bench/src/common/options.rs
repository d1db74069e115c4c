//! Command-line options and value parsers that several benchmarks share.

use crate::common::error::BenchError;
use clap::Args;
use std::path::PathBuf;

/// Where the results and the data are written.
#[derive(Args, Clone, Debug)]
pub struct Output {
    /// Write the results to this file as JSON
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Data directory [default: a new directory in ./target, or in . if that does not exist]
    #[arg(long)]
    pub dir: Option<PathBuf>,
}

/// The largest accepted number. It is small enough to fit in a `Duration` as seconds.
const NUMBER_MAX: f64 = 1e9;

pub fn shard_count() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=1_000_000)
}

/// Parses the path of an output file. It rejects a missing directory now, so that the run doesn't fail at its end.
pub fn new_file(text: &str) -> Result<PathBuf, String> {
    let path = PathBuf::from(text);
    match path.parent().filter(|dir| !dir.as_os_str().is_empty() && !dir.is_dir()) {
        Some(dir) => Err(format!("there is no directory {}", dir.display())),
        None => Ok(path),
    }
}

pub fn not_negative(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(number) if (0.0..=NUMBER_MAX).contains(&number) => Ok(number),
        _ => Err("must be a non-negative number".into()),
    }
}

pub fn positive(text: &str) -> Result<f64, String> {
    not_negative(text).ok().filter(|number| *number > 0.0).ok_or_else(|| "must be a positive number".into())
}

/// How to reach an existing cluster.
#[derive(Args, Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Endpoints {
    /// Benchmark a running cluster, reached at any of these addresses. Only keys under a new prefix are written
    #[arg(long, group = "over_tcp", value_delimiter = ',', value_name = "HOST:PORT,...")]
    pub endpoints: Vec<String>,
    /// Start of the key prefix, to which a random number is appended [default: floe-bench/, or ~floe-bench/ if many
    /// rows sort after that]
    #[arg(long, requires = "endpoints")]
    pub prefix: Option<String>,
    /// CA certificate file of the cluster, for --endpoints with TLS
    #[arg(long, env = "FLOE_CA", hide_env_values = true, value_name = "FILE")]
    pub ca: Option<String>,
    /// Client certificate file
    #[arg(long, env = "FLOE_CERT", hide_env_values = true, value_name = "FILE")]
    pub cert: Option<String>,
    /// Private key file for the client certificate
    #[arg(long, env = "FLOE_KEY", hide_env_values = true, value_name = "FILE")]
    pub key: Option<String>,
}

impl Endpoints {
    /// Whether `--endpoints` was given.
    pub fn has_endpoints(&self) -> bool {
        !self.endpoints.is_empty()
    }

    pub fn tls(&self) -> Result<Option<floe::Tls>, BenchError> {
        match [&self.ca, &self.cert, &self.key].map(|file| file.as_deref().filter(|name| !name.is_empty())) {
            [None, None, None] => Ok(None),
            [Some(ca), Some(cert), Some(key)] => Ok(Some(floe::Tls::new(ca, cert, key))),
            _ => Err(BenchError::ExternalCluster("TLS needs three files: --ca, --cert and --key".into())),
        }
    }
}
