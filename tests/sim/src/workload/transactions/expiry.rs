//! A few rows with a TTL. Each is rewritten at about the time at which expiry would delete it, and their range is
//! split and merged with its neighbors. No row may expire early, and after healing all of them must expire.

use super::port::{SimPort, TransactionHarness};
use crate::checker::Violation;
use crate::cluster::Cluster;
use crate::operator::elastic::OPERATOR;
use crate::operator::splits::split_again;
use crate::workload::Traffic;
use crate::world::clock::{MS, SEC};
use crate::world::{World, index};
use bytes::Bytes;
use floe_core::op::Op;
use floe_core::placement::MetaRequest;
use floe_core::placement::ttl::Rules;
use floe_core::routing::port::Port;
use floe_raft::Nanos;
use floe_shard::{KeyRange, QueryResult, Row, ShardId, StateView, View};
use std::sync::Arc;

const TTL_NS: Nanos = SEC;
pub(crate) const PREFIX: &[u8] = b"\x80\x00u";

pub(crate) fn keys() -> impl Iterator<Item = Bytes> {
    (0..8).map(|at| [PREFIX, &[at]].concat().into())
}

pub(crate) fn rows_of(view: &dyn View, range: &KeyRange) -> Vec<Row> {
    match view.read(&super::workload::scan(range.clone(), None), range) {
        Ok(QueryResult::Rows(rows, _)) => rows,
        failed => panic!("a scan fails although no fault is injected: {failed:?}"),
    }
}

impl TransactionHarness {
    /// Records that a recovered shard serves again, with this state and from this version on. Checks that only rows
    /// that `may_change` are rolled back.
    pub(super) fn on_released(
        &self,
        now: Nanos,
        version: u64,
        state: &StateView,
        may_change: impl Fn(&[u8]) -> bool,
    ) {
        let rows = rows_of(&*state.view, &state.range);
        let changed = self.checkers().history.on_rolled_back(now, version, &state.range, &rows);
        if let Some(key) = changed.iter().find(|key| !may_change(key)) {
            self.checkers().fail("only listed ranges lose writes", format!("{key:?} was rolled back"));
        }
    }

    /// Records the rows of a range when a state machine first reaches this version, and checks that none expired
    /// early.
    pub(super) fn on_written(&self, now: Nanos, version: u64, range: &KeyRange, view: &dyn View) {
        let deleted = self.checkers().history.on_written(now, version, range, &rows_of(view, range));
        for (key, age_ns) in deleted.into_iter().filter(|(key, _)| key.starts_with(PREFIX)) {
            self.lock().expired_rows += 1;
            if age_ns < TTL_NS {
                self.checkers()
                    .fail("no early expiry", format!("{key:?} has expired after only {age_ns} ns"));
            }
        }
    }
}

impl Cluster {
    pub(super) fn rewrite_expiring_row(&mut self, key: Bytes) {
        if self.workload.traffic != Traffic::Load {
            return;
        }
        request_ttl_rule(&mut self.world, Some(TTL_NS));
        if self.world.random.percent(4) {
            split_again(&mut self.world, key.to_vec());
        }
        let pause = TTL_NS + self.world.random.below(TTL_NS);
        let next_key = key.clone();
        let put = move |port: Arc<SimPort>| async move {
            let route = port.routing_table().map().locate(&key).expect("the map covers every key").route();
            let command = floe_shard::encode_put(route.range_epoch, &key, b"expires")
                .expect("the command is within the size limits");
            port.send(Op::Write { shard: route.shard, command }, port.now() + SEC).await;
        };
        self.spawn_operation(put, move |harness| {
            harness.after(pause, |cluster| cluster.rewrite_expiring_row(next_key))
        });
    }

    /// Checks that all rows expire. Then removes the rule, so that the cluster can become quiet.
    pub(super) fn require_expiry(&mut self) -> Result<(), Violation> {
        let harness = self.transactions.harness.clone().expect("the run has transactions");
        let end = self.now() + 30 * SEC;
        while let Some(key) = keys().find(|key| harness.checkers().history.row_at(key, u64::MAX).is_some()) {
            if self.now() > end {
                return Err(Violation::new("expiry", format!("{key:?} never expires")));
            }
            request_ttl_rule(&mut self.world, Some(TTL_NS));
            self.run_for(200 * MS)?;
        }
        for _ in 0..5 {
            request_ttl_rule(&mut self.world, None);
            self.run_for(200 * MS)?;
        }
        Ok(())
    }
}

/// Asks once for the TTL rule to be set or removed, and ignores the outcome. The request names the version of
/// the rules that it expects: 0 to set the rule, and 1 to remove it.
fn request_ttl_rule(world: &mut World, ttl_ns: Option<Nanos>) {
    let mut version = ttl_ns.is_none().into();
    let span = KeyRange::prefix(PREFIX.into()).into();
    // The disaster phase sets the rule again, also after each recovery of the meta shard, so look the version
    // up.
    if world.disaster_phase.has_begun {
        let survivors =
            world.multi_rafts().filter(|(node, _)| !world.disaster_phase.returned.contains(&index(node.id)));
        let metas = survivors.filter_map(|(_, multi)| multi.replicas().view(ShardId::META));
        let stored = metas.filter_map(|meta| Rules::decode(&meta.view.get(b"ttl/rules").ok()??.value));
        let rules = stored.max_by_key(|rules| rules.version).unwrap_or_default();
        if rules.all.is_empty() == ttl_ns.is_none() {
            return;
        }
        version = rules.version;
    }
    world.send_to_placement_driver(OPERATOR, MetaRequest::SetTtl(Some(version), span, ttl_ns));
}
