//! `/may-stop` and `/ready`, the endpoints for which a node has to query all other nodes.

use crate::admin::may_stop::quorums::{QUERY_TIMEOUT, Quorums};
use crate::admin::may_stop::verdict;
use floe::remote::Connector;
use floe::{Engine, NodeId};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

type Survey = Result<Arc<Quorums>, String>;

/// The state that these endpoints keep between requests.
#[derive(Default)]
pub struct Probes {
    /// The last survey and its start time. The lock is held while a survey is in progress.
    last: Mutex<Option<(Instant, Survey)>>,
    /// Whether all voters have been healthy at some point since the node started.
    was_healthy: AtomicBool,
}

/// The parts of the engine that a survey needs.
pub struct Surveyor {
    node: NodeId,
    connector: Connector,
    address: Option<String>,
}

impl Surveyor {
    pub fn of(engine: &Engine) -> Self {
        Self { node: engine.node(), connector: engine.connector(), address: engine.address().map(Into::into) }
    }

    fn survey(&self) -> Survey {
        let address = self.address.as_ref().ok_or("the node has no address, and so no peers")?;
        let map = self.connector.ask_map(address, QUERY_TIMEOUT).map_err(|error| error.to_string())?;
        Quorums::survey(&self.connector, &map, QUERY_TIMEOUT).map(Arc::new)
    }
}

impl Probes {
    pub fn may_stop(&self, surveyor: &Surveyor) -> Result<String, String> {
        verdict(&*self.survey(surveyor)?, &[surveyor.node.0])
    }

    /// A rolling update stops the next node once this one is ready, so the node first becomes ready when all voters
    /// are healthy. It then stays ready, because otherwise every node would become unready whenever one stops.
    pub fn ready(&self, surveyor: &Surveyor) -> Result<String, String> {
        if !self.was_healthy.load(Ordering::Relaxed) {
            self.survey(surveyor)?.check_all_voters_healthy()?;
            self.was_healthy.store(true, Ordering::Relaxed);
        }
        Ok("ready".into())
    }

    /// Returns a survey that started after this call. Concurrent callers share it, so that many requests cost the
    /// peers no more than one.
    fn survey(&self, surveyor: &Surveyor) -> Survey {
        let requested_at = Instant::now();
        let mut last = self.last.lock();
        last.take_if(|(began, _)| *began < requested_at);
        last.get_or_insert_with(|| (Instant::now(), surveyor.survey())).1.clone()
    }
}
