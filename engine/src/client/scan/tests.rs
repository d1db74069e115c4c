//! Tests the requests of a scan, against scripted responses.

use super::*;
use crate::mailbox::{Mailbox, Post};
use crate::node_handle::NodeHandle;
use floe_core::placement::{Balance, ClusterState, ClusterStateSetup, ClusterVersion, Policy};
use floe_core::views::read_cell::ReadCells;
use floe_shard::NodeId;
use floe_shard::request::Versioned;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::task::{Context, Waker};
use std::time::Duration;

const VIEW: ViewId = ViewId { node: NodeId(2), number: 9 };

fn cluster_state() -> Arc<ClusterState> {
    let setup = ClusterStateSetup {
        cluster: 1,
        founding: crate::Config::embedded("").founding(),
        node_info: Default::default(),
        listed: Default::default(),
        machine: String::new(),
        can_split: true,
        can_merge: true,
        has_files: false,
        release: ClusterVersion::NEWEST,
        finishes_upgrade_alone: false,
        policy: Policy::new(Balance::Off, 1),
        interval_ns: 1,
    };
    ClusterState::new(setup, None)
}

/// Creates a client for a node with one core and no published views. Also returns the mailbox that receives the
/// client's requests.
fn client(shards: u32) -> (Client, Arc<Mailbox>) {
    let descriptors = floe_shard::pre_split(&[NodeId(1)], shards, 1);
    let mailbox = Arc::new(Mailbox::new(10));
    let mailboxes = vec![mailbox.clone()];
    let cells = ReadCells::new(NodeId(1), 1, &descriptors);
    let access = NodeHandle {
        mailboxes,
        cores: 1,
        driver: crate::config::DriverKind::Ring,
        readers: vec![crate::node_handle::readers::Readers::new(&cells, 10, 1)],
        cells,
        node: NodeId(1),
        cluster_state: cluster_state(),
        transactions: Default::default(),
        task_threads: floe_os::pool::Pool::new("floe-task", 1),
    };
    (Client::new(Backend::Node(Arc::new(access)), Duration::from_secs(10)).per_shard(), mailbox)
}

/// Requests the next page, which must go to the core, without waiting for it.
fn ask_core(pages: &mut Pages, mailbox: &Mailbox) {
    let before = mailbox.len();
    assert!(pin!(pages.next()).poll(&mut Context::from_waker(Waker::noop())).is_pending());
    assert_eq!(mailbox.len(), before + 1);
}

fn rows(keys: &[&'static str], rest: Rest) -> Response {
    let value = || Versioned { version: 1, value: Bytes::new() };
    let row = |key: &&'static str| Row { key: Bytes::from_static(key.as_bytes()), value: value() };
    Response::Rows { rows: keys.iter().map(row).collect(), rest }
}

fn take_request(mailbox: &Mailbox) -> (ShardId, Bytes, Option<ViewId>, Post) {
    let post = mailbox.take_post().expect("a page was asked for");
    let Op::Read { shard, query: Query::Scan { start, .. }, .. } = &post.request else {
        panic!("{:?}", post.request)
    };
    (*shard, start.clone(), post.request.view(), post)
}

type PageRequest = (ShardId, Bytes, Option<ViewId>);

/// Runs a scan against scripted responses, and returns its requests.
fn run(shards: u32, options: ScanOptions, answers: Vec<Response>) -> (Vec<PageRequest>, Vec<Row>) {
    let (client, mailbox) = client(shards);
    let mut future = pin!(client.scan(options));
    let mut context = Context::from_waker(Waker::noop());
    let mut all = Vec::new();
    let mut deadlines = Vec::new();
    for answer in answers {
        assert!(future.as_mut().poll(&mut context).is_pending());
        let (shard, start, view, post) = take_request(&mailbox);
        all.push((shard, start, view));
        deadlines.push(post.deadline);
        post.slot.answer(answer);
    }
    deadlines.dedup();
    assert_eq!(deadlines.len(), 1, "one deadline for all pages");
    let Poll::Ready(found) = future.poll(&mut context) else { panic!("more than {all:?} is asked for") };
    (all, found.expect("nothing failed"))
}

fn keys(rows: &[Row]) -> Vec<&[u8]> {
    rows.iter().map(|row| &row.key[..]).collect()
}

#[test]
fn scan_uses_one_view_per_shard() {
    let answers = vec![
        rows(&["a"], Rest::Held(VIEW)),
        rows(&["b"], Rest::Held(VIEW)),
        rows(&["c"], Rest::Nothing),
        rows(&[], Rest::Nothing),
    ];
    let (requests, found) = run(2, ScanOptions::default(), answers);
    let views: Vec<_> = requests.iter().map(|(shard, _, view)| (shard.0, *view)).collect();
    assert_eq!(views, [(1, None), (1, Some(VIEW)), (1, Some(VIEW)), (2, None)]);
    assert_eq!(requests[2].1, "b\0", "the page starts after the last row");
    assert_eq!(keys(&found), [b"a", b"b", b"c"]);
}

fn place(key: &'static str, rest: Rest) -> Response {
    Response::Rows { rows: vec![Row::place(key.into())], rest }
}

#[test]
fn scan_continues_after_the_resume_marker_of_an_empty_page() {
    let answers = vec![place("c", Rest::Held(VIEW)), place("x", Rest::Held(VIEW)), rows(&["y"], Rest::More)];
    let (requests, found) = run(1, ScanOptions::default().limit(1), answers);
    let from: Vec<_> = requests.into_iter().map(|(_, start, view)| (start, view)).collect();
    assert_eq!(from, [("".into(), None), ("c\0".into(), Some(VIEW)), ("x\0".into(), Some(VIEW))]);
    assert_eq!(keys(&found), [b"y"], "a resume marker doesn't count as a row");
    let (client, mailbox) = client(1);
    let mut pages = client.pages(ScanOptions::range("a", "z").reverse());
    ask_core(&mut pages, &mailbox);
    assert_eq!(pages.on_response(place("k", Rest::Held(VIEW))), Ok(Vec::new()));
    ask_core(&mut pages, &mailbox);
    mailbox.take_post().expect("the first page");
    let post = mailbox.take_post().expect("the second one");
    let Op::Read { query: Query::Scan { start, end, .. }, .. } = &post.request else { panic!() };
    assert_eq!((&start[..], &end[..]), (&b"a"[..], &b"k"[..]));
}

#[test]
fn page_with_only_deleted_rows_is_skipped() {
    let (client, mailbox) = client(1);
    let mut pages = client.pages(ScanOptions::default());
    let mut future = pin!(pages.next());
    let mut context = Context::from_waker(Waker::noop());
    for answer in [place("c", Rest::Held(VIEW)), rows(&["d"], Rest::Nothing)] {
        assert!(future.as_mut().poll(&mut context).is_pending());
        take_request(&mailbox).3.slot.answer(answer);
    }
    let Poll::Ready(Some(Ok(page))) = future.poll(&mut context) else {
        panic!("the page is not ready after its response")
    };
    assert_eq!(keys(&page), [b"d"]);
}

#[test]
fn shard_is_rescanned_from_its_start_if_its_view_expires() {
    let gone = Response::Rejected(Rejection::ViewGone);
    let answers = vec![
        rows(&["a"], Rest::Nothing),
        rows(&["x"], Rest::Held(VIEW)),
        gone,
        rows(&["w", "x"], Rest::Nothing),
    ];
    let (requests, found) = run(2, ScanOptions::default().limit(9), answers);
    assert_eq!(
        (requests[1].1.clone(), None),
        (requests[3].1.clone(), requests[3].2),
        "from the shard's first key"
    );
    assert_eq!(keys(&found), [b"a", b"w", b"x"], "no row of the view that is gone");
}

#[test]
fn pages_resume_after_the_last_row_following_an_error() {
    let (client, mailbox) = client(1);
    let mut pages = client.pages(ScanOptions::default());
    let mut context = Context::from_waker(Waker::noop());
    let mut next = |answer| {
        let mut future = pin!(pages.next());
        assert!(future.as_mut().poll(&mut context).is_pending());
        let (_, start, view, post) = take_request(&mailbox);
        post.slot.answer(answer);
        let Poll::Ready(Some(page)) = future.poll(&mut context) else {
            panic!("the page is not ready after its response")
        };
        (start, view, page.map(|rows| rows.len()))
    };
    let none = Bytes::new();
    let behind = Bytes::from_static(b"a\0");
    assert_eq!(next(rows(&["a"], Rest::Held(VIEW))), (none, None, Ok(1)));
    let late = Response::Rejected(Rejection::DeadlinePassed);
    assert_eq!(next(late), (behind.clone(), Some(VIEW), Err(ReadError::TimedOut)));
    let gone = Response::Rejected(Rejection::ViewGone);
    assert_eq!(next(gone), (behind.clone(), Some(VIEW), Err(ReadError::SnapshotGone)));
    assert_eq!(next(rows(&["b"], Rest::Nothing)), (behind, None, Ok(1)));
    assert_eq!(pages.next_blocking(), None);
}

#[test]
fn scan_within_one_shard_reads_one_view_or_fails() {
    let (client, mailbox) = client(1);
    let mut pages = Client { is_per_shard: false, ..client }.pages(ScanOptions::default());
    let mut context = Context::from_waker(Waker::noop());
    for (response, expected) in [
        (rows(&["a"], Rest::Held(VIEW)), Ok(1)),
        (Response::Rejected(Rejection::ViewGone), Err(ReadError::SnapshotGone)),
    ] {
        let mut future = pin!(pages.next());
        assert!(future.as_mut().poll(&mut context).is_pending());
        take_request(&mailbox).3.slot.answer(response);
        let page = future.poll(&mut context).map(|page| page.unwrap().map(|rows| rows.len()));
        assert_eq!(page, Poll::Ready(expected));
    }
    assert_eq!(pages.next_blocking(), Some(Err(ReadError::SnapshotGone)));
    assert!(mailbox.is_empty());
}

#[test]
fn dropping_an_unfinished_scan_releases_its_view() {
    let (client, mailbox) = client(1);
    let mut pages = client.pages(ScanOptions::default());
    ask_core(&mut pages, &mailbox);
    assert_eq!(pages.on_response(rows(&["a"], Rest::Held(VIEW))).map(|rows| rows.len()), Ok(1));
    take_request(&mailbox);
    drop(pages);
    let (_, start, view, post) = take_request(&mailbox);
    assert_eq!(view, Some(VIEW), "the release names the view");
    let Op::Read { query: Query::Scan { end, .. }, .. } = post.request else { panic!() };
    assert!(start >= end && !end.is_empty(), "nothing is to be read: {start:?} to {end:?}");
    drop(client.pages(ScanOptions::default()));
    assert!(mailbox.is_empty(), "a scan without a view sends no release");
}

#[test]
fn scan_past_its_deadline_sends_no_request() {
    let (client, mailbox) = client(1);
    let mut pages = Pages::new(&client, ScanOptions::default(), Some(clock::now()));
    assert_eq!(pages.next_blocking(), Some(Err(ReadError::TimedOut)));
    assert!(mailbox.is_empty());
}

#[test]
fn response_that_is_not_a_page_is_an_error_instead_of_a_panic() {
    let no_rows = rows(&[], Rest::More);
    for answer in [no_rows, Response::Value(None), Response::Written { version: 1 }, Response::Done] {
        let (client, mailbox) = client(1);
        let mut pages = client.pages(ScanOptions::default());
        ask_core(&mut pages, &mailbox);
        assert_eq!(
            pages.on_response(answer.clone()),
            Err(ReadError::from_unknown(UnknownReason::BadAnswer)),
            "{answer:?}"
        );
    }
}
