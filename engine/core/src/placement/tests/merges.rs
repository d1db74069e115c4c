//! Tests of merges that an operator requests.

use std::assert_matches;

use super::*;

#[test]
fn merge_request_waits_for_unreported_split_at_its_key() {
    for is_cancelled_too_late in [false, true] {
        let mut cluster = TestCluster::new(1, &[]);
        let submit = |cluster: &mut TestCluster, request| {
            cluster.placement_driver.answer(cluster.now, &request, &mut cluster.registry).unwrap()
        };
        cluster.run(5);
        cluster.split(&[b"m"]);
        let order = cluster.registry.splits().next().unwrap();
        cluster.commit_split(&order);
        if is_cancelled_too_late {
            let version = cluster.registry.version;
            submit(&mut cluster, MetaRequest::ChangeAt(Some(version), Change::Cancel(1)));
        }
        assert_eq!(submit(&mut cluster, MetaRequest::Merge(None, "m".into())), MetaResponse::NotYet);
        cluster.run(3);
        assert_eq!(submit(&mut cluster, MetaRequest::Merge(None, "m".into())), MetaResponse::Shard(2));
        assert_matches!(submit(&mut cluster, MetaRequest::Merge(None, "x".into())), MetaResponse::Ranges(..));
    }
}
