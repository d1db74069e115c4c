//! Makes the manual's reference page from `Settings::list`, the help of `floe`, and a running node's `/metrics`.

use crate::fixture::{Process, all_metrics, floe, temp_dir};
use floe::Settings;
use floe_tests::ports::free_ports;
use std::collections::BTreeSet;
use std::path::Path;

const REWRITE: &str = "REWRITE_REFERENCE=1 cargo test --workspace reference::";

#[test]
fn the_reference_page_says_what_the_code_does() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/src/reference.md");
    let made = page();
    if std::env::var_os("REWRITE_REFERENCE").is_some() {
        std::fs::write(&path, &made).unwrap();
    }
    let stored = std::fs::read_to_string(&path).unwrap();
    let first = stored.lines().zip(made.lines()).find(|(stored, made)| stored != made);
    assert!(stored == made, "docs/src/reference.md is stale: run `{REWRITE}`. First difference: {first:#?}");
}

fn page() -> String {
    let settings = settings();
    let commands = commands();
    let metrics = metrics();
    format!(
        "# Settings, commands and metrics

<!-- Made from the code by `{REWRITE}`. Don't edit it. -->

This page lists a node's [settings](#settings), the [commands](#commands) of `floe`, and the [metrics](#metrics).

## Settings

A name is a section and a key of the file that `floe config` prints. A default holds where the file leaves the key out.
The file also takes [`members`](operating.md#setting-up-a-cluster) or [`join`](growing.md#growing-from-one-node).
[Tuning](tuning.md) says what to change when. [`floe balance`](#floe-balance) has the settings of the whole cluster.

{settings}
## Commands

`floe COMMAND --help` says more about each. See also the [exit status](files.md#exit-status).

{commands}
## Metrics

`floe node --metrics ADDRESS` serves these at `/metrics`. [Operating](operating.md#watching-it) says which to watch.

- `floe_cluster_*` is served while the node hears the meta shard, and `floe_tls_*` if it has TLS.
- One more gauge, `floe_damage_found`, appears once the node has found [damage](damage.md#what-you-see).
- Each counter is also served without `_total`, as `untyped`.

{metrics}"
    )
}

fn table(head: &[&str], rows: impl IntoIterator<Item = String>) -> String {
    format!("{}|{}\n{}", row(head), "---|".repeat(head.len()), String::from_iter(rows))
}

fn row(cells: &[&str]) -> String {
    format!("| {} |\n", Vec::from_iter(cells.iter().map(|cell| escaped(cell))).join(" | "))
}

/// Plain text with code between backticks, as a cell of a Markdown table.
fn escaped(text: &str) -> String {
    let pieces = text.split('`').enumerate().map(|(at, piece)| match at % 2 {
        0 => piece.replace('\\', "\\\\").replace('<', "\\<"),
        _ => piece.to_owned(),
    });
    Vec::from_iter(pieces).join("`").replace('|', "\\|")
}

fn settings() -> String {
    let rows = Settings::list().iter().map(|it| {
        let name = format!("`{}`", it.name());
        let bounds = it.bounds().unwrap_or_default();
        row(&[&name, &it.default_value(), &bounds, &it.changes(), it.meaning()])
    });
    table(&["setting", "default", "bounds", "may change", "meaning"], rows)
}

/// The environment is cleared, since the help shows the values of variables.
fn help(command: &str) -> String {
    let output = floe().env_clear().args(command.split(' ').skip(1)).arg("-h").output().unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The names and meanings below a heading of a help text, without those of the help itself.
fn entries(help: &str, heading: &str) -> Vec<(String, String)> {
    let below = help.lines().skip_while(|line| *line != heading).skip(1);
    let mut entries = Vec::<(String, String)>::new();
    for line in below.take_while(|line| line.starts_with(' ')) {
        // Names are indented by six columns at most.
        if line.starts_with("       ") {
            let (_, meaning) = entries.last_mut().unwrap();
            *meaning = format!("{meaning} {}", line.trim()).trim().into();
        } else {
            let (name, meaning) = line.trim().split_once("  ").unwrap_or((line.trim(), ""));
            entries.push((name.into(), meaning.trim().into()));
        }
    }
    entries.retain(|(name, _)| name != "help" && name != "-h, --help");
    entries
}

fn entry_table(kind: &str, entries: &[(String, String)]) -> String {
    table(&[kind, "meaning"], entries.iter().map(|(name, meaning)| row(&[&format!("`{name}`"), meaning])))
}

fn commands() -> String {
    let mut shared = entries(&help("floe get"), "Options:");
    let of_another = entries(&help("floe cancel"), "Options:");
    shared.retain(|option| of_another.contains(option));
    let options = entry_table("option", &shared);
    format!("### Connection options\n\n{options}{}", section("floe", &shared))
}

/// The section of a command, followed by those of its subcommands.
fn section(command: &str, shared: &[(String, String)]) -> String {
    let help = help(command);
    let usage = help.lines().find_map(|line| line.strip_prefix("Usage: ")).unwrap();
    let mut text = format!("\n### {command}\n\n```text\n{usage}\n```\n");
    let mut arguments = [entries(&help, "Arguments:"), entries(&help, "Options:")].concat();
    if shared.iter().all(|option| arguments.contains(option)) {
        arguments.retain(|option| !shared.contains(option));
        text += "\nIt takes the [connection options](#connection-options).\n";
    }
    if !arguments.is_empty() {
        text += &format!("\n{}", entry_table("argument", &arguments));
    }
    let subcommands = entries(&help, "Commands:");
    if !subcommands.is_empty() {
        let link = |name| format!("[{name}](#{}-{name})", command.replace(' ', "-"));
        let rows = subcommands.iter().map(|(name, meaning)| row(&[&link(name), meaning]));
        text += &format!("\n{}", table(&["command", "what it does"], rows));
    }
    text.extend(subcommands.iter().map(|(name, _)| section(&format!("{command} {name}"), shared)));
    text
}

/// The node has TLS, which adds metrics.
fn metrics() -> String {
    let dir = temp_dir();
    let ports = free_ports(2);
    let command = |line: &str| {
        let mut command = floe();
        command.env_clear().env("RUST_LOG", "error").current_dir(dir.path()).args(line.split(' '));
        command
    };
    for line in ["cert ca", "cert node 1"] {
        let output = command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
    }
    let [listen, scrape] = [0, 1].map(|at| format!("127.0.0.1:{}", ports[at]));
    let tls = "--ca certs/ca.crt --cert certs/node-1.crt --key certs/node-1.key";
    let line = format!("node --new --set cores=1 --listen {listen} --metrics {scrape} {tls}");
    let _node = Process::serving(&mut command(&line));
    let said = all_metrics(&scrape);
    let after = |prefix: &'static str| {
        said.lines().filter_map(move |line| line.strip_prefix(prefix)?.split_once(' '))
    };
    let typed = after("# HELP ").zip(after("# TYPE ")).filter(|(_, (_, kind))| *kind != "untyped");
    let rows = typed.map(|((name, meaning), (_, kind))| row(&[&format!("`{name}`"), kind, meaning]));
    table(&["metric", "type", "meaning"], BTreeSet::from_iter(rows))
}
