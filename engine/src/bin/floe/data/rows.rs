//! The basic data commands: `put`, `get`, `delete`, `add` and `scan`.

use crate::Failure;
use crate::bytes::ByteEncoding;
use crate::cluster::Cluster;
use crate::key_range::{EmptyBound, RangeArgs};
use crate::output::counted;
use clap::Args;
use floe::cli::rows::{Format, escape, line};
use floe::{KEY_BYTES_MAX, ReadError, Row, ScanOptions, VALUE_BYTES_MAX, WriteError};
use std::ffi::OsString;
use std::io::{IsTerminal, Read};
use std::os::unix::ffi::OsStringExt;

/// How many rows `floe scan` prints on a terminal, unless it has a limit.
const TERMINAL_ROWS: usize = 100;

/// Formats the error of a failed call, adding a hint after a timeout.
fn with_timeout_hint(error: impl std::fmt::Display, timed_out: bool) -> String {
    let hint = if timed_out { "; `floe status` shows whether nodes or leaders are missing" } else { "" };
    format!("{error}{hint}")
}

fn write_failed(error: WriteError) -> String {
    with_timeout_hint(&error, error == WriteError::TimedOut)
}

fn read_failed(error: ReadError) -> String {
    with_timeout_hint(&error, error == ReadError::TimedOut)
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
    encoding: ByteEncoding,
    /// The key: 1 byte to 16 KiB.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The value, up to 8 MiB; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    value: OsString,
}

pub fn put(args: PutArgs) -> Result<(), Failure> {
    let key = args.encoding.decode_key(args.key)?;
    let value = if args.value == "-" {
        let mut value = Vec::new();
        std::io::stdin()
            .read_to_end(&mut value)
            .map_err(|error| format!("reading standard input: {error}"))?;
        if args.encoding.hex {
            // `floe get --hex` ends its output with a line feed.
            args.encoding.decode_value(OsString::from_vec(value.trim_ascii().to_vec()))?
        } else {
            value
        }
    } else {
        args.encoding.decode_value(args.value)?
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
    encoding: ByteEncoding,
    /// Print the row as a JSON object, as `floe export` does.
    #[arg(long, conflicts_with = "raw")]
    json: bool,
    /// The key.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
}

pub fn get(args: GetArgs) -> Result<(), Failure> {
    let ByteEncoding { raw, hex } = args.encoding;
    let key = args.encoding.decode_key(args.key)?;
    let found = args.cluster.client()?.get_blocking(&key).map_err(read_failed)?;
    let value = found.ok_or_else(|| Failure::Negative(format!("there is no key \"{}\"", escape(&key))))?;
    if args.json {
        return crate::show(line(Format::Ndjson, &key, &value).as_bytes());
    }

    let is_encoded = hex || !raw && std::io::stdout().is_terminal();
    let mut out = if is_encoded { args.encoding.encode(&value) } else { value.to_vec() };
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
    encoding: ByteEncoding,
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
        let key = args.encoding.decode_key(key)?;
        return Ok(args.cluster.client()?.delete_blocking(key).map(drop).map_err(write_failed)?);
    }
    let range = RangeArgs { encoding: args.encoding, prefix: args.prefix, start: args.start, end: args.end };
    let range = range.parse(EmptyBound::Reject, EmptyBound::Reject)?;
    let deleted = args.cluster.client()?.delete_range_blocking(range);
    Ok(deleted.map_err(|error| with_timeout_hint(&error, error.cause == WriteError::TimedOut))?)
}

/// Adds to a counter, exactly once, and prints its new value. A key that doesn't exist counts as 0.
#[derive(Args)]
#[command(after_help = "Example:\n  floe add --endpoints 127.0.0.1:7401 visits 1")]
pub struct AddArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    encoding: ByteEncoding,
    /// The key. Its value must be a decimal integer.
    #[arg(allow_negative_numbers = true)]
    key: OsString,
    /// The amount to add.
    #[arg(allow_negative_numbers = true, default_value_t = 1)]
    amount: i64,
}

pub fn add(args: AddArgs) -> Result<(), Failure> {
    let key = args.encoding.decode_key(args.key)?;
    let sum = args.cluster.client()?.exactly_once().add_blocking(key, args.amount).map_err(write_failed)?;
    crate::show(format!("{sum}\n").as_bytes())
}

/// Prints rows in key order, one per line, with a tab between key and value.
///
/// Tabs, newlines, backslashes, control characters and non-text bytes are printed as \t, \n, \r, \\ and \xNN. The
/// rows come from one state of the cluster.
#[derive(Args)]
#[command(after_help = "Example:\n  floe scan --endpoints 127.0.0.1:7401 --prefix user/ --limit 10")]
pub struct ScanArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    encoding: ByteEncoding,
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
    /// Print at most this many rows; 0 prints all [default: 100 on a terminal, and otherwise all].
    #[arg(long)]
    limit: Option<usize>,
    /// Print from the last key to the first.
    #[arg(long)]
    reverse: bool,
    /// Read each shard at its own time, as far as shards are available. The output may then show half of a transaction.
    #[arg(long)]
    per_shard: bool,
}

pub fn scan(args: ScanArgs) -> Result<(), Failure> {
    let encoding = args.encoding;
    let range =
        RangeArgs { encoding, prefix: args.prefix, start: args.start, end: args.end }.parse_unchecked()?;
    let options = ScanOptions::range(range.start, range.end);
    let limit = args.limit.unwrap_or(if std::io::stdout().is_terminal() { TERMINAL_ROWS } else { 0 });
    let options = ScanOptions { limit, reverse: args.reverse, ..options };
    let client = args.cluster.client()?;
    let mut pages = if args.per_shard { client.per_shard() } else { client }.pages(options).lasting();

    let mut printed = 0;
    let mut has_received_page = false;
    while let Some(page) = pages.next_blocking() {
        let rows = match page {
            // The cluster has just served a page, so the hint about missing leaders would be misleading.
            Err(ReadError::TimedOut) if has_received_page => {
                return Err(format!(
                    "the deadline passed after {}: try again, or raise --timeout",
                    counted(printed, "row")
                )
                .into());
            }
            // The view of a shard can expire if the output is read slowly.
            Err(error @ ReadError::SnapshotGone) if !pages.sees_one_state() => {
                eprintln!("{error}; further rows come from a newer view");
                continue;
            }
            page => page.map_err(read_failed)?,
        };
        let mut output = Vec::new();
        for Row { key, value } in &rows {
            if args.json {
                output.extend(line(Format::Ndjson, key, &value.value).into_bytes());
            } else {
                output.extend(encoding.encode(key));
                output.push(b'\t');
                output.extend(encoding.encode(&value.value));
                output.push(b'\n');
            }
        }
        crate::show(&output)?;
        printed += rows.len();
        has_received_page = true;
    }

    if limit > 0 && printed == limit {
        eprintln!("the output ends after {}; --limit 0 prints all", counted(limit, "row"));
    }
    Ok(())
}
