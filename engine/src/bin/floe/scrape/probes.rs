//! `/may-stop` and `/ready`: the pages for which a node asks all others.

use crate::may_stop::quorums::{ASK_LIMIT, Quorums};
use crate::may_stop::verdict;
use floe::remote::Connector;
use floe::{Engine, NodeId};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

type Survey = Result<Arc<Quorums>, String>;

/// What a node keeps between two requests for these pages.
#[derive(Default)]
pub struct Probes {
    /// The last survey, and when it began. Locked while one is under way.
    last: Mutex<Option<(Instant, Survey)>>,
    /// All voters have counted at some time since the node's start.
    was_whole: AtomicBool,
}

/// What a survey needs of the engine, which is not to be held for so long.
pub struct Asker {
    node: NodeId,
    connector: Connector,
    address: Option<String>,
}

impl Asker {
    pub fn of(engine: Arc<Engine>) -> Self {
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

    /// A rolling update stops the next node when this one is ready, so that waits for all voters. Afterwards the node
    /// stays ready: otherwise all would turn unready whenever one stops.
    pub fn ready(&self, asker: &Asker) -> Result<String, String> {
        if !self.was_whole.load(Ordering::Relaxed) {
            self.survey(asker)?.check_whole()?;
            self.was_whole.store(true, Ordering::Relaxed);
        }
        Ok("ready".into())
    }

    /// A survey that began after this call. Callers share it, so that many requests cost the peers no more than one.
    fn survey(&self, asker: &Asker) -> Survey {
        let asked_at = Instant::now();
        let mut last = self.last.lock();
        last.take_if(|(began, _)| *began < asked_at);
        last.get_or_insert_with(|| (Instant::now(), asker.survey())).1.clone()
    }
}
