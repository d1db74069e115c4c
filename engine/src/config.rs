//! The settings of a node, with their defaults and bounds.
//!
//! [`Config`] has the settings that programs set as fields. It is released, and programs may build it by a literal, so
//! it gets no further fields. [`Settings`] wraps it and reaches all settings by name, through the one `table`. That is
//! also why [`Config::tls`] returns [`Settings`].

mod boundaries;
pub(crate) mod budgets;
mod driver;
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

use floe_core::boot_record::Founding;
use floe_raft::ConfigError;
use floe_shard::NodeId;
use std::path::PathBuf;
use std::time::Duration;

/// One node of a cluster and where it listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node.
    pub node: NodeId,
    /// `host:port`. Names are resolved when a connection is made.
    pub address: String,
}

/// Where the shards' state is kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Store {
    /// In memory, saved whole from time to time. For tests, and for states that are small against the memory.
    Memory,
    /// In tables on disk, with recent writes in memory.
    Lsm(LsmSettings),
}

impl Default for Store {
    fn default() -> Self {
        Self::Lsm(LsmSettings::default())
    }
}

/// Settings of a node. Start from [`Config::embedded`], [`Config::joining`] or [`Config::member`].
/// [`crate::Engine::open`] checks every bound and names the field that breaks one. [`Settings`] has further
/// settings, of batching and compaction.
#[derive(Clone, Debug)]
pub struct Config {
    /// The cluster's id: any number. Nodes of different clusters refuse each other.
    pub cluster: u128,
    /// This node's id, above 0.
    pub node: NodeId,
    /// The data directory; created if it is missing. Only one process at a time can use it.
    pub dir: PathBuf,
    /// The nodes that found the cluster together, this one included; empty for a node that founds alone. The nodes must
    /// be the same at every start; their addresses may change. Members with the number 0 are addresses to join at: see
    /// [`Config::joining`].
    pub members: Vec<Member>,
    /// Where to listen, `host:port`, if not at this node's address in `members`. A node without `members` has a port
    /// only if this is set; others can join it then.
    pub listen: Option<String>,
    /// Where the shards' state is kept; the same at each start of a node. Default [`Store::Lsm`].
    pub store: Store,
    /// The I/O backend of the cores. Default [`Driver::Ring`], which falls back to epoll.
    pub driver: Driver,
    /// Threads that own shards. May change between starts. Default 1. [`Settings::set`] also takes `auto`: one for
    /// each processor that the process may use.
    pub cores: u16,
    /// Shards into which the key space is split evenly when the cluster first starts; the same on all
    /// nodes and at every start. Default 1.
    pub shards: u32,
    /// Replicas that a shard begins with, at most the number of nodes; the same on all nodes and at every start.
    /// Default 3.
    pub replication: usize,
    /// Pin each core's thread to one of the processors that the opening thread may use, in their order. Default off.
    pub pin_cores: bool,
    /// How long a core spins before it sleeps. Spinning wakes it within 5 us instead of 25-55 us, but keeps a processor
    /// busy. Default 0.
    pub spin_before_park: Duration,
    /// Lower bound of the randomized election timeout. Default 150 ms.
    pub election_timeout_min: Duration,
    /// Upper bound of the randomized election timeout. Default 300 ms.
    pub election_timeout_max: Duration,
    /// Time between two heartbeats of a core. Default 30 ms; below half of `election_timeout_min`.
    pub heartbeat_interval: Duration,
    /// Within this time, and 1 s at most, followers learn of the last commit of a shard that has become idle. A shard
    /// with a member on an older release stops its heartbeats after this long without use. Default 1 s; `Duration::MAX`
    /// = never.
    pub quiet_after: Duration,
    /// Whether to read under leader leases: on the caller's own thread, without a network round trip. Without leases,
    /// each batch of reads takes one ReadIndex round. Turn leases off where machines may be suspended, because their
    /// clocks stop meanwhile, or where hardware clocks run more than 1 % apart. Default on.
    pub leases: bool,
    /// Timeout of calls that don't set their own. Default 10 s.
    pub timeout: Duration,
    /// Requests under way per core; further ones are refused as `Busy`. Default 65,536.
    pub requests_max: usize,
    /// Remote clients at once; further ones are refused. Each takes a file descriptor. Default 128.
    pub clients_max: usize,
    /// Bytes that may wait to be sent to one core of another node. Frames beyond that are dropped, and Raft sends
    /// again. Default 64 MiB.
    pub send_queue_bytes_max: usize,
    /// Bytes of log after which a shard flushes its state. 0 = by need: when its memtable is large, when memory is
    /// short, or when it keeps an old part of the log. Other bounds then take this one for 4 MiB. Default 0.
    pub flush_log_bytes: usize,
    /// Size of a shard's in-memory log above which slow followers must catch up by a snapshot. A log that is smaller
    /// than half of the shard's state is still kept for them. A large shard flushes when its log has reached half of
    /// its state, or this size. Default 128 MiB.
    pub log_bytes_max: usize,
    /// Memory for the logs of all shards of this node; each core has an equal part, and borrows what the
    /// others leave. At half of it, replication to slow
    /// followers is throttled, and the entries that only they need are dropped: they catch up by a snapshot. When it is
    /// used up, writes are refused as [`BusyReason::LogMemory`](crate::BusyReason). At least twice `flush_log_bytes`
    /// per core. Default 512 MiB.
    pub log_memory_bytes: usize,
    /// Settings of the write-ahead log.
    pub wal: WalSettings,
}

impl Config {
    /// A single node that needs nothing but a directory.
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

    /// A member of a cluster.
    pub fn member(dir: impl Into<PathBuf>, node: NodeId, members: Vec<Member>) -> Self {
        Self { node, members, ..Self::embedded(dir) }
    }

    /// A node that joins a running cluster. It listens at `listen`, and `addresses` are those of one or more of the
    /// cluster's nodes. The cluster gives the node its `node`, `cluster` and `shards`.
    ///
    /// Later starts take the same configuration, and don't need `addresses` to answer. Any node of a cluster may be
    /// started like this. A node that founded alone must be, once others have joined it.
    pub fn joining(
        dir: impl Into<PathBuf>,
        listen: impl Into<String>,
        addresses: &[impl AsRef<str>],
    ) -> Self {
        let mut config = Self { listen: Some(listen.into()), ..Self::embedded(dir) };
        config.join_at(addresses);
        config
    }

    /// Makes this the configuration of a node that joins at these addresses, in place of its `members`.
    pub fn join_at(&mut self, addresses: &[impl AsRef<str>]) {
        self.listen = self.listen_address().map(str::to_owned);
        let seed = |address: &str| Member { node: NodeId(0), address: address.into() };
        self.members = addresses.iter().map(|address| seed(address.as_ref())).collect();
        if self.members.is_empty() {
            // Without members the node would found a cluster. With this one it is refused.
            self.members.push(seed(""));
        }
    }

    /// The addresses to join at.
    pub(crate) fn seeds(&self) -> impl Iterator<Item = &str> {
        self.members.iter().filter(|member| member.node.0 == 0).map(|member| &*member.address)
    }

    /// The members with numbers.
    pub(crate) fn listed(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.node.0 > 0)
    }

    pub(crate) fn is_joining(&self) -> bool {
        !self.members.is_empty() && self.listed().next().is_none()
    }

    /// Checks every bound.
    ///
    /// # Errors
    /// Names the first field that breaks its bound, and the bound.
    pub fn validate(&self) -> Result<(), ConfigError> {
        Settings::from(self.clone()).validate()
    }

    /// The least size at which a shard flushes.
    pub(crate) fn flush_bytes_min(&self) -> usize {
        floe_shard::ShardConfig::flush_bytes_min(self.flush_log_bytes)
    }

    /// Checks the rules that the bounds in the table can't state.
    fn validate_relations(&self) -> Result<(), ConfigError> {
        let check = |field, ok: bool, reason: &str| {
            if ok { Ok(()) } else { Err(ConfigError { field, reason: reason.into() }) }
        };
        check("dir", !self.dir.as_os_str().is_empty(), "must name a directory")?;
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
            "a node that joins needs an address of its own, as host:port",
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
                    "nodes {} and {} have one address, {}",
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
                    "address `{}` of node {} has no port that others could know: give it a port above 0",
                    member.address, member.node
                ));
            }
        }
        Ok(())
    }

    /// Where this node listens, if it has a port: for other nodes and for clients.
    pub fn listen_address(&self) -> Option<&str> {
        let own = self.members.iter().find(|member| member.node == self.node);
        self.listen.as_deref().or(own.map(|own| &*own.address))
    }

    /// The settings that the shards are made from.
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
    fn an_election_timeout_below_the_heartbeat_is_refused_by_name() {
        let mut config = Config::embedded("d");
        config.election_timeout_min = Duration::from_millis(20);
        let error = config.validate().unwrap_err();
        assert_eq!(error.field, "election_timeout_min");
        assert!(error.reason.starts_with("20ms must be above twice heartbeat_interval (30ms)"), "{error}");
    }

    #[test]
    fn a_write_buffer_without_room_is_refused_by_name() {
        let mut config = Config::embedded("d");
        config.store = Store::Lsm(LsmSettings { write_buffer_bytes: 100, ..LsmSettings::default() });
        assert_eq!(config.validate().unwrap_err().field, "store.write_buffer_bytes");
        config.store = Store::Lsm(LsmSettings::default());
        config.validate().unwrap();
    }

    #[test]
    fn the_defaults_are_valid() {
        Config::embedded("d").validate().unwrap();
    }

    #[test]
    fn a_member_without_itself_or_with_a_bad_address_is_refused() {
        let other = Member { node: NodeId(2), address: "127.0.0.1:1".into() };
        let own = Member { node: NodeId(1), address: "nonsense".into() };
        for members in [vec![other.clone()], vec![own, other]] {
            let error = Config::member("d", NodeId(1), members).validate().unwrap_err();
            assert_eq!(error.field, "members");
        }
    }
}
