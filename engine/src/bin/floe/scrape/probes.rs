//! `/may-stop` and `/ready`, the endpoints for which a node has to query all other nodes.

use crate::may_stop::quorums::{ASK_LIMIT, Quorums};
use crate::may_stop::verdict;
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
    was_whole: AtomicBool,
}

/// The parts of the engine that a survey needs.
pub struct Asker {
    node: NodeId,
    connector: Connector,
    address: Option<String>,
}

impl Asker {
    pub fn of(engine: &Engine) -> Self {
        Self { node: engine.node(), connector: engine.connector(), address: engine.address().map(Into::into) }
    }

    fn survey(&self) -> Survey {
        let address = self.address.as_ref().ok_or("the node has no address, and so no peers")?;
        let map = self.connector.ask_map(address, ASK_LIMIT).map_err(|error| error.to_string())?;
        Quorums::survey(&self.connector, &map, ASK_LIMIT).map(Arc::new)
    }
}

impl Probes {
    pub fn may_stop(&self, asker: &Asker) -> Result<String, String> {
        verdict(&*self.survey(asker)?, &[asker.node.0])
    }

    /// A rolling update stops the next node once this one is ready, so the node first becomes ready when all voters
    /// are healthy. It then stays ready, because otherwise every node would become unready whenever one stops.
    pub fn ready(&self, asker: &Asker) -> Result<String, String> {
        if !self.was_whole.load(Ordering::Relaxed) {
            self.survey(asker)?.check_whole()?;
            self.was_whole.store(true, Ordering::Relaxed);
        }
        Ok("ready".into())
    }

    /// Returns a survey that started after this call. Concurrent callers share it, so that many requests cost the
    /// peers no more than one.
    fn survey(&self, asker: &Asker) -> Survey {
        let asked_at = Instant::now();
        let mut last = self.last.lock();
        last.take_if(|(began, _)| *began < asked_at);
        last.get_or_insert_with(|| (Instant::now(), asker.survey())).1.clone()
    }
}
