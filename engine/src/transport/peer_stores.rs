//! The [`PeerIncarnations`] of a node on its disk: which directory id each peer has, which of its starts is known here,
//! and this node's own starts.
//!
//! One small file beside `node.floe`, replaced atomically when there is news: once per start of this node and once per
//! start of each peer, whatever the number of cores and connections. Only hellos need it, and their threads may wait
//! for a disk, so it isn't on the core's side of the seam. The file is needed beside the registry's copy,
//! `cluster.floe`: it has a peer's start before the connection counts, and the registry only a moment later.
//!
//! A node that has lost its data directory for good is taken out of all shards first. Then the list is made to forget
//! it ([`PeerStores::forget`]), and the next directory id that the node comes with is noted.
//!
//! The registry decides who may connect, too. Node numbers are given in order, and the lower one connects. So the copy
//! of the registry with which a node joins has all nodes that will ever connect to it. Before a node refuses a peer by
//! its copy, it asks for a newer one.
//!
//! Invariant: a peer is connected only once its directory id and its start are noted durably. If the disk is full, the
//! directory id is enough: nodes must still connect then, or nothing could ever be deleted.

use super::{Hello, RefusalCode};
use crate::files;
use floe_core::placement::{ClusterState, NodeRecord};
use floe_core::protocol::codec::is_sealed;
use floe_core::protocol::incarnations::{MAGIC, Objection, PeerIncarnations, judge_by_registry};
use floe_shard::NodeId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const FILE: &str = "peers.floe";
/// How long a hello waits for a newer copy of the registry.
const NEWS_LIMIT: Duration = Duration::from_millis(300);

/// The directory ids and starts of a node's peers, kept durable.
#[derive(Debug)]
pub struct PeerStores {
    dir: PathBuf,
    /// What the file says.
    incarnations: Mutex<PeerIncarnations>,
    /// Whether this node runs on an older copy. Cores' threads read it here, because they never wait for a disk.
    is_older_copy: AtomicBool,
    /// The peer incarnations as they were opened, if they had that verdict already.
    barred: Option<PeerIncarnations>,
    /// The node has stopped: the directory may be another process's.
    is_closed: AtomicBool,
    /// The number of this process's start.
    start: u32,
    /// Peers that refuse this node, and what they said.
    refusals: Mutex<BTreeMap<NodeId, String>>,
    /// Peers that this process was connected with.
    met: Mutex<BTreeSet<NodeId>>,
    /// Has the node's copy of the registry.
    cluster_state: Option<Arc<ClusterState>>,
}

impl PeerStores {
    /// Opens the list in the data directory `dir`. A damaged one is made anew: the registry has each node's directory
    /// id and boot epoch, too, and the peers have their own lists.
    ///
    /// # Errors
    /// The file can't be read, or a later release wrote it: a sentence that says why and what to do.
    pub fn open(dir: &Path) -> Result<Self, String> {
        let incarnations = match fs::read(dir.join(FILE)) {
            Ok(bytes) if !is_sealed(MAGIC, &bytes) => {
                tracing::warn!("{FILE} is damaged, so it is made anew");
                Ok(PeerIncarnations::default())
            }
            Ok(bytes) => PeerIncarnations::decode(&bytes),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(PeerIncarnations::default()),
            Err(error) => Err(error.to_string()),
        };
        let explain = |why| {
            format!(
                "{FILE} can't be used: {why}. Restore it; or, if no node has lost its disk, remove it: it is made anew"
            )
        };
        let incarnations = incarnations.map_err(explain)?;
        Ok(Self {
            dir: dir.to_owned(),
            is_older_copy: AtomicBool::new(incarnations.is_older_copy()),
            barred: incarnations.is_older_copy().then(|| incarnations.clone()),
            incarnations: Mutex::new(incarnations),
            is_closed: AtomicBool::new(false),
            // A new hasher differs from all before, also in other processes.
            start: (RandomState::new().hash_one(dir) as u32).max(1),
            refusals: Mutex::default(),
            met: Mutex::default(),
            cluster_state: None,
        })
    }

    /// Lets the registry decide who may connect, too.
    ///
    /// A list that has this node among its peers is another node's, and is made anew. By its starts this node would
    /// take itself for an older copy.
    pub(crate) fn with_cluster_state(mut self, cluster_state: Arc<ClusterState>) -> Self {
        if self.incarnations.get_mut().knows_store_of(NodeId(cluster_state.setup.node_info.node)) {
            tracing::warn!("{FILE} is another node's, so it is made anew");
            (self.incarnations, self.is_older_copy, self.barred) = Default::default();
        }
        cluster_state.pins().is_older_copy = self.is_older_copy();
        Self { cluster_state: Some(cluster_state), ..self }
    }

    /// Drops an earlier build's verdict that the directory `dir` is an older copy. Returns whether there was one.
    ///
    /// # Errors
    /// As [`PeerStores::open`], or the file can't be written.
    pub(crate) fn recheck(dir: &Path) -> Result<bool, String> {
        let mut incarnations = Self::open(dir)?.incarnations.into_inner();
        let was_barred = incarnations.recheck();
        if was_barred {
            files::replace(dir, FILE, &incarnations.encode())
                .map_err(|error| format!("{FILE} can't be written: {error}"))?;
        }
        Ok(was_barred)
    }

    /// The identity of this node's cluster; 0 = it isn't known yet.
    pub(super) fn origin(&self) -> u128 {
        self.cluster_state.as_ref().map_or(0, |cluster_state| cluster_state.origin())
    }

    /// When the last recovery began that this node knows of; 0 = there was none.
    pub(super) fn recovered_at(&self) -> u64 {
        self.cluster_state.as_ref().map_or(0, |cluster_state| cluster_state.losses().recovered_at)
    }

    /// A node that knows that it is lost has neither peers nor clients.
    pub(super) fn check_not_lost(&self) -> Result<(), Objection> {
        let why = self.cluster_state.as_ref().and_then(|cluster_state| cluster_state.why_lost());
        why.map_or(Ok(()), |why| Err((RefusalCode::NotReady, why)))
    }

    /// Whether the registry has a node.
    pub(super) fn is_registered(&self, node: NodeId) -> bool {
        self.record_of(node, |record| record.is_some()).is_some()
    }

    /// What the registry says of a node. If that isn't welcome, the copy may be old: the placement driver is asked for
    /// a newer one first, and gets a moment to answer.
    fn record_of(
        &self,
        node: NodeId,
        is_welcome: impl Fn(Option<&NodeRecord>) -> bool,
    ) -> Option<NodeRecord> {
        let cluster_state =
            self.cluster_state.as_ref().filter(|cluster_state| cluster_state.registry().is_some())?;
        let heard_at = || cluster_state.pins().status.as_ref().map(|(at, _)| *at);
        let (before, until) = (heard_at(), Instant::now() + NEWS_LIMIT);
        while !is_welcome(cluster_state.record_of(node).as_ref())
            && heard_at() == before
            && Instant::now() < until
        {
            cluster_state.pins().wants_news = true;
            std::thread::sleep(NEWS_LIMIT / 10);
        }
        cluster_state.record_of(node)
    }

    /// This node's hello to `peer`, with the starts that this node knows. Waits for the disk at the first one of a
    /// process.
    pub fn introduce(&self, hello: Hello, peer: NodeId) -> Hello {
        let hello = Hello { origin: self.origin(), target: peer, ..hello };
        let mut incarnations = self.incarnations.lock();
        if !incarnations.has_begun(self.start) {
            let mut next = incarnations.clone();
            next.begin(self.start);
            if let Err(error) = self.replace(&mut incarnations, next) {
                tracing::warn!(%error, "can't note in {FILE} that this node has started; peers aren't told which start it is");
                return Hello { start: 0, ..incarnations.introduce(hello, peer) };
            }
        }
        incarnations.introduce(hello, peer)
    }

    /// Whether [`PeerStores::judge`] would newly find that this node runs on an older copy.
    pub(super) fn would_give_up(&self, own: &Hello, peer: &Hello) -> bool {
        let incarnations = self.incarnations.lock();
        !incarnations.is_older_copy()
            && matches!(incarnations.judge(own, peer), Err((RefusalCode::OwnOlderCopy, _)))
    }

    /// Whether there may be a connection with the node whose hello is `peer`; `own` is this node's hello. **Must:** the
    /// peer means this node, or has answered it.
    ///
    /// # Errors
    /// Why not.
    pub fn judge(&self, own: &Hello, peer: &Hello) -> Result<(), Objection> {
        if let Some(cluster_state) = &self.cluster_state {
            cluster_state.check_takes(peer.release()).map_err(|why| (RefusalCode::Version, why))?;
        }
        let verdict = self.incarnations.lock().judge(own, peer);
        if let Err((RefusalCode::OwnOlderCopy, text)) = &verdict {
            self.give_up(text);
        }
        let judge =
            |record: Option<&NodeRecord>| record.map_or(Ok(()), |record| judge_by_registry(record, peer));
        verdict.and_then(|()| judge(self.record_of(peer.node, |record| judge(record).is_ok()).as_ref()))
    }

    /// Notes a peer that is about to be connected. Waits for the disk if that is news.
    ///
    /// # Errors
    /// Why there can't be a connection.
    pub fn note(&self, peer: &Hello) -> Result<(), Objection> {
        self.refusals.lock().remove(&peer.node);
        self.met.lock().insert(peer.node);
        if let Some(cluster_state) = &self.cluster_state {
            cluster_state.on_hello(peer.node, peer.release());
            cluster_state.on_start_of(peer.node, peer.boot_epoch);
        }
        let mut incarnations = self.incarnations.lock();
        let mut next = incarnations.clone();
        next.note(peer);
        if next == *incarnations {
            return Ok(());
        }
        let knows_store = incarnations.knows_store_of(peer.node);
        match self.replace(&mut incarnations, next) {
            Err(error) if knows_store && error.kind() == io::ErrorKind::StorageFull => {
                tracing::warn!(peer = %peer.node, %error, "can't note in {FILE} that this peer has started anew");
                Ok(())
            }
            noted => noted.map_err(|error| {
                (RefusalCode::NotReady, format!("can't note the directory id of {}: {error}", peer.node))
            }),
        }
    }

    /// Whether this process was connected with a peer.
    pub fn has_met(&self, peer: NodeId) -> bool {
        self.met.lock().contains(&peer)
    }

    /// A peer refuses this node.
    pub fn refused(&self, by: NodeId, code: RefusalCode, text: &str) {
        match code {
            RefusalCode::OlderCopy => self.give_up(text),
            RefusalCode::OtherStore | RefusalCode::UnknownNode => {
                drop(self.refusals.lock().insert(by, text.to_owned()))
            }
            _ => {}
        }
    }

    /// Why `own`, which is this node, is kept out, and what to do; `None` if it isn't.
    pub fn exclusion(&self, own: NodeId) -> Option<String> {
        if let Err((_, why)) = self.check_not_lost() {
            return Some(why);
        }
        if self.is_older_copy() {
            return Some(self.barred.as_ref().unwrap_or(&PeerIncarnations::default()).verdict(own).1);
        }
        self.refusals.lock().values().next().cloned()
    }

    /// Whether this node is known to run on an older copy of its directory: it has no peers then.
    pub fn is_older_copy(&self) -> bool {
        self.is_older_copy.load(Ordering::Relaxed)
    }

    /// This node runs on an older copy of its directory. Once it knows, it must never forget that.
    fn give_up(&self, text: &str) {
        if !self.is_older_copy.swap(true, Ordering::Relaxed) {
            tracing::error!("{text}");
        }
        self.cluster_state.iter().for_each(|cluster_state| cluster_state.pins().is_older_copy = true);
        let mut incarnations = self.incarnations.lock();
        if !incarnations.is_older_copy() {
            let mut next = incarnations.clone();
            next.give_up();
            if let Err(error) = self.replace(&mut incarnations, next) {
                tracing::warn!(%error, "can't note in {FILE} that this node runs on an older copy");
                incarnations.give_up();
            }
        }
    }

    /// Lets `node` come with another directory id, and notes the next one that it comes with. **Must:** only if nothing
    /// here depends on what it has promised with the old directory.
    ///
    /// # Errors
    /// The disk's; nothing is changed then.
    pub fn forget(&self, node: NodeId) -> io::Result<()> {
        let mut incarnations = self.incarnations.lock();
        let mut next = incarnations.clone();
        next.forget(node);
        if next == *incarnations { Ok(()) } else { self.replace(&mut incarnations, next) }
    }

    /// The node has stopped. Threads that still exchange hellos change nothing from now on: what they were told was
    /// meant for this process.
    pub fn close(&self) {
        let _writes = self.incarnations.lock();
        self.is_closed.store(true, Ordering::Relaxed);
    }

    fn replace(&self, incarnations: &mut PeerIncarnations, next: PeerIncarnations) -> io::Result<()> {
        if self.is_closed.load(Ordering::Relaxed) {
            return Err(io::Error::other("this node has stopped"));
        }
        files::replace(&self.dir, FILE, &next.encode())?;
        *incarnations = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::HelloIdentity;
    use super::*;

    fn hello(node: u64, store_uuid: u128) -> Hello {
        HelloIdentity { cluster: 1, node: NodeId(node), store_uuid, boot_epoch: 1, cores: 1 }.hello(0, 0)
    }

    /// Judges a peer, and notes it if nothing speaks against it.
    fn take(stores: &PeerStores, node: u64, store: u128) -> Option<RefusalCode> {
        let peer = hello(node, store);
        stores.judge(&hello(9, 900), &peer).and_then(|()| stores.note(&peer)).err().map(|(code, _)| code)
    }

    #[test]
    fn a_peer_with_another_store_is_refused_and_a_restart_forgets_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        assert_eq!([take(&stores, 1, 100), take(&stores, 2, 200), take(&stores, 1, 100)], [None; 3]);
        for stores in [stores, PeerStores::open(dir.path()).unwrap()] {
            assert_eq!(take(&stores, 1, 101), Some(RefusalCode::OtherStore));
            assert_eq!(take(&stores, 3, 200), Some(RefusalCode::DuplicateStore));
            assert_eq!(take(&stores, 3, 900), Some(RefusalCode::DuplicateStore), "it is our own");
            assert_eq!([take(&stores, 1, 100), take(&stores, 2, 200)], [None; 2], "nothing is changed");
        }
    }

    #[test]
    fn a_store_that_is_forgotten_may_be_replaced_once_and_no_other_one_is() {
        let dir = tempfile::tempdir().unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        assert_eq!([take(&stores, 1, 100), take(&stores, 2, 200)], [None; 2]);
        stores.forget(NodeId(1)).unwrap();
        stores.forget(NodeId(7)).unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        assert_eq!(take(&stores, 2, 201), Some(RefusalCode::OtherStore));
        assert_eq!(take(&stores, 1, 101), None);
        assert_eq!(take(&stores, 1, 100), Some(RefusalCode::OtherStore), "that is the one before");
    }

    #[test]
    fn who_cant_be_noted_is_refused_and_heard_again() {
        let dir = tempfile::tempdir().unwrap();
        let gone = dir.path().join("gone");
        let stores = PeerStores::open(&gone).unwrap();
        assert_eq!(stores.introduce(hello(9, 900), NodeId(1)).start, 0, "what isn't noted is told to nobody");
        assert_eq!(take(&stores, 1, 100), Some(RefusalCode::NotReady));
        fs::create_dir(&gone).unwrap();
        assert_eq!(take(&stores, 1, 100), None);
        assert_eq!(stores.introduce(hello(9, 900), NodeId(1)).start, stores.start);
    }

    #[test]
    fn the_file_is_written_once_per_start_of_either_end() {
        let dir = tempfile::tempdir().unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        let mut peer = Hello { start: 5, ..hello(1, 100) };
        let connect = |peer: &Hello| {
            let own = stores.introduce(hello(9, 900), peer.node);
            stores.judge(&own, peer).and_then(|()| stores.note(peer)).unwrap();
        };
        connect(&peer);
        fs::remove_file(dir.path().join(FILE)).unwrap();
        (0..100).for_each(|_| connect(&peer));
        assert!(!dir.path().join(FILE).exists(), "another connection is no news");
        (peer.start, peer.boot_epoch) = (6, 2);
        connect(&peer);
        assert!(dir.path().join(FILE).exists(), "another start is");
    }

    /// Version 1 of the file, with node 1 and its directory id 100, and node 2 and its directory id 200.
    const VERSION_1: &str = "464c4f455045455201000000020000000100000000000000640000000000000000000000000000000200\
                             000000000000c80000000000000000000000000000002bc21b3a";

    #[test]
    fn a_list_of_version_1_opens_and_learns_the_starts() {
        let dir = tempfile::tempdir().unwrap();
        let bytes: Vec<u8> = (0..VERSION_1.len())
            .step_by(2)
            .map(|at| u8::from_str_radix(&VERSION_1[at..at + 2], 16).unwrap())
            .collect();
        fs::write(dir.path().join(FILE), bytes).unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        assert_eq!(take(&stores, 1, 101), Some(RefusalCode::OtherStore));
        let told = |boot_epoch, start| Hello { boot_epoch, start, ..hello(1, 100) };
        let own = hello(9, 900);
        stores.judge(&own, &told(7, 70)).and_then(|()| stores.note(&told(7, 70))).unwrap();
        let stores = PeerStores::open(dir.path()).unwrap();
        for older in [told(6, 60), told(7, 71)] {
            assert_eq!(stores.judge(&own, &older).unwrap_err().0, RefusalCode::OlderCopy);
        }
        assert_eq!(take(&stores, 2, 200), None);
    }

    #[test]
    fn who_was_told_that_it_is_an_older_copy_says_so_at_each_start() {
        let dir = tempfile::tempdir().unwrap();
        PeerStores::open(dir.path()).unwrap().refused(NodeId(1), RefusalCode::OlderCopy, "");
        let why = PeerStores::open(dir.path()).unwrap().exclusion(NodeId(9)).unwrap();
        assert!(why.contains("n9 runs on an older copy") && why.contains("`floe admit 9`"), "{why}");
    }

    #[test]
    fn who_has_stopped_leaves_the_list_to_the_next_process() {
        let dir = tempfile::tempdir().unwrap();
        let [before, after] = [(); 2].map(|()| PeerStores::open(dir.path()).unwrap());
        before.close();
        after.introduce(hello(9, 900), NodeId(1));
        assert_eq!(take(&before, 1, 100), Some(RefusalCode::NotReady));
        before.refused(NodeId(1), RefusalCode::OlderCopy, "");
        let next = PeerStores::open(dir.path()).unwrap();
        assert!(next.incarnations.lock().knows(after.start) && !next.is_older_copy());
    }

    #[test]
    fn a_damaged_list_is_made_anew_and_that_of_a_later_release_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(FILE), &PeerIncarnations::default().encode()[1..]).unwrap();
        assert_eq!(take(&PeerStores::open(dir.path()).unwrap(), 1, 100), None);
        let later = [&MAGIC[..], &[9; 8]].concat();
        fs::write(
            dir.path().join(FILE),
            [&later[..], &floe_core::protocol::codec::checksum(&later).to_le_bytes()].concat(),
        )
        .unwrap();
        assert!(PeerStores::open(dir.path()).unwrap_err().contains(FILE));
    }
}
