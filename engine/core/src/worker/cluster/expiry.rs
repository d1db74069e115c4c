//! [`ExpiryHost`] runs [`Expiry`] while this core leads the meta shard. It reads the TTL rules and marks from that
//! shard, proposes changes to them, and starts the background tasks that delete expired rows.

use super::driver_host::{read_rows, write};
use crate::expiry::{Expiry, MARKS_PREFIX, RULES_KEY};
use crate::metrics::{add, set};
use crate::placement::ttl::{Rules, TtlError};
use crate::placement::{MetaRequest, MetaResponse, MetaShardError, PlacementDriver, PlacementError};
use crate::seam::BackgroundTask;
use crate::worker::context::Context;
use floe_raft::Nanos;
use floe_shard::{KeyRange, ShardId, StateView, WriteBatch};

pub(crate) struct ExpiryHost {
    expiry: Expiry,
    /// The version of the row that holds the rules, if it exists.
    row_version: Option<u64>,
    tick_at: Nanos,
    survey_at: Nanos,
}

/// Reads the committed rules.
pub(crate) fn read_rules(state: &StateView) -> Result<Option<Rules>, MetaShardError> {
    let row = state.view.get(RULES_KEY).map_err(MetaShardError::Read)?;
    row.map(|row| Rules::decode(&row.value).ok_or(MetaShardError::NewerTtlRules)).transpose()
}

impl ExpiryHost {
    pub fn new(now: Nanos, state: &StateView) -> Result<Self, MetaShardError> {
        let expiry = Expiry::new(
            now,
            read_rules(state)?.unwrap_or_default(),
            read_rows(state, KeyRange::prefix(MARKS_PREFIX.into()))?,
        );
        Ok(Self { expiry, row_version: None, tick_at: now, survey_at: now })
    }

    /// Reloads the rules if their row has changed. Returns whether no write is in flight, in which case the next
    /// write's version condition will hold. Returns `None` if the placement driver's term is over.
    fn reload_rules(&mut self, driver: &PlacementDriver, cx: &Context) -> Option<bool> {
        let status =
            cx.multi.status(ShardId::META).filter(|status| status.is_leader && status.term == driver.term)?;
        let row = cx.multi.replicas().view(ShardId::META)?.view.get(RULES_KEY).ok()?;
        if let Some(row) = row.filter(|row| Some(row.version) != self.row_version) {
            self.expiry.on_committed(Rules::decode(&row.value)?);
            self.expiry.review(cx.now, |key| driver.leader_at(key));
            self.row_version = Some(row.version);
        }
        Some(status.applied == status.last)
    }

    /// Does the periodic work. Called during housekeeping.
    pub fn tick(&mut self, driver: &PlacementDriver, interval_ns: Nanos, cx: &mut Context) {
        let Some(may_write) = self.reload_rules(driver, cx) else { return };
        let metrics = &cx.config.metrics;
        let mut start = |task| cx.effects.tasks.push(BackgroundTask::Expiry(task));
        add(&metrics.ttl_deleted_rows, self.expiry.poll_tasks(cx.now, &mut start));
        let overdue_ns = self.expiry.rules.all.iter().map(|rule| self.expiry.overdue_ns(cx.now, rule)).max();
        set(&metrics.ttl_overdue_seconds, overdue_ns.unwrap_or(0) / 1_000_000_000);

        if cx.now >= self.survey_at {
            // Schedule the tick a little after the survey, when most shards will have responded.
            self.survey_at = cx.now + interval_ns;
            self.tick_at = self.tick_at.min(cx.now + interval_ns / 4);
            self.expiry.survey(cx.now, &cx.config.cells.routing_table.map(), start);
        }
        if cx.now >= self.tick_at && may_write {
            self.tick_at = Nanos::MAX;
            self.expiry
                .maybe_tick(cx.now, |batch| write_if_rules_unchanged(self.row_version, batch, cx).is_ok());
        }
    }

    /// Serves a request about the rules. `None` means that it must be evaluated again shortly.
    pub fn respond(
        &mut self,
        request: &MetaRequest,
        driver: &PlacementDriver,
        cx: &mut Context,
    ) -> Result<Option<MetaResponse>, PlacementError> {
        let Some(may_write) = self.reload_rules(driver, cx) else { return Ok(None) };
        let rules = &self.expiry.rules;
        if let MetaRequest::SetTtl(seen_version, span, ttl_ns) = request {
            if cx.config.cluster_state.as_ref().is_some_and(|state| !state.has_built_in_store()) {
                return Err(TtlError::CustomMachine.into());
            }
            let next = rules.with(span, *ttl_ns)?;
            // Propose the change if the sender has seen the current version. When the request is evaluated again
            // after the commit, it finds its change in effect and gets the rules as its response.
            if *seen_version == Some(rules.version) {
                if may_write {
                    write_if_rules_unchanged(
                        self.row_version,
                        WriteBatch::new().put(RULES_KEY, next.encode()),
                        cx,
                    )?;
                }
                return Ok(None);
            }
            if seen_version.is_none() || next.all != rules.all {
                return Ok(Some(MetaResponse::Version(rules.version)));
            }
        }
        let all = rules.all.iter().map(|rule| (rule.clone(), self.expiry.overdue_ns(cx.now, rule)));
        Ok(Some(MetaResponse::Ttls(all.collect(), rules.removed.clone())))
    }
}

/// Proposes a batch on the condition that the rules' row is unchanged.
fn write_if_rules_unchanged(
    row_version: Option<u64>,
    batch: &mut WriteBatch,
    cx: &mut Context,
) -> Result<(), MetaShardError> {
    let batch = match row_version {
        Some(version) => batch.if_version(RULES_KEY, version),
        None => batch.if_absent(RULES_KEY),
    };
    write(cx.now, cx.multi, batch)
}
