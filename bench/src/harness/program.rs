//! Runs third-party programs, such as etcd and `db_bench`, as child processes in the run's directory.

use crate::common::error::BenchError;
use crate::measure::{parts, usage};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The maximum time to wait for a line to appear in a server's log.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(20);

/// Starts a command line, which is split at whitespace. The environment is cleared except for `PATH`, because etcd
/// takes settings and addresses from it.
fn spawn(dir: &Path, line: &str, stdout: Stdio, stderr: Stdio) -> Result<Child, BenchError> {
    let (program, arguments) = line.split_once(' ').unwrap_or((line, ""));
    let mut command = Command::new(program);
    command.args(arguments.split_whitespace()).current_dir(dir);
    command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    usage::end_with_this_thread(&mut command);
    command.stdin(Stdio::null()).stdout(stdout).stderr(stderr).spawn().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => BenchError::NotInstalled { program: program.into() },
        _ => BenchError::file(program)(error),
    })
}

/// Runs a program to completion. Returns its standard output and its CPU time.
pub fn run_to_end(dir: &Path, line: &str) -> Result<(String, Duration), BenchError> {
    let before = usage::cpu_time_of_ended_children();
    let child = spawn(dir, line, Stdio::piped(), Stdio::piped())?;
    let output = child.wait_with_output().map_err(BenchError::file(dir))?;
    if !output.status.success() {
        return Err(failed(line, &String::from_utf8_lossy(&output.stderr)));
    }
    Ok((String::from_utf8_lossy(&output.stdout).into(), usage::cpu_time_of_ended_children() - before))
}

pub fn unexpected(program: &str, stdout: &str) -> BenchError {
    BenchError::Command { message: format!("cannot parse the output of {program}: {stdout}") }
}

/// Extracts the operation count and the duration from a `db_bench` result line, such as "readrandom : 3.078
/// micros/op 319642 ops/sec 5.006 seconds 1600128 operations;".
pub fn db_bench_result(stdout: &str, benchmark: &str) -> Result<(f64, f64), BenchError> {
    let words = Vec::from_iter(stdout.split_whitespace().skip_while(|word| *word != benchmark));
    let before = |unit: &str| words.array_windows().find(|[_, next]| *next == unit)?[0].parse::<f64>().ok();
    before("operations;").zip(before("seconds")).ok_or_else(|| unexpected("db_bench", stdout))
}

fn failed(what: &str, log: &str) -> BenchError {
    let last = log.trim_end().lines().next_back().unwrap_or_default();
    BenchError::Command { message: format!("{what} failed: {last}") }
}

/// A server process, which is killed when this is dropped.
pub struct Server {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Server {
    pub fn start(dir: &Path, name: &str, line: &str) -> Result<Self, BenchError> {
        let log = dir.join(format!("{name}.log"));
        let open = || File::options().create(true).append(true).open(&log).map_err(BenchError::file(&log));
        let child = spawn(dir, line, open()?.into(), open()?.into())?;
        Ok(Self { name: name.into(), child, log })
    }

    /// The server's CPU time so far.
    pub fn cpu_time(&self) -> Duration {
        parts::cpu_time_of_process(self.child.id())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("floe-bench: {} can't be killed: {error}", self.name);
        }
    }
}

/// Waits until one of the servers has logged `text`, and returns its index. Fails if a server exits or the wait
/// times out.
pub fn await_log(servers: &mut [Server], text: &str) -> Result<usize, BenchError> {
    let begun = Instant::now();
    loop {
        for (index, server) in servers.iter_mut().enumerate() {
            let log = fs::read_to_string(&server.log).map_err(BenchError::file(&server.log))?;
            if !matches!(server.child.try_wait(), Ok(None)) || begun.elapsed() > TIMEOUT {
                return Err(failed(&format!("the start of {}", server.name), &log));
            }
            if log.contains(text) {
                return Ok(index);
            }
        }
        std::thread::sleep(POLL);
    }
}
