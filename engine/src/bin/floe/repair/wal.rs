//! `floe wal` verifies and inspects the write-ahead log of a stopped node.

use crate::output::counted;
use clap::{Args, Subcommand};
use floe::offline::{DirectorySurvey, survey_directory};
use floe_wal::{Finding, Survey};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Subcommand)]
pub enum WalCommand {
    /// Verifies every byte of the WAL that startup would rely on.
    ///
    /// Reads all segments, replays the WAL as startup would, and reports each fault with its file, offset and affected
    /// shards. A crash may leave a torn write at the end of the WAL. That write was never acknowledged, so it does not
    /// count as corruption.
    ///
    /// Exit status: 0 = no acknowledged write is lost; 1 = the WAL is corrupt; 2 = the WAL can't be read. A corrupt
    /// copy of a segment header is also reported, but the status stays 0 because the next start repairs it.
    ///
    /// A node with a corrupt WAL does not start. Restore the file from the same disk, or leave the node down and move
    /// its replicas to other nodes, which copy the data from the remaining replicas.
    Verify(WalArgs),
    /// Shows the WAL's segments and records, and the state of each shard. Also verifies the WAL.
    ///
    /// A shard's Raft log runs from the entry after `flushed` to `last`. Earlier entries are in the shard's snapshot,
    /// which is the file of the generation shown. The exit status is the same as for `verify`.
    Inspect(WalArgs),
}

#[derive(Args)]
pub struct WalArgs {
    /// The node's data directory: the one with `node.floe` in it.
    dir: PathBuf,
    /// Print one JSON object instead of text.
    #[arg(long)]
    json: bool,
}

/// Prints the findings. The exit status says whether the WAL is intact.
pub fn run(command: &WalCommand) -> Result<ExitCode, crate::Failure> {
    let (args, is_detailed) = match command {
        WalCommand::Verify(args) => (args, false),
        WalCommand::Inspect(args) => (args, true),
    };
    let survey = survey_directory(&args.dir).map_err(|error| error.to_string())?;
    let text = if args.json { format!("{:#}\n", as_json(&survey)) } else { as_text(&survey, is_detailed) };
    // Continue even if the reader has closed the pipe, because the exit status still matters.
    crate::print(&text)?;
    Ok(if survey.is_sound() { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

fn as_text(survey: &DirectorySurvey, is_detailed: bool) -> String {
    let record = &survey.record;
    let mut lines =
        vec![format!("node {}, store {:032x}, boot {}", record.node, record.store_uuid, record.boot_epoch)];
    for stream in &survey.streams {
        lines.push(summary(stream));
        if is_detailed {
            lines.extend(contents(stream));
        }
        lines.extend(stream.findings.iter().map(finding_text));
    }
    lines.push(if survey.is_sound() { "the WAL is intact".into() } else { "THE WAL IS CORRUPT".into() });
    lines.join("\n") + "\n"
}

fn summary(stream: &Survey) -> String {
    let frames: u64 = stream.segments.iter().map(|segment| segment.frames).sum();
    let bytes: u64 = stream.segments.iter().map(|segment| segment.frame_bytes).sum();
    let end = match stream.end {
        Some(end) => format!("ends at segment {}, offset {}, frame {}", end.segment, end.offset, end.seq),
        None => "can't be replayed".into(),
    };
    let id = stream.stream;
    let torn = stream.torn_bytes;
    let segments = stream.segments.len();
    format!(
        "stream {id}: {}, {} of {bytes} bytes, {end}, {torn} torn bytes",
        counted(segments, "segment"),
        counted(frames, "frame")
    )
}

fn contents(stream: &Survey) -> Vec<String> {
    let mut lines = Vec::new();
    for segment in &stream.segments {
        let file = &segment.file;
        lines.push(match segment.seqs {
            Some((first, last)) => format!(
                "  {}: {} bytes, boot {}, frames {first} to {last}",
                file.path,
                file.bytes,
                segment.boot_epoch.map_or("unknown".into(), |epoch| epoch.to_string())
            ),
            None => format!("  {}: {} bytes, spare", file.path, file.bytes),
        });
    }
    for (kind, count) in &stream.records {
        lines.push(format!("  {}", counted(count, &format!("{kind} record"))));
    }
    for (shard, state) in &stream.shards {
        let last = state.entries.last().map_or(state.flushed, |entry| entry.mark);
        let hard = &state.hard_state;
        let flushed = state.flushed;
        let generation = state.generation;
        let vote = hard.vote.map_or("nobody".into(), |vote| vote.to_string());
        lines.push(format!(
            "  shard {shard}: replica {}, flushed {flushed} (generation {generation}), last {last}, term {}, voted for {vote}, commit {}",
            state.replica, hard.term, hard.commit
        ));
    }
    lines
}

fn finding_text(finding: &Finding) -> String {
    let Finding { file, offset, seq, shards, what, is_loss } = finding;
    let label = if *is_loss { "CORRUPT" } else { "repairable" };
    let shards = match shards.as_slice() {
        [] => "shards unknown".into(),
        named => format!("shards {}", named.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")),
    };
    format!("  {label}: {file} at offset {offset}, frame {seq}, {shards}: {what}")
}

fn as_json(survey: &DirectorySurvey) -> Value {
    let record = &survey.record;
    json!({
        "node": record.node.0,
        "store": format!("{:032x}", record.store_uuid),
        "boot_epoch": record.boot_epoch,
        "sound": survey.is_sound(),
        "streams": survey.streams.iter().map(stream_json).collect::<Vec<_>>(),
    })
}

fn stream_json(stream: &Survey) -> Value {
    let segments = stream.segments.iter().map(|segment| {
        json!({
            "file": *segment.file.path,
            "bytes": segment.file.bytes,
            "boot_epoch": segment.boot_epoch,
            "frames": segment.frames,
            "frame_bytes": segment.frame_bytes,
            "first_frame": segment.seqs.map(|(first, _)| first),
            "last_frame": segment.seqs.map(|(_, last)| last),
        })
    });
    let shards = stream.shards.iter().map(|(shard, state)| {
        let last = state.entries.last().map_or(state.flushed, |entry| entry.mark);
        json!({
            "shard": shard.0,
            "replica": state.replica.get(),
            "home_epoch": state.home_epoch,
            "generation": state.generation,
            "flushed": { "term": state.flushed.term, "index": state.flushed.index },
            "last": { "term": last.term, "index": last.index },
            "term": state.hard_state.term,
            "vote": state.hard_state.vote.map(floe_raft::ReplicaId::get),
            "commit": state.hard_state.commit,
        })
    });
    let findings = stream.findings.iter().map(|finding| {
        json!({
            "file": *finding.file,
            "offset": finding.offset,
            "frame": finding.seq,
            "shards": finding.shards.iter().map(|shard| shard.0).collect::<Vec<_>>(),
            "what": finding.what,
            "loss": finding.is_loss,
        })
    });
    json!({
        "stream": stream.stream,
        "end": stream.end.map(|end| json!({ "segment": end.segment, "offset": end.offset, "frame": end.seq })),
        "torn_bytes": stream.torn_bytes,
        "records": stream.records,
        "segments": segments.collect::<Vec<_>>(),
        "shards": shards.collect::<Vec<_>>(),
        "findings": findings.collect::<Vec<_>>(),
    })
}
