//! Runs the placement driver on the core that leads the meta shard: loads its state, passes meta requests to it,
//! and proposes its changes.
//!
//! An operator's request first waits for a linearizable read, so that a deposed placement driver cannot answer it.
//! If the request changes the registry, the change is proposed and the request is parked. It is evaluated again
//! periodically, and is answered once there is nothing left to change.
//!
//! A node's report is answered without that read, so that the meta shard's Raft group can stay idle. This is safe
//! because a deposed placement driver can only return a registry that was once committed, and nothing that it
//! proposes can be committed.

use super::expiry::{ExpiryHost, read_rules};
use crate::expiry::RULES_KEY;
use crate::key_text::escape;
use crate::metrics::set;
use crate::placement::{
    Change, ClusterState, DIRECTORY_END, DIRECTORY_START, KEPT_PREFIX, MetaRequest, MetaResponse,
    MetaShardError, PlacementDriver, PlacementError, Registry,
};
use crate::seam::BackgroundTask;
use crate::worker::WorkerConfig;
use crate::worker::context::Context;
use crate::worker::routing::requests::UNTRACKED_REQUEST;
use floe_os::throttled;
use floe_raft::Nanos;
use floe_shard::request::{Consistency, Query, Rejection, RequestId, Row};
use floe_shard::{
    Descriptor, KeyRange, LeaderRequest, MultiRaft, Route, ShardId, ShardResponse, StateView, WriteBatch,
};

const REGISTRY_KEY: &[u8] = b"registry";
/// The meta shard never splits or merges, so its range epoch never changes.
const META_ROUTE: Route = Route { shard: ShardId::META, range_epoch: 1 };

/// Whether the request may be served without first confirming the leadership, which is true for reports.
pub(crate) fn needs_no_read(request: &MetaRequest, multi: &MultiRaft) -> bool {
    leads_meta_shard(multi) && matches!(request, MetaRequest::Report(_) | MetaRequest::Load(_))
}

/// Submits a linearizable read. Its response either confirms that this core leads the meta shard, or says who does.
pub(crate) fn read_registry(now: Nanos, id: RequestId, multi: &mut MultiRaft) -> Result<(), ShardResponse> {
    multi.submit_read(now, id, META_ROUTE, Query::Get { key: REGISTRY_KEY.into() }, Consistency::Linearizable)
}

pub(crate) fn leads_meta_shard(multi: &MultiRaft) -> bool {
    multi.replicas().raft(ShardId::META).is_some_and(|raft| raft.is_leader())
}

/// Holds the placement driver while this core leads the meta shard.
#[derive(Default)]
pub(crate) struct DriverHost(Option<(PlacementDriver, ExpiryHost)>);

impl DriverHost {
    pub(crate) fn stop_if_deposed(&mut self, multi: &MultiRaft) {
        if self.0.is_some() && !leads_meta_shard(multi) {
            self.0 = None;
        }
    }

    pub(crate) fn tick_expiry(&mut self, cx: &mut Context) {
        match (&mut self.0, &cx.config.cluster_state) {
            (Some((driver, expiry)), Some(cluster)) => expiry.tick(driver, cluster.setup.interval_ns, cx),
            _ => set(&cx.config.metrics.ttl_overdue_seconds, 0),
        }
    }

    pub(crate) fn take_merges(&mut self) -> impl Iterator<Item = BackgroundTask> {
        self.0.iter_mut().flat_map(|(driver, _)| driver.take_merges()).map(BackgroundTask::Merge)
    }

    /// Evaluates a meta request. `None` means that it must be evaluated again shortly.
    pub(crate) fn respond(
        &mut self,
        meta_request: &MetaRequest,
        cx: &mut Context,
    ) -> Option<Result<MetaResponse, PlacementError>> {
        let cluster_state = cx.config.cluster_state.as_ref()?;
        let multi = &mut *cx.multi;
        // A new leader must first apply an entry of its own term, or its state could lack committed changes.
        let status = multi
            .status(ShardId::META)
            .filter(|status| status.is_leader && status.applied.term == status.term)?;
        let state = multi.replicas().view(ShardId::META)?;
        // While another write is in flight, the version condition of a new one would probably fail.
        let may_write = status.applied == status.last;
        let (registry, version) =
            match committed_registry(cx.now, &state, cluster_state, may_write.then_some(&mut *multi)) {
                Ok(found) => found?,
                Err(why) => return Some(Err(why.into())),
            };
        cluster_state.offer_registry(registry.clone());
        if let MetaRequest::RecordVersions(floor) = *meta_request {
            return record_versions(cx.now, floor, (registry, version), may_write.then_some(multi))
                .transpose();
        }

        // The placement driver's in-memory state is valid for only one term.
        self.0.take_if(|(placement_driver, _)| placement_driver.term != status.term);
        if self.0.is_none() {
            match start_driver(cx.now, status.term, &state, cluster_state, cx.config) {
                Ok(started) => self.0 = Some(started),
                Err(why) => return Some(Err(PlacementError::Load(why))),
            }
        }
        let (placement_driver, expiry) = self.0.as_mut()?;
        if let MetaRequest::Ttls | MetaRequest::SetTtl(..) = meta_request {
            return expiry.respond(meta_request, placement_driver, cx).transpose();
        }

        placement_driver.releases = cluster_state.releases();

        let awaits_commit = matches!(meta_request, MetaRequest::MakeAutomatic(_)) && !may_write;
        let awaits_reports = needs_reports(meta_request) && !placement_driver.is_informed(cx.now, &registry);
        if awaits_reports || awaits_commit {
            return None;
        }

        let mut draft = registry.clone();
        let response = placement_driver.answer(cx.now, meta_request, &mut draft);
        let has_changed = response.is_ok() && draft != registry;
        if has_changed && may_write {
            let mut condition = WriteBatch::new();
            condition.if_version(REGISTRY_KEY, version);
            if let Err(why) = write_registry(cx.now, multi, draft, &mut condition) {
                placement_driver.on_write_error(why);
            }
        }
        if may_write {
            placement_driver.store_directory(|rows| write(cx.now, multi, rows));
        }

        // A request that changed the draft is answered only once the change is committed. Reports need not wait.
        let is_report = matches!(meta_request, MetaRequest::Report(_) | MetaRequest::Load(_));
        if (has_changed && !is_report) || response == Ok(MetaResponse::NotYet) {
            return None;
        }
        Some(response)
    }
}

/// Whether the request depends on leaders and sizes, which a new placement driver learns only from reports.
fn needs_reports(request: &MetaRequest) -> bool {
    matches!(
        request,
        MetaRequest::Status
            | MetaRequest::Explain(_)
            | MetaRequest::Plan
            | MetaRequest::SplitAt(..)
            | MetaRequest::Merge(..)
            | MetaRequest::AutomaticAmong(_)
            | MetaRequest::Change(Change::Move { .. } | Change::Pin(_))
            | MetaRequest::ChangeAt(_, Change::Move { .. } | Change::Pin(_) | Change::Cancel(_))
            | MetaRequest::ChangeAt(_, Change::FinishUpgrade)
    )
}

/// Raises the meta shard's row versions above `floor`, and then rewrites the registry. The new version of that row
/// proves that the raise is committed. `None` means that the request must be evaluated again shortly.
fn record_versions(
    now: Nanos,
    floor: u64,
    (registry, row_version): (Registry, u64),
    writer: Option<&mut MultiRaft>,
) -> Result<Option<MetaResponse>, PlacementError> {
    if row_version > floor {
        return Ok(Some(MetaResponse::Version(registry.version)));
    }
    let Some(multi) = writer else { return Ok(None) };
    match raise_versions(now, multi, floor) {
        Err(ShardResponse::Rejected(Rejection::BadCommand { reason })) => {
            return Err(PlacementError::VersionFloor(reason));
        }
        // The shard is busy or is changing its leader. The write would fail too, so both are retried later.
        Err(_) => {}
        Ok(()) => {
            _ = write_registry(now, multi, registry, WriteBatch::new().if_version(REGISTRY_KEY, row_version))
        }
    }
    Ok(None)
}

/// Starts a placement driver for this term from the meta shard's rows.
fn start_driver(
    now: Nanos,
    term: u64,
    state: &StateView,
    cluster_state: &ClusterState,
    config: &WorkerConfig,
) -> Result<(PlacementDriver, ExpiryHost), MetaShardError> {
    let stored = read_directory(state)?;
    let setup = &cluster_state.setup;
    // This is the only source for the ranges of shards whose nodes are all down.
    config.cells.routing_table.learn(&stored);
    let mut driver = PlacementDriver::new(now, config.me.node.0, term, setup.interval_ns, stored.into_iter());
    for row in read_rows(state, KeyRange::prefix(KEPT_PREFIX.into()))?.iter() {
        driver.load_kept(&row.key);
    }
    driver.has_files = setup.has_files;
    driver.finishes_alone = setup.finishes_upgrade_alone;
    Ok((driver, ExpiryHost::new(now, state)?))
}

/// Returns the committed registry and the version of its row. Returns `None` if the registry has yet to be created,
/// to be amended after a recovery, or to get a version that this build serves. In that case the write is
/// proposed if `writer` is given.
fn committed_registry(
    now: Nanos,
    state: &StateView,
    cluster_state: &ClusterState,
    writer: Option<&mut MultiRaft>,
) -> Result<Option<(Registry, u64)>, MetaShardError> {
    let stored = state.view.get(REGISTRY_KEY).map_err(MetaShardError::ReadRegistry)?;
    let plan = cluster_state.locked().recovery.stored.clone();
    let mut condition = WriteBatch::new();
    let version_floor = plan.as_ref().and_then(|plan| plan.version_floor());
    let to_write = match stored {
        None => {
            condition.if_absent(REGISTRY_KEY);
            plan.and_then(|plan| plan.first_registry()).unwrap_or_else(|| cluster_state.first_registry())
        }
        Some(row) => {
            let registry = Registry::decode(&row.value).ok_or(MetaShardError::NewerRegistry)?;
            let Some(amended) = plan.and_then(|plan| plan.amended(&registry)).or_else(|| registry.upgraded())
            else {
                return Ok(Some((registry, row.version)));
            };
            condition.if_version(REGISTRY_KEY, row.version);
            // The registry's version jumps only if the meta shard itself was recovered, and then the TTL rules may
            // be out of date.
            if let Some(rules) = read_rules(state)?
                && amended.version > registry.version
            {
                condition.put(RULES_KEY, rules.recovered().encode());
            }
            amended
        }
    };

    let Some(multi) = writer else { return Ok(None) };
    // Only the survivors have the plan. Nodes that join later learn how far row versions have jumped from the meta
    // shard's own versions (`recovery/floors.rs`). A recovery waits for the amended registry, so it also waits for
    // this entry.
    if let Some(floor) = version_floor
        && let Err(why) = raise_versions(now, multi, floor).map_err(MetaShardError::from)
    {
        throttled!(WARN, "cannot raise the meta shard's versions after a recovery", error = %why);
    }
    if let Err(why) = write_registry(now, multi, to_write, &mut condition) {
        throttled!(WARN, "cannot write the registry to the meta shard", error = %why);
    }
    Ok(None)
}

pub(crate) fn read_rows(
    state: &StateView,
    KeyRange { start, end }: KeyRange,
) -> Result<Vec<Row>, MetaShardError> {
    let query = Query::Scan { start, end, limit: 0, bytes_max: u32::MAX - 1, reverse: false, view: None };
    let ShardResponse::Rows { rows, .. } = state.read(&query).map_err(MetaShardError::Read)? else {
        return Err(MetaShardError::NoRows);
    };
    Ok(rows)
}

/// Reads the directory's rows. A row with an invalid descriptor is skipped, because its shard's leader will report
/// it again.
fn read_directory(state: &StateView) -> Result<Vec<Descriptor>, MetaShardError> {
    let rows = read_rows(state, KeyRange { start: DIRECTORY_START.into(), end: DIRECTORY_END.into() })?;
    let decode = |row: &Row| {
        let key = escape(&row.key);
        Descriptor::decode(&row.value.value)
            .inspect_err(|error| throttled!(WARN, "skipping an invalid row of the meta shard", key, %error))
            .ok()
    };
    Ok(rows.iter().filter_map(decode).collect())
}

fn write_registry(
    now: Nanos,
    multi: &mut MultiRaft,
    mut draft: Registry,
    condition: &mut WriteBatch,
) -> Result<(), MetaShardError> {
    draft.version += 1;
    write(now, multi, condition.put(REGISTRY_KEY, draft.encode()))
}

/// Proposes a write to the meta shard. Once it is in the log, either it is committed or this term ends.
pub(crate) fn write(now: Nanos, multi: &mut MultiRaft, batch: &WriteBatch) -> Result<(), MetaShardError> {
    let command = floe_shard::encode(batch, META_ROUTE.range_epoch)?;
    multi.submit_write(now, UNTRACKED_REQUEST, ShardId::META, command).map_err(MetaShardError::from)
}

/// Proposes that the meta shard's later writes get versions above `floor`.
fn raise_versions(now: Nanos, multi: &mut MultiRaft, floor: u64) -> Result<(), ShardResponse> {
    multi.submit_to_leader(now, UNTRACKED_REQUEST, META_ROUTE, LeaderRequest::RaiseVersions(floor))
}

#[cfg(test)]
mod tests {
    use super::*;
    use floe_shard::state_machine::{QueryResult, View};
    use floe_shard::{KeyRange, Versioned};
    use std::sync::Arc;

    struct Unreadable;

    impl View for Unreadable {
        fn get(&self, _: &[u8]) -> Result<Option<Versioned>, String> {
            Err("an SSTable is corrupt".into())
        }

        fn read(&self, _: &Query, _: &KeyRange) -> Result<QueryResult, String> {
            Err("an SSTable is corrupt".into())
        }
    }

    #[test]
    fn unreadable_directory_is_an_error_instead_of_empty() {
        let state = StateView { view: Arc::new(Unreadable), range: KeyRange::all() };
        assert_eq!(read_directory(&state), Err(MetaShardError::Read("an SSTable is corrupt".into())));
    }
}
