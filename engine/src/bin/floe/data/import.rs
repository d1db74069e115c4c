//! `floe import` writes a file's rows to a cluster in parallel batches, and can resume after an interruption.
//!
//! Rows pass through these stages:
//!
//! 1. `source` decompresses the input (`compression`) and converts it to UTF-8. `nested` extracts the rows from a
//!    larger JSON document.
//! 2. `parser` detects the format, the header and the key columns from a `sample`. `cli/records.rs` splits the text
//!    into records, and `table_shape` checks their shape.
//! 3. `loader` tracks which records have been acknowledged, and `lanes` batches the rows per shard.
//!
//! `progress_file` saves the progress in a file, `resume` checks that saved progress is still valid, and `duplicates`
//! counts duplicate keys.

mod compression;
mod duplicates;
mod lanes;
mod loader;
mod nested;
mod parser;
mod progress_file;
mod resume;
mod sample;
mod source;
mod table_shape;

use crate::Failure;
use crate::admin::status::fetch_map;
use crate::cluster::Cluster;
use crate::data::formats::Format;
use crate::output::counted;
use clap::Args;
use duplicates::DuplicateCounter;
use encoding_rs::Encoding;
use floe::Client;
use floe::cli::records::Records;
use floe::cli::rows::unescape;
use indicatif::{ProgressBar, ProgressStyle};
use lanes::Lanes;
use loader::Loader;
use parser::{Head, LayoutOptions, RowParser, excerpt};
use progress_file::{EarlierImport, ProgressFile, ResumePoint};
use resume::skip_to_resume_point;
use serde_json::json;
use source::{Pass, Source};
use std::io::{BufRead, Cursor};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const KEY_SEPARATOR: &str = "/";

/// Imports a file of rows.
///
/// A file from `floe export` needs no options. For other files, name the key column (1 byte to 16 KiB). The value (up
/// to 8 MiB) is either another column or the whole row as it appears in the file. The first line of output describes
/// how the file was interpreted. The file may be TSV, CSV or JSON (an object or an array per line, or an array of
/// them), and may be compressed with gzip or zstd.
///
/// If the import is interrupted, run the same command again. It resumes after the last row up to which all rows were
/// acknowledged. That position is kept in FILE.floe-import, which is removed at the end. If the file has changed before
/// that position, or the cluster doesn't hold that row, the import starts over, and says so.
///
/// Rows that can't be imported are skipped and listed with their line numbers at the end, and the exit status is 1.
#[derive(Args)]
#[command(
    after_help = "Examples:\n  floe import --endpoints 127.0.0.1:7401 rows.ndjson.zst             # what `floe export` wrote\n  floe import --endpoints 127.0.0.1:7401 --key id --value name places.csv\n  floe import --endpoints 127.0.0.1:7401 --key 2 places.tsv\n  floe import --endpoints 127.0.0.1:7401 --rows features --key id places.geojson",
    // `--key` is a column here.
    mut_arg("tls_key", |arg| arg.long("tls-key").alias(None))
)]
pub struct ImportArgs {
    #[command(flatten)]
    cluster: Cluster,
    /// The file; `-` reads standard input.
    file: PathBuf,
    /// The key column (a header name, or a number starting at 1) or JSON field. For a composite key, separate the
    /// columns with commas or repeat the option. No column may contain the --key-separator.
    #[arg(long, value_name = "COLUMN")]
    key: Vec<String>,
    /// The separator between the columns of a composite key. It may contain escapes, such as \x00.
    #[arg(long, value_name = "TEXT", default_value = KEY_SEPARATOR, requires = "key")]
    key_separator: String,
    /// The value column or field [default: the whole row].
    #[arg(long, value_name = "COLUMN", requires = "key")]
    value: Option<String>,
    /// The file's format [default: detected from its extension, then from its contents].
    #[arg(long)]
    format: Option<Format>,
    /// CSV: the character between the columns, such as ';' or '\t' [default: detected, unless several fit].
    #[arg(long, value_name = "CHARACTER", value_parser = separator, conflicts_with_all = ["escaped", "rows"])]
    separator: Option<u8>,
    /// Encoding of a file that isn't UTF-8 and has no byte-order mark, such as windows-1252 or utf-16le.
    #[arg(long, value_parser = encoding)]
    encoding: Option<&'static Encoding>,
    /// TSV: columns use the escapes \t, \n, \r, \\ and \xNN, as `floe export` writes them. With --key, the
    /// import asks for this option if every backslash could begin such an escape.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    escaped: Option<bool>,
    /// The first line names the columns [default: if a column is given by name, or if a CSV file seems to have a
    /// header].
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    header: Option<bool>,
    /// CSV and TSV: skip the lines that begin with this character, such as '#'.
    #[arg(long, value_name = "CHARACTER", value_parser = comment)]
    comment: Option<u8>,
    /// JSON: the rows are in this field of the document, such as `features` or `result.items`; `.` is the document
    /// itself. If the field is an object, each of its names is a key, and each of its values a value.
    #[arg(long, value_name = "FIELD", conflicts_with = "comment")]
    rows: Option<String>,
    /// Accept rows with the same key, of which the last one is kept. Without this, they make the exit status 1.
    #[arg(long)]
    last_wins: bool,
    /// Maximum MiB of unacknowledged rows. They are held in memory, some of them twice.
    #[arg(long, default_value = "16", value_name = "MIB", value_parser = parse_window)]
    window: usize,
    /// Give up when a row can't be written for this many seconds.
    #[arg(long, default_value = "60", value_parser = floe::cli::units::seconds, value_name = "SECONDS")]
    patience: Duration,
    /// Start from the first row, even if an earlier import can be resumed.
    #[arg(long)]
    restart: bool,
}

fn encoding(label: &str) -> Result<&'static Encoding, String> {
    Encoding::for_label(label.as_bytes())
        .ok_or_else(|| "unknown encoding; valid examples are windows-1252, utf-16le and shift_jis".into())
}

fn separator(text: &str) -> Result<u8, String> {
    match unescape(text.as_bytes()).as_deref() {
        Ok([byte]) if byte.is_ascii() && !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("specify one ASCII character other than a quote, such as ';' or '\\t'".into()),
    }
}

fn comment(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        [byte] if byte.is_ascii_graphic() => Ok(*byte),
        _ => Err("specify one ASCII character, such as '#'".into()),
    }
}

impl ImportArgs {
    fn source(&self, bar: &ProgressBar, pass: Pass) -> Result<Source, String> {
        let source = source::open(&self.file, self.encoding, bar, pass)?;
        match &self.rows {
            Some(field) => source.nested_rows(field).map_err(|error| self.unreadable(&error)),
            None => Ok(source),
        }
    }

    fn unreadable(&self, error: &std::io::Error) -> String {
        format!("can't read {}: {error}", self.file.display())
    }
}

fn parse_window(text: &str) -> Result<usize, String> {
    let bytes = floe::cli::units::mebibytes(text)?;
    (1 << 20..=32 << 20)
        .contains(&bytes)
        .then_some(bytes as usize)
        .ok_or_else(|| "must be 1 to 32 MiB".into())
}

pub fn run(args: ImportArgs) -> Result<(), Failure> {
    let name = args.file.display();
    let bar = ProgressBar::no_length().with_style(style("{bytes} {bytes_per_sec} {msg}"));
    let mut source = args.source(&bar, Pass::First)?;
    let hint = if args.rows.is_none() { nested::hint(&source.head) } else { None };
    let with_hint = |reason| match &hint {
        Some(hint) => format!("{reason}\n  {hint}"),
        None => reason,
    };
    let parser = detect(&args, &mut source).map_err(with_hint)?;
    let mut records = parser.records(source.text);
    if bar.length().is_some() {
        bar.set_style(style("{bar:30} {bytes}/{total_bytes} {bytes_per_sec} {eta} {msg}"));
    }

    let client = args.cluster.client()?;
    let lanes = Lanes::new(client.clone(), args.patience);
    let mut loader = Loader::new(lanes, args.window, bar, choose_progress_file(&args));
    if !resume(&args, &parser, &client, &mut loader, &mut records)? {
        loader.bar.reset();
        records = parser.records(args.source(&loader.bar, Pass::Later)?.text);
    }

    let begun = Instant::now();
    let done = loader.write_all(&mut records, &parser);
    loader.bar.finish_and_clear();
    report(&args.file, &loader, begun.elapsed());
    if loader.resume_point.rows + loader.resume_point.bad <= 1
        && let Some(hint) = hint
    {
        eprintln!("  the whole document was treated as one row; {hint}");
    }
    if let Err(reason) = done {
        if loader.resume_point.end.offset == 0 {
            // There is nothing to resume, and saved progress would reject the next attempt if its options differ.
            loader.progress_file.as_ref().map_or(Ok(()), ProgressFile::remove)?;
            return Err(Failure::Error(reason));
        }
        loader.save();
        let lines = loader.resume_point.end.lines;
        return Err(Failure::Error(match loader.progress_file {
            Some(_) => format!("{reason}\n  the same command resumes after line {lines}"),
            None => {
                format!(
                    "{reason}\n  rows up to line {lines} were imported; the same command restarts from the beginning"
                )
            }
        }));
    }

    loader.progress_file.as_ref().map_or(Ok(()), ProgressFile::remove)?;
    match loader.resume_point.bad {
        0 if loader.duplicates.has_found() && !args.last_wins => Err(Failure::Negative(format!(
            "rows of {name} have replaced others with the same key: pass --last-wins if that is intended"
        ))),
        0 => Ok(()),
        1 => Err(Failure::Negative(format!("1 row of {name} was not imported: fix it and import it again"))),
        bad => Err(Failure::Negative(format!(
            "{bad} rows of {name} were not imported: fix them and import them again"
        ))),
    }
}

pub fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is a valid constant")
}

/// Detects the input's format, and prints what was detected.
fn detect(args: &ImportArgs, source: &mut Source) -> Result<RowParser, String> {
    let name = args.file.display();
    let options = LayoutOptions {
        format: args.format,
        separator: args.separator,
        key: args.key.clone(),
        key_separator: unescape(args.key_separator.as_bytes())
            .unwrap_or_else(|_| args.key_separator.clone().into()),
        value: args.value.clone(),
        escaped: args.escaped,
        header: args.header,
        comment: args.comment,
        is_nested: args.rows.is_some(),
    };
    // The first row may be longer than what has been read so far, or follow many comments.
    let mut parser = loop {
        let head = Head { text: &source.head, is_whole: source.is_whole };
        let parser = RowParser::detect(&head, Format::of_file(&args.file), &options);
        let is_undecided = parser
            .as_ref()
            .map_or(args.comment.is_some(), |parser| first_row(parser, &source.head).is_none());
        if !is_undecided || !source.extend_head().map_err(|error| args.unreadable(&error))? {
            break parser.map_err(|reason| format!("{name}: {reason}"))?;
        }
    };

    if parser.needs_escape_detection() {
        // A pipe can be read only once, so only its first part is checked here. A file is read a second time, in full.
        let text: Box<dyn BufRead> = if source::is_stream(&args.file) {
            Box::new(Cursor::new(source.head.clone()))
        } else {
            args.source(&ProgressBar::hidden(), Pass::Later)?.text
        };
        parser.check_backslashes(parser.records(text)).map_err(|reason| format!("{name}: {reason}"))?;
    }

    let mut details = vec![parser.describe()];
    details.extend(source.conversions.iter().map(|conversion| conversion.to_string()));
    let none = if source.is_whole { "it has no rows" } else { "its first row is too long" };
    let first = first_row(&parser, &source.head).unwrap_or_else(|| none.into());
    eprintln!("{name}: {}; {first}", details.join(", "));
    Ok(parser)
}

/// Describes the first good row in the beginning of the input. Returns `None` if there are no rows at all.
fn first_row(parser: &RowParser, head: &[u8]) -> Option<String> {
    let mut records = parser.records(head);
    let mut found = None;
    while let Ok(Some(record)) = records.next() {
        match parser.row(&record) {
            Some(Ok((key, value))) => {
                return Some(format!("the first key is {}, its value {}", excerpt(&key), excerpt(&value)));
            }
            Some(Err(_)) => found = Some("its first row is bad".into()),
            None => {}
        }
    }
    found
}

/// Chooses where to save progress, and tells the user if that is not next to the input file.
fn choose_progress_file(args: &ImportArgs) -> Option<ProgressFile> {
    if source::is_stream(&args.file) {
        return None;
    }
    // Stored resume points use the short form in this case, and a different one would restart their imports.
    let is_short = args.key.len() <= 1 && args.key_separator == KEY_SEPARATOR;
    let key = if is_short { json!(args.key.first()) } else { json!([args.key, args.key_separator]) };
    let mut request = json!({
        "format": args.format.map(|format| format!("{format:?}")), "key": key, "value": args.value,
        "escaped": args.escaped, "header": args.header, "encoding": args.encoding.map(Encoding::name),
    });
    if args.comment.is_some() || args.rows.is_some() {
        request["part"] = json!([args.comment, args.rows]);
    }
    if let Some(separator) = args.separator {
        request["separator"] = json!(separator);
    }
    let progress_file =
        ProgressFile::new(&args.file, request, fetch_map(&args.cluster, args.cluster.request_timeout()).ok());
    match &progress_file {
        None => eprintln!("cannot save progress; an interrupted import will restart from the beginning"),
        Some(progress_file) if progress_file.path().parent() != args.file.parent() => {
            eprintln!(
                "cannot write next to the file, so progress is saved in {}",
                progress_file.path().display()
            );
        }
        Some(_) => {}
    }
    progress_file
}

/// Skips to where an earlier import was interrupted, if possible, and tells the user. Returns false if the file has
/// to be reopened and read from the start.
fn resume(
    args: &ImportArgs,
    parser: &RowParser,
    client: &Client,
    loader: &mut Loader,
    records: &mut Records<impl BufRead>,
) -> Result<bool, String> {
    if args.restart {
        return Ok(true);
    }
    let Some(progress_file) = &loader.progress_file else { return Ok(true) };
    let name = args.file.display();
    let reason = match progress_file.load()? {
        EarlierImport::Nothing => return Ok(true),
        EarlierImport::NotResumable(reason) => reason,
        EarlierImport::Interrupted(resume_point) => {
            match skip_to_resume_point(client, records, parser, &resume_point, loader)? {
                Ok(()) => {
                    loader.resume_point = resume_point;
                    eprintln!(
                        "resuming after line {} of {name}, where an earlier import was interrupted",
                        resume_point.end.lines
                    );
                    return Ok(true);
                }
                Err(reason) => reason,
            }
        }
    };
    eprintln!("starting over instead of resuming an earlier import of {name}: {reason}");
    loader.bad_rows = Vec::new();
    loader.duplicates = DuplicateCounter::default();
    Ok(false)
}

fn report(file: &Path, loader: &Loader, took: Duration) {
    let ResumePoint { end, rows, bad } = loader.resume_point;
    let seconds = took.as_secs_f64();
    // Show the last key, because spreadsheets often end with a totals line that looks like a row.
    let last = match &loader.last_key[..] {
        [] => String::new(),
        key => format!("; the last key is {}", excerpt(key)),
    };
    eprintln!(
        "{}: {} of {}, {}, {bad} bad, in {seconds:.1} s{last}",
        file.display(),
        counted(rows, "row"),
        counted(end.lines, "line"),
        counted(end.offset, "byte")
    );
    if let Some(duplicates) = loader.duplicates.summary() {
        eprintln!("  {duplicates}");
    }
    let listed = &loader.bad_rows;
    for (line, reason) in listed {
        eprintln!("  line {line}: {reason}");
    }
    if bad as usize > listed.len() {
        eprintln!("  and {} more", bad as usize - listed.len());
    }
}
