//! The operator's side of a recovery from the loss of a majority. This module only performs the I/O: it surveys the
//! surviving nodes, and sends them the steps that `Recoverer` (`placement/recovery.rs`) decides on.

use super::connector::unanswered;
use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use super::Connector;
use crate::client::cluster::mismatched_response;
use crate::error::ClusterError;
use floe_core::key_text::escape;
use floe_core::placement::recovery::{
    Recoverer, RecoveryError, RecoveryOptions, RecoveryPlan, RecoveryRequest, RecoveryResponse, RecoveryStep,
    Survey, SurveyPage,
};
use floe_core::protocol::control::{ControlRequest, ControlResponse};
use floe_os::clock;

/// The timeout for one request to a survivor, and for the probe that checks whether a lost node is still running.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(25);
const SURVEY_AGAIN_AFTER: Duration = Duration::from_millis(100);
/// How long survivors that have just started may take to connect to each other.
const CONNECTIONS_TIMEOUT: Duration = Duration::from_secs(10);
/// A recovery gives up if no shard makes progress for this long.
const TIMEOUT: Duration = Duration::from_secs(60);

impl Connector {
    /// Returns what [`Connector::recover`] would do, without changing anything. It is enough if one of the
    /// `endpoints` is a surviving node.
    ///
    /// # Errors
    /// A node that is not listed as lost does not respond, or one that is listed does. Or two survivors with data
    /// are not connected to each other.
    pub fn plan_recovery(
        &self,
        endpoints: &[impl AsRef<str>],
        options: &RecoveryOptions,
    ) -> Result<RecoveryPlan, ClusterError> {
        RecoveryRun::begin(self, endpoints, options).map(|(_, plan)| plan)
    }

    /// Restores availability to the shards, including the meta shard, whose majority was on the lost nodes.
    /// **Writes that only these nodes had are lost**, even acknowledged ones.
    ///
    /// The lost nodes are barred from the cluster permanently. Keep them switched off, because if they come back,
    /// they continue to serve requests until they learn of the recovery.
    ///
    /// Each affected shard continues with its best surviving replica as the only voter, and the cluster then adds
    /// replicas automatically. If no majority was lost, nothing changes.
    ///
    /// `on_progress` receives the work that remains. So does the caller at the end, when all that can remain are
    /// the [missing](RecoveryPlan::missing) ranges, of which no replica has survived.
    ///
    /// ```no_run
    /// let options = floe::RecoveryOptions::lost([2, 3]);
    /// let left = floe::remote::Connector::default().recover(&["10.0.0.1:7401"], &options, |_| {})?;
    /// assert!(left.missing.is_empty());
    /// # Ok::<(), floe::Error>(())
    /// ```
    ///
    /// # Errors
    /// The same as for [`Connector::plan_recovery`], or there is no progress for a minute. Calling it again resumes
    /// the recovery.
    pub fn recover(
        &self,
        endpoints: &[impl AsRef<str>],
        options: &RecoveryOptions,
        mut on_progress: impl FnMut(&RecoveryPlan),
    ) -> Result<RecoveryPlan, ClusterError> {
        let (mut run, mut left) = RecoveryRun::begin(self, endpoints, options)?;
        let mut plan_to_execute = None;
        let mut progressed_at = clock::now();
        let mut why = String::new();
        while !left.is_empty() || left.is_begun {
            let surveys = run.survey_all(plan_to_execute.take())?;
            let before = std::mem::replace(&mut left, run.recoverer.assess(&surveys).map_err(rejected)?);
            on_progress(&left);
            if before.shards != left.shards {
                progressed_at = clock::now();
            } else if Duration::from_nanos(clock::now() - progressed_at) > TIMEOUT {
                return Err(ClusterError::Refused(format!(
                    "the recovery is making no progress: {why}. Fix that, and run it again"
                )));
            }
            match run.recoverer.next(&surveys).map_err(rejected)? {
                RecoveryStep::Store(plan) => {
                    let request = RecoveryRequest::Store(plan);
                    for (&node, address) in &run.survivors {
                        run.ask(address, &request).map_err(unreachable_survivor(node))?;
                    }
                }
                RecoveryStep::Execute(number) => plan_to_execute = Some(number),
                RecoveryStep::Wait(reason) => {
                    why = reason;
                    sleep(SURVEY_AGAIN_AFTER);
                }
                RecoveryStep::Done => break,
            }
        }
        Ok(left)
    }
}

struct RecoveryRun<'a> {
    connector: &'a Connector,
    recoverer: Recoverer,
    /// The surviving nodes, with their addresses.
    survivors: BTreeMap<u64, String>,
    /// The identity of their cluster, or 0 while it is unknown.
    origin: u128,
}

fn rejected(error: RecoveryError) -> ClusterError {
    ClusterError::Refused(error.to_string())
}

fn unreachable_survivor(node: u64) -> impl Fn(ClusterError) -> ClusterError {
    move |error| match error {
        ClusterError::Unanswered(why) => ClusterError::Refused(format!(
            "node {node} does not respond: start it, or name it as lost. {why}"
        )),
        error => error,
    }
}

impl<'a> RecoveryRun<'a> {
    fn begin(
        connector: &'a Connector,
        endpoints: &[impl AsRef<str>],
        options: &RecoveryOptions,
    ) -> Result<(Self, RecoveryPlan), ClusterError> {
        let mut run = Self {
            connector,
            recoverer: Recoverer::new(options.clone(), clock::wall()),
            survivors: BTreeMap::new(),
            origin: 0,
        };
        let refused = ClusterError::Refused;
        let mut failure = "no endpoint is given".to_owned();
        let node_at = |address: &str| {
            connector.connect_blocking(address, PROBE_TIMEOUT).map(|conversation| conversation.hello.node.0)
        };
        let still_running = |node, address: &str| {
            refused(format!("node {node} responds at {address}: a lost node must be off"))
        };

        for address in endpoints.iter().map(AsRef::as_ref) {
            match node_at(address) {
                Ok(node) if options.lost.contains(&node) => return Err(still_running(node, address)),
                Ok(node) => drop(run.survivors.insert(node, address.into())),
                Err(reason) => failure = reason.to_string(),
            }
        }

        let surveys = run.survey_all(None)?;
        let members =
            &surveys.first().ok_or_else(|| refused(format!("no survivor responds: {failure}")))?.members;
        // A lost node that is still running could keep accepting writes, so probe the addresses that the survivors
        // know too.
        if let Some((node, address)) = members
            .iter()
            .find(|(node, address)| options.lost.contains(node) && node_at(address).ok() == Some(*node))
        {
            return Err(still_running(*node, address));
        }

        let surveys = run.await_connections(surveys)?;
        let plan = run.recoverer.assess(&surveys).map_err(rejected)?;
        let is_missing = |key: &[u8]| plan.missing.iter().any(|range| range.start == key);
        match options.found_empty.iter().find(|key| !plan.is_begun && !is_missing(key)) {
            Some(key) => Err(refused(format!(
                "no lost range begins at \"{}\"; the plan lists the ranges that no surviving replica holds",
                escape(key)
            ))),
            None => Ok((run, plan)),
        }
    }

    /// Repeats the surveys until they show that the survivors are connected to each other.
    fn await_connections(&mut self, mut surveys: Vec<Survey>) -> Result<Vec<Survey>, ClusterError> {
        let began = clock::now();
        while let Err(error) = Recoverer::check_connections(&surveys) {
            if Duration::from_nanos(clock::now() - began) > CONNECTIONS_TIMEOUT {
                return Err(rejected(error));
            }
            sleep(SURVEY_AGAIN_AFTER);
            surveys = self.survey_all(None)?;
        }
        Ok(surveys)
    }

    /// Surveys the known survivors, and then any others that they know of.
    fn survey_all(&mut self, plan_to_execute: Option<u64>) -> Result<Vec<Survey>, ClusterError> {
        let known = self
            .survivors
            .clone()
            .into_iter()
            .map(|(node, address)| self.survey(node, address, plan_to_execute));
        let mut surveys = known.collect::<Result<Vec<_>, _>>()?;
        while let Some((node, addresses)) = self.recoverer.unsurveyed(&surveys).pop_first() {
            let mut survey = Err(mismatched_response());
            for address in addresses {
                survey = survey.or_else(|_| self.survey(node, address, None));
            }
            surveys.push(survey?);
        }
        Ok(surveys)
    }

    fn survey(
        &mut self,
        node: u64,
        address: String,
        plan_to_execute: Option<u64>,
    ) -> Result<Survey, ClusterError> {
        let survey_id = clock::random();
        let mut replicas = Vec::new();
        loop {
            let request = RecoveryRequest::Survey(SurveyPage {
                survey_id,
                plan_to_execute,
                skipped: replicas.len() as u64,
            });
            let RecoveryResponse::Survey(mut page, is_last) =
                self.ask(&address, &request).map_err(unreachable_survivor(node))?
            else {
                return Err(mismatched_response());
            };
            replicas.append(&mut page.replicas);
            if is_last {
                let origin = page.registry.as_ref().map_or(self.origin, |registry| registry.origin);
                let is_other_cluster = self.origin != 0 && self.origin != origin;
                if page.node != node || is_other_cluster {
                    return Err(unreachable_survivor(node)(ClusterError::Unanswered(format!(
                        "Another node or cluster is at {address}"
                    ))));
                }
                self.origin = origin;
                self.survivors.insert(node, address);
                return Ok(Survey { replicas, ..*page });
            }
        }
    }

    fn ask(&self, address: &str, request: &RecoveryRequest) -> Result<RecoveryResponse, ClusterError> {
        let began = clock::now();
        while Duration::from_nanos(clock::now() - began) < REQUEST_TIMEOUT {
            let response =
                self.connector.ask_node(address, ControlRequest::Recover(request.clone()), REQUEST_TIMEOUT);
            match response.map_err(unanswered)? {
                Ok(ControlResponse::Recover(RecoveryResponse::NotYet)) => sleep(RETRY_INTERVAL),
                Ok(ControlResponse::Recover(response)) => return Ok(response),
                Ok(_) => return Err(mismatched_response()),
                Err(error) => return Err(error.into()),
            }
        }
        Err(ClusterError::Unanswered(format!(
            "A core or the disk is hanging at {address}: see that node's log"
        )))
    }
}
