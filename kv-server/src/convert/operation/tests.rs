//! Tests for decoding individual requests and encoding their responses.

use std::assert_matches;

use kv_core::types::{Entry, LogIndex, ShardId, Term, Token};

use super::*;

fn put(key: &'static str) -> v1::PutRequest {
    v1::PutRequest { key: key.into(), value: "v".into(), ..Default::default() }
}

fn refused(operation: Result<Operation, Error>) -> String {
    let error = operation.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    error.message().to_owned()
}

#[test]
fn requests_that_can_never_succeed_are_refused_with_a_message() {
    assert!(refused(put_from_wire(put(""))).contains("key is empty"));
    let large = v1::PutRequest { value: vec![0; 1024 * 1024 + 1].into(), ..put("k") };
    assert!(refused(put_from_wire(large)).contains("at most 1048576"));
    assert!(refused(put_from_wire(v1::PutRequest { durability: 7, ..put("k") })).contains("durability 7"));
    let stamp = v1::SessionStamp { session: 1, sequence: 2, floor: 3 };
    assert!(refused(put_from_wire(v1::PutRequest { session: Some(stamp), ..put("k") })).contains("floor"));
    assert!(refused(operation_from_wire(None)).contains("an unknown operation"));
    let get = v1::GetRequest { key: "k".into(), consistency: 9, age_ms_max: 0 };
    assert!(refused(get_from_wire(get)).contains("consistency 9"));
    let wait = op::Operation::WaitDurable(v1::WaitDurableRequest { token: None });
    assert!(refused(operation_from_wire(Some(wait))).contains("token"));
}

#[test]
fn keep_ttl_requests_are_rejected_by_a_node_that_ignores_their_fields() {
    let requests = |is_known: bool| {
        let key_keeping_ttl = if is_known { "k".into() } else { Default::default() };
        let mutations = vec![v1::Mutation { key_keeping_ttl, ..Default::default() }];
        [
            op::Operation::PutWithTtl(v1::PutWithTtlRequest { put: Some(put("k")), ttl_ms: 0, keep_ttl: is_known }),
            op::Operation::Renew(v1::RenewRequest { key: "k".into(), remove_ttl: is_known, ..Default::default() }),
            op::Operation::Transact(v1::TransactRequest { mutations, ..Default::default() }),
        ]
        .map(|request| operation_from_wire(Some(request)))
    };
    for (known, ignored) in requests(true).into_iter().zip(requests(false)) {
        assert_eq!(known.unwrap().level(), kv_core::level::Level::KEPT_DEADLINES);
        assert!(!refused(ignored).is_empty());
    }
    let both = v1::PutWithTtlRequest { put: Some(put("k")), ttl_ms: 1, keep_ttl: true };
    assert!(refused(put_with_ttl_from_wire(both)).contains("both"));
}

#[test]
fn a_read_with_zero_max_staleness_is_linearizable() {
    let asked = |age_ms_max| {
        let consistency = v1::Consistency::Bounded.into();
        match get_from_wire(v1::GetRequest { key: "k".into(), consistency, age_ms_max }) {
            Ok(Operation::Get { consistency, .. }) => consistency,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(asked(0), Consistency::Linearizable);
    assert_eq!(asked(1), Consistency::Bounded { age_micros_max: 1_000 });
}

#[test]
fn conditions_and_durability_are_decoded() {
    let request = v1::PutRequest {
        condition: Some(v1::put_request::Condition::IfRevision(4)),
        durability: v1::Durability::Sync.into(),
        ..put("k")
    };
    let Ok(Operation::Write { write, durability }) = put_from_wire(request) else { panic!("a write") };
    assert_eq!(write.condition, Condition::RevisionIs(Revision(4)));
    assert_eq!(durability, Some(Durability::Sync));
    let request = v1::DeleteRequest {
        key: "k".into(),
        condition: Some(v1::delete_request::Condition::IfRevision(0)),
        ..Default::default()
    };
    let Ok(Operation::Write { write, durability }) = delete_from_wire(request) else { panic!("a write") };
    assert_eq!((write.condition, durability), (Condition::Absent, None));
}

#[test]
fn a_write_reports_its_durability() {
    let token = Token { shard: ShardId(1), term: Term(2), index: LogIndex(3) };
    let written = answer_to_write(Answer::Written {
        revision: Revision(9),
        previous: Previous::Entry(Entry { revision: Revision(8), value: Value::new("old").unwrap() }),
        token: Some(token),
    });
    let written = written.unwrap();
    assert_eq!(written.revision, Some(9));
    assert_eq!(written.durability(), v1::Durability::Sync);
    assert_matches!(written.previous.unwrap().state, Some(previous::State::Entry(entry)) if entry.revision == 8);
    let accepted = answer_to_write(Answer::Accepted { token }).unwrap();
    assert_eq!((accepted.revision, accepted.durability()), (None, v1::Durability::Async));
}

#[test]
fn wait_durable_reports_each_outcome() {
    let fate = |answer| match answer_to_result(7, Ok(answer)).result {
        Some(result::Result::WaitDurable(response)) => response.fate(),
        other => panic!("{other:?}"),
    };
    let fates = [Answer::Durable, Answer::Lost, Answer::Forgotten].map(fate);
    assert_eq!(fates, [v1::Fate::Durable, v1::Fate::Lost, v1::Fate::Unknown]);
}

#[test]
fn an_age_is_rounded_up() {
    let got = |age_micros| answer_to_get(Answer::Got { entry: None, revision: Revision(1), age_micros }).unwrap();
    assert_eq!(got(Some(0)).age_ms, Some(0));
    assert_eq!(got(Some(1)).age_ms, Some(1));
    assert_eq!(got(None).age_ms, None);
}
