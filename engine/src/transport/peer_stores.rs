//! Persists a node's [`PeerIncarnations`]: the data directory id and latest known boot of each peer, and the node's
//! own boots.
//!
//! Raft is safe only if a node never forgets its votes and log entries. This record lets peers reject a node that
//! returns with a different data directory, or with a stale copy of its own (an *older copy*), for example after a
//! restore from a disk snapshot.
//!
//! The record is one small file, `peers.floe`, next to `node.floe`. It is replaced atomically once per boot of this
//! node and once per boot of each peer, regardless of the number of cores and connections. Only the threads that
//! exchange hellos need it, and they may block on the disk, so it is kept outside the cores. The copy of the
//! registry in `cluster.floe` is not a substitute, because it learns of a peer's boot only shortly after the
//! connection is in use.
//!
//! A node that has permanently lost its data directory is first removed from all shards. The record is then told to
//! forget it ([`PeerStores::forget`]), and accepts the next directory id that the node presents.
//!
//! The registry also decides who may connect. Node ids are assigned in increasing order and the lower id dials, so
//! the copy of the registry that a node joins with contains every node that will ever dial it. Before a node
//! rejects a peer based on its copy, it asks for a newer one.
//!
//! Invariant: a peer is connected only after its directory id and its boot are recorded durably. If the disk is
//! full, a known directory id is enough, because nodes must still be able to connect or no data could ever be
//! deleted.

use super::{Hello, RejectionCode};
use floe_core::placement::{ClusterState, NodeRecord};
use floe_core::progress::NodeProgress;
use floe_core::protocol::incarnations::{HelloRejection, PeerIncarnations, check_against_registry};
use floe_directory::peers::{self, FILE, PeerStoresError};
use floe_os::throttled;
use floe_os::vfs::DataPath;
use floe_shard::NodeId;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::io::ErrorKind::{QuotaExceeded, StorageFull};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long a hello waits for a newer copy of the registry.
const REGISTRY_REFRESH_TIMEOUT: Duration = Duration::from_millis(300);

/// The durable record of the data directory ids and boots of a node's peers.
#[derive(Debug)]
pub struct PeerStores {
    dir: DataPath,
    /// The contents of the file.
    incarnations: Mutex<PeerIncarnations>,
    /// Whether this node runs on a stale copy of its directory. It is duplicated here so that cores can read it
    /// without waiting for a lock that is held during disk I/O.
    is_older_copy: AtomicBool,
    /// The record as it was read at startup, if it already marked this directory as stale.
    stale_record: Option<PeerIncarnations>,
    /// Set when the node has stopped, because another process may own the directory from then on.
    is_closed: AtomicBool,
    /// A random number that identifies this process's boot.
    start: u32,
    /// The peers that reject this node, with their reasons.
    rejections: Mutex<BTreeMap<NodeId, String>>,
    /// The peers that this process has been connected to, each with its last hello.
    met: Mutex<BTreeMap<NodeId, Hello>>,
    /// Provides the node's copy of the registry.
    cluster_state: Option<Arc<ClusterState>>,
    /// The ticks of this node and of its peers, which the cores record.
    pub(crate) progress: Arc<NodeProgress>,
}

impl PeerStores {
    /// Opens the record in the data directory `dir`. A corrupt file is recreated.
    ///
    /// # Errors
    /// Fails if the file cannot be read or was written by a later release. The message says why and what to do.
    pub fn open(dir: &Path) -> Result<Self, PeerStoresError> {
        Self::open_in(&DataPath::open_root(dir).map_err(PeerStoresError::Read)?)
    }

    /// Like [`PeerStores::open`], in a directory that is already open.
    pub(crate) fn open_in(dir: &DataPath) -> Result<Self, PeerStoresError> {
        let incarnations = peers::read(dir)?;
        Ok(Self {
            dir: dir.clone(),
            is_older_copy: AtomicBool::new(incarnations.is_older_copy()),
            stale_record: incarnations.is_older_copy().then(|| incarnations.clone()),
            incarnations: Mutex::new(incarnations),
            is_closed: AtomicBool::new(false),
            // Each `RandomState` is seeded differently, including across processes.
            start: (RandomState::new().hash_one(FILE) as u32).max(1),
            rejections: Mutex::default(),
            met: Mutex::default(),
            cluster_state: None,
            progress: Arc::default(),
        })
    }

    /// Makes the registry part of the decision about who may connect.
    ///
    /// A record that lists this node as a peer belongs to another node, and is recreated. Its boots would otherwise
    /// make this node conclude that its own directory is stale.
    pub(crate) fn with_cluster_state(mut self, cluster_state: Arc<ClusterState>) -> Self {
        if self.incarnations.get_mut().knows_store_of(NodeId(cluster_state.setup.node_info.node)) {
            tracing::warn!("{FILE} belongs to another node, so it is recreated");
            self.incarnations = Mutex::default();
            self.is_older_copy = AtomicBool::new(false);
            self.stale_record = None;
        }
        cluster_state.locked().is_older_copy = self.is_older_copy();
        Self { cluster_state: Some(cluster_state), ..self }
    }

    /// Clears an earlier build's conclusion that the directory `dir` is a stale copy. Returns whether there was
    /// one.
    ///
    /// # Errors
    /// Fails like [`PeerStores::open`], or if the file cannot be written.
    pub(crate) fn recheck(dir: &DataPath) -> Result<bool, PeerStoresError> {
        let mut incarnations = Self::open_in(dir)?.incarnations.into_inner();
        let was_stale = incarnations.recheck();
        if was_stale {
            peers::write(dir, &incarnations).map_err(PeerStoresError::Write)?;
        }
        Ok(was_stale)
    }

    /// Returns the identity of this node's cluster, or 0 if it is not known yet.
    pub(super) fn origin(&self) -> u128 {
        self.cluster_state.as_ref().map_or(0, |cluster_state| cluster_state.origin())
    }

    /// Returns when the last recovery that this node knows of began, or 0 if there was none.
    pub(super) fn recovered_at(&self) -> u64 {
        self.cluster_state.as_ref().map_or(0, |cluster_state| cluster_state.losses().recovered_at)
    }

    /// Fails if this node knows that it was declared lost. Such a node accepts neither peers nor clients.
    pub(super) fn check_not_lost(&self) -> Result<(), HelloRejection> {
        let why = self.cluster_state.as_ref().and_then(|cluster_state| cluster_state.lost_reason());
        why.map_or(Ok(()), |why| Err((RejectionCode::NotReady, why)))
    }

    /// Whether the registry contains a node.
    pub(super) fn is_registered(&self, node: NodeId) -> bool {
        self.record_of(node, |record| record.is_some()).is_some()
    }

    /// Returns a node's record in the registry. If `is_acceptable` rejects it, the local copy may be outdated, so this
    /// first asks the placement driver for a newer one and waits briefly.
    fn record_of(
        &self,
        node: NodeId,
        is_acceptable: impl Fn(Option<&NodeRecord>) -> bool,
    ) -> Option<NodeRecord> {
        let cluster_state =
            self.cluster_state.as_ref().filter(|cluster_state| cluster_state.registry().is_some())?;
        let heard_at = || cluster_state.locked().status.as_ref().map(|(at, _)| *at);
        let before = heard_at();
        let until = Instant::now() + REGISTRY_REFRESH_TIMEOUT;
        while !is_acceptable(cluster_state.record_of(node).as_ref())
            && heard_at() == before
            && Instant::now() < until
        {
            cluster_state.locked().is_report_requested = true;
            std::thread::sleep(REGISTRY_REFRESH_TIMEOUT / 10);
        }
        cluster_state.record_of(node)
    }

    /// Completes this node's hello to `peer` with the boots that this node knows of. The first call in a process
    /// blocks while it records this boot on disk.
    pub fn introduce(&self, hello: Hello, peer: NodeId) -> Hello {
        let hello = Hello { origin: self.origin(), target: peer, ..hello };
        let mut incarnations = self.incarnations.lock();
        if !incarnations.has_begun(self.start) {
            let mut next = incarnations.clone();
            next.begin(self.start);
            if let Err(error) = self.replace(&mut incarnations, next) {
                throttled!(
                    WARN, "can't record that this node has started; peers are not told its boot epoch",
                    file = FILE, %error
                );
                return Hello { start: 0, ..incarnations.with_start_numbers(hello, peer) };
            }
        }
        incarnations.with_start_numbers(hello, peer)
    }

    /// Checks whether this node may connect with the node that sent the hello `peer`. `own` is this node's hello.
    ///
    /// The caller must ensure that the peer's hello is addressed to this node or is a response to it, because the
    /// check can permanently mark this node's directory as stale.
    ///
    /// # Errors
    /// Returns the reason if the connection is not allowed.
    pub fn judge(&self, own: &Hello, peer: &Hello) -> Result<(), HelloRejection> {
        if let Some(cluster_state) = &self.cluster_state
            && let Err(why) = cluster_state.check_accepts_release(peer.release())
        {
            cluster_state.on_registry_mismatch(peer.node);
            return Err((RejectionCode::Version, why.to_string()));
        }
        let verdict = self.incarnations.lock().check_peer(own, peer);
        if let Err((RejectionCode::OwnOlderCopy, text)) = &verdict {
            self.mark_stale(text);
        }
        verdict?;
        self.check_own_tick(own.node, peer)?;

        let judge = |record: Option<&NodeRecord>| {
            record.map_or(Ok(()), |record| check_against_registry(record, peer))
        };
        let verdict = judge(self.record_of(peer.node, |record| judge(record).is_ok()).as_ref());
        if let (Err((RejectionCode::OtherStore, _)), Some(cluster_state)) = (&verdict, &self.cluster_state) {
            cluster_state.on_registry_mismatch(peer.node);
        }
        verdict
    }

    /// Adds to this node's hello the latest tick that it has heard from the sender of `peer`.
    pub(super) fn with_known_tick(&self, own: Hello, peer: &Hello) -> Hello {
        Hello { known_tick: self.progress.heard(peer.node, peer.store_uuid), ..own }
    }

    /// Marks the directory of this node, `own`, as stale if a peer has heard a later tick than the directory has.
    pub(super) fn check_own_tick(&self, own: NodeId, peer: &Hello) -> Result<(), HelloRejection> {
        if !self.progress.is_behind(peer.known_tick) {
            return Ok(());
        }
        let rejection = PeerIncarnations::default().older_copy_rejection(own);
        self.mark_stale(&rejection.1);
        Err(rejection)
    }

    /// Records a peer that is about to be connected. Blocks on disk I/O if that changes the record.
    ///
    /// # Errors
    /// Fails if the record cannot be written, in which case the peer must not be connected.
    pub fn record(&self, peer: &Hello) -> Result<(), HelloRejection> {
        self.rejections.lock().remove(&peer.node);
        self.met.lock().insert(peer.node, *peer);
        if let Some(cluster_state) = &self.cluster_state {
            cluster_state.on_hello(peer.node, peer.release());
            cluster_state.record_boot_epoch(peer.node, peer.boot_epoch);
        }

        let mut incarnations = self.incarnations.lock();
        let mut next = incarnations.clone();
        next.record(peer);
        if next == *incarnations {
            return Ok(());
        }
        let knows_store = incarnations.knows_store_of(peer.node);
        match self.replace(&mut incarnations, next) {
            Err(error) if knows_store && matches!(error.kind(), StorageFull | QuotaExceeded) => {
                throttled!(
                    WARN, "can't record that a peer has restarted", file = FILE, peer = peer.node.0, %error
                );
                Ok(())
            }
            recorded => recorded.map_err(|error| {
                (RejectionCode::NotReady, format!("can't record the directory id of {}: {error}", peer.node))
            }),
        }
    }

    /// Whether this process has been connected to a peer.
    pub fn has_met(&self, peer: NodeId) -> bool {
        self.met.lock().contains_key(&peer)
    }

    /// Records that a peer has rejected this node.
    pub fn refused(&self, by: NodeId, code: RejectionCode, text: &str) {
        match code {
            RejectionCode::OlderCopy => self.mark_stale(text),
            RejectionCode::OtherStore | RejectionCode::UnknownNode => {
                drop(self.rejections.lock().insert(by, text.to_owned()))
            }
            _ => {}
        }
    }

    /// Explains why this node, whose id is `own`, is excluded from the cluster and what to do. Returns `None` if it
    /// is not.
    pub fn exclusion(&self, own: NodeId) -> Option<String> {
        if let Err((_, why)) = self.check_not_lost() {
            return Some(why);
        }
        if self.is_older_copy() {
            return Some(
                self.stale_record
                    .as_ref()
                    .unwrap_or(&PeerIncarnations::default())
                    .older_copy_rejection(own)
                    .1,
            );
        }
        self.rejections.lock().values().next().cloned()
    }

    /// Whether this node is known to run on a stale copy of its data directory. Such a node connects to no peers.
    pub fn is_older_copy(&self) -> bool {
        self.is_older_copy.load(Ordering::Relaxed)
    }

    /// Marks this node's directory as a stale copy. The mark is persisted, because the node must never forget it.
    fn mark_stale(&self, text: &str) {
        if !self.is_older_copy.swap(true, Ordering::Relaxed) {
            tracing::error!("{text}");
        }
        if let Some(cluster_state) = &self.cluster_state {
            cluster_state.locked().is_older_copy = true;
        }
        let mut incarnations = self.incarnations.lock();
        if !incarnations.is_older_copy() {
            let mut next = incarnations.clone();
            next.mark_as_older_copy();
            if let Err(error) = self.replace(&mut incarnations, next) {
                tracing::warn!(%error, "can't record in {FILE} that this node runs on an older copy");
                incarnations.mark_as_older_copy();
            }
        }
    }

    /// Allows `node` to return with a different data directory, and records the next directory id that it presents.
    /// The caller must ensure that nothing here depends on promises that the node made with its old directory.
    ///
    /// # Errors
    /// Fails if the record cannot be written, in which case nothing changes.
    pub fn forget(&self, node: NodeId) -> io::Result<()> {
        let mut incarnations = self.incarnations.lock();
        let mut next = incarnations.clone();
        next.forget(node);
        if next == *incarnations { Ok(()) } else { self.replace(&mut incarnations, next) }
    }

    /// Undoes [`Self::forget`] for a peer that has not restarted since its last hello. Blocks on disk I/O.
    pub(crate) fn record_again(&self, node: NodeId, store: u128, boot_epoch: u64) -> io::Result<()> {
        let Some(last) = self.met.lock().get(&node).copied() else { return Ok(()) };
        let mut incarnations = self.incarnations.lock();
        let mut next = incarnations.clone();
        next.record_again(&last, store, boot_epoch);
        if next == *incarnations { Ok(()) } else { self.replace(&mut incarnations, next) }
    }

    /// Called when the node has stopped. Threads that are still exchanging hellos can no longer change the file,
    /// because what they learned applies only to this process.
    pub fn close(&self) {
        // Taking the lock waits for a write that is in progress.
        let _writes = self.incarnations.lock();
        self.is_closed.store(true, Ordering::Relaxed);
    }

    fn replace(&self, incarnations: &mut PeerIncarnations, next: PeerIncarnations) -> io::Result<()> {
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(io::Error::other("this node has stopped"));
        }
        peers::write(&self.dir, &next)?;
        *incarnations = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::HelloIdentity;
    use super::*;
    use floe_core::protocol::incarnations::MAGIC;
    use std::fs;

    fn hello(node: u64, store_uuid: u128) -> Hello {
        HelloIdentity { cluster: 1, node: NodeId(node), store_uuid, boot_epoch: 1, cores: 1 }.hello(0, 0)
    }

    /// Checks a peer, and records it if it is accepted.
    fn try_connect(stores: &PeerStores, node: u64, store: u128) -> Option<RejectionCode> {
        let peer = hello(node, store);
        stores.judge(&hello(9, 900), &peer).and_then(|()| stores.record(&peer)).err().map(|(code, _)| code)
    }

    #[test]
    fn peer_with_different_directory_id_is_rejected_even_after_restart() {
        let dir = tempfile::tempdir().unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        assert_eq!(
            [try_connect(&stores, 1, 100), try_connect(&stores, 2, 200), try_connect(&stores, 1, 100)],
            [None; 3]
        );
        for stores in [stores, PeerStores::open(dir.path()).unwrap()] {
            assert_eq!(try_connect(&stores, 1, 101), Some(RejectionCode::OtherStore));
            assert_eq!(try_connect(&stores, 3, 200), Some(RejectionCode::DuplicateStore));
            assert_eq!(
                try_connect(&stores, 3, 900),
                Some(RejectionCode::DuplicateStore),
                "that is this node's own directory id"
            );
            assert_eq!(
                [try_connect(&stores, 1, 100), try_connect(&stores, 2, 200)],
                [None; 2],
                "rejections leave the record unchanged"
            );
        }
    }

    #[test]
    fn only_a_forgotten_directory_id_can_be_replaced_and_only_once() {
        let dir = tempfile::tempdir().unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        assert_eq!([try_connect(&stores, 1, 100), try_connect(&stores, 2, 200)], [None; 2]);
        stores.forget(NodeId(1)).unwrap();
        stores.forget(NodeId(7)).unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        assert_eq!(try_connect(&stores, 2, 201), Some(RejectionCode::OtherStore));
        assert_eq!(try_connect(&stores, 1, 101), None);
        assert_eq!(
            try_connect(&stores, 1, 100),
            Some(RejectionCode::OtherStore),
            "the replaced directory is rejected"
        );
    }

    #[test]
    fn forgotten_directory_id_is_recorded_again_only_if_peer_still_runs_on_it() {
        let boot_epoch = hello(1, 100).boot_epoch;
        for (store, restarts, rejection) in
            [(100, 0, Some(RejectionCode::OtherStore)), (100, 1, None), (101, 0, None)]
        {
            let dir = tempfile::tempdir().unwrap();
            let stores = PeerStores::open(dir.path()).unwrap();
            assert_eq!(try_connect(&stores, 1, 100), None);
            stores.forget(NodeId(1)).unwrap();
            stores.record_again(NodeId(1), store, boot_epoch + restarts).unwrap();
            assert_eq!(try_connect(&PeerStores::open(dir.path()).unwrap(), 1, 101), rejection);
        }
    }

    #[test]
    fn peer_is_rejected_until_the_record_can_be_written() {
        let dir = tempfile::tempdir().unwrap();
        let gone = dir.path().join("gone");
        let stores = PeerStores::open_in(&DataPath::open_root(dir.path()).unwrap().join("gone")).unwrap();
        assert_eq!(
            stores.introduce(hello(9, 900), NodeId(1)).start,
            0,
            "an unrecorded boot is not announced"
        );
        assert_eq!(try_connect(&stores, 1, 100), Some(RejectionCode::NotReady));
        fs::create_dir(&gone).unwrap();
        assert_eq!(try_connect(&stores, 1, 100), None);
        assert_eq!(stores.introduce(hello(9, 900), NodeId(1)).start, stores.start);
    }

    #[test]
    fn peers_file_is_written_once_per_boot_and_not_per_connection() {
        let dir = tempfile::tempdir().unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        let mut peer = Hello { start: 5, ..hello(1, 100) };
        let connect = |peer: &Hello| {
            let own = stores.introduce(hello(9, 900), peer.node);
            stores.judge(&own, peer).and_then(|()| stores.record(peer)).unwrap();
        };
        connect(&peer);
        fs::remove_file(dir.path().join(FILE)).unwrap();
        for _ in 0..100 {
            connect(&peer);
        }
        assert!(!dir.path().join(FILE).exists(), "a reconnect does not rewrite the file");
        peer.start = 6;
        peer.boot_epoch = 2;
        connect(&peer);
        assert!(dir.path().join(FILE).exists(), "a peer's restart rewrites the file");
    }

    /// Version 1 of the file, in which node 1 has directory id 100 and node 2 has directory id 200.
    const VERSION_1: &str = "464c4f455045455201000000020000000100000000000000640000000000000000000000000000000200\
                             000000000000c80000000000000000000000000000002bc21b3a";

    #[test]
    fn version_1_peers_file_opens_and_records_later_boots() {
        let dir = tempfile::tempdir().unwrap();
        let bytes: Vec<u8> = (0..VERSION_1.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&VERSION_1[at..at + 2], 16).unwrap())
            .collect();
        fs::write(dir.path().join(FILE), bytes).unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        assert_eq!(try_connect(&stores, 1, 101), Some(RejectionCode::OtherStore));
        let hello_of_boot = |boot_epoch, start| Hello { boot_epoch, start, ..hello(1, 100) };
        let own = hello(9, 900);
        stores
            .judge(&own, &hello_of_boot(7, 70))
            .and_then(|()| stores.record(&hello_of_boot(7, 70)))
            .unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        for older in [hello_of_boot(6, 60), hello_of_boot(7, 71)] {
            assert_eq!(stores.judge(&own, &older).unwrap_err().0, RejectionCode::OlderCopy);
        }
        assert_eq!(try_connect(&stores, 2, 200), None);
    }

    #[test]
    fn stale_copy_mark_survives_restart() {
        let dir = tempfile::tempdir().unwrap();
        PeerStores::open(dir.path()).unwrap().refused(NodeId(1), RejectionCode::OlderCopy, "");
        let why = PeerStores::open(dir.path()).unwrap().exclusion(NodeId(9)).unwrap();
        assert!(why.contains("n9 runs on an older copy") && why.contains("`floe admit 9`"), "{why}");
    }

    #[test]
    fn stopped_node_no_longer_writes_the_peers_file() {
        let dir = tempfile::tempdir().unwrap();
        let [before, after] = [(); 2].map(|()| PeerStores::open(dir.path()).unwrap());
        before.close();
        after.introduce(hello(9, 900), NodeId(1));
        assert_eq!(try_connect(&before, 1, 100), Some(RejectionCode::NotReady));
        before.refused(NodeId(1), RejectionCode::OlderCopy, "");
        let next = PeerStores::open(dir.path()).unwrap();
        assert!(next.incarnations.lock().knows(after.start) && !next.is_older_copy());
    }

    #[test]
    fn corrupt_peers_file_is_recreated_and_newer_format_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), &PeerIncarnations::default().encode()[1..]).unwrap();
        assert_eq!(try_connect(&PeerStores::open(dir.path()).unwrap(), 1, 100), None);
        let later = [&MAGIC[..], &[9; 8]].concat();
        fs::write(
            dir.path().join(FILE),
            [&later[..], &floe_core::protocol::codec::checksum(&later).to_le_bytes()].concat(),
        )
        .unwrap();
        assert!(PeerStores::open(dir.path()).unwrap_err().to_string().contains(FILE));
    }
}
