//! Parts of the command `floe` that other programs can use, too: its settings file, rows as lines, its CA, and signals.

pub mod authority;
pub mod config_file;
pub mod records;
pub mod rows;
#[allow(unsafe_code, reason = "the standard library can't wait for a signal")]
pub mod signals;
