//! The parts of the `floe` command that other programs can reuse: the configuration file, parsing and formatting of
//! rows, the certificate authority, grouped help, and signal handling.

#![allow(clippy::disallowed_methods, reason = "the command line names the user's own files")]

pub mod authority;
pub mod config_file;
pub mod help;
pub mod json;
pub mod records;
pub mod rows;
#[allow(unsafe_code, reason = "the standard library can't wait for a signal")]
pub mod signals;
pub mod units;
