//! Tests the `floe` command as people and scripts use it.

pub mod cluster_commands;
mod defaults;
mod elastic_commands;
mod file_faults;
pub mod files;
mod full_output;
mod import_keys;
mod import_memory;
mod processes;
mod scripting;
