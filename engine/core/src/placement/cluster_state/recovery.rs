//! A survivor's side of a recovery.
//!
//! Requests never block. A request leaves its work in the cluster state and is answered with `NotYet` until that
//! work is done. The thread that saves the node's metadata picks up a new plan, and each core picks up its part of
//! a survey.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use floe_raft::{Nanos, if_planted};
use floe_shard::NodeId;

use super::ClusterState;
use crate::placement::recovery::{
    Losses, RecoveryError, RecoveryRequest, RecoveryResponse, StoredPlan, Survey, SurveyPage, VERSIONS_AHEAD,
    lost_node_message,
};
use crate::placement::{MemberState, Registry};

/// A page ends with the replica that brings it to about this size.
const PAGE_BYTES: usize = 1 << 20;

/// A node's state for recoveries.
#[derive(Debug, Default)]
pub struct NodeRecovery {
    /// The newest durable plan.
    pub stored: Option<Arc<StoredPlan>>,
    unsaved: Option<Arc<StoredPlan>>,
    survey: Option<SurveyInProgress>,
    pub(super) losses: Losses,
    /// This node knows that it is lost.
    pub(super) is_lost: bool,
}

/// A survey to which the cores add their parts.
#[derive(Debug)]
struct SurveyInProgress {
    /// The request that started it.
    request: SurveyPage,
    result: Survey,
    /// The cores that have contributed.
    cores_done: BTreeSet<u16>,
}

impl NodeRecovery {
    pub fn bars(&self, node: NodeId) -> bool {
        let is_lost = self.losses.nodes.contains(&node.0);
        if_planted!(Bug::LostNodesNotBarred if is_lost => return false);
        is_lost
    }

    /// If a survey is waiting for this core, returns its round and the plan that the core must execute first.
    pub fn work_for(&self, core: u16) -> Option<(u64, Option<Arc<StoredPlan>>)> {
        let request = self.survey.as_ref().filter(|survey| !survey.cores_done.contains(&core))?.request;
        // The request names a plan only after all survivors have stored it.
        let may_execute = |plan: &Arc<StoredPlan>| {
            let is_requested = request.plan_to_execute == Some(plan.number);
            if_planted!(Bug::PlanNotAwaited if !is_requested => return true);
            is_requested
        };
        Some((request.survey_id, self.stored.clone().filter(may_execute)))
    }

    /// Adds a core's part to the survey of this round.
    pub fn add(&mut self, round: u64, core: u16, part: Survey) {
        let Some(survey) = self.survey.as_mut().filter(|survey| survey.request.survey_id == round) else {
            return;
        };
        let is_first_part = survey.cores_done.insert(core);
        debug_assert!(is_first_part, "core {core} has contributed to survey {round} twice");
        survey.result.connected.extend(part.connected);
        survey.result.replicas.extend(part.replicas);
        survey.result.tombstones.extend(part.tombstones);
    }
}

impl NodeRecovery {
    /// Whether a registry with a higher version may replace the `known` one. The version alone is not enough,
    /// because lost nodes that keep serving increment theirs too. So a registry that lists a barred node as a
    /// member again is rejected.
    pub fn admits(&self, known: &Registry, offered: &Registry) -> bool {
        let is_gone = |node| known.node(node).is_some_and(|record| record.state == MemberState::Gone);
        !offered
            .members()
            .any(|record| self.bars(NodeId(record.node_info.node)) && is_gone(record.node_info.node))
    }

    /// Detects a recovery that has excluded this node, from a jump in the registry's version. This is needed
    /// because no list names a node that joined the lost side afterwards.
    pub fn on_registry(&mut self, me: u64, known: &Registry, next: &Registry) {
        let has_me = |registry: &Registry| registry.members().any(|record| record.node_info.node == me);
        let has_jumped = next.version - known.version > VERSIONS_AHEAD / 2;
        if has_jumped && has_me(known) && !has_me(next) {
            self.is_lost = true;
        }
    }
}

impl ClusterState {
    /// Serves a request from the operator's recovery process. `cores` is the number of this node's cores.
    ///
    /// # Errors
    /// Another recovery process has interfered.
    pub fn serve_recovery(
        &self,
        request: RecoveryRequest,
        cores: u16,
    ) -> Result<RecoveryResponse, RecoveryError> {
        match request {
            RecoveryRequest::Survey(page) => self.survey(page, cores),
            RecoveryRequest::Store(plan) => {
                let NodeRecovery { stored, unsaved, .. } = &mut self.locked().recovery;
                if stored.as_deref() == Some(&plan) {
                    return Ok(RecoveryResponse::Stored);
                }
                if stored.as_ref().is_some_and(|stored| stored.number >= plan.number) {
                    return Err(RecoveryError::Concurrent);
                }
                unsaved.get_or_insert_with(|| plan.into());
                Ok(RecoveryResponse::NotYet)
            }
        }
    }

    /// Starts a survey, or returns one of its pages once all cores have contributed.
    fn survey(&self, page: SurveyPage, cores: u16) -> Result<RecoveryResponse, RecoveryError> {
        let members = self.members();
        let mut locked = self.locked();
        let Some(survey) =
            locked.recovery.survey.as_ref().filter(|survey| survey.request.survey_id == page.survey_id)
        else {
            // A later page of a survey that this node does not have: another process has replaced it.
            if page.skipped > 0 {
                return Err(RecoveryError::Concurrent);
            }
            locked.recovery.survey = Some(SurveyInProgress {
                request: page,
                result: Survey::default(),
                cores_done: BTreeSet::new(),
            });
            return Ok(RecoveryResponse::NotYet);
        };

        if survey.cores_done.len() < cores.into() || locked.recovery.unsaved.is_some() {
            return Ok(RecoveryResponse::NotYet);
        }

        let rest = survey.result.replicas.get(page.skipped as usize..).unwrap_or_default();
        let mut bytes = 0;
        let last = rest.iter().position(|replica| {
            let part_bytes: usize =
                replica.parts.iter().map(|(key, primary)| 16 + key.len() + primary.len()).sum();
            bytes += 256 + replica.descriptor.len() + part_bytes;
            bytes >= PAGE_BYTES
        });
        if let Some(last) = last {
            return Ok(RecoveryResponse::Survey(
                Survey { replicas: rest[..=last].to_vec(), ..Survey::default() }.into(),
                false,
            ));
        }

        let survey = Survey {
            node: locked.node_info.node,
            registry: locked.registry.as_deref().cloned(),
            members: members.into_iter().map(|(node, address)| (node.0, address)).collect(),
            plan: locked.recovery.stored.as_deref().cloned().unwrap_or_default(),
            replicas: rest.to_vec(),
            ..locked.recovery.survey.take().expect("the survey was just read").result
        };
        Ok(RecoveryResponse::Survey(survey.into(), true))
    }

    /// The plan that is waiting to be made durable.
    pub fn unsaved_plan(&self) -> Option<Arc<StoredPlan>> {
        self.locked().recovery.unsaved.clone()
    }

    /// Records that a plan is durable. `wall` is the current wall-clock time if the plan was just saved, and 0 if
    /// it was found at startup.
    pub fn on_plan_saved(&self, plan: Arc<StoredPlan>, wall: Nanos) {
        let recovery = &mut self.locked().recovery;
        recovery.losses.add(&plan, wall);
        recovery.stored = Some(plan);
        recovery.unsaved = None;
        recovery.survey = None;
    }
}

impl ClusterState {
    /// The latest list of lost nodes that this node has seen.
    pub fn losses(&self) -> Losses {
        self.locked().recovery.losses.clone()
    }

    /// Merges a list that comes from this node's cluster.
    pub fn merge_losses(&self, losses: Losses) {
        let recovery = &mut self.locked().recovery;
        recovery.losses.keep_later(losses);
        recovery.is_lost |= recovery.losses.nodes.contains(&self.setup.node_info.node);
    }

    /// If this node knows that it is lost, the message that says why it no longer serves.
    pub fn lost_reason(&self) -> Option<String> {
        let is_lost = self.locked().recovery.is_lost;
        if_planted!(Bug::LostNodeServesOn if is_lost => return None);
        is_lost.then(|| lost_node_message(NodeId(self.setup.node_info.node)))
    }

    /// Whether a node was drained or is lost.
    pub fn is_gone(&self, node: NodeId) -> bool {
        self.record_of(node).is_some_and(|record| record.state == MemberState::Gone)
    }

    /// The nodes whose lists may differ from this node's, with their addresses. A member that is not connected may
    /// have been through a recovery without this node. If there has possibly been a recovery, the other members and
    /// the lost nodes are also included until they are known to `agree`.
    pub fn peers_to_compare_losses_with(&self, agree: &BTreeSet<NodeId>) -> BTreeMap<NodeId, String> {
        let mut members = self.members();
        let locked = self.locked();
        let Some(registry) = locked.registry.as_deref() else { return BTreeMap::new() };
        let NodeRecovery { losses, is_lost, .. } = &locked.recovery;
        let may_have_recovered = *is_lost || registry.members().count() < registry.nodes.len();
        members.retain(|node, _| {
            let is_disconnected = !is_lost && !locked.connected.contains(node);
            let may_disagree = may_have_recovered && !agree.contains(node);
            is_disconnected || may_disagree
        });
        for node in losses.nodes.iter().map(|&node| NodeId(node)).filter(|node| !agree.contains(node)) {
            let info = locked.gossiped.get(&node.0).or(registry.node(node.0).map(|record| &record.node_info));
            let address = self.setup.listed.get(&node).or(info.map(|info| &info.address));
            if let Some(address) = address {
                members.insert(node, address.clone());
            }
        }
        members.remove(&NodeId(self.setup.node_info.node));
        members
    }
}
