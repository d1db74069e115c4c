//! `floe` as it is used: processes that are started, asked over sockets, and killed.

use floe::EngineBuilder;
use floe::testing::Cluster;
use floe_tests::ports::free_ports;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// How long anything may take on the slowest machine; nothing waits so long if it works.
pub const GUARD: Duration = Duration::from_secs(60);

/// The command, built by the same `cargo test --workspace` that built this test.
pub fn floe() -> Command {
    let test = std::env::current_exe().unwrap();
    let built = test.parent().and_then(Path::parent).unwrap().join("floe");
    assert!(built.exists(), "{} isn't there: cargo build -p floe --bin floe", built.display());
    Command::new(built)
}

pub fn temp_dir() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// Nodes in this process. Their files lie beside the build's, because the system's temporary directory may not be on a
/// real disk.
pub fn start_cluster(nodes: u64, configure: impl Fn(EngineBuilder) -> EngineBuilder) -> Cluster {
    Cluster::start_in(env!("CARGO_TARGET_TMPDIR"), nodes, |_, builder| configure(builder)).unwrap()
}

/// So many consecutive ports on which nobody listens, and that no other test gets; the first.
pub fn consecutive_ports(count: usize) -> u16 {
    let tries = std::iter::repeat_with(|| free_ports(count)).take(1000);
    tries.into_iter().find(|ports| ports.windows(2).all(|pair| pair[1] == pair[0] + 1)).unwrap()[0]
}

/// A child that is killed when the test ends, whichever way.
pub struct Process {
    child: Child,
    /// Its lines.
    said: Receiver<String>,
}

impl Process {
    pub fn start(command: &mut Command) -> Self {
        let mut child = command.stdout(Stdio::piped()).stdin(Stdio::null()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let (say, said) = channel();
        // Ends with the process, or when nobody listens.
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| say.send(line)));
        Self { child, said }
    }

    /// The next line that it says with this in it.
    pub fn await_line(&mut self, part: &str) -> String {
        let mut heard = String::new();
        loop {
            match self.said.recv_timeout(GUARD) {
                Ok(line) if line.contains(part) => return line,
                Ok(line) => heard += &format!("{line}\n"),
                Err(error) => panic!("it doesn't say {part:?} ({error}), but: {heard}"),
            }
        }
    }

    /// Everything that it still says, and how it ends.
    pub fn rest(mut self) -> (String, ExitStatus) {
        let rest: String = self.said.iter().map(|line| line + "\n").collect();
        (rest, self.child.wait().unwrap())
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    pub fn signal(&self, name: &str) {
        signal(self.child.id(), name);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub fn signal(process: u32, name: &str) {
    let status = Command::new("kill").args(["-s", name, &process.to_string()]).status().unwrap();
    assert!(status.success(), "signal {name} for {process}");
}

/// What a command says that must come to its end by itself, and says little.
fn output_of(command: &mut Command) -> Output {
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let until = Instant::now() + GUARD;
    while child.try_wait().unwrap().is_none() {
        if Instant::now() > until {
            child.kill().unwrap();
            panic!("it doesn't end: {:?}", child.wait_with_output());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    child.wait_with_output().unwrap()
}

fn is_running(process: u32) -> bool {
    // A process that has ended and isn't waited for yet is a zombie.
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with('Z'))
}

fn await_gone(process: u32) {
    let until = Instant::now() + GUARD;
    while is_running(process) {
        assert!(Instant::now() < until, "process {process} is still there");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// The number after "process" in a line.
fn process_of(line: &str) -> u32 {
    line.trim_end().rsplit(' ').next().unwrap().parse().unwrap()
}

fn config_file(dir: &Path, changes: &str) -> PathBuf {
    let file = dir.join("node.toml");
    std::fs::write(&file, changes).unwrap();
    file
}

fn single(dir: &Path) -> PathBuf {
    let port = free_ports(1)[0];
    let (data, member) =
        (dir.join("data"), format!("[[members]]\nnode = 1\naddress = \"127.0.0.1:{port}\"\n"));
    config_file(dir, &format!("dir = {data:?}\n{member}"))
}

/// What an HTTP server says to a GET, its head included.
pub fn http(address: &str, path: &str) -> String {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.write_all(format!("GET {path} HTTP/1.1\r\nHost: floe\r\n\r\n").as_bytes()).unwrap();
    let mut said = String::new();
    socket.read_to_string(&mut said).unwrap();
    said
}

/// A node's `/metrics`, once that has the figures of the cluster, too.
pub fn all_metrics(address: &str) -> String {
    let until = Instant::now() + GUARD;
    loop {
        let said = http(address, "/metrics");
        if said.contains("\nfloe_meta_shard_heard 1") {
            return said;
        }
        assert!(Instant::now() < until, "{said}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_node_says_what_it_recovered_and_stops_cleanly_when_asked() {
    let dir = temp_dir();
    let file = single(dir.path());
    for (signal, says) in [("TERM", "new directory"), ("INT", "recovered 1 shards")] {
        let mut node = Process::start(floe().arg("node").arg("--config").arg(&file));
        node.await_line(says);
        node.await_line("serves on 127.0.0.1:");
        node.signal(signal);
        let (rest, status) = node.rest();
        assert!(status.success() && rest.contains("stopped"), "{status}: {rest}");
    }
    let verify = floe().args(["wal", "verify"]).arg(dir.path().join("data")).output().unwrap();
    assert!(verify.status.success(), "{verify:?}");
}

#[test]
fn mistakes_in_a_configuration_are_answered_with_what_to_do() {
    let dir = temp_dir();
    let error = |file: &Path| {
        let output = floe().arg("node").arg("--config").arg(file).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    assert!(error(&dir.path().join("none.toml")).contains("floe config >"));
    let directory = error(dir.path());
    assert!(directory.contains("Is a directory") && !directory.contains("floe config"), "{directory}");
    assert!(error(&config_file(dir.path(), &"# ".repeat(1 << 20))).contains("that is no configuration"));
    assert!(error(&config_file(dir.path(), "colour = 1")).contains("colour"));
    assert!(error(&config_file(dir.path(), "cores = 1")).contains("members"));
    let own = std::fs::read_to_string(single(dir.path())).unwrap();
    assert!(
        error(&config_file(dir.path(), &format!("cores = 0\n{own}"))).contains("cores: must be 1 to 1024")
    );
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let listen = format!("listen = \"{}\"\n{own}", taken.local_addr().unwrap());
    assert!(error(&config_file(dir.path(), &listen)).contains("stop the process that serves there"));
}

#[test]
fn nobody_is_told_to_talk_to_whoever_has_a_local_clusters_port() {
    let dir = temp_dir();
    let port = consecutive_ports(3);
    let taken = std::net::TcpListener::bind(("127.0.0.1", port + 1)).unwrap();
    let mut local = floe();
    local.arg("local").arg("--dir").arg(dir.path()).args(["--port", &port.to_string()]);
    let output = output_of(&mut local);
    let said = String::from_utf8(output.stderr).unwrap();
    let named = format!("can't listen on {}", taken.local_addr().unwrap());
    assert!(said.contains(&named) && said.contains("another --port"), "{said}");
    assert!(output.stdout.is_empty() && output.status.code() == Some(2), "{:?}", output.stdout);
}

#[test]
fn a_local_cluster_restarts_nothing_and_ends_as_a_whole() {
    let dir = temp_dir();
    let port = consecutive_ports(3);
    let start = || {
        Process::start(floe().arg("local").arg("--dir").arg(dir.path()).args(["--port", &port.to_string()]))
    };
    let mut local = start();
    local.await_line(&format!("export FLOE_ENDPOINTS=127.0.0.1:{port},"));
    let nodes: Vec<_> = (0..3).map(|_| process_of(&local.await_line("serves on"))).collect();
    signal(nodes[1], "KILL");
    local.await_line("has ended");
    local.await_line("it isn't restarted");
    await_gone(nodes[1]);
    local.signal("TERM");
    let (rest, status) = local.rest();
    assert!(status.success() && rest.matches(": stopped").count() == 2, "{rest}");

    let mut local = start();
    let nodes: Vec<_> = (0..3).map(|_| process_of(&local.await_line("serves on"))).collect();
    local.signal("KILL");
    nodes.into_iter().for_each(await_gone);
}

/// The names of the drivers that can run here.
pub fn drivers() -> &'static [&'static str] {
    if lacks_io_uring() { &["epoll"] } else { &["epoll", "ring", "glommio"] }
}

/// Settings that ask for a driver by name.
pub fn on_driver(config: floe::Config, driver: &str) -> floe::Settings {
    let mut settings = floe::Settings::from(config);
    settings.set("driver", driver).unwrap();
    settings
}

/// Whether a test has to skip what needs io_uring. If so, the reason is printed.
pub fn lacks_io_uring() -> bool {
    let Err(refusal) = floe::probe::check(floe::probe::FOR_RING) else { return false };
    // `eprintln!` of a test that passes would be hidden.
    let _ = std::io::Write::write_fmt(
        &mut std::io::stderr(),
        format_args!("skipped what needs io_uring: {refusal}\n"),
    );
    true
}
