//! [`EngineBuilder`]: collects a node's settings and its state machine, and opens the node.

use super::Engine;
use crate::config::{Config, Member, Settings};
use crate::error::OpenError;
use crate::tls::Tls;
use floe_core::worker::MachineFactory;
use floe_raft::ConfigError;
use floe_shard::{NodeId, ShardId, StateMachine};
use std::fmt;
use std::sync::Arc;

/// Configures and opens a node. [`Engine::builder`] makes one; so does `from` with a [`Config`] or with [`Settings`].
///
/// Only the directory is needed. The calls may come in any order, and [`open`](Self::open) reports what is wrong.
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
    /// The first error of [`EngineBuilder::set`].
    error: Option<ConfigError>,
}

impl EngineBuilder {
    /// Listens at `host:port` for other nodes and for remote clients. With port 0 the system chooses one, which
    /// [`Engine::address`] tells.
    ///
    /// Without [`join`](Self::join) or [`founders`](Self::founders), the node founds a cluster that others can join.
    pub fn listen(mut self, address: impl Into<String>) -> Self {
        self.settings.config.listen = Some(address.into());
        self
    }

    /// Joins the running cluster that has nodes at these addresses. The cluster gives the node its number. The node
    /// also needs [`listen`](Self::listen).
    ///
    /// Later starts take the same calls, and don't need the addresses to answer. A node that founded a cluster alone
    /// must be started like this once others have joined it.
    pub fn join(mut self, addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        self.settings.config.join_at(&Vec::from_iter(addresses));
        self
    }

    /// Founds a cluster together with other nodes, in place of joining one. `founders` has the number and the address
    /// of each, and `node` says which of them this one is. It listens at its own address, unless
    /// [`listen`](Self::listen) names another.
    ///
    /// Give the same numbers to all founders, and at every start. The cluster takes writes once all have been opened.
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
        (self.settings.config.node, self.settings.config.members) = (NodeId(node), members.collect());
        self
    }

    /// Talks to peers and clients by mutual TLS only. The certificate must name the node's number.
    pub fn tls(self, files: Tls) -> Self {
        Self { settings: self.settings.with_tls(files), ..self }
    }

    /// Replicates a state machine of your own, in place of the built-in store. `make` returns an empty machine for a
    /// shard. One extra machine is made to ask it for its [kind](StateMachine::kind_name), and dropped.
    pub fn state_machine(
        self,
        make: impl Fn(ShardId) -> Box<dyn StateMachine> + Send + Sync + 'static,
    ) -> Self {
        self.machine_factory(Arc::new(make))
    }

    /// [`state_machine`](Self::state_machine) with a function that is already shared.
    pub fn machine_factory(self, machines: MachineFactory) -> Self {
        Self { machines: Some(machines), ..self }
    }

    /// Makes a new cluster's shards begin at these keys, in place of the even split that the setting `shards` gives.
    /// Give the same keys to all founders, and at every start.
    pub fn boundaries(self, keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        Self { settings: self.settings.with_boundaries(&Vec::from_iter(keys)), ..self }
    }

    /// Changes a setting by its name. Names and values are those that `floe config` prints, without quotes:
    /// `set("shards", 12)`, `set("timeout", "30s")`. [`Settings::list`] has all of them.
    ///
    /// An unknown name or a bad value makes [`open`](Self::open) fail.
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

    /// Opens the node, and returns when recovery is done. Leaders may still have to be elected; requests wait for them
    /// until their deadline.
    ///
    /// # Errors
    /// Says which setting, file or port is the reason, and what to do.
    pub fn open(self) -> Result<Engine, OpenError> {
        match self.error {
            Some(error) => Err(error.into()),
            None => Engine::open_locked(self.settings, self.machines),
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
