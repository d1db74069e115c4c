//! `floe salvage` finds the unreadable key ranges in a shard's only replica, and drops them on request.

use crate::Failure;
use clap::Args;
use floe::cli::rows::escape;
use floe::offline::salvage::{Salvaged, salvage_directory, truncate_wal};
use floe::{KeyRange, ShardId};
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use std::io;
use std::path::PathBuf;

/// Lists the key ranges that a stopped node can't read, and drops them on request.
///
/// This is the last resort for a shard whose only copy is corrupt. A shard with a healthy replica is repaired
/// automatically. Without an option the command changes no file.
///
/// With `--drop`, rows in the listed ranges are deleted permanently, except for those that were written after the
/// corrupt table. Watches don't report these deletions. The shard's SSTables are rewritten, so the disk needs room
/// for a second copy of them, and for a temporary copy of the corrupt tables' readable rows. If root runs the
/// command, it writes them as the user that owns the node's files.
///
/// If a corrupt snapshot in the WAL keeps the node from starting, `--drop` with all the listed shards lets it start
/// with the others.
///
/// Exit status 1 if corruption remains.
#[derive(Args)]
#[command(after_help = "Examples:\n  floe salvage /var/lib/floe\n  floe salvage /var/lib/floe --drop 7")]
pub struct SalvageArgs {
    /// The node's data directory: the one with `node.floe` in it.
    dir: PathBuf,
    /// Drop the unreadable key ranges of this shard. May be repeated.
    #[arg(long, value_name = "SHARD")]
    drop: Vec<u64>,
    /// Let the node start although its WAL has lost its end. The last writes to shards without other replicas are lost.
    #[arg(long, conflicts_with = "drop")]
    truncate_wal: bool,
}

pub fn run(args: &SalvageArgs) -> Result<(), Failure> {
    if args.truncate_wal {
        let was_truncated = truncate_wal(&args.dir).map_err(|error| error.to_string())?;
        let text = if was_truncated {
            "the end of the WAL is given up; start the node"
        } else {
            "the WAL is complete"
        };
        return Ok(crate::print(&format!("{text}\n"))?);
    }
    let shards = Vec::from_iter(args.drop.iter().copied().map(ShardId));
    let found = salvage_directory(&args.dir, &shards, become_owner).map_err(|error| error.to_string())?;
    if found.is_empty() {
        return Ok(crate::print("no table is corrupt\n")?);
    }
    for (shard, salvaged) in &found {
        crate::print(&format!("shard {}:\n  {}\n", shard.0, describe(*shard, salvaged).join("\n  ")))?;
    }
    match found
        .values()
        .filter(|salvaged| !matches!(salvaged, Salvaged::Dropped(_) | Salvaged::WalUnblocked { .. }))
        .count()
    {
        0 => Ok(()),
        count => Err(Failure::Negative(format!("shards that are still corrupt or unreadable: {count}"))),
    }
}

/// Continues as the node's user, so that the node can use the files that are written. The ids change only for this
/// thread and for those that it starts, but there are no others yet.
fn become_owner(user: u32, group: u32) -> io::Result<()> {
    if geteuid().as_raw() != user {
        set_thread_groups(&[])?;
        set_thread_gid(Gid::from_raw(group))?;
        set_thread_uid(Uid::from_raw(user))?;
    }
    Ok(())
}

fn describe(shard: ShardId, salvaged: &Salvaged) -> Vec<String> {
    let (corruption, advice) = match salvaged {
        Salvaged::Failed(why) => return vec![format!("cannot be salvaged: {why}")],
        Salvaged::BlocksWal { is_needed } => {
            let advice =
                format!("`--drop {}` discards it, so that the node starts with its other shards", shard.0);
            return vec![describe_wal_snapshot(*is_needed), advice];
        }
        Salvaged::WalUnblocked { is_needed } => {
            return vec![describe_wal_snapshot(*is_needed), "it has been discarded; start the node".into()];
        }
        Salvaged::Dropped(corruption) => {
            (corruption, "the tables were rewritten without these rows; start the node".into())
        }
        Salvaged::OnlyCopy(corruption) => (
            corruption,
            format!("this is the only copy; `--drop {}` rewrites it without these rows", shard.0),
        ),
        Salvaged::Replicated(corruption) => (corruption, REPLICATED.into()),
    };
    let mut lines = corruption.errors.clone();
    lines.extend(corruption.lost_ranges.iter().map(describe_range));
    if corruption.lost_ranges.is_empty() {
        lines.push("no rows are unreadable".into());
    }
    lines.push(advice);
    lines
}

fn describe_wal_snapshot(is_needed: bool) -> String {
    let loss = if is_needed { "all of the shard's rows are lost" } else { "the shard no longer needs it" };
    format!("a snapshot in the WAL is corrupt, and {loss}")
}

const REPLICATED: &str = "the shard has other replicas, so nothing is dropped: start the node to have it repaired. If \
                          all replicas are corrupt, remove the others first";

fn describe_range(KeyRange { start, end }: &KeyRange) -> String {
    let start = escape(start);
    if end.is_empty() {
        return format!("unreadable: keys from \"{start}\" on");
    }
    format!("unreadable: keys from \"{start}\" up to, but not including, \"{}\"", escape(end))
}
