//! Command-line overrides of a seed's plan. They select a mode, or shrink a run and replay the smaller version.

use crate::runs::Run;
use clap::Args;
use floe_sim::explorer::Scenario;
use floe_sim::plan::{Bug, FaultKind, RunPlan};
use std::collections::BTreeSet;

const CLUSTER_OPTIONS: [&str; 15] = [
    "ops",
    "clients",
    "keys",
    "shards",
    "nodes",
    "elastic",
    "splits",
    "transactions",
    "merges",
    "combined",
    "support",
    "low_space",
    "spoil",
    "shipped",
    "store",
];

/// Overrides for the plan that the seed generates; see `--help`.
#[derive(Args, Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Overrides {
    /// Explore the protocols of transactions in small scenarios, instead of simulating a cluster.
    #[arg(long, conflicts_with_all = CLUSTER_OPTIONS)]
    pub explore: bool,
    /// Override the number of client operations per run.
    #[arg(long)]
    pub ops: Option<u64>,
    /// Override the number of clients.
    #[arg(long)]
    pub clients: Option<u32>,
    /// Override the number of keys.
    #[arg(long)]
    pub keys: Option<u32>,
    /// Override the number of shards.
    #[arg(long)]
    pub shards: Option<u32>,
    /// Override the number of nodes.
    #[arg(long)]
    pub nodes: Option<usize>,
    /// Inject only these of the generated faults, numbered from 0: for example `3,7..9`, or `none`. With
    /// --explore, the numbers select both clients and faults.
    #[arg(long, value_parser = parse_faults)]
    pub only_faults: Option<FaultNumbers>,
    /// Let nodes join and leave, as every eleventh seed does by default.
    #[arg(long)]
    pub elastic: bool,
    /// Let shards split, and make writes exactly-once.
    #[arg(long)]
    pub splits: bool,
    /// Run transactions and snapshots across shards that split and move.
    #[arg(long)]
    pub transactions: bool,
    /// Also merge shards, and finally lose a majority and recover from that.
    #[arg(long)]
    pub merges: bool,
    /// Run all features together: watches, expiry, corruption, an upgrade, restores and repeated recoveries.
    #[arg(long)]
    pub combined: bool,
    /// Inject faults that stress support (store liveness) between cores, as every eleventh seed does by default.
    #[arg(long)]
    pub support: bool,
    /// Write large values to short WAL segments on nearly full disks. Only seeds with the real store run out of space.
    #[arg(long, conflicts_with_all = ["transactions", "merges", "combined"])]
    pub low_space: bool,
    /// With each fault, also corrupt a replica, which must then be repaired.
    #[arg(long)]
    pub spoil: bool,
    /// Override whether the cluster is configured like a real one, with a meta shard and all shortcuts. By default, 16
    /// seeds in 17 are.
    #[arg(long)]
    pub shipped: Option<bool>,
    /// Override whether the shards have the real durable store. By default, three seeds in four do, unless they need
    /// another state machine.
    #[arg(long)]
    pub store: Option<bool>,
    /// Plant this bug (requires the feature `planted`).
    #[arg(long, value_parser = parse_bug)]
    pub bug: Option<Bug>,
}

/// A set of fault numbers. It is a newtype because clap would treat a plain set as a list of values.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct FaultNumbers(pub BTreeSet<u64>);

impl Overrides {
    /// The run of a seed with these changes. `prints` turns its trace on.
    pub fn run_of(&self, seed: u64, prints: bool) -> Run {
        if self.explore {
            let only = self.only_faults.as_ref().map(|numbers| numbers.0.clone());
            Run::Explorer(Scenario { seed, only, bug: self.bug, prints })
        } else {
            Run::Cluster(RunPlan { prints, ..self.plan(seed) }.into())
        }
    }

    /// The plan of a seed with these changes.
    pub fn plan(&self, seed: u64) -> RunPlan {
        let mut plan = RunPlan::draw(seed);
        if self.support {
            plan.stress_support();
        }
        if self.transactions || self.merges || self.combined {
            plan.add_transactions();
        }
        if self.merges || self.combined {
            plan.add_merges();
        } else if self.splits {
            plan.add_splits();
        }
        if self.elastic {
            plan.make_elastic();
        }
        if self.low_space {
            plan.stress_low_space();
        }
        plan.corrupts_replicas = self.spoil;
        if self.combined {
            plan.combine_all_features();
        }
        plan.bug = self.bug;
        plan.configure(self.shipped, self.store);
        plan.load.operations = self.ops.unwrap_or(plan.load.operations);
        plan.load.clients = self.clients.unwrap_or(plan.load.clients);
        plan.load.keys = self.keys.unwrap_or(plan.load.keys);
        plan.shards = self.shards.unwrap_or(plan.shards);
        if let Some(nodes) = self.nodes {
            plan.cores.resize(nodes, plan.cores[0]);
            plan.replication = plan.replication.min(nodes);
        }
        plan.faults_only = self.only_faults.as_ref().map(|faults| faults.0.clone());
        plan
    }

    /// Returns the command-line flags that produce these changes.
    pub fn flags(&self) -> Vec<String> {
        let Self {
            explore,
            ops,
            clients,
            keys,
            shards,
            nodes,
            only_faults,
            elastic,
            splits,
            transactions,
            merges,
            combined,
            support,
            low_space,
            spoil,
            shipped,
            store,
            bug,
        } = self;
        let pairs = [
            ("--ops", ops.map(|value| value.to_string())),
            ("--clients", clients.map(|value| value.to_string())),
            ("--keys", keys.map(|value| value.to_string())),
            ("--shards", shards.map(|value| value.to_string())),
            ("--nodes", nodes.map(|value| value.to_string())),
            ("--only-faults", only_faults.as_ref().map(show_faults)),
            ("--shipped", shipped.map(|value| value.to_string())),
            ("--store", store.map(|value| value.to_string())),
            ("--bug", bug.map(Bug::name)),
        ];
        let valued = pairs.into_iter().filter_map(|(flag, value)| Some([flag.to_owned(), value?])).flatten();
        let switches = [
            ("--explore", explore),
            ("--elastic", elastic),
            ("--spoil", spoil),
            ("--splits", splits),
            ("--transactions", transactions),
            ("--merges", merges),
            ("--combined", combined),
            ("--support", support),
            ("--low-space", low_space),
        ];
        valued.chain(switches.into_iter().filter(|(_, is_on)| **is_on).map(|(flag, _)| flag.into())).collect()
    }
}

fn show_faults(faults: &FaultNumbers) -> String {
    if faults.0.is_empty() {
        return "none".into();
    }
    faults.0.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}

fn parse_faults(text: &str) -> Result<FaultNumbers, String> {
    let number = |text: &str| text.parse::<u64>().map_err(|error| format!("{text}: {error}"));
    let mut faults = BTreeSet::new();
    if text == "none" {
        return Ok(FaultNumbers(faults));
    }
    for part in text.split(',') {
        match part.split_once("..") {
            Some((from, to)) => faults.extend(number(from)?..number(to)?),
            None => {
                faults.insert(number(part)?);
            }
        }
    }
    Ok(FaultNumbers(faults))
}

fn parse_bug(text: &str) -> Result<Bug, String> {
    if !cfg!(feature = "planted") {
        return Err("build with `--features planted` to plant bugs".into());
    }
    let bug = Bug::all().find(|bug| bug.name() == text);
    bug.ok_or_else(|| format!("none of {:?}", Vec::from_iter(Bug::all().map(Bug::name))))
}

/// Returns the kinds of faults that a plan draws from, for display.
pub fn kinds(plan: &RunPlan) -> Vec<FaultKind> {
    plan.faults.iter().map(|(kind, _)| *kind).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct CommandLine {
        #[command(flatten)]
        overrides: Overrides,
    }

    #[test]
    fn flags_round_trip_through_the_parser() {
        let faults = |numbers: &[u64]| Some(FaultNumbers(numbers.iter().copied().collect()));
        for overrides in [
            Overrides::default(),
            Overrides { ops: Some(7), clients: Some(1), only_faults: faults(&[]), ..Overrides::default() },
            Overrides {
                elastic: true,
                splits: true,
                support: true,
                low_space: true,
                shipped: Some(false),
                store: Some(true),
                keys: Some(2),
                shards: Some(1),
                nodes: Some(3),
                only_faults: faults(&[0, 5]),
                ..Overrides::default()
            },
        ] {
            let line = CommandLine::parse_from(["sim".to_owned()].into_iter().chain(overrides.flags()));
            assert_eq!(line.overrides, overrides);
        }
        assert_eq!(parse_faults("3,7..9"), Ok(faults(&[3, 7, 8]).unwrap_or_default()));
        assert!(parse_faults("3,x").is_err());
    }
}
