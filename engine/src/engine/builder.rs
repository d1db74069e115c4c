//! [`EngineBuilder`] collects a node's settings and state machine, and opens the node.

use super::Engine;
use crate::config::{Config, Member, Settings};
use crate::error::OpenError;
use crate::tls::Tls;
use floe_core::worker::MachineFactory;
use floe_raft::ConfigError;
use floe_shard::{NodeId, ShardId, StateMachine};
use std::fmt;
use std::sync::Arc;

/// Configures and opens a node. Create one with [`Engine::builder`], or convert a [`Config`] or [`Settings`] with
/// `from`.
///
/// Only the data directory is required. The methods can be called in any order, and configuration errors are
/// reported by [`open`](Self::open).
///
/// ```no_run
/// use floe::{Engine, Tls};
///
/// let engine = Engine::builder("data")
///     .listen("10.0.0.2:7401")
///     .join(["10.0.0.1:7401"])
///     .tls(Tls::new("certs/ca.crt", "certs/node-2.crt", "certs/node-2.key"))
///     .set("cores", 4)
///     .set("store.cache_bytes", "1GiB")
///     .open()?;
/// # Ok::<(), floe::Error>(())
/// ```
#[derive(Clone)]
#[must_use = "a builder does nothing until `open` is called"]
pub struct EngineBuilder {
    settings: Settings,
    machines: Option<MachineFactory>,
    /// The first error from [`EngineBuilder::set`], which `open` returns.
    error: Option<ConfigError>,
}

impl EngineBuilder {
    /// Listens on `host:port` for other nodes and for remote clients. With port 0, the operating system chooses a
    /// port, and [`Engine::address`] returns it.
    ///
    /// Without [`join`](Self::join) or [`founders`](Self::founders), the node bootstraps a new cluster that other
    /// nodes can join.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.settings.config.listen = Some(address.into());
        self
    }

    /// Joins a running cluster through the nodes at these addresses. The cluster assigns the node's id. The node
    /// also needs [`listen`](Self::listen).
    ///
    /// Use the same calls on later starts; the addresses do not need to be reachable then.
    pub fn join(mut self, addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.settings.config.join_at(&Vec::from_iter(addresses));
        self
    }

    /// Bootstraps a new cluster together with other nodes, instead of joining one. `founders` lists the id and
    /// address of each initial node, and `node` is the id of this one. The node listens on its address in that
    /// list, unless [`listen`](Self::listen) specifies another.
    ///
    /// Pass the same ids to all founders, on every start. The cluster accepts writes once all of them have been
    /// opened.
    ///
    /// ```no_run
    /// let founders = [(1, "10.0.0.1:7401"), (2, "10.0.0.2:7401"), (3, "10.0.0.3:7401")];
    /// let engine = floe::Engine::builder("data").founders(2, founders).open()?;
    /// # Ok::<(), floe::Error>(())
    /// ```
    #[doc(alias = "members")]
    pub fn founders(
        mut self,
        node: u64,
        founders: impl IntoIterator<Item = (u64, impl Into<String>)>,
    ) -> Self {
        let members = founders
            .into_iter()
            .map(|(node, address)| Member { node: NodeId(node), address: address.into() });
        self.settings.config.node = NodeId(node);
        self.settings.config.members = members.collect();
        self
    }

    /// Requires mutual TLS for all connections with peers and clients. The certificate must contain the node's id.
    pub fn tls(self, files: Tls) -> Self {
        Self { settings: self.settings.with_tls(files), ..self }
    }

    /// Replicates a custom state machine instead of the built-in store. `make` returns an empty machine for a
    /// shard. It is called one extra time to get the machine's [kind](StateMachine::kind_name), and that instance
    /// is dropped.
    pub fn state_machine(
        self,
        make: impl Fn(ShardId) -> Box<dyn StateMachine> + Send + Sync + 'static,
    ) -> Self {
        self.machine_factory(Arc::new(make))
    }

    /// Like [`state_machine`](Self::state_machine), but takes a function that is already in an `Arc`.
    pub fn machine_factory(self, machines: MachineFactory) -> Self {
        Self { machines: Some(machines), ..self }
    }

    /// Pre-splits a new cluster at these keys, instead of dividing the key space evenly according to the `shards`
    /// setting. Pass the same keys to all founders, on every start.
    pub fn boundaries(self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        Self { settings: self.settings.with_boundaries(&Vec::from_iter(keys)), ..self }
    }

    /// Sets a setting by name, for example `set("shards", 12)` or `set("timeout", "30s")`. Names and values are
    /// those printed by `floe config`, without the quotes. [`Settings::list`] describes all of them.
    ///
    /// An unknown name or an invalid value makes [`open`](Self::open) fail.
    pub fn set(mut self, name: &str, value: impl fmt::Display) -> Self {
        if self.error.is_none() {
            self.error = self.settings.set(name, &value.to_string()).err();
        }
        self
    }

    /// Changes settings through the typed fields of [`Config`].
    pub fn configure(mut self, change: impl FnOnce(&mut Config)) -> Self {
        change(&mut self.settings.config);
        self
    }

    /// Opens the node, and returns when it has recovered its data. Leaders may not have been elected yet, in which
    /// case requests wait for them until their deadline.
    ///
    /// # Errors
    /// The error names the setting, file or port that caused the failure, and says what to do.
    pub fn open(self) -> Result<Engine, OpenError> {
        self.open_as(&super::Opening::default())
    }

    pub(crate) fn open_as(self, opening: &super::Opening) -> Result<Engine, OpenError> {
        match self.error {
            Some(error) => Err(error.into()),
            None => Engine::open_observed(self.settings, self.machines, opening),
        }
    }
}

impl From<Settings> for EngineBuilder {
    fn from(settings: Settings) -> Self {
        Self { settings, machines: None, error: None }
    }
}

impl From<Config> for EngineBuilder {
    fn from(config: Config) -> Self {
        Settings::from(config).into()
    }
}

impl fmt::Debug for EngineBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineBuilder")
            .field("settings", &self.settings)
            .field("has_own_state_machine", &self.machines.is_some())
            .field("error", &self.error)
            .finish()
    }
}
