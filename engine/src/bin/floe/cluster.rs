//! The connection options shared by all commands that talk to a cluster, and the basic data commands: `put`, `get`,
//! `delete`, `add` and `scan`.

use crate::Failure;
use crate::bytes::Form;
use crate::key_range::{EmptyBound, RangeArgs};
use crate::output::counted;
use clap::Args;
use floe::remote::Connector;
use floe::rows::{Format, escape, line};
use floe::{Client, KEY_BYTES_MAX, ReadError, Row, ScanOptions, Tls, VALUE_BYTES_MAX, WriteError};
use std::ffi::OsString;
use std::io::{IsTerminal, Read};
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
        value_parser = endpoint,
        value_name = "HOST:PORT,..."
    )]
    pub endpoints: Vec<String>,
    /// Give up on a request after this many seconds.
    #[arg(long, default_value_t = 10.0, value_parser = seconds, value_name = "SECONDS")]
    pub timeout: f64,
    /// For TLS: the file with the CA that issued the nodes' certificates.
    #[arg(long, env = "FLOE_CA", hide_env_values = true, value_name = "FILE")]
    ca: Option<OsString>,
    /// For TLS: the file with this client's certificate.
    #[arg(long, env = "FLOE_CERT", hide_env_values = true, value_name = "FILE")]
    cert: Option<OsString>,
    /// For TLS: the file with this client's private key.
    #[arg(long = "key", alias = "tls-key", env = "FLOE_KEY", hide_env_values = true, value_name = "FILE")]
    tls_key: Option<OsString>,
    /// All that a command asks goes to one cluster.
    #[arg(skip)]
    connector: OnceLock<Connector>,
}

fn endpoint(text: &str) -> Result<String, String> {
    let port =
        text.trim().rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse());
    match port {
        Some(Ok(1..=u16::MAX)) => Ok(text.trim().to_owned()),
        _ => Err("an address is HOST:PORT, as 127.0.0.1:7401, with a port of 1 to 65535".into()),
    }
}

pub fn seconds(text: &str) -> Result<f64, String> {
    let seconds = text.parse::<f64>().ok().filter(|seconds| (0.001..=3600.0).contains(seconds));
    seconds.ok_or_else(|| "must be 0.001 to 3600 seconds".into())
}

impl Cluster {
    pub fn limit(&self) -> Duration {
        Duration::from_secs_f64(self.timeout)
    }

    /// The endpoints given on the command line or in the environment. Fails if there are none.
    pub fn named(&self) -> Result<&[String], String> {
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
        let client = self.connector()?.connect(self.named()?).map_err(|error| error.to_string())?;
        Ok(client.with_timeout(self.limit()))
    }

    /// Connects a client for administrative requests. This works even if the nodes have reached `clients_max`.
    pub fn administer(&self) -> Result<Client, String> {
        let client =
            self.connector()?.connect_to_administer(self.named()?).map_err(|error| error.to_string())?;
        Ok(client.with_timeout(self.limit()))
    }
}

/// Formats the error of a failed call, adding a hint after a timeout.
fn said(error: impl std::fmt::Display, timed_out: bool) -> String {
    let hint = if timed_out { "; `floe status` shows whether nodes or leaders are missing" } else { "" };
    format!("{error}{hint}")
}

fn write_failed(error: WriteError) -> String {
    said(&error, error == WriteError::TimedOut)
}

fn read_failed(error: ReadError) -> String {
    said(&error, error == ReadError::TimedOut)
}

// The help text of `put` quotes these limits.
const _: () = assert!(KEY_BYTES_MAX == 16 << 10 && VALUE_BYTES_MAX == 8 << 20, "change the help, too");

/// Writes a value. Returns once a majority of the replicas has it on disk.
#[derive(Args)]
#[command(after_help = "Example:\n  floe put --endpoints 127.0.0.1:7401 greeting hello")]
pub struct PutArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    form: Form,
    /// The key: 1 byte to 16 KiB.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The value, up to 8 MiB; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    value: OsString,
}

pub fn put(args: PutArgs) -> Result<(), Failure> {
    let key = args.form.key(args.key)?;
    let value = if args.value == "-" {
        let mut value = Vec::new();
        std::io::stdin()
            .read_to_end(&mut value)
            .map_err(|error| format!("reading standard input: {error}"))?;
        value
    } else {
        args.form.value(args.value)?
    };
    Ok(args.cluster.client()?.put_blocking(key, value).map(drop).map_err(write_failed)?)
}

/// Prints a value, followed by a newline. Exit status 1 if the key does not exist, 2 if the read failed.
///
/// On a terminal, bytes that aren't plain text are escaped. A pipe or file receives the value unchanged.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe get --endpoints 127.0.0.1:7401 greeting\n  floe get --endpoints 127.0.0.1:7401 --raw photo > photo.jpg   # without a line end"
)]
pub struct GetArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    form: Form,
    /// Print the row as a JSON object, as `floe export` does.
    #[arg(long, conflicts_with = "raw")]
    json: bool,
    /// The key.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
}

pub fn get(args: GetArgs) -> Result<(), Failure> {
    let Form { raw, hex } = args.form;
    let key = args.form.key(args.key)?;
    let found = args.cluster.client()?.get_blocking(&key).map_err(read_failed)?;
    let value = found.ok_or_else(|| Failure::No(format!("there is no key \"{}\"", escape(&key))))?;
    if args.json {
        return crate::show(line(Format::Ndjson, &key, &value).as_bytes());
    }

    let is_shown = hex || !raw && std::io::stdout().is_terminal();
    let mut out = if is_shown { args.form.write(&value) } else { value.to_vec() };
    if !raw {
        out.push(b'\n');
    }
    crate::show(&out)
}

/// Removes a key or a range of keys. It is not an error if the key does not exist.
///
/// A range is removed one shard at a time, so this is not atomic. After a failure, run the command again.
#[derive(Args)]
#[command(
    group(clap::ArgGroup::new("keys").required(true).multiple(true)),
    after_help = "Examples:\n  floe delete --endpoints 127.0.0.1:7401 greeting\n  floe delete --endpoints 127.0.0.1:7401 --prefix cache/"
)]
pub struct DeleteArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    form: Form,
    /// The key.
    #[arg(group = "keys", conflicts_with_all = ["prefix", "start", "end", "all"], allow_negative_numbers = true)]
    key: Option<OsString>,
    /// Remove all keys with this prefix.
    #[arg(long, group = "keys", conflicts_with_all = ["start", "end"], allow_negative_numbers = true)]
    prefix: Option<OsString>,
    /// Start of the range: the first key to remove.
    #[arg(long, group = "keys", allow_negative_numbers = true)]
    start: Option<OsString>,
    /// End of the range (exclusive): this key and later ones are kept.
    #[arg(long, group = "keys", allow_negative_numbers = true)]
    end: Option<OsString>,
    /// Remove every key of the cluster.
    #[arg(long, group = "keys", conflicts_with_all = ["prefix", "start", "end"])]
    all: bool,
}

pub fn delete(args: DeleteArgs) -> Result<(), Failure> {
    if let Some(key) = args.key {
        let key = args.form.key(key)?;
        return Ok(args.cluster.client()?.delete_blocking(key).map(drop).map_err(write_failed)?);
    }
    let range = RangeArgs { form: args.form, prefix: args.prefix, start: args.start, end: args.end };
    let range = range.parse(EmptyBound::Reject, EmptyBound::Reject)?;
    let deleted = args.cluster.client()?.delete_range_blocking(range);
    Ok(deleted.map_err(|error| said(&error, error.cause == WriteError::TimedOut))?)
}

/// Adds to a counter, exactly once, and prints its new value. A key that doesn't exist counts as 0.
#[derive(Args)]
#[command(after_help = "Example:\n  floe add --endpoints 127.0.0.1:7401 visits 1")]
pub struct AddArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    form: Form,
    /// The key. Its value must be a decimal integer.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The amount to add.
    #[arg(allow_negative_numbers = true, default_value_t = 1)]
    amount: i64,
}

pub fn add(args: AddArgs) -> Result<(), Failure> {
    let key = args.form.key(args.key)?;
    let sum = args.cluster.client()?.exactly_once().add_blocking(key, args.amount).map_err(write_failed)?;
    crate::show(format!("{sum}\n").as_bytes())
}

/// Prints rows in key order, one per line, with a tab between key and value.
///
/// Tabs, newlines, backslashes, control characters and non-text bytes are printed as \t, \n, \r, \\ and \xNN. Each
/// shard is read from its own consistent view, so the output is not consistent across shards.
#[derive(Args)]
#[command(after_help = "Example:\n  floe scan --endpoints 127.0.0.1:7401 --prefix user/ --limit 10")]
pub struct ScanArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    form: Form,
    /// Print each row as a JSON object, as `floe export` does.
    #[arg(long, conflicts_with = "raw")]
    json: bool,
    /// Print only keys with this prefix.
    #[arg(long, conflicts_with_all = ["start", "end"], allow_negative_numbers = true)]
    prefix: Option<OsString>,
    /// Start of the range: the first key to print.
    #[arg(long, allow_negative_numbers = true)]
    start: Option<OsString>,
    /// End of the range: this key and later ones are not printed.
    #[arg(long, allow_negative_numbers = true)]
    end: Option<OsString>,
    /// Print at most this many rows; 0 prints all.
    #[arg(long, default_value_t = 100)]
    limit: usize,
    /// Print from the last key to the first.
    #[arg(long)]
    reverse: bool,
}

pub fn scan(args: ScanArgs) -> Result<(), Failure> {
    let form = args.form;
    let range =
        RangeArgs { form, prefix: args.prefix, start: args.start, end: args.end }.parse_unchecked()?;
    let options = ScanOptions::range(range.start, range.end);
    let options = ScanOptions { limit: args.limit, reverse: args.reverse, ..options };
    let mut pages = args.cluster.client()?.pages(options);

    let mut printed = 0;
    let mut is_answered = false;
    while let Some(page) = pages.next_blocking() {
        let rows = match page {
            // The cluster has just served a page, so the hint about missing leaders would be misleading.
            Err(ReadError::TimedOut) if is_answered => {
                return Err(format!(
                    "the deadline passed after {}: try again, or raise --timeout",
                    counted(printed, "row")
                )
                .into());
            }
            // The view can expire if the output is read slowly. That is not an error: the scan continues in a new
            // view.
            Err(error @ ReadError::SnapshotGone) => {
                eprintln!("{error}");
                continue;
            }
            page => page.map_err(read_failed)?,
        };
        let shown = |row: &Row| match args.json {
            true => line(Format::Ndjson, &row.key, &row.value.value).into_bytes(),
            false => [&form.write(&row.key), &b"\t"[..], &form.write(&row.value.value), b"\n"].concat(),
        };
        crate::show(&rows.iter().flat_map(shown).collect::<Vec<_>>())?;
        printed += rows.len();
        is_answered = true;
    }

    if args.limit > 0 && printed == args.limit {
        eprintln!("the output ends after {}; --limit 0 prints all", counted(args.limit, "row"));
    }
    Ok(())
}
