//! The file formats for import and export, and their detection from file names.

use clap::ValueEnum;
use std::path::Path;

/// The format of a file of rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// One row per line, columns separated by tabs.
    Tsv,
    /// Columns separated by commas, semicolons or tabs, in quotes where needed, as spreadsheets write them.
    Csv,
    /// One JSON object per line.
    #[value(aliases = ["json", "jsonl"])]
    Ndjson,
}

impl Format {
    /// The format indicated by a file's extension, ignoring a trailing `.gz` or `.zst`.
    pub fn of_file(file: &Path) -> Option<Self> {
        match &*extension(file)? {
            "tsv" | "tab" => Some(Self::Tsv),
            "csv" => Some(Self::Csv),
            "ndjson" | "jsonl" | "json" => Some(Self::Ndjson),
            _ => None,
        }
    }

    /// The format to write to `file`, if the user has `requested` none or this one.
    ///
    /// # Errors
    /// The file's name promises something else.
    pub fn to_write(file: &Path, requested: Option<Self>) -> Result<Self, String> {
        let name = file.display();
        match (requested, Self::of_file(file), extension(file)) {
            (Some(requested), Some(named), _) if requested != named => {
                Err(format!("the extension of {name} contradicts --format: change one of them"))
            }
            (Some(format), ..) | (None, Some(format), _) => Ok(format),
            (None, None, None) => Ok(Self::Ndjson),
            (None, None, Some(extension)) => Err(format!(
                "an export cannot write .{extension} files: name it .ndjson, .tsv or .csv, or specify --format"
            )),
        }
    }
}

/// Rejects the name of a file that is compressed or archived in a way that an export cannot write.
///
/// # Errors
/// The message names the extensions that work.
pub fn check_compression(file: &Path) -> Result<(), String> {
    const UNSUPPORTED: [&str; 9] = ["7z", "br", "bz2", "lz4", "tar", "tgz", "xz", "zip", "zstd"];
    match extension(file).filter(|extension| UNSUPPORTED.contains(&&**extension)) {
        Some(extension) => Err(format!("an export cannot write .{extension} files: use .gz or .zst")),
        None => Ok(()),
    }
}

/// A file's extension in lower case, ignoring a trailing `.gz` or `.zst`. The end of a date, as in `rows-2027.01`, is
/// not an extension.
fn extension(file: &Path) -> Option<String> {
    let name = file.file_name()?.to_string_lossy().to_lowercase();
    let extension = Path::new(name.trim_suffix(".gz").trim_suffix(".zst")).extension()?.to_str()?;
    extension.contains(char::is_alphabetic).then(|| extension.to_owned())
}
