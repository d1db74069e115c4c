//! Runs the commands of docs/src/getting-started.md, and checks the output that the page shows.
//!
//! In the page's `console` blocks, a line that starts with `$ ` is a command, and the lines after it are its output.
//! The line `...` stands for any number of lines. The test substitutes its own directory and ports, and ignores process
//! ids and the statistics in `floe status`.

use crate::fixture::{
    GUARD, Process, await_that, block_on, client_at, consecutive_ports, eventually, floe, signal, temp_dir,
};
use floe::{NodeId, ShardId};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

const PAGE: &str = include_str!("../../../../docs/src/getting-started.md");

/// A command of the page, with the output shown below it.
struct Example {
    command: String,
    output: Vec<String>,
}

fn examples(page: &str) -> Vec<Example> {
    let mut examples = Vec::new();
    for block in page.split("```console\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            match line.strip_prefix("$ ") {
                Some(command) => examples.push(Example { command: command.into(), output: Vec::new() }),
                None => examples.last_mut().unwrap().output.push(line.into()),
            }
        }
    }
    examples
}

/// The part of an output line that is the same in every run.
fn stable_part(line: &str) -> String {
    let words: Vec<_> = line.split_whitespace().collect();
    match words[..] {
        // A running node in `floe status`. Its address is followed by statistics.
        [node, address, starts, ..] if address.starts_with("127.") && starts.parse::<u64>().is_ok() => {
            format!("{node} {address}")
        }
        _ => words.join(" "),
    }
}

fn output_matches(shown: &[String], printed: &[&str]) -> bool {
    match (shown, printed) {
        ([], _) => printed.is_empty(),
        ([line, rest @ ..], _) if line == "..." => {
            (0..=printed.len()).any(|skipped| output_matches(rest, &printed[skipped..]))
        }
        ([line, rest @ ..], [printed_line, printed_rest @ ..]) => {
            stable_part(line) == stable_part(printed_line) && output_matches(rest, printed_rest)
        }
        (_, []) => false,
    }
}

/// The reader's shell.
#[derive(Default)]
struct Terminal {
    exports: BTreeMap<String, String>,
    jobs: Vec<Process>,
    /// The real process id for each one that the page shows.
    process_ids: BTreeMap<String, u32>,
}

impl Terminal {
    fn command(&self, line: &str) -> Command {
        let arguments = line.strip_prefix("floe ").unwrap_or_else(|| panic!("unexpected command: {line}"));
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec \"$0\" {arguments}")]).arg(floe().get_program());
        command.envs(&self.exports).env("RUST_LOG", "error");
        command
    }

    /// Starts a background job, and waits until every node that the page shows for it is serving.
    fn start_job(&mut self, line: &str, shown: &[String]) {
        let mut job = Process::start(&mut self.command(line));
        let nodes = shown.iter().filter(|line| *line != "...");
        let mut awaited: BTreeMap<_, _> = nodes.map(|line| line.split_once(", process ").unwrap()).collect();

        // The nodes start concurrently, so they report in any order.
        while !awaited.is_empty() {
            let printed = job.await_line(", process ");
            let (node, id) = printed.split_once(", process ").unwrap();
            let shown_id = awaited.remove(node).unwrap_or_else(|| panic!("the page lacks {printed:?}"));
            self.process_ids.insert(shown_id.into(), id.parse().unwrap());
        }
        self.jobs.push(job);
    }

    /// Repeats a command until it prints what the page shows, because it may run into an election on a busy machine.
    /// All commands of the page are idempotent.
    fn run(&self, line: &str, shown: &[String]) {
        // `floe status` exits with 1 while a node is down.
        let exit_code = i32::from(shown.iter().any(|line| line.contains("DOWN")));
        eventually(|| {
            let output = self.command(line).output().unwrap();
            let printed = String::from_utf8_lossy(&output.stdout);
            let is_as_shown = output_matches(shown, &Vec::from_iter(printed.lines()));
            if is_as_shown && output.status.code() == Some(exit_code) {
                return Ok(());
            }
            Err(format!("`{line}` should print {shown:?}, but gave {output:?}"))
        });
    }

    fn stop_jobs(self) {
        for job in self.jobs {
            job.signal("TERM");
            let (printed, status) = job.wait_with_output();
            assert!(status.success(), "{status}: {printed}");
        }
    }
}

// The page's program has a copy of this function.
async fn greet(client: &floe::Client) -> Result<String, floe::TransactError> {
    let transaction = client.transact(|tx| async move {
        let greeting = tx.get("greeting").await?.unwrap_or_default();
        let name = tx.get("users/ann").await?.unwrap_or_default();
        let message = format!("{}, {}", greeting.escape_ascii(), name.escape_ascii());
        tx.put("inbox/ann", &message);
        Ok(message)
    });
    transaction.await
}

/// The page, with a directory and four consecutive ports that no other test uses.
fn localized_page(dir: &Path, first_port: u16) -> String {
    let mut page = PAGE.replace("--port 7401", &format!("--port {first_port}"));
    for offset in 0..4 {
        page = page.replace(&format!(":{}", 7401 + offset), &format!(":{}", first_port + offset));
    }
    page.replace("/tmp/ice", &format!("'{}'", dir.display()))
}

#[test]
fn tutorial_commands_print_the_output_shown() {
    let dir = temp_dir();
    let first_port = consecutive_ports(4);
    let connect = || client_at(&format!("127.0.0.1:{first_port}"));
    let mut terminal = Terminal::default();

    for Example { command, output } in examples(&localized_page(dir.path(), first_port)) {
        if let Some(job) = command.strip_suffix(" &") {
            terminal.start_job(job, &output);
        } else if let Some(export) = command.strip_prefix("export ") {
            let (name, value) = export.split_once('=').unwrap();
            terminal.exports.insert(name.into(), value.into());
        } else if let Some(shown_id) = command.strip_prefix("kill -9 ") {
            // The page kills node 1 as the leader, but another node may have won the election.
            let admin = connect().admin();
            eventually(|| admin.transfer_leadership(ShardId(1), NodeId(1)).wait());
            signal(terminal.process_ids[shown_id], "KILL");
        } else if command == "cargo run --quiet" {
            let client = connect().with_timeout(GUARD / 4);
            assert_eq!([eventually(|| block_on(greet(&client)))], output[..]);
        } else {
            terminal.run(&command, &output);
        }
    }

    // The page says that a replica moves to the new node.
    let admin = connect().admin();
    let is_on_node_4 =
        |shard| admin.explain(ShardId(shard)).wait().is_ok_and(|explanation| explanation.voters.contains(&4));
    await_that("a replica moves to node 4", || is_on_node_4(1) || is_on_node_4(2));
    terminal.stop_jobs();
}

#[test]
fn function_in_tutorial_matches_tested_code() {
    let code = include_str!("tutorial.rs");
    let function = &code[code.find("async fn greet").unwrap()..];
    let function = &function[..function.find("\n}\n").unwrap()];
    assert!(PAGE.contains(function));
}
