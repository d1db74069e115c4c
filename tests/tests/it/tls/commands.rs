//! Tests the commands with TLS, by running them in a shell.

use super::rejections::dial;
use crate::fixture::{Process, address, consecutive_ports, eventually, floe, holds, temp_dir};
use floe::Tls;
use floe::tls::Certificate;
use serde_json::Value;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use tempfile::TempDir;

/// Returns the language and the contents of each code block on a page of the manual.
pub fn blocks_of(page: &str) -> Vec<(String, String)> {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/src").join(page))
        .unwrap();
    let blocks = text.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap());
    blocks.map(|(language, code)| (language.into(), code.into())).collect()
}

/// Runs shell scripts in a temporary directory, with `floe` on the path. Exported variables carry over to later
/// scripts.
pub struct Shell {
    dir: TempDir,
    exports: String,
}

impl Shell {
    pub fn new() -> Self {
        let built = Path::new(floe().get_program()).parent().unwrap().to_owned();
        Self { dir: temp_dir(), exports: format!("export PATH={built:?}:\"$PATH\"\n") }
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn command(&self, script: &str) -> Command {
        let mut command = Command::new("sh");
        command
            .current_dir(self.dir())
            .env("RUST_LOG", "error")
            .args(["-ec", &format!("{}{script}", self.exports)]);
        command
    }

    /// Runs a script. Returns its standard output if it succeeds, and its standard error if it fails.
    pub fn try_run(&mut self, script: &str) -> Result<String, String> {
        let output = self.command(script).output().unwrap();
        let exports = script.lines().map(str::trim).filter(|line| line.starts_with("export "));
        self.exports.extend(exports.map(|line| format!("{line}\n")));
        let [printed, errors] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        if output.status.success() { Ok(printed) } else { Err(errors) }
    }

    pub fn run(&mut self, script: &str) -> String {
        self.try_run(script).unwrap_or_else(|output| panic!("{script}: {output}"))
    }

    pub fn fails(&mut self, script: &str, expected: &str) {
        let output = self.try_run(script).expect_err(script);
        assert!(output.contains(expected), "{script}: {output}");
    }

    pub fn start(&self, line: &str) -> Process {
        Process::start(&mut self.command(&format!("exec {line}")))
    }

    /// Returns the client's TLS files, if earlier scripts have exported their paths.
    pub fn client_files(&mut self) -> Option<Tls> {
        let names = self.run("echo $FLOE_CA $FLOE_CERT $FLOE_KEY");
        let mut files = names.split_whitespace().map(|name| self.dir().join(name));
        Some(Tls::new(files.next()?, files.next()?, files.next()?))
    }

    /// Runs the first example of security.md, and returns its node, which is started with these additional options. The
    /// node's log output goes to the file `log`.
    pub fn follow_guide(&mut self, options: &str) -> Process {
        let address = address();
        let blocks = blocks_of("security.md");
        let mut scripts = blocks.iter().filter(|(language, _)| language == "sh");
        let mut next = || scripts.next().unwrap().1.replace("10.0.0.1:7401", &address);
        let certify = next();
        assert_eq!(certify.lines().count(), 3);
        self.run(&certify);
        let mut node = self.start(&format!("env RUST_LOG=trace {} {options} 2>log", next().trim()));
        node.await_line("serves on");
        self.run(&next());
        node
    }
}

pub fn https(address: &str, ca: &Path, path: &str) -> String {
    let mut stream = dial(address, "127.0.0.1", ca, None);
    let mut output = String::new();
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: floe\r\n\r\n").as_bytes()).unwrap();
    stream.read_to_string(&mut output).unwrap();
    output
}

#[test]
fn status_and_metrics_reflect_renewed_unusable_and_revoked_certificates() {
    let mut shell = Shell::new();
    let metrics = address();
    let _node = shell.follow_guide(&format!("--metrics {metrics} --metrics-tls"));
    let ca = shell.dir().join("certs/ca.crt");
    let file = shell.dir().join("certs/node-1.crt");
    assert!(https(&metrics, &ca, "/health").starts_with("HTTP/1.1 200"));
    assert!(!shell.run("floe status").contains("RENEW"));
    shell.run("floe cert node 1 --renew --days 3");
    let Certificate { expires_at, serial, .. } = Certificate::read(&file).unwrap().remove(0);
    let line = format!("\nfloe_tls_certificate_expiry_timestamp_seconds {expires_at}\n");
    eventually(|| holds(https(&metrics, &ca, "/metrics"), |output| output.contains(&line)));
    let status = shell.run("floe status");
    let until = floe::tls::date(expires_at);
    assert!(
        status.contains(&format!("node 1: TLS only; certificate valid until {until}. RENEW IT")),
        "{status}"
    );
    let status: Value = serde_json::from_str(&shell.run("floe status --json")).unwrap();
    assert_eq!(status["nodes"][0]["tls"]["serial"], serial);
    assert!(
        status["nodes"][0]["tls"]["ca_expires_at"].is_i64(),
        "the status must include the expiry of the CA"
    );

    shell.run("mv certs/node-1.key away");
    eventually(|| {
        holds(shell.run("floe status"), |output| output.contains("AREN'T IN USE: can't read the key"))
    });
    assert!(https(&metrics, &ca, "/metrics").contains("\nfloe_tls_files_unusable 1\n"));
    shell.run(&format!("mv away certs/node-1.key; floe cert revoke --serial {serial}"));
    eventually(|| {
        holds(https(&metrics, &ca, "/health"), |output| {
            output.contains(" 503 ") && output.contains("revoked")
        })
    });
    shell.fails("floe status", "the other end's certificate was revoked");
    let log = std::fs::read_to_string(shell.dir().join("log")).unwrap();
    assert!(log.contains(&format!("is valid until {until}: renew it")), "{log}");
}

#[test]
fn commands_use_tls_files_and_report_missing_file_or_permission() {
    let mut shell = Shell::new();
    let _node = shell.follow_guide("");
    shell.run("printf 'a/1\\tone\\n' > rows.tsv; floe import --key 1 --value 2 --tls-key certs/client-admin.key rows.tsv");
    shell.run("floe tune set leases=false; floe split m; floe cert client reports --role read:a/");
    let reports = "FLOE_CERT=certs/client-reports.crt FLOE_KEY=certs/client-reports.key";
    assert_eq!(
        shell.run("floe get a/1 --cert certs/client-reports.crt --key certs/client-reports.key"),
        "one\n"
    );
    shell.run(&format!("floe cert client reports --renew; {reports} floe status"));
    for (command, lacks) in [
        ("put a/1 two", "write"),
        ("import --key 1 rows.tsv", "write"),
        ("export", "read"),
        ("split n", "admin"),
        ("drain 1", "admin"),
        ("admit 1", "admin"),
        ("tune show", "admin"),
    ] {
        shell.fails(&format!("{reports} floe {command}"), &format!("client \"reports\" lacks `{lacks}`"));
    }
    shell.fails("FLOE_KEY= floe get a/1", "one is missing: --key");
    shell.fails("FLOE_CA= FLOE_CERT= FLOE_KEY= floe get a/1", "a command needs --ca, --cert and --key");
    shell.run("floe cert revoke certs/replaced/client-reports-*.crt certs/client-reports.crt");
    let is_revoked =
        |got: &Result<_, String>| got.as_ref().is_err_and(|output| output.contains("was revoked"));
    drop(eventually(|| holds(shell.try_run(&format!("{reports} floe get a/1")), is_revoked)));
    assert_eq!(shell.run("floe get a/1"), "one\n");
}

#[test]
fn cert_command_never_overwrites_files_and_explains_errors() {
    let mut shell = Shell::new();
    shell.fails("floe cert node 1", "`floe cert ca` makes a CA");
    shell.run(
        "floe cert ca --days 20; floe cert node 1; floe cert ca --dir other; floe cert node 1 --dir other",
    );
    let before = shell.run("cat certs/*");
    shell.fails("floe cert ca", "ca.crt already exists");
    shell.fails("floe cert node 2 1", "node-1.crt already exists; use --renew");
    shell.fails("floe cert client app --role raed", "\"raed\" is not a valid role");
    shell.fails("floe cert client node-1 --role node", "\"node\" is not a valid role");
    shell.fails("floe cert client ../app", "is not a valid client name");
    shell.fails(
        "floe cert revoke other/node-1.crt",
        "is not a node or client certificate issued by the CA in certs",
    );
    shell.fails("floe cert show certs/ca.key", "has no certificate");
    shell.fails("floe node --new --ca certs/ca.crt", "tls.cert: is missing");
    assert_eq!(shell.run("cat certs/*"), before);
    let read = |name| Certificate::read(&shell.dir().join(name)).unwrap().remove(0);
    assert_eq!(
        read("certs/node-1.crt").expires_at,
        read("certs/ca.crt").expires_at,
        "a certificate must not outlast its CA"
    );
    for key in ["certs/ca.key", "certs/node-1.key"] {
        assert_eq!(shell.dir().join(key).metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }
}

#[test]
fn local_tls_cluster_prints_client_variables_and_can_grow() {
    let mut shell = Shell::new();
    let port = consecutive_ports(3);
    let mut local =
        shell.start(&format!("floe local --tls --nodes 2 --shards 2 --dir 'i c e' --port {port}"));
    shell.run(&local.await_line("export FLOE_ENDPOINTS"));
    let exports = ["FLOE_CA", "FLOE_CERT", "FLOE_KEY"].map(|name| local.await_line(name));
    for _ in 0..2 {
        local.await_line("serves on");
    }
    shell.fails("floe put greeting hello", "accepts only TLS");
    shell.run(&(exports.join("\n") + "\nfloe add --timeout 60 visits"));
    let mut added = shell.start("floe local --dir 'i c e' --add");
    added.await_line("serves on");
    eventually(|| {
        holds(shell.try_run("floe status"), |result| {
            result.as_ref().is_ok_and(|status| status.contains("node 3: TLS only"))
        })
    })
    .unwrap();
}

#[test]
fn node_exposed_without_tls_warns_once() {
    let mut shell = Shell::new();
    shell.run("floe cert ca; floe cert node 1");
    let tls = "--ca certs/ca.crt --cert certs/node-1.crt --key certs/node-1.key";
    for (host, options, remedy) in [
        ("127.0.0.1", "", None),
        ("0.0.0.0", "", Some("tls.ca, tls.cert and tls.key end that")),
        ("0.0.0.0", &format!("{tls} --set tls.required=false"), Some("tls.required = true ends that")),
        ("0.0.0.0", tls, None),
    ] {
        let own = address();
        let listen = own.replace("127.0.0.1", host);
        let node = "env RUST_LOG=info floe node --new";
        shell
            .start(&format!("{node} --listen {listen} --set advertise={own} {options} 2>log"))
            .await_line("serves on");
        let log = shell.run("cat log");
        let output = Vec::from_iter(
            log.lines().filter_map(|line| line.split_once("anybody who reaches ")).map(|parts| parts.1),
        );
        let wanted = remedy.map(|remedy| format!("{listen} may read, write and delete everything: {remedy}"));
        assert_eq!(output, Vec::from_iter(wanted), "{log}");
    }
}
