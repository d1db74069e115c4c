//! [`Borrowed`]: the settings that a benchmark has changed on running nodes, with the values that each node had.

use super::{ASK_LIMIT, warn};
use floe::remote::Connector;
use std::collections::BTreeMap;

pub(super) struct Borrowed {
    connector: Connector,
    /// By a node's address, and a setting's name.
    former: BTreeMap<String, BTreeMap<String, String>>,
}

impl Borrowed {
    pub(super) fn new(connector: Connector) -> Self {
        Self { connector, former: BTreeMap::new() }
    }

    /// Undoes the node's earlier changes, and makes these.
    pub(super) fn change(&mut self, address: &str, changes: &[(&str, &str)]) -> Result<(), String> {
        let former = self.former.entry(address.into()).or_default();
        let is_new = |name: &str| changes.iter().any(|it| it.0 == name) && !former.contains_key(name);
        if changes.iter().any(|it| is_new(it.0)) {
            let all = self.connector.ask_settings(address, &[], ASK_LIMIT)?.into_iter();
            former.append(&mut all.filter(|it| is_new(&it.name)).map(|it| (it.name, it.value)).collect());
        }
        let undone = former.iter().map(|(name, value)| (&**name, &**value));
        match &Vec::from_iter(undone.chain(changes.iter().copied()))[..] {
            [] => Ok(()),
            all => self.connector.ask_to_tune(address, all, ASK_LIMIT).map(drop),
        }
    }

    pub(super) fn give_back(&mut self) {
        for (address, former) in self.former.clone() {
            if let Err(why) = self.change(&address, &[]) {
                warn(format!(
                    "the node at {address} may not have {former:?} again before its restart: {why}"
                ));
            }
        }
        self.former.clear();
    }
}
