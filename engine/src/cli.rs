//! Parts of the command `floe` that other programs can use, too: its settings file, rows as lines, and its CA.

pub mod authority;
pub mod config_file;
pub mod records;
pub mod rows;
