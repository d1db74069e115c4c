//! A survivor's side of a recovery.
//!
//! Requests never block. A request leaves its work in the cluster state and is answered with `NotYet` until that
//! work is done. The thread that saves the node's metadata picks up a new plan, and each core picks up its part of
//! a survey.

use std::collections::BTreeSet;
use std::sync::Arc;

use floe_raft::{Nanos, if_planted};
use floe_shard::NodeId;

use super::{Losses, RecoveryError, RecoveryReply, RecoveryRequest, StoredPlan, Survey, SurveyPage};
use crate::placement::ClusterState;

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

impl ClusterState {
    /// Serves a request from the operator's recovery process. `cores` is the number of this node's cores.
    ///
    /// # Errors
    /// Another recovery process has interfered.
    pub fn serve_recovery(
        &self,
        request: RecoveryRequest,
        cores: u16,
    ) -> Result<RecoveryReply, RecoveryError> {
        match request {
            RecoveryRequest::Survey(page) => self.survey(page, cores),
            RecoveryRequest::Store(plan) => {
                let NodeRecovery { stored, unsaved, .. } = &mut self.locked().recovery;
                if stored.as_deref() == Some(&plan) {
                    return Ok(RecoveryReply::Stored);
                }
                if stored.as_ref().is_some_and(|stored| stored.number >= plan.number) {
                    return Err(RecoveryError::Concurrent);
                }
                unsaved.get_or_insert_with(|| plan.into());
                Ok(RecoveryReply::NotYet)
            }
        }
    }

    /// Starts a survey, or returns one of its pages once all cores have contributed.
    fn survey(&self, page: SurveyPage, cores: u16) -> Result<RecoveryReply, RecoveryError> {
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
            return Ok(RecoveryReply::NotYet);
        };

        if survey.cores_done.len() < cores.into() || locked.recovery.unsaved.is_some() {
            return Ok(RecoveryReply::NotYet);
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
            return Ok(RecoveryReply::Survey(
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
        Ok(RecoveryReply::Survey(survey.into(), true))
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
