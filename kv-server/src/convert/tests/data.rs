//! Wire format tests and a fuzz target for scans, watches, transactions and TTLs.

use bytes::Bytes;
use kv_core::{
    error::{Error, ErrorKind},
    io::{Answer, Consistency, Operation},
    range::KeyRange,
    scan::{Found, Page, PageRequest, Scan},
    shard_map::Arc,
    snapshot::SnapshotAnswer,
    totals::{Grouping, Totals},
    types::{ClusterId, Entry, Key, Position, Revision, ShardId, Value},
    watch::{Changes, ChangesRequest, Event, EventKind, WatchToken},
};
use kv_judge::fuzz::Target;
use kv_proto::{
    convert::snapshot_answer_from_wire,
    frame,
    v1::{self, op, result},
};
use prost::Message;
use tonic::Status;

use super::{
    super::*,
    fuzz::{REQUEST_MEMORY_FACTOR, decode_error_kind, with_memory_limit},
    snapshots,
};

const ARC: Arc = Arc { first: Position(5), last: Position(90) };

pub(super) fn page_request() -> PageRequest {
    let scan = Scan { range: KeyRange::prefix(b"a/"), reverse: true, keys_only: false };
    PageRequest { scan, arc: ARC, count_max: 3, bytes_max: 100, entry_bytes_max: Some(200), totals: None }
}

fn changes_request() -> ChangesRequest {
    let range = KeyRange::prefix(b"a/");
    let unlisted = Some("a/5".into());
    ChangesRequest {
        range,
        arc: ARC,
        after: Some(Revision(0)),
        generation: kv_core::types::Generation::of(5),
        unlisted,
        keys_only: true,
        catch_up: false,
        since: None,
    }
}

fn page() -> Page {
    let entry = Entry { revision: Revision(4), value: Value::new("v").unwrap() };
    let found = |key, ttl_millis| Found { key: Key::new(key).unwrap(), entry: entry.clone(), ttl_millis };
    Page {
        arc: ARC,
        entries: vec![found("a/2", Some(0)), found("a/1", None)],
        next: Some("a/1".into()),
        left_out: Some(300),
        groups: Vec::new(),
    }
}

fn changes() -> Box<Changes> {
    let event = |kind| Event {
        kind,
        key: Key::new("a/1").unwrap(),
        revision: Revision(3),
        place: Revision(5),
        value: Value::default(),
    };
    let changes = [EventKind::Put, EventKind::Delete, EventKind::Expired].map(event).to_vec();
    let listed = vec![event(EventKind::Exists)];
    Box::new(Changes {
        generation: kv_core::types::Generation::of(6),
        arc: ARC,
        shard: ShardId(2),
        revision: Revision(3),
        changes,
        missed_after: None,
        listed,
        unlisted: Some(Bytes::new()),
    })
}

fn transaction() -> v1::TransactRequest {
    v1::TransactRequest {
        requirements: vec![v1::Requirement { key: "{t}1".into(), revision: 3, range: None }],
        reads: vec!["{t}2".into()],
        mutations: vec![v1::Mutation { key: "{t}3".into(), value: "v".into(), ttl_ms: 9, ..Default::default() }],
        session: Some(v1::SessionStamp { session: 1, sequence: 2, floor: 1 }),
    }
}

/// Returns valid sample operations for scan pages, TTLs, increments, transactions and change polling.
pub(super) fn operations() -> [op::Operation; 7] {
    let put = Some(v1::PutRequest { key: "k".into(), ..Default::default() });
    [
        op::Operation::Page(page_request_to_wire(&page_request(), Consistency::Stale)),
        op::Operation::PutWithTtl(v1::PutWithTtlRequest { put, ttl_ms: 5, keep_ttl: false }),
        op::Operation::Renew(v1::RenewRequest { key: "k".into(), ttl_ms: 5, if_revision: 2, ..Default::default() }),
        op::Operation::GetTtl(v1::GetRequest { key: "k".into(), ..Default::default() }),
        op::Operation::Increment(v1::IncrementRequest {
            key: "k".into(),
            by: -1,
            ttl_ms: 5,
            session: None,
            ..Default::default()
        }),
        op::Operation::Transact(transaction()),
        op::Operation::Changes(changes_request_to_wire(changes_request())),
    ]
}

fn answer(answer: Answer) -> result::Result {
    answer_to_wire(answer).unwrap()
}

#[test]
fn requests_and_responses_between_nodes_round_trip() {
    for consistency in [Consistency::Linearizable, Consistency::Bounded { age_micros_max: 7_000 }, Consistency::Stale] {
        let decoded =
            operation_from_wire(Some(op::Operation::Page(page_request_to_wire(&page_request(), consistency))));
        assert_eq!(decoded, Ok(Operation::Page { request: Box::new(page_request()), consistency }));
    }
    let decoded = operation_from_wire(Some(op::Operation::Changes(changes_request_to_wire(changes_request()))));
    assert_eq!(decoded, Ok(Operation::Changes(Box::new(changes_request()))));
    let result::Result::Page(sent) = answer(Answer::Page(Box::new(page()))) else { panic!("a page") };
    assert_eq!(page_from_wire(sent, &page_request()), Ok(page()));
    for changes in [Some(changes()), None] {
        let result::Result::Changes(sent) = answer(Answer::Changes(changes.clone())) else { panic!("changes") };
        assert_eq!(changes_from_wire(sent, &changes_request()), Ok(changes));
    }
}

#[test]
fn a_catch_up_round_trips_only_if_requested() {
    let starting = ChangesRequest { catch_up: true, unlisted: None, ..changes_request() };
    let continuing = ChangesRequest { catch_up: true, since: Some(Revision(0)), ..changes_request() };
    let decode = |request| operation_from_wire(Some(op::Operation::Changes(changes_request_to_wire(request))));
    assert_eq!(decode(continuing.clone()), Ok(Operation::Changes(Box::new(continuing.clone()))));
    assert!(decode(ChangesRequest { unlisted: None, ..continuing.clone() }).is_err());

    let received = |changes: &Changes, request: &ChangesRequest| {
        let result::Result::Changes(sent) = answer(Answer::Changes(Some(Box::new(changes.clone())))) else {
            panic!("changes")
        };
        changes_from_wire(sent, request)
    };
    let later = Changes { listed: changes().changes, ..*changes() };
    let first = Changes { changes: Vec::new(), missed_after: Some(Revision(0)), ..later.clone() };
    assert_eq!(received(&first, &starting), Ok(Some(Box::new(first.clone()))));
    assert_eq!(received(&later, &continuing), Ok(Some(Box::new(later.clone()))));
    assert_eq!(received(&first, &changes_request()), Err(unexpected_answer()));
    assert_eq!(received(&later, &changes_request()), Err(unexpected_answer()));
    assert_eq!(received(&changes(), &continuing), Err(unexpected_answer()), "a plain listing omits the deletes");
}

#[test]
fn totals_round_trip_only_if_requested() {
    let grouping = Grouping::new(2, b"/").unwrap();
    let asked = PageRequest { scan: Scan::default(), totals: Some(grouping), ..page_request() };
    let consistency = Consistency::Stale;
    let decoded = operation_from_wire(Some(op::Operation::Page(page_request_to_wire(&asked, consistency))));
    assert_eq!(decoded, Ok(Operation::Page { request: Box::new(asked.clone()), consistency }));
    let mut totals = Totals::default();
    totals.keys = 3;
    totals.sum = i128::MIN;
    totals.max = Some(0);
    let page = Page { entries: Vec::new(), groups: vec![("a/".into(), totals)], ..page() };
    let result::Result::Page(sent) = answer(Answer::Page(Box::new(page.clone()))) else { panic!("a page") };
    assert_eq!(page_from_wire(sent.clone(), &asked), Ok(page));
    assert_eq!(page_from_wire(sent, &page_request()), Err(unexpected_answer()));
}

#[test]
fn a_response_that_does_not_match_its_request_is_rejected() {
    let result::Result::Page(sent) = answer(Answer::Page(Box::new(page()))) else { panic!("a page") };
    let changed: [fn(&mut PageRequest); 4] = [
        |asked| asked.scan.reverse = false,
        |asked| asked.scan.range = KeyRange::prefix(b"a/1"),
        |asked| asked.count_max = 1,
        |asked| asked.arc.last = Position(89),
    ];
    for change in changed {
        let mut asked = page_request();
        change(&mut asked);
        assert_eq!(page_from_wire(sent.clone(), &asked), Err(unexpected_answer()), "{asked:?}");
    }
    let result::Result::Changes(sent) = answer(Answer::Changes(Some(changes()))) else { panic!("changes") };
    let other_keys = ChangesRequest { range: KeyRange::prefix(b"b"), ..changes_request() };
    assert_eq!(changes_from_wire(sent.clone(), &other_keys), Err(unexpected_answer()));
    assert_eq!(
        changes_from_wire(v1::ChangesResponse { revision: 2, ..sent }, &changes_request()),
        Err(unexpected_answer())
    );
}

#[test]
fn requests_out_of_bounds_are_refused_with_their_cause() {
    use op::Operation::{Changes, Increment, Page, PutWithTtl, Renew, Transact};
    let [Page(page), PutWithTtl(put), Renew(renew), _, Increment(add), _, Changes(changes)] = operations() else {
        panic!()
    };
    let long = Bytes::from(vec![b'k'; 4_098]);
    let key = Bytes::from("{t}3");
    let delete = v1::Mutation { key: key.clone(), delete: true, ttl_ms: 1, ..Default::default() };

    for (operation, cause) in [
        (Page(v1::PageRequest { totals: Some(v1::Grouping::default()), ..page.clone() }), "reverse"),
        (
            Page(v1::PageRequest {
                totals: Some(v1::Grouping { prefix_bytes: 0, separator: long.clone() }),
                ..page.clone()
            }),
            "separator",
        ),
        (Page(v1::PageRequest { count_max: 0, ..page.clone() }), "count_max"),
        (Page(v1::PageRequest { count_max: 1_001, ..page.clone() }), "count_max"),
        (Page(v1::PageRequest { bytes_max: (1 << 20) + 1, ..page.clone() }), "bytes_max"),
        (Page(v1::PageRequest { arc: Some(v1::Arc { first: 2, last: 1 }), ..page.clone() }), "arc"),
        (
            Page(v1::PageRequest { range: Some(v1::KeyRange { prefix: long.clone(), ..Default::default() }), ..page }),
            "4098",
        ),
        (PutWithTtl(v1::PutWithTtlRequest { ttl_ms: 0, ..put }), "time to live"),
        (PutWithTtl(v1::PutWithTtlRequest { put: None, ttl_ms: 1, keep_ttl: false }), "without a put"),
        (Renew(v1::RenewRequest { ttl_ms: 0, ..renew }), "time to live"),
        (Increment(v1::IncrementRequest { ttl_ms: u64::MAX, ..add }), "time to live"),
        (Transact(v1::TransactRequest::default()), "empty"),
        (Transact(v1::TransactRequest { reads: vec![key; 129], ..transaction() }), "128"),
        (Transact(v1::TransactRequest { mutations: vec![delete], ..transaction() }), "deletes"),
        (Changes(v1::ChangesRequest { arc: None, ..changes.clone() }), "arc"),
        (Changes(v1::ChangesRequest { unlisted: Some(long), ..changes }), "4098"),
    ] {
        let error = operation_from_wire(Some(operation)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid, "{cause}: {error}");
        assert!(error.message().contains(cause), "{cause}: {error}");
    }
}

/// Fuzzes the decoding of scan, watch and transaction requests, and of page, changes and snapshot responses from
/// another node. The first input byte selects the message type.
#[test]
fn a_range_or_its_answer() {
    let range = Some(v1::KeyRange { prefix: "a/".into(), from: "a/1".into(), to: "a/7".into() });
    let scan = v1::ScanRequest { range: range.clone(), after: "a/2".into(), limit: Some(3), ..Default::default() };
    let after = WatchToken::at(ClusterId(1), &KeyRange::default(), Revision(3), None).encode();
    let table = Answer::Snapshot(Box::new(SnapshotAnswer::Table(snapshots::table())));
    let answers = [Answer::Page(Box::new(page())), Answer::Changes(Some(changes())), table];
    let seeds = [
        scan.encode_to_vec(),
        v1::WatchRequest { range, after, ..Default::default() }.encode_to_vec(),
        transaction().encode_to_vec(),
    ];
    let answers = answers.map(|answer| [vec![3], answer_to_result(1, Ok(answer)).encode_to_vec()].concat());
    let mut seeds: Vec<_> =
        seeds.into_iter().zip(0..).map(|(seed, what)| [vec![what], seed].concat()).chain(answers).collect();
    let consistency = v1::Consistency::Snapshot.into();
    let of_a_snapshot = v1::ScanRequest { consistency, snapshot: snapshots::ID.to_string(), ..scan };
    seeds.push([vec![0], of_a_snapshot.encode_to_vec()].concat());

    Target { name: "range", runs: 40_000, bytes_max: 4 * 1024, seeds }.run(|input| {
        let Some((what, bytes)) = input.split_first() else { return "nothing".to_owned() };
        let bytes = Bytes::copy_from_slice(bytes);
        let read: Result<Result<&str, Error>, Status> = with_memory_limit(REQUEST_MEMORY_FACTOR, bytes.len(), || {
            Ok(match what % 4 {
                0 => scan_from_wire(frame::decode(bytes)?)
                    .map(|(scan, _)| scan.range.check().map(|()| "a scan").unwrap()),
                1 => watch_from_wire(frame::decode(bytes)?).map(|_| "a watch"),
                2 => operation_from_wire(Some(op::Operation::Transact(frame::decode(bytes)?))).map(|_| "a transaction"),
                _ => match v1::Result::decode(bytes).ok().and_then(|result| result.result) {
                    Some(result::Result::Page(page)) => page_from_wire(page, &page_request()).map(|_| "a page"),
                    Some(result::Result::Changes(found)) => {
                        let asked = ChangesRequest { range: KeyRange::default(), catch_up: true, ..changes_request() };
                        changes_from_wire(found, &asked).map(|_| "changes")
                    }
                    Some(result::Result::Snapshot(state)) => snapshot_answer_from_wire(state).map(|_| "a snapshot"),
                    _ => Ok("another answer"),
                },
            })
        });

        match read {
            Ok(Ok(what)) => what.to_owned(),
            // Cut the message off at the first number or quoted key, since those vary between inputs.
            Ok(Err(error)) => {
                error.message().chars().take_while(|letter| !letter.is_ascii_digit() && *letter != '"').collect()
            }
            Err(status) => decode_error_kind(&status),
        }
    });
}
