//! `floe export`: all rows of a cluster, or a range of them, as lines.

mod output;

use crate::Failure;
use crate::bytes::key;
use crate::cluster::Cluster;
use crate::formats::Format;
use clap::Args;
use floe::rows::{self, escape};
use floe::{Client, Pages, ReadError, Row, ScanOptions};
use indicatif::{ProgressBar, ProgressStyle};
use output::Output;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Exports rows in order of their keys, one per line. `floe import FILE` reads the file back.
///
/// The rows of one shard are from one consistent snapshot; each shard has a snapshot of its own. If reading a shard
/// takes more than 30 s, or the node that holds the snapshot stops, the rest is from a newer snapshot, and a message
/// says so.
///
/// The rows go to NAME.floe-part, which is renamed to NAME when the export is complete. An older file NAME stays until
/// then. If the export fails, it prints the command that goes on.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe export --endpoints 127.0.0.1:7401 --output backup.ndjson.zst\n  floe export --endpoints 127.0.0.1:7401 --values > places.tsv   # gives back lines that were imported whole"
)]
pub struct ExportArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// Write to this file [default: standard output]. The file is compressed if its name ends in .gz or .zst.
    #[arg(long)]
    output: Option<PathBuf>,
    /// Format of the rows [default: by the output's ending, or ndjson]. tsv: key and value, with \t, \n, \r, \\, \xNN
    /// for what would break lines. csv: the columns of a spreadsheet, text only. ndjson: {"key": ..., "value": ...}.
    #[arg(long)]
    format: Option<Format>,
    /// Write the values alone, as they are. This gives back the lines that `floe import` has read without --value.
    #[arg(long, conflicts_with = "format")]
    values: bool,
    /// Start of the range: the first key to export. \t, \n, \r, \\ and \xNN stand for bytes, as `floe scan` prints
    /// them.
    #[arg(long)]
    start: Option<OsString>,
    /// End of the range: this key and later ones are not exported.
    #[arg(long)]
    end: Option<OsString>,
    /// Go on in NAME.floe-part, which an interrupted export has left with this many bytes. The export printed a command
    /// with the right number.
    #[arg(long, value_name = "BYTES", requires = "output")]
    append: Option<u64>,
    /// Give up when rows can't be read for this many seconds.
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    patience: u64,
}

pub fn run(args: ExportArgs) -> Result<(), Failure> {
    let client = args.cluster.client()?;
    let mut output = Output::open(args.output.as_deref(), args.append)?;
    let bar = ProgressBar::new_spinner();
    bar.set_style(
        ProgressStyle::with_template("{spinner} {pos} rows {per_sec}").expect("a constant that was tried"),
    );
    let mut start = args.start.clone().map(key).unwrap_or_default();
    let done = write(&args, &client, &mut output, &mut start, &bar);
    bar.finish_and_clear();
    let (name, rows) = (output.name().to_owned(), bar.position());
    match done {
        Ok(()) => output.finish()?,
        Err(Failure::Trouble(reason)) => return Err(cut(&reason, &args, output, rows, &start).into()),
        Err(other) => return Err(other),
    }
    eprintln!("{rows} rows exported to {name}");
    Ok(())
}

/// Writes all rows from `start` on, and moves `start` behind each row that is written.
fn write(
    args: &ExportArgs,
    client: &Client,
    output: &mut Output,
    start: &mut Vec<u8>,
    bar: &ProgressBar,
) -> Result<(), Failure> {
    let format = format(args);
    if format == Some(Format::Csv) && args.append.is_none() {
        output.write(b"key,value\n")?;
    }
    let end = args.end.clone().map(key).unwrap_or_default();
    let mut pages = client.pages(ScanOptions::range(start.clone(), end));
    while let Some(rows) = page(&mut pages, Duration::from_secs(args.patience)) {
        let rows = rows.map_err(|error| error.to_string())?;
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
            start.clear();
            start.extend_from_slice(key);
            start.push(0);
        }
        bar.inc(rows.len() as u64);
    }
    Ok(())
}

/// The format of the output; `None` = the values alone.
fn format(args: &ExportArgs) -> Option<Format> {
    let by_ending = args.output.as_deref().and_then(Format::of_file);
    (!args.values).then(|| args.format.or(by_ending).unwrap_or(Format::Ndjson))
}

/// A row as spreadsheets write it.
fn csv_line(key: &[u8], value: &[u8]) -> Result<String, String> {
    let cell = |bytes| {
        let text = std::str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'))?;
        let is_plain = !text.contains([',', '"', '\n', '\r']) && text.trim() == text && !text.is_empty();
        Some(if is_plain { text.to_owned() } else { format!("\"{}\"", text.replace('"', "\"\"")) })
    };
    match (cell(key), cell(value)) {
        (Some(key), Some(value)) => Ok(format!("{key},{value}\n")),
        _ => Err(format!(
            "key '{}' or its value isn't text, and CSV holds text only: export to .ndjson",
            escape(key)
        )),
    }
}

/// The message for an export that ends early: the reason, and how to go on.
fn cut(reason: &str, args: &ExportArgs, output: Output, rows: u64, start: &[u8]) -> String {
    let name = output.name().to_owned();
    let has_rows = rows > 0 || args.append.is_some();
    let part = output.cut(has_rows);
    let is_whole = args.output.is_none() && format(args) != Some(Format::Csv);
    match part {
        _ if !has_rows => format!("{reason}\n  nothing was exported"),
        Some(len) => {
            let command = command(start, Some(len));
            format!(
                "{reason}\n  {rows} rows are in {name}.floe-part; this command goes on there:\n  {command}"
            )
        }
        None if is_whole => {
            format!(
                "{reason}\n  {rows} rows were printed; this command prints the rest:\n  {}",
                command(start, None)
            )
        }
        None => format!("{reason}\n  start the export again from the beginning"),
    }
}

/// The command as it was typed, but beginning at `start`.
fn command(start: &[u8], append: Option<u64>) -> String {
    let mut words = Vec::new();
    let mut typed = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    while let Some(word) = typed.next() {
        let (name, has_value) = word.split_once('=').map_or((&*word, false), |(name, _)| (name, true));
        if !matches!(name, "--start" | "--append") {
            words.push(quoted(&word));
        } else if !has_value {
            typed.next();
        }
    }
    words.push(format!("--start={}", quoted(&escape(start))));
    words.extend(append.map(|len| format!("--append={len}")));
    words.join(" ")
}

/// The word, quoted so that a shell reads it back.
fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_=.,:/@%+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.into()
    } else {
        format!("'{}'", word.replace('\'', "'\\''"))
    }
}

/// The next page. A read changes nothing, so one that fails is tried again until `patience` is over.
fn page(pages: &mut Pages, patience: Duration) -> Option<Result<Vec<Row>, ReadError>> {
    let since = Instant::now();
    loop {
        match pages.next_blocking()? {
            Err(error @ ReadError::SnapshotGone) => eprintln!("{error}"),
            Err(error)
                if since.elapsed() < patience
                    && !matches!(error, ReadError::Invalid(_) | ReadError::Denied(_)) =>
            {
                tracing::debug!(%error, "reading a page again");
                std::thread::sleep(RETRY_AFTER);
            }
            outcome => return Some(outcome),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_that_spreadsheets_would_split_stand_in_quotes() {
        assert_eq!(csv_line(b"a", b"1").as_deref(), Ok("a,1\n"));
        assert_eq!(csv_line(b"a,b", b"say \"x\"\n").as_deref(), Ok("\"a,b\",\"say \"\"x\"\"\n\"\n"));
        assert!(csv_line(b"\0\x01", b"1").is_err_and(|reason| reason.contains("\\x00\\x01")));
        assert!(csv_line(b"a", b"\xff").is_err());
    }

    #[test]
    fn a_shell_reads_a_word_back() {
        assert_eq!(quoted("a.b"), "a.b");
        assert_eq!(quoted("it's\\t"), "'it'\\''s\\t'");
    }
}
