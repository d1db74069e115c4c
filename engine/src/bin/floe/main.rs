//! The `floe` command, which runs nodes and administers clusters.
//!
//! Each subcommand, or group of related ones, has a module with its arguments and its implementation:
//!
//! | Module | Commands |
//! |---|---|
//! | `server` | Setting up and running nodes |
//! | `data` | Reading and writing rows, imports, exports and backups |
//! | `admin` | Monitoring, maintenance, shards and placement |
//! | `repair` | Repair and recovery |
//!
//! The other modules are shared by all commands. Results are printed with `show` or `print`, and other messages
//! through `output`. `Failure` determines the exit status.

#![allow(clippy::disallowed_methods, reason = "the command line names the user's own files")]

// This must come first, so that all other modules use its `eprintln`.
#[macro_use]
mod output;

mod admin;
mod bytes;
mod cluster;
mod data;
mod interrupt;
mod key_range;
mod repair;
mod server;
mod spinner;

use admin::{check, compact, may_stop, pin, placement, ranges, status, tune, upgrade};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use data::{backup, export, import, rows, ttl, watch};
use floe::cli::help::{self, Group};
use repair::{members, recover, salvage, wal};
use server::{cert, local, logging, node};
use std::io::Write;
use std::process::ExitCode;

/// Requests are allocated on one thread and freed on another, a pattern for which the system allocator is slow.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The reason a command did not succeed.
pub enum Failure {
    /// Exit status 1: the command ran, but the result is negative. For example, a key does not exist, a node is
    /// down, or a line cannot be imported.
    Negative(String),
    /// Exit status 2: the command failed, or its outcome is unknown.
    Error(String),
    /// Exit status 0: the reader of the output has closed the pipe, so there is nothing left to do.
    OutputClosed,
}

impl From<String> for Failure {
    fn from(reason: String) -> Self {
        Self::Error(reason)
    }
}

impl From<&str> for Failure {
    fn from(reason: &str) -> Self {
        Self::Error(reason.into())
    }
}

/// Runs and operates nodes of Floe, a multi-Raft sharded storage engine.
///
/// To try it, run `floe local --dir /tmp/ice`, which starts three nodes on this machine and shows how to connect.
///
/// Commands that talk to a cluster need `--endpoints`, or the environment variable FLOE_ENDPOINTS. With TLS they also
/// need `--ca`, `--cert` and `--key`, or FLOE_CA, FLOE_CERT and FLOE_KEY. `floe cert` creates these files.
///
/// To run a real cluster, use `floe node --new` on the first machine and `floe node --join` on each of the others.
/// `floe config` prints all settings with their descriptions.
///
/// Exit status: 0 = success; 1 = a negative result (the key does not exist, a node is down, a line can't be imported);
/// 2 = the command failed.
#[derive(Parser)]
#[command(version, about, long_about, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

/// The headings under which the help lists the subcommands.
const GROUPS: &[Group] = &[
    ("Setting up and running nodes", &["local", "node", "config", "cert"]),
    ("Reading and writing rows", &["put", "get", "delete", "add", "scan", "watch", "ttl"]),
    ("Bulk data and backups", &["import", "export", "backup", "restore"]),
    ("Monitoring and maintenance", &["status", "may-stop", "check", "compact", "tune", "upgrade"]),
    ("Shards and placement", &["split", "merge", "pin", "move", "drain", "cancel", "explain", "balance"]),
    ("Repair and recovery", &["evict", "admit", "recover", "salvage", "wal"]),
    ("Shell integration", &["completions"]),
];

#[derive(Subcommand)]
enum Command {
    Node(node::NodeArgs),
    Local(local::LocalArgs),
    Status(status::StatusArgs),
    MayStop(may_stop::MayStopArgs),
    Check(check::CheckArgs),
    Compact(compact::CompactArgs),
    Put(rows::PutArgs),
    Get(rows::GetArgs),
    Delete(rows::DeleteArgs),
    Add(rows::AddArgs),
    Scan(rows::ScanArgs),
    Watch(watch::WatchArgs),
    Ttl(ttl::TtlArgs),
    Import(import::ImportArgs),
    Export(export::ExportArgs),
    Backup(backup::BackupArgs),
    Restore(backup::RestoreArgs),
    /// Finalizes an upgrade.
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    Split(ranges::SplitArgs),
    Merge(ranges::MergeArgs),
    Pin(pin::PinArgs),
    Drain(placement::DrainArgs),
    Move(placement::MoveArgs),
    Cancel(placement::CancelArgs),
    Explain(placement::ExplainArgs),
    Balance(placement::BalanceArgs),
    Evict(members::EvictArgs),
    Admit(members::AdmitArgs),
    Recover(recover::RecoverArgs),
    Salvage(salvage::SalvageArgs),
    Cert(cert::CertArgs),
    /// Prints the default settings with their descriptions, as a file for `floe node --config`.
    Config,
    /// Shows and changes the settings of running nodes.
    #[command(subcommand)]
    Tune(tune::TuneCommand),
    /// Inspects the write-ahead log of a stopped node without modifying it.
    #[command(subcommand)]
    Wal(wal::WalCommand),
    /// Prints a shell completion script: `floe completions bash > /etc/bash_completion.d/floe`.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

fn main() -> ExitCode {
    let matches = help::with_groups(Cli::command(), GROUPS).get_matches();
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let status = run(cli.command).unwrap_or_else(report);
    output::drain();
    status
}

fn report(failure: Failure) -> ExitCode {
    let (status, reason) = match failure {
        Failure::OutputClosed => return ExitCode::SUCCESS,
        Failure::Negative(reason) => (1, reason),
        Failure::Error(reason) => (2, reason),
    };
    logging::fatal(&reason);
    ExitCode::from(status)
}

fn run(command: Command) -> Result<ExitCode, Failure> {
    match command {
        Command::Node(args) => node::run(&args)?,
        Command::Local(args) => local::run(&args)?,
        Command::Status(args) => status::run(&args)?,
        Command::MayStop(args) => may_stop::run(&args)?,
        Command::Compact(args) => compact::run(args)?,
        Command::Check(args) => check::run(&args)?,
        Command::Put(args) => rows::put(args)?,
        Command::Get(args) => rows::get(args)?,
        Command::Delete(args) => rows::delete(args)?,
        Command::Add(args) => rows::add(args)?,
        Command::Scan(args) => rows::scan(args)?,
        Command::Watch(args) => watch::run(args)?,
        Command::Ttl(args) => ttl::run(args)?,
        Command::Import(args) => import::run(args)?,
        Command::Export(args) => export::run(args)?,
        Command::Backup(args) => backup::backup(&args)?,
        Command::Restore(args) => backup::restore(&args)?,
        Command::Upgrade(command) => upgrade::run(&command)?,
        Command::Split(args) => ranges::split(args)?,
        Command::Merge(args) => ranges::merge(args)?,
        Command::Pin(args) => pin::run(args)?,
        Command::Drain(args) => placement::drain(&args)?,
        Command::Move(args) => placement::move_replica(&args)?,
        Command::Cancel(args) => placement::cancel(&args)?,
        Command::Explain(args) => placement::explain(&args)?,
        Command::Balance(args) => placement::balance(&args)?,
        Command::Evict(args) => members::evict(&args)?,
        Command::Admit(args) => members::admit(&args)?,
        Command::Recover(args) => recover::run(&args)?,
        Command::Salvage(args) => salvage::run(&args)?,
        Command::Cert(args) => cert::run(args)?,
        Command::Config => print(&floe::config_file::explain_settings(&node::new_node_settings()))?,
        Command::Tune(command) => tune::run(&command)?,
        Command::Wal(command) => return wal::run(&command),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "floe", &mut script);
            print(&String::from_utf8_lossy(&script))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints a result, and lets the command continue even if the reader has closed the pipe.
fn print(text: &str) -> Result<(), String> {
    match show(text.as_bytes()) {
        Err(Failure::Error(reason)) => Err(reason),
        _ => Ok(()),
    }
}

/// Prints a command's result. If the reader has closed the pipe, [`Failure::OutputClosed`] ends the command.
fn show(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout();
    out.write_all(bytes).and_then(|()| out.flush()).map_err(|error| match error.kind() {
        std::io::ErrorKind::BrokenPipe => Failure::OutputClosed,
        _ => Failure::Error(format!("can't write to the standard output: {error}")),
    })
}

/// Starts a detached thread.
fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<(), String> {
    let thread = std::thread::Builder::new().name(name.into()).spawn(work);
    thread.map(drop).map_err(|error| format!("can't start a thread: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [`help::with_groups`] panics if a subcommand has no group, or several.
    #[test]
    fn every_visible_subcommand_is_in_exactly_one_group() {
        let text = help::with_groups(Cli::command(), GROUPS).render_help().to_string();
        assert!(text.contains("\nReading and writing rows:\n  put          Writes a value"), "{text}");
    }
}
