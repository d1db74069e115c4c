//! The section of `floe status` about load: busy cores, hot shards, slow nodes and slow links.

use floe::{KeyRange, NodeFigures};
use floe_core::key_text::escape;
use floe_core::placement::slowness::{NodeLatencies, SLOW_NS, Slowness, slow_nodes};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const NAMED_MAX: usize = 5;

/// The load metrics of the nodes that reported any.
pub struct Load<'a> {
    pub nodes: BTreeMap<u64, &'a NodeFigures>,
    pub ranges: &'a BTreeMap<u64, KeyRange>,
}

fn ms(ns: u64) -> String {
    format!("{:.1} ms", ns as f64 / 1e6)
}

impl Load<'_> {
    /// The shortest round-trip time measured between each pair of nodes. The lower id comes first in the key.
    fn links(&self) -> BTreeMap<[u64; 2], u64> {
        let mut links = BTreeMap::new();
        for (&node, figures) in &self.nodes {
            for &(peer, ns) in figures.cores.iter().flat_map(|core| &core.round_trips) {
                let shortest = links.entry([node.min(peer), node.max(peer)]).or_insert(ns);
                *shortest = ns.min(*shortest);
            }
        }
        links
    }

    /// The busiest shards, each as requests per second, shard id, leader and range.
    fn hot_shards(&self) -> Vec<(u64, u64, u64, &KeyRange)> {
        let mut all = Vec::new();
        for (&node, figures) in &self.nodes {
            let shards = figures.cores.iter().flat_map(|core| &core.hot_shards);
            all.extend(
                shards.filter_map(|&(shard, rate)| Some((rate, shard, node, self.ranges.get(&shard)?))),
            );
        }
        all.sort_by_key(|it| Reverse(it.0));
        all.truncate(NAMED_MAX);
        all
    }

    fn warnings(&self) -> Vec<String> {
        let links = self.links();
        let mut warnings = Vec::new();
        let times = self.nodes.iter().map(|(node, figures)| {
            let trips = links.iter().filter(|it| it.0.contains(node)).map(|it| *it.1);
            (*node, NodeLatencies::of(trips, figures.cores.iter().filter_map(|core| core.log_write_ns)))
        });
        for Slowness { node, what, own_ns, median_ns: usual_ns } in slow_nodes(&times.collect()) {
            let [own, others] = [own_ns, usual_ns].map(ms);
            warnings.push(format!("node {node} is slow: its {what} take {own}, and the others' {others}"));
        }
        let allowed = self.nodes.values().map(|it| it.round_trip_ns_max).min().unwrap_or(u64::MAX);
        if let Some(longest) = links.into_values().max().filter(|ns| *ns > allowed) {
            let fitting_ms = longest / 100_000;
            let longest = ms(longest);
            warnings.push(format!(
                "leases cannot hold with a round trip of {longest}: raise election_timeout_min to \
                                   about {fitting_ms} ms"
            ));
        }
        warnings
    }

    pub fn text(&self) -> String {
        let mut out = String::new();
        for (node, NodeFigures { cores, .. }) in &self.nodes {
            let rate @ 1.. = cores.iter().map(|core| core.requests_per_second).sum::<u64>() else { continue };
            let busy = Vec::from_iter(cores.iter().map(|core| core.busy_percent.to_string())).join(" ");
            out += &format!("load of node {node}: {rate} requests/s, cores busy {busy} %\n");
        }
        for (rate, shard, node, KeyRange { start, end }) in self.hot_shards() {
            let start = escape(start);
            let end = escape(end);
            out += &format!(
                "hot shard {shard} on node {node}: about {rate} requests/s in \"{start}\"..\"{end}\"\n"
            );
        }
        let mut links = Vec::from_iter(self.links().into_iter().filter(|it| it.1 > SLOW_NS));
        links.sort_by_key(|it| Reverse(it.1));
        for ([one, other], ns) in links.into_iter().take(NAMED_MAX) {
            out += &format!("round trip between nodes {one} and {other}: {}\n", ms(ns));
        }
        out + &String::from_iter(self.warnings().iter().map(|it| format!("warning: {it}\n")))
    }

    pub fn json(&self) -> Value {
        let cores = self.nodes.iter().flat_map(|(node, figures)| {
            figures.cores.iter().zip(0..).map(move |(it, core)| {
                json!({
                    "node": node,
                    "core": core,
                    "busy_percent": it.busy_percent,
                    "requests_per_second": it.requests_per_second,
                    "log_write_us": it.log_write_ns.map(|ns| ns / 1000),
                })
            })
        });
        let shards = self.hot_shards().into_iter().map(|(rate, shard, node, range)| {
            let start = escape(&range.start);
            let end = escape(&range.end);
            json!({ "shard": shard, "node": node, "requests_per_second": rate, "start": start, "end": end })
        });
        let links =
            self.links().into_iter().map(|(nodes, ns)| json!({ "nodes": nodes, "round_trip_us": ns / 1000 }));
        json!({
            "cores": Value::from_iter(cores),
            "hot_shards": Value::from_iter(shards),
            "links": Value::from_iter(links),
            "warnings": self.warnings(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe::CoreLoad;

    /// Returns the warnings for three nodes. Each is given as its WAL write latency and its round-trip time to the
    /// next node, in milliseconds.
    fn warnings(times: [(u64, u64); 3]) -> Vec<String> {
        let figures = Vec::from_iter(times.into_iter().zip([2, 3, 1]).map(|((log, trip), next)| {
            let log_write_ns = Some(log * 1_000_000);
            let round_trips = vec![(next, trip * 1_000_000)];
            let cores = vec![CoreLoad { log_write_ns, round_trips, ..CoreLoad::default() }];
            NodeFigures { cores, round_trip_ns_max: 120_000_000, ..NodeFigures::default() }
        }));
        Load { nodes: (1..).zip(&figures).collect(), ranges: &BTreeMap::new() }.warnings()
    }

    #[test]
    fn only_a_node_that_is_much_slower_than_the_others_is_named() {
        assert!(warnings([(1, 60), (1, 70), (19, 100)]).is_empty());
        assert_eq!(
            warnings([(1, 1), (100, 1), (2, 90)]),
            ["node 2 is slow: its WAL writes take 100.0 ms, and the others' 2.0 ms"]
        );
        let far = warnings([(50, 1), (50, 400), (50, 400)]);
        assert!(
            far.len() == 2 && far[0].starts_with("node 3 is slow") && far[1].ends_with("4000 ms"),
            "{far:?}"
        );
    }
}
