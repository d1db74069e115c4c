//! A node's settings, with their defaults and bounds.
//!
//! [`Config`] exposes settings as struct fields. Applications may construct it with a struct literal, so no
//! fields can be added to it. [`Settings`] wraps a `Config`, holds the remaining settings,
//! and provides access to every setting by name through `table`. This is also why [`Config::tls`] returns
//! [`Settings`].

mod boundaries;
pub(crate) mod budgets;
mod driver;
pub(crate) mod memory;
mod settings;
mod table;
mod tls;
mod value;

pub use driver::Driver;
pub use floe_core::protocol::control::DriverKind;
pub use floe_store::LsmSettings;
pub use floe_wal::WalSettings;
pub use settings::{Setting, Settings};
pub(crate) use table::CORES_MAX;
pub use value::Unit;
#[cfg(feature = "cli")]
pub(crate) use value::{parse_duration, parse_size};

use floe_core::boot_record::Founding;
use floe_raft::ConfigError;
use floe_shard::NodeId;
use std::path::PathBuf;
use std::time::Duration;

/// The id and address of a cluster node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node's id.
    pub node: NodeId,
    /// The node's address, as `host:port`. Host names are resolved each time a connection is made.
    pub address: String,
}

/// The built-in store that holds the shards' state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Store {
    /// Keeps all rows in memory and periodically saves a full snapshot. Use it for tests, or when the data is small
    /// compared with the available memory.
    Memory,
    /// Keeps rows in an LSM tree: SSTables on disk, with recent writes in memory.
    Lsm(LsmSettings),
}

impl Default for Store {
    fn default() -> Self {
        Self::Lsm(LsmSettings::default())
    }
}

/// The configuration of a node. Start from [`Config::embedded`], [`Config::joining`] or [`Config::member`], and
/// change fields as needed.
///
/// [`crate::Engine::open`] validates the configuration and names any invalid field. [`Settings`] has additional
/// settings, for example for batching and compaction.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster's id, which can be any number. Nodes with different cluster ids reject each other's connections.
    pub cluster: u128,
    /// This node's id. It must be greater than 0.
    pub node: NodeId,
    /// The data directory, which is created if it is missing. Only one process can use it at a time.
    pub dir: PathBuf,
    /// The nodes that bootstrap the cluster together, including this one, or empty if this node bootstraps it
    /// alone. The ids must be the same on every start, but the addresses may change. Entries with id 0 are join
    /// addresses (see [`Config::joining`]).
    pub members: Vec<Member>,
    /// The `host:port` to listen on, if it differs from this node's address in `members`. A node without `members`
    /// listens only if this is set, and other nodes can then join it.
    pub listen: Option<String>,
    /// The store for the shards' state. It cannot change after the node's first start. The default is
    /// [`Store::Lsm`].
    pub store: Store,
    /// The I/O backend of the cores. The default is [`Driver::Ring`], which uses io_uring and falls back to epoll.
    pub driver: Driver,
    /// The number of threads that own shards. It may change between starts. The default is 1. [`Settings::set`]
    /// also accepts `auto`, which means one per CPU available to the process.
    pub cores: u16,
    /// The number of shards into which the key space is evenly divided when the cluster is bootstrapped. It must be
    /// the same on all nodes and on every start. The default is 1.
    ///
    /// The shards' ids are 1 to `shards`, unless the nodes have at least 8 cores and there are at least four shards per
    /// core. Some ids are then higher, so that the cores are evenly loaded.
    pub shards: u32,
    /// The initial number of replicas per shard, capped at the number of nodes. It must be the same on all nodes
    /// and on every start. The default is 3.
    pub replication: usize,
    /// Whether to pin each core's thread to a CPU. CPUs are taken in order from the affinity mask of the thread
    /// that opens the node. Off by default.
    pub pin_cores: bool,
    /// How long an idle core busy-polls before it sleeps. A spinning core reacts within 5 µs instead of 25 to 55
    /// µs, but keeps a CPU busy. The default is 0.
    pub spin_before_park: Duration,
    /// The lower bound of the randomized election timeout. The default is 150 ms.
    pub election_timeout_min: Duration,
    /// The upper bound of the randomized election timeout. The default is 300 ms.
    pub election_timeout_max: Duration,
    /// The interval between a core's heartbeats. It must be less than half of `election_timeout_min`. The default
    /// is 30 ms.
    pub heartbeat_interval: Duration,
    /// When a shard becomes idle, its followers learn of the last commit within this time, or within 1 s if that is
    /// shorter. The default is 1 s.
    pub quiet_after: Duration,
    /// Whether leaders serve reads under a lease, on the caller's thread and without a network round trip. Without
    /// leases, each batch of reads needs one ReadIndex round. On by default.
    ///
    /// Turn leases off if machines may be suspended, because their clocks stop during the suspension, or if the
    /// rates of their hardware clocks differ by more than 1 %.
    pub leases: bool,
    /// The timeout for calls that do not set their own. The default is 10 s.
    pub timeout: Duration,
    /// The maximum number of in-flight requests per core. Further requests are rejected as `Busy`. The default is
    /// 65,536.
    pub requests_max: usize,
    /// The maximum number of connected remote clients. Further connections are rejected. Each client uses a file
    /// descriptor. The default is 128.
    pub clients_max: usize,
    /// The maximum number of bytes queued for one core of another node. Frames beyond this limit are dropped, and
    /// Raft retransmits them. The default is 64 MiB.
    pub send_queue_bytes_max: usize,
    /// The size of Raft log at which a shard flushes its state. With the default of 0, a shard flushes on demand
    /// instead: when its memtable is large, when memory is short, or when it pins an old part of the WAL. Limits
    /// that are derived from this setting then assume 4 MiB.
    pub flush_log_bytes: usize,
    /// The size of a shard's in-memory Raft log above which slow followers must catch up from a snapshot. The log
    /// is still kept for them while it is smaller than half of the shard's state. A large shard flushes when its
    /// log reaches half of its state or this size. The default is 128 MiB.
    pub log_bytes_max: usize,
    /// The memory budget for the Raft logs of all shards on this node. Each core has an equal share and can borrow
    /// what the other cores are not using. It must be at least twice `flush_log_bytes` per core. The default is 512
    /// MiB.
    ///
    /// When half of the budget is in use, replication to slow followers is throttled and entries that only they
    /// need are dropped, so they catch up from a snapshot. When all of it is in use, writes are rejected with
    /// [`BusyReason::LogMemory`](crate::BusyReason).
    pub log_memory_bytes: usize,
    /// Settings of the write-ahead log.
    pub wal: WalSettings,
}

impl Config {
    /// The default configuration: a standalone node that needs only a data directory and opens no port.
    pub fn embedded(dir: impl Into<PathBuf>) -> Self {
        Self {
            cluster: 1,
            node: NodeId(1),
            dir: dir.into(),
            members: Vec::new(),
            listen: None,
            store: Store::default(),
            driver: Driver::default(),
            cores: 1,
            shards: 1,
            replication: 3,
            pin_cores: false,
            spin_before_park: Duration::ZERO,
            election_timeout_min: Duration::from_millis(150),
            election_timeout_max: Duration::from_millis(300),
            heartbeat_interval: Duration::from_millis(30),
            quiet_after: Duration::from_secs(1),
            leases: true,
            timeout: Duration::from_secs(10),
            requests_max: 1 << 16,
            clients_max: 128,
            send_queue_bytes_max: 64 << 20,
            flush_log_bytes: 0,
            log_bytes_max: 128 << 20,
            log_memory_bytes: 512 << 20,
            wal: WalSettings::default(),
        }
    }

    /// The configuration of the node with id `node`, which bootstraps a cluster together with the other `members`.
    pub fn member(dir: impl Into<PathBuf>, node: NodeId, members: Vec<Member>) -> Self {
        Self { node, members, ..Self::embedded(dir) }
    }

    /// The configuration of a node that listens on `listen` and joins a running cluster. `addresses` are the
    /// addresses of one or more of the cluster's nodes. The cluster supplies the values of `node`, `cluster` and
    /// `shards`.
    ///
    /// Use the same configuration on later starts; `addresses` do not need to be reachable then. Any node of a
    /// cluster may be restarted this way. A node that bootstrapped a cluster alone must be, once other nodes have
    /// joined it.
    pub fn joining(
        dir: impl Into<PathBuf>,
        listen: impl Into<String>,
        addresses: &[impl AsRef<str>],
    ) -> Self {
        let mut config = Self { listen: Some(listen.into()), ..Self::embedded(dir) };
        config.join_at(addresses);
        config
    }

    /// Replaces `members` with these join addresses, so that the node joins a cluster instead of bootstrapping one.
    pub fn join_at(&mut self, addresses: &[impl AsRef<str>]) {
        // The listen address may come from `members`, so save it before they are replaced.
        self.listen = self.listen_address().map(str::to_owned);
        let seed = |address: &str| Member { node: NodeId(0), address: address.into() };
        self.members = addresses.iter().map(|address| seed(address.as_ref())).collect();
        if self.members.is_empty() {
            // With no members, the node would bootstrap a new cluster. This invalid entry fails validation instead.
            self.members.push(seed(""));
        }
    }

    /// The join addresses.
    pub(crate) fn seeds(&self) -> impl Iterator<Item = &str> {
        self.members.iter().filter(|member| member.node.0 == 0).map(|member| &*member.address)
    }

    /// The members that have node ids, that is, the founders.
    pub(crate) fn listed(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.node.0 > 0)
    }

    pub(crate) fn is_joining(&self) -> bool {
        !self.members.is_empty() && self.listed().next().is_none()
    }

    /// Validates the configuration without opening a node.
    ///
    /// # Errors
    /// The error names the first invalid field and the bound that it violates.
    pub fn validate(&self) -> Result<(), ConfigError> {
        Settings::from(self.clone()).validate()
    }

    /// The smallest Raft log size at which a shard flushes.
    pub(crate) fn flush_bytes_min(&self) -> usize {
        floe_shard::ShardConfig::flush_bytes_min(self.flush_log_bytes)
    }

    /// Checks the rules that cannot be expressed as simple bounds in the settings table.
    fn validate_relations(&self) -> Result<(), ConfigError> {
        let check =
            |field, ok: bool, reason: &str| ok.ok_or_else(|| ConfigError { field, reason: reason.into() });
        check("dir", !self.dir.as_os_str().is_empty(), "must name a directory")?;
        crate::paths::check_no_tilde(&self.dir).map_err(|reason| ConfigError { field: "dir", reason })?;
        check(
            "log_bytes_max",
            self.log_bytes_max >= self.flush_bytes_min(),
            "must be at least flush_log_bytes, or 4 MiB if that is 0",
        )?;
        check(
            "log_memory_bytes",
            self.log_memory_bytes / usize::from(self.cores) / 2 >= self.flush_bytes_min(),
            "must be at least twice flush_log_bytes for each core, or 8 MiB if that is 0",
        )?;

        check(
            "wal.segment_bytes_min",
            self.wal.segment_bytes_min.is_multiple_of(4096),
            "must be a multiple of 4096",
        )?;
        check(
            "wal.segment_bytes_max",
            self.wal.segment_bytes_max >= self.wal.segment_bytes_min,
            "must be at least wal.segment_bytes_min",
        )?;
        check(
            "wal.segment_bytes_max",
            self.wal.segment_bytes_max.is_multiple_of(4096),
            "must be a multiple of 4096",
        )?;
        check(
            "wal.bytes_max",
            self.wal.bytes_max / 4 >= self.wal.segment_bytes_max,
            "must be at least four times wal.segment_bytes_max",
        )?;
        check(
            "wal.stuck_after",
            self.wal.stuck_after.is_none_or(|after| after >= self.heartbeat_interval),
            "must be at least heartbeat_interval: otherwise leaders step down because of slow writes",
        )?;

        check("listen", self.listen.as_deref().is_none_or(has_port), "must be host:port")?;
        if !self.is_joining() {
            return self.validate_members();
        }
        check(
            "listen",
            self.listen.is_some(),
            "a node that joins needs its own listen address, as host:port",
        )?;
        check(
            "join",
            self.seeds().all(has_port),
            "must be one or more addresses of the cluster, as host:port",
        )
    }

    fn validate_members(&self) -> Result<(), ConfigError> {
        let fail = |reason: String| Err(ConfigError { field: "members", reason });
        if !self.members.is_empty() && !self.members.iter().any(|member| member.node == self.node) {
            return fail(format!("must name this node, {}, too", self.node));
        }
        for (at, member) in self.members.iter().enumerate() {
            if self.members[..at].iter().any(|other| other.node == member.node) {
                return fail(format!("names node {} twice", member.node));
            }
            if let Some(other) = self.members[..at].iter().find(|other| other.address == member.address) {
                return fail(format!(
                    "nodes {} and {} have the same address, {}",
                    other.node, member.node, member.address
                ));
            }
            if member.node.0 == 0 {
                return fail("a node's id must be above 0".into());
            }
            if !has_port(&member.address) {
                return fail(format!(
                    "address `{}` of node {} is not host:port",
                    member.address, member.node
                ));
            }
            if member.address.ends_with(":0") {
                return fail(format!(
                    "address `{}` of node {} has no fixed port that other nodes could connect to: give it a port above \
                     0",
                    member.address, member.node
                ));
            }
        }
        Ok(())
    }

    /// The address on which this node listens for peers and clients, if any.
    pub fn listen_address(&self) -> Option<&str> {
        let own = self.members.iter().find(|member| member.node == self.node);
        self.listen.as_deref().or(own.map(|own| &*own.address))
    }

    /// The parameters from which the cluster's initial shards are created.
    pub(crate) fn founding(&self) -> Founding {
        let mut members: Vec<_> = self.members.iter().map(|member| member.node).collect();
        if members.is_empty() {
            members.push(self.node);
        }
        members.sort_unstable();
        let replication = self.replication.min(members.len()) as u32;
        Founding { members, shards: self.shards, replication, boundaries: Vec::new() }
    }
}

/// Whether an address ends with a port.
fn has_port(address: &str) -> bool {
    address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeout_below_heartbeat_is_rejected_with_its_field_name() {
        let mut config = Config::embedded("d");
        config.election_timeout_min = Duration::from_millis(20);
        let error = config.validate().unwrap_err();
        assert_eq!(error.field, "election_timeout_min");
        assert!(error.reason.starts_with("20ms must be above twice heartbeat_interval (30ms)"), "{error}");
    }

    #[test]
    fn tiny_write_buffer_is_rejected_with_its_field_name() {
        let mut config = Config::embedded("d");
        config.store = Store::Lsm(LsmSettings { write_buffer_bytes: 100, ..LsmSettings::default() });
        assert_eq!(config.validate().unwrap_err().field, "store.write_buffer_bytes");
        config.store = Store::Lsm(LsmSettings::default());
        config.validate().unwrap();
    }

    #[test]
    fn default_config_is_valid() {
        Config::embedded("d").validate().unwrap();
    }

    #[test]
    fn member_list_without_own_node_or_with_bad_address_is_rejected() {
        let other = Member { node: NodeId(2), address: "127.0.0.1:1".into() };
        let own = Member { node: NodeId(1), address: "nonsense".into() };
        for members in [vec![other.clone()], vec![own, other]] {
            let error = Config::member("d", NodeId(1), members).validate().unwrap_err();
            assert_eq!(error.field, "members");
        }
    }
}
