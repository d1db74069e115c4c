//! The section of `floe status` about load: busy cores, hot shards, slow nodes and slow links.

use super::cores::overload_warning;
use floe::{KeyRange, NodeMetrics};
use floe_core::key_text::escape;
use floe_core::placement::slowness::{NodeLatencies, SLOW_NS, Slowness, slow_nodes};
use serde_json::{Value, json};
use std::cmp::Reverse;
use std::collections::BTreeMap;

const NAMED_MAX: usize = 5;

/// The load metrics of the nodes that reported any.
pub struct Load<'a> {
    pub nodes: BTreeMap<u64, &'a NodeMetrics>,
    pub ranges: &'a BTreeMap<u64, KeyRange>,
}

struct HotShard<'a> {
    shard: u64,
    /// The node that leads the shard.
    node: u64,
    /// Requests per second.
    rate: u64,
    range: &'a KeyRange,
}

fn ms(ns: u64) -> String {
    format!("{:.1} ms", ns as f64 / 1e6)
}

impl Load<'_> {
    /// The shortest round-trip time measured between each pair of nodes. The lower id comes first in the key.
    fn links(&self) -> BTreeMap<[u64; 2], u64> {
        let mut links = BTreeMap::new();
        for (&node, metrics) in &self.nodes {
            for &(peer, ns) in metrics.cores.iter().flat_map(|core| &core.round_trips) {
                let shortest = links.entry([node.min(peer), node.max(peer)]).or_insert(ns);
                *shortest = ns.min(*shortest);
            }
        }
        links
    }

    /// The busiest shards, in descending order of load.
    fn hot_shards(&self) -> Vec<HotShard<'_>> {
        let mut all = Vec::new();
        for (&node, metrics) in &self.nodes {
            let shards = metrics.cores.iter().flat_map(|core| &core.hot_shards);
            all.extend(shards.filter_map(|&(shard, rate)| {
                Some(HotShard { shard, node, rate, range: self.ranges.get(&shard)? })
            }));
        }
        all.sort_by_key(|hot| Reverse(hot.rate));
        all.truncate(NAMED_MAX);
        all
    }

    fn warnings(&self) -> Vec<String> {
        let links = self.links();
        let mut warnings = Vec::new();
        let times = self.nodes.iter().map(|(node, metrics)| {
            let trips = links.iter().filter(|(pair, _)| pair.contains(node)).map(|(_, ns)| *ns);
            (*node, NodeLatencies::of(trips, metrics.cores.iter().filter_map(|core| core.log_write_ns)))
        });
        for Slowness { node, what, own_ns, median_ns } in slow_nodes(&times.collect()) {
            let [own, others] = [own_ns, median_ns].map(ms);
            warnings.push(format!("node {node} is slow: its {what} take {own}, and the others' {others}"));
        }
        warnings
            .extend(self.nodes.iter().filter_map(|(&node, metrics)| overload_warning(node, &metrics.cores)));
        let allowed = self.nodes.values().map(|metrics| metrics.round_trip_ns_max).min().unwrap_or(u64::MAX);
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
        for (node, NodeMetrics { cores, .. }) in &self.nodes {
            let rate: u64 = cores.iter().map(|core| core.requests_per_second).sum();
            if rate == 0 {
                continue;
            }
            let busy = Vec::from_iter(cores.iter().map(|core| core.busy_percent.to_string())).join(" ");
            out += &format!("load of node {node}: {rate} requests/s, cores busy {busy} %\n");
        }
        for HotShard { shard, node, rate, range: KeyRange { start, end } } in self.hot_shards() {
            let start = escape(start);
            let end = escape(end);
            out += &format!(
                "hot shard {shard} on node {node}: about {rate} requests/s in \"{start}\"..\"{end}\"\n"
            );
        }
        let mut links = Vec::from_iter(self.links().into_iter().filter(|&(_, ns)| ns > SLOW_NS));
        links.sort_by_key(|&(_, ns)| Reverse(ns));
        for ([one, other], ns) in links.into_iter().take(NAMED_MAX) {
            out += &format!("round trip between nodes {one} and {other}: {}\n", ms(ns));
        }
        out + &String::from_iter(self.warnings().iter().map(|warning| format!("warning: {warning}\n")))
    }

    pub fn json(&self) -> Value {
        let cores = self.nodes.iter().flat_map(|(node, metrics)| {
            metrics.cores.iter().zip(0..).map(move |(load, core)| {
                json!({
                    "node": node,
                    "core": core,
                    "busy_percent": load.busy_percent,
                    "requests_per_second": load.requests_per_second,
                    "log_write_us": load.log_write_ns.map(|ns| ns / 1000),
                })
            })
        });
        let shards = self.hot_shards().into_iter().map(|HotShard { shard, node, rate, range }| {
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
        let metrics = Vec::from_iter(times.into_iter().zip([2, 3, 1]).map(|((log, trip), next)| {
            let log_write_ns = Some(log * 1_000_000);
            let round_trips = vec![(next, trip * 1_000_000)];
            let cores = vec![CoreLoad { log_write_ns, round_trips, ..CoreLoad::default() }];
            NodeMetrics { cores, round_trip_ns_max: 120_000_000, ..NodeMetrics::default() }
        }));
        Load { nodes: (1..).zip(&metrics).collect(), ranges: &BTreeMap::new() }.warnings()
    }

    #[test]
    fn warnings_name_only_much_slower_nodes_and_round_trips_too_long_for_leases() {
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
