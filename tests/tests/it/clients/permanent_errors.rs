//! Checks that permanent errors name their cause. A generic "try again" would make callers retry forever.

use crate::clients::remote::cluster;
use crate::fixture::{GUARD, address, await_that, temp_dir};
use floe::remote::Connector;
use floe::{Engine, MemberChange, NodeId, Seat, ShardId, TransferError, WriteBatch, WriteError};
use std::assert_matches;
use std::time::{Duration, Instant};

/// This is shorter than the default timeout, so a call that returns within it did not wait for its deadline.
const AT_ONCE: Duration = Duration::from_secs(4);

#[test]
fn impossible_requests_fail_at_once_with_their_cause() {
    let cluster = cluster(4);
    for client in [cluster.client(1), cluster.connect().unwrap()] {
        let across = client.write_blocking(WriteBatch::new().delete_range("\x01", "\u{7f}")).unwrap_err();
        let WriteError::SpansShards { boundary } = across else { panic!("{across}") };
        client.write_blocking(WriteBatch::new().delete_range("\x01", boundary)).unwrap().written().unwrap();
        let endless = client.write_blocking(WriteBatch::new().delete_range("\x01", ""));
        assert!(matches!(endless, Err(WriteError::SpansShards { .. })), "{endless:?}");

        let change = |shard, node, to| {
            let changes = [MemberChange { node: NodeId(node), to }];
            client.admin().change_members(ShardId(shard), &changes, false).wait()
        };
        for (shard, node, to, why) in [
            (1, 9, Seat::Learner, "there is no n9; the cluster's nodes are n1, n2, n3, n4"),
            (99, 1, Seat::Learner, "there is no shard"),
            (1, 1, Seat::Voter, "voter already"),
            (1, 4, Seat::Vacant, "no replica"),
        ] {
            let begun = Instant::now();
            match change(shard, node, to).unwrap_err() {
                WriteError::Refused(reason) => assert!(reason.contains(why), "{reason}"),
                other => panic!("{why}: {other:?}"),
            }
            assert!(begun.elapsed() < AT_ONCE, "the rejection must not wait for the deadline: {why}");
        }
        let refused = client.admin().transfer_leadership(ShardId(1), NodeId(4)).wait().unwrap_err();
        assert_matches!(refused, TransferError::Refused(_), "{refused}");
    }
}

#[test]
fn node_missing_from_member_list_reports_it() {
    let cluster = cluster(3);
    let dir = temp_dir();
    let own = address();
    let founders = (1..).zip(cluster.addresses().into_iter().chain([&*own]));
    let _fourth = Engine::builder(dir.path()).founders(4, founders).set("shards", 8).open().unwrap();
    await_that("the node reports that it is not a member", || {
        let notice = Connector::default().ask_notice(&own, GUARD).unwrap();
        notice.is_some_and(|notice| notice.text.contains("n4 is not one of this cluster's members, n1 n2 n3"))
    });
}
