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
        let name = file.file_name()?.to_str()?.to_lowercase();
        let name = [".gz", ".zst"].iter().find_map(|suffix| name.strip_suffix(suffix)).unwrap_or(&name);
        match name.rsplit_once('.')?.1 {
            "tsv" | "tab" => Some(Self::Tsv),
            "csv" => Some(Self::Csv),
            "ndjson" | "jsonl" | "json" => Some(Self::Ndjson),
            _ => None,
        }
    }
}
