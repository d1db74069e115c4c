//! Tests that large reads and commits neither fail nor run on a core.

use super::{cluster, conflict_once};
use crate::api::clients;
use crate::fixture::{GUARD, block_on, eventually, put_pipelined};
use floe::{Bytes, KeyRange, TransactError, WriteBatch};
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};

/// Awaits futures together, and returns their outputs in order.
async fn join_all<F: Future>(futures: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let mut all = Vec::from_iter(futures.into_iter().map(|future| (Box::pin(future), None)));
    std::future::poll_fn(|context| {
        for (future, output) in &mut all {
            if output.is_none()
                && let Poll::Ready(ready) = future.as_mut().poll(context)
            {
                *output = Some(ready);
            }
        }
        if all.iter().all(|(_, output)| output.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    all.into_iter().filter_map(|(_, output)| output).collect()
}

/// The gets ask for 400 MiB, which is far more than a node keeps for one client's responses.
#[test]
fn gets_of_large_values_on_a_snapshot_are_not_rejected() {
    let cluster = cluster(1, "lsm");
    let value = Bytes::from(vec![7; 4 << 20]);
    put_pipelined(&cluster.client(1), ["a", "z"].into_iter().map(|key| (key, &value)));
    let keys = ["a", "z"].repeat(50);
    let is_complete = |found: Option<Bytes>| found.is_some_and(|found| found.len() == value.len());
    let client = cluster.connect().unwrap().with_timeout(GUARD);

    let in_read = client.read_blocking(|tx| {
        conflict_once(&tx, &client, "index")?;
        let gets = keys.iter().map(|key| async { tx.get(*key).await.map(is_complete) });
        block_on(join_all(Vec::from_iter(gets))).into_iter().collect::<Result<Vec<_>, TransactError>>()
    });
    assert_eq!(in_read, Ok(vec![true; keys.len()]));

    let snapshot = client.snapshot_blocking(&[KeyRange::all()]).unwrap();
    let gets = keys.iter().map(|key| async { snapshot.get(*key).await.map(is_complete) });
    assert_eq!(block_on(join_all(Vec::from_iter(gets))), vec![Ok(true); keys.len()]);
}

#[test]
fn gets_see_the_snapshot_from_every_node_and_need_no_other_thread_on_its_own() {
    let cluster = cluster(3, "lsm");
    let keys = ["a", "h", "h\0", "o", "u", "z"];
    let expected = Vec::from_iter(keys.map(|key| (key != "h").then(|| Bytes::from(key))));
    let all = [&clients(&cluster)[..], &[cluster.client(2), cluster.client(3)]].concat();
    for client in all.iter().map(|client| client.with_timeout(GUARD)) {
        put_pipelined(&client, keys.into_iter().map(|key| (key, key)));
        client.delete_blocking("h").unwrap();
        let snapshot = client.snapshot_blocking(&[KeyRange::all()]).unwrap();
        put_pipelined(&client, keys.into_iter().map(|key| (key, "later")));
        assert_eq!(snapshot.get_many_blocking(keys).unwrap(), expected);
        let joined = block_on(join_all(keys.map(|key| snapshot.get(key))));
        assert_eq!(Result::<Vec<_>, _>::from_iter(joined).unwrap(), expected);
    }

    let single = super::cluster(1, "lsm");
    let snapshot = single.client(1).snapshot_blocking(&[KeyRange::all()]).unwrap();
    for _ in 0..100 {
        assert!(pin!(snapshot.get_many(keys)).poll(&mut Context::from_waker(Waker::noop())).is_ready());
    }
}

/// The thread that finishes a commit is the one that has run its coordinator.
#[test]
fn large_commit_is_not_coordinated_on_a_core() {
    struct ReportThread(mpsc::Sender<String>);
    impl Wake for ReportThread {
        fn wake(self: Arc<Self>) {
            _ = self.0.send(std::thread::current().name().unwrap().into());
        }
    }
    let cluster = cluster(1, "lsm");
    let client = cluster.client(1).with_timeout(GUARD);
    let finishing_thread = |rows: usize| {
        let mut batch = WriteBatch::new();
        for row in 0..rows {
            batch.put(format!("a{row}"), "").put(format!("z{row}"), "");
        }
        eventually(|| {
            let (report, reports) = mpsc::channel();
            let mut commit = pin!(client.write_across(&batch));
            match commit.as_mut().poll(&mut Context::from_waker(&Arc::new(ReportThread(report)).into())) {
                Poll::Pending => Ok(reports.recv_timeout(GUARD).unwrap()),
                Poll::Ready(_) => Err("the commit has finished before it was awaited"),
            }
        })
    };
    assert_eq!(finishing_thread(10_000), "floe-task");
}
