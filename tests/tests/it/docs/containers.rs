//! Tests the behavior that the Kubernetes StatefulSet in `docs/` relies on. Each pod's command runs as process 1 of a
//! namespace, with its own loopback address. The test maintains a hosts file in place of the cluster's DNS.

use crate::fixture::{
    GUARD, Process, await_cluster, await_settled, await_that, floe, http, signal, temp_dir,
    verify_and_overwrite,
};
use floe::Client;
use floe_tests::ports::free_ports;
use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// Returns a command that runs a shell script in new namespaces, where it can mount file systems and has `floe` on its
/// path. Returns `None` if this machine does not allow that.
pub fn in_namespaces(dir: &Path, script: &str) -> Option<Command> {
    let shell = |script: &str| {
        let built = Path::new(floe().get_program()).parent().unwrap().to_owned();
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "--pid", "--kill-child", "sh", "-ec", script]);
        command.env("PATH", format!("{}:{}", built.display(), std::env::var("PATH").unwrap()));
        command.current_dir(dir);
        command
    };
    if shell("mount --bind . .").output().is_ok_and(|output| output.status.success()) {
        return Some(shell(script));
    }
    assert!(!std::env::var("CI").is_ok_and(|ci| ci == "true"), "CI must be able to make namespaces");
    eprintln!("skipped: `unshare` can't make namespaces here");
    None
}

/// Sets `$pid` to the script's process id as the test sees it.
pub const OWN_PID: &str = "read pid rest < /proc/self/stat";

const MANIFEST: &str = include_str!("../../../../docs/kubernetes.yml");

fn in_manifest(after: &str, before: char) -> &'static str {
    MANIFEST.split_once(after).unwrap().1.split_once(before).unwrap().0
}

struct Pod {
    process: Process,
    pid: u32,
    ip: String,
}

impl Pod {
    fn terminate(self) {
        signal(self.pid, "TERM");
        let mut process = self.process;
        process.await_line("stopped");
        assert!(process.wait_with_output().1.success());
    }
}

struct StatefulSet {
    dir: TempDir,
    port: u16,
    metrics_port: u16,
    /// The IP address of each pod. The name `floe` resolves to all of them.
    ips: [String; 3],
    starts: u8,
    founder: &'static str,
}

impl StatefulSet {
    fn new() -> Self {
        let dir = temp_dir();
        let ports = free_ports(2);
        fs::write(dir.path().join("nsswitch.conf"), "hosts: files\n").unwrap();
        let ips = Default::default();
        Self { dir, port: ports[0], metrics_port: ports[1], ips, starts: 0, founder: "floe-0" }
    }

    fn in_pod(&self, script: &str) -> Option<Command> {
        let names = "mount --bind hosts /etc/hosts; mount --bind nsswitch.conf /etc/nsswitch.conf";
        let mut command = in_namespaces(self.dir.path(), &format!("{names}\n{script}"))?;
        command.env("RESOLV_MULTI", "on").env("RUST_LOG", "error");
        Some(command)
    }

    /// Returns the container's script from the manifest, adapted to this test's ports and directories.
    fn script(&self, pod: usize) -> String {
        let (_, rest) = MANIFEST.split_once("- |\n").unwrap();
        let script = rest.split_once(" env:").unwrap().0.trim_end();
        // A fixed number of cores keeps the test small on a large machine.
        let script = script.replace("/data/", &format!("volume{pod}/")) + " --set cores=2 --set timeout=600s";
        let script = script.replace(":7401", ":{port}").replace(":9101", &format!(":{}", self.metrics_port));
        script.replace("{port}", &self.port.to_string())
    }

    /// Starts a pod at an IP address that no pod has had before.
    fn start(&mut self, pod: usize) -> Option<Pod> {
        self.starts += 1;
        let ip = format!("127.0.74.{}", self.starts);
        self.ips[pod] = ip.clone();
        let hosts = self.ips.iter().filter(|ip| !ip.is_empty()).map(|ip| format!("{ip} floe\n"));
        fs::write(self.dir.path().join("hosts"), hosts.collect::<String>()).unwrap();
        let mut command = self.in_pod(&format!("{OWN_PID}; echo $pid\n{}", self.script(pod)))?;
        command.env("POD", format!("floe-{pod}")).env("POD_IP", &ip).env("FOUNDER", self.founder);
        let mut process = Process::start(&mut command);
        let pid = process.await_line("").parse().unwrap();
        Some(Pod { process, pid, ip })
    }

    fn run_pre_stop_hook(&self, pod: &Pod) {
        let hook = in_manifest("[sh, -c, '", '\'').replace(":7401", &format!(":{}", self.port));
        let output = self.in_pod(&hook).unwrap().env("POD_IP", &pod.ip).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }

    fn await_health(&self, pod: &Pod, status: &str) {
        let address = format!("{}:{}", pod.ip, self.metrics_port);
        await_that("the probe is answered", || TcpStream::connect(&address).is_ok());
        await_that(&format!("the probe gets {status}"), || {
            http(&address, in_manifest("{path: ", ','))[9..].starts_with(status)
        });
    }

    /// Waits until the cluster has three nodes and each shard is on all of them, and returns a client.
    fn await_fully_replicated(&self, pods: &[Pod]) -> Client {
        for pod in pods.iter() {
            self.await_health(pod, "200");
        }
        let client = Client::connect(&[format!("{}:{}", pods[0].ip, self.port)]).unwrap().with_timeout(GUARD);
        await_settled(&client, 3);
        await_cluster(&client, |status| status.nodes.len() == 3 && status.under_replicated == 0);
        client
    }
}

#[test]
fn pods_bootstrap_through_one_dns_name_and_survive_address_changes() {
    let mut set = StatefulSet::new();
    // The founder starts last.
    let Some(mut pods) = [2, 1, 0].map(|pod| set.start(pod)).into_iter().rev().collect::<Option<Vec<_>>>()
    else {
        return;
    };
    assert!(pods[0].process.await_line("serves on").ends_with("process 1"));
    verify_and_overwrite(&set.await_fully_replicated(&pods), 0);

    // Do a rolling update while `FOUNDER` is still set.
    for (round, pod) in (1..).zip([2, 1, 0]) {
        set.run_pre_stop_hook(&pods[pod]);
        pods.remove(pod).terminate();
        pods.insert(pod, set.start(pod).unwrap());
        verify_and_overwrite(&set.await_fully_replicated(&pods), round);
    }

    // Kill all pods. They restart at new addresses, so every address that they remember is stale.
    set.founder = "";
    for pod in pods.drain(..) {
        signal(pod.pid, "KILL");
        pod.process.wait_with_output();
    }
    pods.push(set.start(0).unwrap());
    set.await_health(&pods[0], "503");
    pods.extend([1, 2].map(|pod| set.start(pod).unwrap()));
    verify_and_overwrite(&set.await_fully_replicated(&pods), 4);

    let by_name = set.in_pod(&format!("floe get @ --endpoints floe:{}", set.port)).unwrap().output().unwrap();
    assert!(by_name.status.success(), "{by_name:?}");
}

#[test]
fn first_pod_with_empty_volume_does_not_bootstrap_without_founder_variable() {
    let mut set = StatefulSet { founder: "", ..StatefulSet::new() };
    let Some(pod) = set.start(0) else { return };
    await_that("the pod requests to join", || set.dir.path().join("volume0/floe/join.floe").exists());
    pod.terminate();
    assert!(!set.dir.path().join("volume0/floe/node.floe").exists());
}
