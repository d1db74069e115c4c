//! `floe watch` prints the rows of a range, and then streams its changes.

mod probe;

use self::probe::Probe;
use crate::Failure;
use crate::cluster::{Cluster, parse_timeout};
use crate::interrupt::Interrupt;
use crate::key_range::{EmptyBound, RangeArgs};
use clap::Args;
use floe::watch::{Change, Cursor, Event};
use floe::{Bytes, KeyRange, Row};
use floe_os::sys::poll::{self, Interest};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// After a signal, the reader of the output has this long to consume the last lines.
const GRACE: Duration = Duration::from_secs(3);

/// Prints the rows of a range, and then every change, as one JSON object per line.
///
/// The events are `rows`, `changes`, `gap`, `caught_up` and `cursor`. Non-text bytes are printed in `key_hex`,
/// `value_hex`, `start_hex` or `end_hex`. The output also ends with a `cursor` line after Ctrl-C, SIGTERM or --once.
/// Save its text together with your state, and continue with --resume. If the output is still blocked 3 s after a
/// signal, the command exits with status 2 without printing that line. It also ends when its reader does.
#[derive(Args)]
#[command(after_help = "Example:\n  floe watch --endpoints 127.0.0.1:7401 --prefix orders/")]
pub struct WatchArgs {
    #[command(flatten)]
    cluster: Cluster,
    #[command(flatten)]
    range: RangeArgs,
    /// Resume from the cursor in this file. The command never writes to the file.
    #[arg(long, value_name = "FILE")]
    resume: Option<PathBuf>,
    /// Print only changes, not rows.
    #[arg(long)]
    changes_only: bool,
    /// Exit at `caught_up`.
    #[arg(long)]
    once: bool,
    /// Fail when a shard has been unresponsive for this long.
    #[arg(long, default_value = "60", value_parser = parse_timeout, value_name = "SECONDS")]
    patience: Duration,
}

pub fn run(args: WatchArgs) -> Result<(), Failure> {
    let range = args.range.parse(EmptyBound::Allow, EmptyBound::Allow)?;
    let cursor = args.resume.as_deref().map(read_cursor).transpose()?;
    let interrupt = Interrupt::catch(Some(GRACE)).map_err(|error| format!("can't catch signals: {error}"))?;
    exit_when_reader_closes()?;
    let timeout = args.patience;
    let client = args.cluster.client()?.with_timeout(timeout);
    let probe = Probe::start(&client, range.clone(), timeout)?;

    let mut watch = client.watch(range);
    if let Some(cursor) = cursor {
        watch = watch.resume(cursor);
    }
    let mut stream = if args.changes_only { watch.changes_only() } else { watch }.stream();

    let print_event = |fields: String| crate::show(format!("{{\"event\":{fields}}}\n").as_bytes());
    let cursor_fields = |cursor: Cursor| format!("\"cursor\",\"cursor\":\"{cursor}\"");
    while let Ok(Some(event)) = interrupt.wait(probe.guard(stream.next())) {
        let event = event.map_err(|error| {
            if error.is_retryable() {
                format!(
                    "a shard was unresponsive for {} s: {error}; see `floe status`",
                    args.patience.as_secs_f64()
                )
            } else {
                error.to_string()
            }
        })?;
        print_event(match &event {
            Event::Rows { range, rows } => {
                format!("\"rows\",{},\"rows\":{}", range_fields(range), list(rows, row_fields))
            }
            Event::Changes { version, changes } => {
                format!("\"changes\",\"version\":{version},\"changes\":{}", list(changes, change_fields))
            }
            Event::Gap { range } => format!("\"gap\",{}", range_fields(range)),
            Event::CaughtUp => "\"caught_up\"".into(),
            _ => cursor_fields(stream.cursor()),
        })?;
        if args.once && event == Event::CaughtUp {
            break;
        }
    }
    print_event(cursor_fields(stream.cursor()))
}

/// Ends the process once nobody reads its output. A failed write would show that too, but only at the next change.
fn exit_when_reader_closes() -> Result<(), String> {
    crate::spawn("floe-reader", || {
        let output = std::io::stdout();
        while let Ok(has_hung_up) = poll::wait([(output.as_fd(), Interest::default())], Duration::MAX) {
            if has_hung_up[0] {
                std::process::exit(0);
            }
        }
    })
}

fn read_cursor(path: &Path) -> Result<Cursor, String> {
    let text = std::fs::read(path)
        .map_err(|error| format!("{}: {error}; omit --resume for the first watch", path.display()))?;
    String::from_utf8_lossy(&text).parse().map_err(|error| format!("{}: {error}", path.display()))
}

fn field(name: &str, bytes: &Bytes) -> String {
    match str::from_utf8(bytes) {
        Ok(text) => format!("\"{name}\":{}", serde_json::Value::from(text)),
        Err(_) => format!("\"{name}_hex\":\"{bytes:x}\""),
    }
}

fn list<T>(all: &[T], fields: fn(&T) -> String) -> String {
    format!("[{}]", Vec::from_iter(all.iter().map(|item| format!("{{{}}}", fields(item)))).join(","))
}

fn range_fields(KeyRange { start, end }: &KeyRange) -> String {
    format!("{},{}", field("start", start), field("end", end))
}

fn row_fields(Row { key, value }: &Row) -> String {
    format!("{},{},\"version\":{}", field("key", key), field("value", &value.value), value.version)
}

fn change_fields(change: &Change) -> String {
    match change {
        Change::Put { key, value } => {
            format!("\"op\":\"put\",{},{}", field("key", key), field("value", value))
        }
        Change::Delete { key } => format!("\"op\":\"delete\",{}", field("key", key)),
        Change::DeleteRange { range } => format!("\"op\":\"delete_range\",{}", range_fields(range)),
        other => unreachable!("the command is built with its library, so it knows every change: {other:?}"),
    }
}
