//! Options and parsers of values that several benchmarks share.

use clap::Args;
use std::path::PathBuf;

/// Where figures and data go.
#[derive(Args, Clone, Debug)]
pub struct Output {
    /// Write the figures to this file
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
    /// Directory for the data [default: a new one in ./target, or in . if there is none]
    #[arg(long)]
    pub dir: Option<PathBuf>,
}

/// The largest number that is accepted. As seconds, it fits a `Duration`.
const NUMBER_MAX: f64 = 1e9;

pub fn shard_count() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=1_000_000)
}

/// Refuses a file in a missing directory before the run rather than after it.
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
        _ => Err("must be a number from 0".into()),
    }
}

pub fn positive(text: &str) -> Result<f64, String> {
    not_negative(text).ok().filter(|number| *number > 0.0).ok_or_else(|| "must be a number above 0".into())
}
