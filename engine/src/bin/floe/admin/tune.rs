//! `floe tune` shows and changes the settings of running nodes.
//!
//! A change is first sent to all selected nodes as a dry run, and is applied only if all of them accept it.

use crate::Failure;
use crate::admin::status::fetch_map;
use crate::cluster::Cluster;
use clap::{Args, Subcommand};
use floe::NodeId;
use floe::{SettingSource, SettingStatus, Settings};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

/// The timeout for a node whose response is needed only for a warning.
const WARN_LIMIT: Duration = Duration::from_secs(1);

#[derive(Subcommand)]
pub enum TuneCommand {
    /// Shows each setting: its value, its default, where the value comes from, and when it may change.
    ///
    /// Nodes with the same value share a line. Exit status 1 if a node doesn't report its settings.
    #[command(after_help = "Examples:\n  floe tune show\n  floe tune show wal. election --node 2 --json")]
    Show {
        /// Show only settings whose names contain one of these strings.
        names: Vec<String>,
        #[command(flatten)]
        nodes: NodeSelection,
        /// Print one JSON object.
        #[arg(long)]
        json: bool,
    },
    /// Changes settings until the nodes restart. To keep a change, also add it to the nodes' configuration files.
    ///
    /// All nodes are checked first. If any would reject the change or does not respond, nothing is changed.
    #[command(
        after_help = "Examples:\n  floe tune set wal.frames_in_flight=8 --node 2\n  floe tune set election_timeout_min=1s election_timeout_max=2s"
    )]
    Set {
        /// Names and values as printed by `floe config`. Write a setting in a section as SECTION.NAME.
        #[arg(required = true, value_parser = parse_change, value_name = "NAME=VALUE")]
        changes: Vec<(String, String)>,
        #[command(flatten)]
        nodes: NodeSelection,
    },
}

#[derive(Args)]
pub struct NodeSelection {
    #[command(flatten)]
    cluster: Cluster,
    /// Only these nodes, separated by commas. Default: all.
    #[arg(long, value_name = "N", value_delimiter = ',')]
    node: Vec<u64>,
}

type Addresses = BTreeMap<u64, String>;

/// The nodes' responses, by node id.
#[derive(Default)]
struct Replies {
    settings: BTreeMap<u64, Vec<SettingStatus>>,
    errors: BTreeMap<u64, String>,
}

fn parse_change(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE, such as wal.frames_in_flight=8")?;
    Ok((name.trim().into(), value.trim().trim_matches('"').into()))
}

pub fn run(command: &TuneCommand) -> Result<(), Failure> {
    match command {
        TuneCommand::Show { names, nodes, json } => show(names, nodes, *json),
        TuneCommand::Set { changes, nodes } => set(changes, nodes),
    }
}

impl NodeSelection {
    /// Returns the selected nodes and the remaining nodes.
    fn find(&self) -> Result<(Addresses, Addresses), String> {
        let map = fetch_map(&self.cluster, self.cluster.request_timeout())?;
        if let Some(node) = self.node.iter().find(|node| !map.nodes.contains(node)) {
            return Err(format!("there is no node {node}; the cluster's nodes are {}", listed(&map.nodes)));
        }
        let all = map.nodes.into_iter().zip(map.addresses);
        Ok(all.partition(|(node, _)| self.node.is_empty() || self.node.contains(node)))
    }
}

fn listed(nodes: &[u64]) -> String {
    nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

fn show(names: &[String], nodes: &NodeSelection, json: bool) -> Result<(), Failure> {
    let connector = nodes.cluster.connector()?;
    let mut replies = Replies::query(&nodes.find()?.0, |node, address| {
        connector.for_node(node).ask_settings(address, &[], nodes.cluster.request_timeout())
    });
    let is_known =
        |name: &&String| replies.settings.values().flatten().any(|setting| setting.name.contains(*name));
    if let Some(name) = names.iter().find(|name| !replies.settings.is_empty() && !is_known(name)) {
        return Err(format!("no setting has `{name}` in its name; `floe tune show` lists all").into());
    }
    if !names.is_empty() {
        for settings in replies.settings.values_mut() {
            settings.retain(|setting| names.iter().any(|name| setting.name.contains(name)));
        }
    }
    let text = if json { format!("{:#}\n", replies.json()) } else { replies.table() };
    crate::show(text.as_bytes())?;
    replies.verdict("not all nodes reported their settings").map_err(Failure::Negative)
}

fn set(changes: &[(String, String)], nodes: &NodeSelection) -> Result<(), Failure> {
    let changes: Vec<_> = changes.iter().map(|(name, value)| (&**name, &**value)).collect();
    let (selected, others) = nodes.find()?;
    let limit = nodes.cluster.request_timeout();
    let connector = nodes.cluster.connector()?;
    // Do a dry run first, so that nothing changes if any node would reject the change.
    let before = Replies::query(&selected, |node, address| {
        connector.for_node(node).ask_settings(address, &changes, limit)
    });
    let advice = if before.settings.is_empty() { "" } else { "; --node chooses nodes" };
    before.verdict(&format!("nothing was changed{advice}"))?;

    let mut after = Replies::query(&selected, |node, address| {
        connector.for_node(node).ask_to_tune(address, &changes, limit)
    });
    for (node, settings) in &after.settings {
        for (old, new) in before.settings[node].iter().zip(settings) {
            if changes.iter().any(|(name, _)| *name == new.name) {
                crate::output::print_message(&format!(
                    "node {node}: {} = {} (was {})\n",
                    new.name, new.value, old.value
                ));
            }
        }
    }

    // Also fetch the other nodes' settings, because timing constraints apply across nodes.
    after.settings.extend(
        Replies::query(&others, |node, address| {
            connector.for_node(node).ask_settings(address, &[], WARN_LIMIT)
        })
        .settings,
    );
    if let Some((slow, impatient)) = after.find_timing_conflict() {
        eprintln!(
            "floe: warning: heartbeat_interval of node {slow} isn't below half of election_timeout_min of node \
             {impatient}: expect needless elections until it is"
        );
    }
    Ok(after
        .verdict("not all nodes have confirmed the change; `floe tune show` shows their current values")?)
}

impl Replies {
    /// Queries all nodes in parallel, so that during a change their timeouts differ only briefly.
    fn query(
        nodes: &Addresses,
        request: impl Fn(NodeId, &str) -> Result<Vec<SettingStatus>, String> + Sync,
    ) -> Self {
        let mut replies = Self::default();
        thread::scope(|scope| {
            let threads: Vec<_> = nodes
                .iter()
                .map(|(node, address)| (*node, scope.spawn(|| request(NodeId(*node), address))))
                .collect();
            for (node, thread) in threads {
                match thread.join().unwrap_or_else(|_| Err("the thread that queried it has panicked".into()))
                {
                    Ok(settings) => drop(replies.settings.insert(node, settings)),
                    Err(error) => drop(replies.errors.insert(node, error)),
                }
            }
        });
        replies
    }

    /// Fails if any node returned an error. The message consists of `head`, followed by one line per distinct
    /// error.
    fn verdict(&self, head: &str) -> Result<(), String> {
        let mut reasons = BTreeMap::<&str, Vec<u64>>::new();
        for (node, error) in &self.errors {
            reasons.entry(error).or_default().push(*node);
        }
        let lines: Vec<_> =
            reasons.iter().map(|(why, nodes)| format!("node {}: {why}", listed(nodes))).collect();
        lines.is_empty().ok_or_else(|| format!("{head}\n{}", lines.join("\n")))
    }

    /// Finds a node whose heartbeat interval is too long for some node's election timeout, and returns both ids.
    fn find_timing_conflict(&self) -> Option<(u64, u64)> {
        let configs = self.settings.iter().map(|(node, reported)| {
            let mut settings = Settings::default();
            // Ignore errors, because a node of a later release may have settings that this one does not know.
            for setting in reported {
                drop(settings.set(&setting.name, &setting.value));
            }
            (*node, settings.config)
        });
        let (heartbeat, slow) =
            configs.clone().map(|(node, config)| (config.heartbeat_interval, node)).max()?;
        let (timeout, impatient) = configs.map(|(node, config)| (config.election_timeout_min, node)).min()?;
        (heartbeat >= timeout / 2).then_some((slow, impatient))
    }

    fn table(&self) -> String {
        let mut shared: Vec<(&SettingStatus, Vec<u64>)> = Vec::new();
        for (&node, settings) in &self.settings {
            for setting in settings {
                if let Some((_, nodes)) = shared.iter_mut().find(|(other, _)| *other == setting) {
                    nodes.push(node);
                } else {
                    let last = shared.iter().rposition(|(other, _)| other.name == setting.name);
                    shared.insert(last.map_or(shared.len(), |last| last + 1), (setting, vec![node]));
                }
            }
        }

        let mut rows =
            vec![["setting", "nodes", "value", "default", "source", "may change"].map(String::from)];
        rows.extend(shared.iter().map(|(setting, nodes)| {
            [
                &*setting.name,
                &listed(nodes),
                &setting.value,
                &setting.default,
                source(setting),
                &setting.changes,
            ]
            .map(String::from)
        }));
        let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let line = |row: &[String; 6]| {
            let cells: Vec<_> =
                row.iter().enumerate().map(|(at, cell)| format!("{cell:0$}", width(at))).collect();
            format!("{}\n", cells.join("  ").trim_end())
        };
        if shared.is_empty() { String::new() } else { rows.iter().map(line).collect() }
    }

    fn json(&self) -> Value {
        let entry = |setting: &SettingStatus| {
            let SettingStatus { name, value, default, changes, .. } = setting;
            (
                name.clone(),
                json!({ "value": value, "default": default, "source": source(setting), "changes": changes }),
            )
        };
        let succeeded = self.settings.iter().map(|(node, settings)| {
            json!({ "node": node, "settings": Value::Object(settings.iter().map(entry).collect()) })
        });
        let failed = self.errors.iter().map(|(node, error)| json!({ "node": node, "error": error }));
        json!({ "nodes": succeeded.chain(failed).collect::<Vec<_>>() })
    }
}

fn source(setting: &SettingStatus) -> &'static str {
    match setting.source {
        SettingSource::Default => "default",
        SettingSource::Configuration => "configuration",
        SettingSource::Tuned => "tuned",
    }
}
