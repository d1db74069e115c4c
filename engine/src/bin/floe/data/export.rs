//! `floe export` writes all rows of a cluster, or a range of them, with one row per line.
//!
//! The export scans one state of the cluster, and tracks the next key to write. If it is interrupted, that state is
//! gone, so the command line that it prints continues from that key with `--per-shard`.

mod output;

use crate::Failure;
use crate::cluster::Cluster;
use crate::data::formats::{Format, check_compression};
use crate::interrupt::Interrupt;
use crate::key_range::RangeArgs;
use crate::output::{counted, counted_are};
use clap::Args;
use floe::cli::rows::{self, escape};
use floe::{Bytes, Client, Consistency, KeyRange, Pages, ReadError, Row, ScanOptions, ShardId};
use indicatif::ProgressBar;
use output::{Leftover, Output};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const RETRY_AFTER: Duration = Duration::from_millis(100);

type Page = Result<Vec<Row>, ReadError>;

/// Exports rows in key order, one per line. `floe import FILE` reads the file back.
///
/// The rows come from one state of the cluster. If a node that holds a part of that state stops, the export fails.
///
/// The rows go to NAME.floe-part, which is renamed to NAME when the export is complete. An older file NAME stays until
/// then. If the export fails or is interrupted (Ctrl-C, SIGTERM), it prints a command that adds the remaining rows
/// from a newer state.
#[derive(Args)]
#[command(
    group(clap::ArgGroup::new("any_state").multiple(true)),
    after_help = "Examples:\n  floe export --endpoints 127.0.0.1:7401 --output rows.ndjson.zst\n  floe export --endpoints 127.0.0.1:7401 --values > places.tsv   # reproduces lines that were imported without --value"
)]
pub struct ExportArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// Write to this file [default: standard output]. The file is compressed if its name ends in .gz or .zst.
    #[arg(long)]
    output: Option<PathBuf>,
    /// Output format [default: from the output's extension, or ndjson]. tsv: key and value, with the escapes \t, \n,
    /// \r, \\ and \xNN. csv: spreadsheet columns, text only. ndjson: {"key": ..., "value": ...}.
    #[arg(long)]
    format: Option<Format>,
    /// Write only the values, verbatim. This reproduces the lines that `floe import` read without --value.
    #[arg(long, conflicts_with = "format")]
    values: bool,
    /// Start of the range: the first key to export. Accepts the escapes \t, \n, \r, \\ and \xNN, as printed by `floe
    /// scan`.
    #[arg(long)]
    start: Option<OsString>,
    /// End of the range: this key and later ones are not exported.
    #[arg(long)]
    end: Option<OsString>,
    /// Resume an interrupted export in NAME.floe-part, which has this many bytes. The export printed a command with the
    /// right number.
    #[arg(long, value_name = "BYTES", requires = "output", requires = "any_state")]
    append: Option<u64>,
    /// Give up when rows can't be read for this many seconds.
    #[arg(long, default_value = "60", value_parser = floe::cli::units::seconds, value_name = "SECONDS")]
    patience: Duration,
    /// Read each shard from any reachable replica, however far behind it is. This needs neither a leader nor a
    /// majority, so it can rescue data from surviving nodes. Acknowledged writes may be missing.
    #[arg(long, group = "any_state")]
    stale: bool,
    /// Read each shard at its own time, and continue in a newer view if one ends. The export may then contain half of a
    /// transaction, or a write but not an earlier one.
    #[arg(long, group = "any_state")]
    per_shard: bool,
}

/// The progress of an export.
struct Progress {
    /// The first key that has not been written yet.
    start: Vec<u8>,
    /// The first key after the exported range.
    end: Bytes,
    rows: u64,
    /// The range of the unreadable shard, if that is what ended the export.
    unreadable: Option<KeyRange>,
    /// Whether the export has ended because rows were unavailable, even if their shard is not known.
    is_unavailable: bool,
}

pub fn run(mut args: ExportArgs) -> Result<(), Failure> {
    if let Some(file) = &args.output {
        check_compression(file)?;
        if !args.values {
            args.format = Some(Format::to_write(file, args.format)?);
        }
    }

    // Catch signals only when writing to a file. Ctrl-C also kills the program at the other end of a pipe, so there
    // is no way to know which rows it kept and where to resume.
    let interrupt = if Output::is_file(args.output.as_deref()) {
        Interrupt::catch(None).map_err(|error| format!("can't catch signals: {error}"))?
    } else {
        Interrupt::default()
    };

    let consistency = if args.stale { Consistency::ANY_AGE } else { Consistency::Linearizable };
    let client = args.cluster.client()?.with_consistency(consistency);
    let client = if args.per_shard { client.per_shard() } else { client };
    let mut output = Output::open(args.output.as_deref(), args.append)?;
    let bar =
        ProgressBar::new_spinner().with_style(crate::data::import::style("{spinner} {pos} rows {per_sec}"));
    let range = RangeArgs { start: args.start.clone(), end: args.end.clone(), ..RangeArgs::default() };
    let KeyRange { start, end } = range.parse_unchecked()?;
    let mut progress =
        Progress { start: start.into(), end, rows: 0, unreadable: None, is_unavailable: false };

    let done = write_rows(&args, &client, &interrupt, &mut output, &mut progress, &bar);
    bar.finish_and_clear();
    let name = output.name().to_owned();
    match done {
        Ok(()) => output.finish()?,
        Err(Failure::Error(reason)) => {
            return Err(format!("{reason}\n  {}", abort(&args, output, &progress)).into());
        }
        Err(other) => return Err(other),
    }

    let stale_warning = if args.stale { "; with --stale, acknowledged writes may be missing" } else { "" };
    eprintln!("{} exported to {name}{stale_warning}", counted(progress.rows, "row"));
    Ok(())
}

/// Writes all remaining rows, advancing `progress` after each one.
fn write_rows(
    args: &ExportArgs,
    client: &Client,
    interrupt: &Interrupt,
    output: &mut Output,
    progress: &mut Progress,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    let format = output_format(args);
    if format == Some(Format::Csv) && args.append.is_none() {
        output.write(b"key,value\n")?;
    }

    let mut pages = client.pages(ScanOptions::range(progress.start.clone(), progress.end.clone())).lasting();
    let retry_timeout = args.patience;
    while let Some(rows) = read_page(&mut pages, retry_timeout, interrupt)? {
        let rows = rows.map_err(|error| {
            if !is_transient(&error) {
                return error.to_string();
            }
            progress.is_unavailable = true;
            let shard = pages.shard().or_else(|| find_unreadable_shard(client, progress));
            progress.unreadable = shard.clone().map(|(_, range)| range);
            describe_read_error(&error, shard)
        })?;
        for Row { key, value } in &rows {
            let value = &value.value;
            match format {
                None => output.write(value).and_then(|()| output.write(b"\n"))?,
                Some(Format::Csv) => output.write(csv_line(key, value)?.as_bytes())?,
                Some(Format::Tsv) => output.write(rows::line(rows::Format::Tsv, key, value).as_bytes())?,
                Some(Format::Ndjson) => {
                    output.write(rows::line(rows::Format::Ndjson, key, value).as_bytes())?
                }
            }
            // Resume at this key's immediate successor, which is the key followed by a zero byte.
            progress.start.clear();
            progress.start.extend_from_slice(key);
            progress.start.push(0);
            progress.rows += 1;
        }
        bar.set_position(progress.rows);
    }
    Ok(())
}

/// Finds the shard that has kept the export from taking its snapshot.
fn find_unreadable_shard(client: &Client, progress: &Progress) -> Option<(ShardId, KeyRange)> {
    let exported = KeyRange { start: progress.start.clone().into(), end: progress.end.clone() };
    let client = client.per_shard();
    client.admin().shards().into_iter().find(|(_, range)| {
        let first = range.start.clone().max(exported.start.clone());
        let probe = ScanOptions::range(first.clone(), floe_core::bounds::successor(&first));
        range.contains(&first) && exported.contains(&first) && client.scan_blocking(probe).is_err()
    })
}

/// The error message for a page that cannot be read, naming the shard.
fn describe_read_error(error: &ReadError, shard: Option<(ShardId, KeyRange)>) -> String {
    let Some((shard, KeyRange { start, end })) = shard else { return error.to_string() };
    let bound =
        |key: &[u8], open: &str| if key.is_empty() { open.into() } else { format!("'{}'", escape(key)) };
    let start = bound(&start, "the start");
    let end = bound(&end, "the end");
    format!("can't read shard {} (keys from {start} to {end}): {error}", shard.0)
}

/// The output format, or `None` if only the values are written.
fn output_format(args: &ExportArgs) -> Option<Format> {
    (!args.values).then(|| args.format.unwrap_or(Format::Ndjson))
}

/// Formats a row as CSV. Fails if the key or value is not text.
fn csv_line(key: &[u8], value: &[u8]) -> Result<String, String> {
    let cell = |bytes| {
        let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))?;
        let is_plain = !text.contains([',', '"', '\n', '\r']) && text.trim() == text && !text.is_empty();
        Some(if is_plain { text.to_owned() } else { format!("\"{}\"", text.replace('"', "\"\"")) })
    };
    match (cell(key), cell(value)) {
        (Some(key), Some(value)) => Ok(format!("{key},{value}\n")),
        _ => Err(format!(
            "key '{}' or its value isn't text, and CSV holds only text: export to .ndjson",
            escape(key)
        )),
    }
}

/// Ends an export early. Returns a message that says what was written and how to resume.
fn abort(args: &ExportArgs, output: Output, progress: &Progress) -> String {
    let name = output.name().to_owned();
    let rows = progress.rows;
    let has_rows = rows > 0 || args.append.is_some();
    let can_print_rest = args.output.is_none() && output_format(args) != Some(Format::Csv);
    let is_one_state = !args.stale && !args.per_shard;
    let per_shard = if is_one_state { " --per-shard" } else { "" };
    let resume_command = |append| rebuild_command(&progress.start, None, append) + per_shard;
    let caveat = if is_one_state { ", from a newer state" } else { "" };
    let (left, append) = match output.abort(has_rows) {
        _ if !has_rows => ("nothing was exported".into(), None),
        Leftover::Part(len) => {
            let row = if args.append.is_some() { "more row" } else { "row" };
            let held = format!("{} in {name}.floe-part", counted_are(rows, row));
            (format!("{held}; resume with this command{caveat}:\n  {}", resume_command(Some(len))), Some(len))
        }
        Leftover::Printed if can_print_rest => (
            format!(
                "{} {} printed; this command prints the rest{caveat}:\n  {}",
                counted(rows, "row"),
                if rows == 1 { "was" } else { "were" },
                resume_command(None)
            ),
            None,
        ),
        Leftover::Printed | Leftover::Nothing => return "start the export again from the beginning".into(),
    };

    let skip_shard_advice = |command| {
        format!("if no replica of the shard is left, this command leaves it out:\n  {command}\n  {left}")
    };
    match &progress.unreadable {
        _ if progress.is_unavailable && !args.stale => {
            format!(
                "`floe status` shows what is missing; without a majority, --stale reads what is left\n  {left}"
            )
        }
        Some(range) if !range.end.is_empty() => skip_shard_advice(rebuild_command(&range.end, None, append)),
        // The unreadable shard is the last one, so exporting an empty range is enough to complete the output.
        Some(_) if has_rows => {
            skip_shard_advice(rebuild_command(&progress.start, Some(&progress.start), append))
        }
        _ => left,
    }
}

/// Rebuilds the original command line with a new `--start` and, if given, `--end` and `--append`.
fn rebuild_command(start: &[u8], end: Option<&[u8]>, append: Option<u64>) -> String {
    let mut words = Vec::new();
    let mut arguments = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    while let Some(word) = arguments.next() {
        let (name, has_value) = word.split_once('=').map_or((&*word, false), |(name, _)| (name, true));
        let is_replaced = matches!(name, "--start" | "--append") || (name == "--end" && end.is_some());
        if !is_replaced {
            words.push(quoted(&word));
        } else if !has_value {
            arguments.next();
        }
    }
    words.push(format!("--start={}", quoted(&escape(start))));
    words.extend(end.map(|end| format!("--end={}", quoted(&escape(end)))));
    words.extend(append.map(|len| format!("--append={len}")));
    words.join(" ")
}

/// Quotes a word for the shell, if necessary.
fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_=.,:/@%+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.into()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

/// Reads the next page. Reads have no side effects, so a failed one is retried until `retry_timeout` runs out.
///
/// # Errors
/// Fails if a stop signal arrives.
fn read_page(
    pages: &mut Pages,
    retry_timeout: Duration,
    interrupt: &Interrupt,
) -> Result<Option<Page>, String> {
    let since = Instant::now();
    loop {
        match interrupt.wait(pages.next()).map_err(|signal| format!("interrupted by {signal}"))? {
            Some(Err(error @ ReadError::SnapshotGone)) if !pages.sees_one_state() => {
                eprintln!("{error}; further rows come from a newer view")
            }
            Some(Err(error)) if since.elapsed() < retry_timeout && is_transient(&error) => {
                tracing::debug!(%error, "reading a page again");
                std::thread::sleep(RETRY_AFTER);
            }
            outcome => return Ok(outcome),
        }
    }
}

/// Whether the error may be transient, because it is caused by the cluster rather than by the request.
fn is_transient(error: &ReadError) -> bool {
    !matches!(error, ReadError::Invalid(_) | ReadError::Denied(_) | ReadError::SnapshotGone)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn csv_quotes_special_characters_and_rejects_binary_data() {
        assert_eq!(csv_line(b"a", b"1").as_deref(), Ok("a,1\n"));
        assert_eq!(csv_line(b"a,b", b"say \"x\"\n").as_deref(), Ok("\"a,b\",\"say \"\"x\"\"\n\"\n"));
        assert!(csv_line(b"\0\x01", b"1").is_err_and(|reason| reason.contains("\\x00\\x01")));
        assert!(csv_line(b"a", b"\xff").is_err());
    }

    #[test]
    fn words_are_shell_quoted_only_when_needed() {
        assert_eq!(quoted("a.b"), "a.b");
        assert_eq!(quoted("it's\\t"), "'it'\\''s\\t'");
    }
}
