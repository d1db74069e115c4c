//! A crash test. It repeatedly kills a whole embedded cluster with SIGKILL during writes, and checks after each
//! restart that no acknowledged write was lost.
//!
//! A child process runs three nodes. Each of its writers stores an increasing counter under its own key. The child
//! reports to the parent on standard output, one line per event:
//!
//! | line | meaning |
//! |---|---|
//! | `r WRITER N` | After the restart, the writer's key holds N. |
//! | `ready` | All keys have been read, and the writers are starting. |
//! | `t WRITER N` | The writer is about to try writing N. |
//! | `a WRITER N` | The write of N was acknowledged. |
//!
//! The parent survives the kills and tracks these lines. After a restart, each key's value must be between the last
//! one that was acknowledged and the last one that was tried.

use clap::{Parser, ValueEnum};
use floe::{Client, Config, Engine, LsmSettings, Member, NodeId, Store};
use floe_tests::ports::free_ports;
use std::collections::BTreeMap;
use std::error::Error;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, ExitCode, Stdio};
use std::thread;
use std::time::{Duration, Instant};

const NODES: u64 = 3;

/// Kill an embedded three-node cluster with SIGKILL and check that nothing acknowledged is lost.
#[derive(Parser)]
struct Args {
    /// Number of times to kill the cluster.
    #[arg(long, default_value_t = 100)]
    rounds: u32,
    /// Data directory. It is recreated at the start, and removed at the end if all checks pass.
    #[arg(long, default_value = "target/kill9")]
    dir: PathBuf,
    /// Number of writers, each with its own key.
    #[arg(long, default_value_t = 48)]
    writers: u32,
    /// Run as the child process, with these member ports.
    #[arg(long, hide = true, value_delimiter = ',')]
    child: Vec<u16>,
    /// Cores per node in the child.
    #[arg(long, hide = true, default_value_t = 1)]
    cores: u16,
    /// State machine of the shards.
    #[arg(long, value_enum, default_value_t = StoreKind::Lsm)]
    store: StoreKind,
}

#[derive(Clone, Copy, ValueEnum)]
enum StoreKind {
    Memory,
    Lsm,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let result = if args.child.is_empty() { parent(&args) } else { child(&args) };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kill9: {error}");
            ExitCode::FAILURE
        }
    }
}

/// The bounds on the value that one writer's key may hold.
#[derive(Clone, Copy, Default)]
struct ValueBounds {
    acknowledged: u64,
    tried: u64,
}

fn parent(args: &Args) -> Result<(), Box<dyn Error>> {
    if args.dir.exists() {
        std::fs::remove_dir_all(&args.dir)?;
    }
    let mut all_bounds: BTreeMap<u32, ValueBounds> =
        (0..args.writers).map(|writer| (writer, ValueBounds::default())).collect();
    let mut total = 0;
    for round in 0..=args.rounds {
        // Switch the number of cores on every tenth restart, so that recovery from another core count is tested
        // too.
        let cores = if round % 20 >= 10 { 2 } else { 1 };
        let mut child = spawn(args, cores)?;
        let stdout = child.stdout.take().ok_or("the child has no standard output")?;
        let delay = Duration::from_millis(150 + u64::from(round * 37 % 400));
        let last = round == args.rounds;
        let acknowledged = follow(&mut child, stdout, delay, last, &mut all_bounds)
            .map_err(|error| format!("round {round}: {error}"))?;
        total += acknowledged;
        eprintln!("round {round}: {acknowledged} writes acknowledged, {total} in all, none lost");
    }
    println!("{} kills, {total} acknowledged writes, 0 lost, 0 wrong", args.rounds);
    std::fs::remove_dir_all(&args.dir)?;
    Ok(())
}

fn spawn(args: &Args, cores: u16) -> Result<Child, Box<dyn Error>> {
    let ports: Vec<_> = free_ports(NODES as usize).iter().map(u16::to_string).collect();
    Ok(Command::new(std::env::current_exe()?)
        .arg("--dir")
        .arg(&args.dir)
        .args([
            "--writers",
            &args.writers.to_string(),
            "--child",
            &ports.join(","),
            "--cores",
            &cores.to_string(),
            "--store",
            match args.store {
                StoreKind::Memory => "memory",
                StoreKind::Lsm => "lsm",
            },
        ])
        .stdout(Stdio::piped())
        .spawn()?)
}

/// Checks the child's output, and kills the child `delay` after it starts writing. It then drains the pipe, and
/// returns the number of acknowledged writes. In the `last` round, the child is killed as soon as it has read all
/// keys.
fn follow(
    child: &mut Child,
    stdout: ChildStdout,
    delay: Duration,
    last: bool,
    all_bounds: &mut BTreeMap<u32, ValueBounds>,
) -> Result<u64, Box<dyn Error>> {
    let mut acknowledged = 0;
    let mut kill_at = None;
    let mut killed = false;
    let mut stdout = BufReader::new(stdout);
    loop {
        let mut line = String::new();
        // A line without a newline was truncated by the kill.
        if stdout.read_line(&mut line)? == 0 || !line.ends_with('\n') {
            break;
        }

        let mut words = line.trim_end().split(' ');
        let kind = words.next().unwrap_or_default();
        if kind == "ready" && last {
            child.kill()?;
            killed = true;
        }
        if kind == "ready" {
            kill_at = Some(Instant::now() + delay);
        }
        if kill_at.is_some_and(|at| Instant::now() >= at) && !killed {
            child.kill()?;
            killed = true;
        }

        let (Some(Ok(writer)), Some(Ok(value))) =
            (words.next().map(str::parse::<u32>), words.next().map(str::parse::<u64>))
        else {
            continue;
        };
        let bounds = all_bounds.get_mut(&writer).ok_or_else(|| format!("unknown writer {writer}"))?;
        match kind {
            "t" => bounds.tried = bounds.tried.max(value),
            "a" => {
                bounds.acknowledged = bounds.acknowledged.max(value);
                acknowledged += 1;
            }
            "r" if value < bounds.acknowledged => {
                return Err(format!(
                    "LOST: writer {writer} had {} acknowledged, reads {value}",
                    bounds.acknowledged
                )
                .into());
            }
            "r" if value > bounds.tried => {
                return Err(format!(
                    "WRONG: writer {writer} tried {} at the most, reads {value}",
                    bounds.tried
                )
                .into());
            }
            // A value that has been read must survive later restarts, as if it had been acknowledged.
            "r" => *bounds = ValueBounds { acknowledged: value, tried: bounds.tried.max(value) },
            _ => {}
        }
    }

    child.wait()?;
    if !killed {
        return Err("the child exited before it was killed".into());
    }
    Ok(acknowledged)
}

fn child(args: &Args) -> Result<(), Box<dyn Error>> {
    let members: Vec<_> = (1..)
        .zip(&args.child)
        .map(|(node, port)| Member { node: NodeId(node), address: format!("127.0.0.1:{port}") })
        .collect();
    let openers: Vec<_> = members
        .iter()
        .map(|member| {
            let config = config(args, member.node, &members);
            thread::spawn(move || Engine::open(config))
        })
        .collect();
    let engines: Vec<_> = openers
        .into_iter()
        .map(|opener| opener.join().map_err(|_| "opening a member panicked")?.map_err(Into::into))
        .collect::<Result<_, Box<dyn Error>>>()?;

    let start: Vec<u64> =
        (0..args.writers).map(|writer| read(&engines[0].client(), writer)).collect::<Result<_, _>>()?;
    report(
        &start.iter().enumerate().map(|(writer, value)| format!("r {writer} {value}\n")).collect::<String>(),
    );
    report("ready\n");

    let writers: Vec<_> = (0..args.writers)
        .map(|writer| {
            let client = engines[writer as usize % engines.len()].client();
            let from = start[writer as usize];
            thread::spawn(move || write(&client, writer, from))
        })
        .collect();
    for writer in writers {
        writer.join().map_err(|_| "a writer panicked")?;
    }
    Err("the writers ended before the kill".into())
}

fn config(args: &Args, node: NodeId, members: &[Member]) -> Config {
    let mut config = Config::member(args.dir.join(format!("node-{node}")), node, members.to_vec());
    config.shards = 16;
    config.cores = args.cores;
    config.store = match args.store {
        StoreKind::Memory => Store::Memory,
        StoreKind::Lsm => Store::Lsm(LsmSettings::default()),
    };
    // These sizes are small enough that snapshots, log truncation and segment recycling happen between kills.
    config.flush_log_bytes = 64 << 10;
    config.wal.segment_bytes_min = 256 << 10;
    config.wal.segment_bytes_max = 1 << 20;
    config.wal.bytes_max = 4 << 20;
    config
}

fn key(writer: u32) -> Vec<u8> {
    // Hash the prefix to spread the keys over the shards, which divide the key space by its first bytes.
    let mut key = (writer.wrapping_mul(0x9E37_79B9)).to_be_bytes().to_vec();
    key.extend_from_slice(format!("writer-{writer}").as_bytes());
    key
}

fn read(client: &Client, writer: u32) -> Result<u64, Box<dyn Error>> {
    match client.get_blocking(key(writer))? {
        Some(value) => Ok(u64::from_le_bytes(value[..8].try_into()?)),
        None => Ok(0),
    }
}

fn write(client: &Client, writer: u32, from: u64) {
    let mut value = vec![0xF1; 128];
    for n in from + 1..=u64::MAX {
        value[..8].copy_from_slice(&n.to_le_bytes());
        report(&format!("t {writer} {n}\n"));
        match client.put_blocking(key(writer), &value) {
            Ok(_) => report(&format!("a {writer} {n}\n")),
            Err(error) => eprintln!("writer {writer}: {error}"),
        }
    }
}

/// Writes whole lines to the parent and flushes them. A pipe accepts up to 4 KiB atomically.
fn report(lines: &str) {
    for chunk in lines.as_bytes().chunks(4096) {
        if std::io::stdout().lock().write_all(chunk).and_then(|()| std::io::stdout().flush()).is_err() {
            std::process::exit(1); // the parent is gone
        }
    }
}
