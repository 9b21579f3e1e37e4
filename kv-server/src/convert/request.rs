//! Decodes client requests. Requests that can never succeed are refused here with a message.

use kv_core::{
    command::{Action, Condition, SessionStamp, Write},
    error::Error,
    io::{Consistency, Operation},
    types::{Durability, Key, LogIndex, Revision, Sequence, SessionId, ShardId, Term, Token, Ttl, UserId, Value},
};
use kv_proto::v1::{self, op};

use super::{
    cluster::durability_from_wire, ranges::page_request_from_wire, transaction::transaction_from_wire,
    watch::changes_request_from_wire,
};

/// Decodes an operation of a stream.
pub(crate) fn operation_from_wire(operation: Option<op::Operation>) -> Result<Operation, Error> {
    match operation {
        Some(op::Operation::Get(get)) => get_from_wire(get),
        Some(op::Operation::Put(put)) => put_from_wire(put),
        Some(op::Operation::Delete(delete)) => delete_from_wire(delete),
        Some(op::Operation::OpenSession(open)) => Ok(Operation::OpenSession(UserId::NOBODY, Key::new(open.key).ok())),
        Some(op::Operation::WaitDurable(wait)) => match wait.token {
            Some(token) => Ok(Operation::WaitDurable {
                token: Token { shard: ShardId(token.shard), term: Term(token.term), index: LogIndex(token.index) },
            }),
            None => Err(Error::invalid("wait_durable without a token; give the token that the write returned")),
        },
        Some(op::Operation::Page(page)) => page_request_from_wire(page),
        Some(op::Operation::PutWithTtl(put)) => put_with_ttl_from_wire(put),
        Some(op::Operation::Renew(renew)) => {
            let condition = if renew.if_revision == 0 { Condition::Always } else { condition_on(renew.if_revision) };
            let action =
                ttl_unless(("remove_ttl", renew.remove_ttl), renew.ttl_ms)?.map_or(Action::Persist, Action::Renew);
            sync_write(Key::new(renew.key)?, action, condition, renew.session)
        }
        Some(op::Operation::GetTtl(get)) => {
            let consistency = consistency_from_wire(get.consistency, get.age_ms_max)?;
            Ok(Operation::GetTtl { key: Key::new(get.key)?, consistency })
        }
        Some(op::Operation::Increment(add)) => sync_write(
            Key::new(add.key)?,
            Action::Increment(add.by, ttl_if_set(add.ttl_ms)?),
            Condition::Always,
            add.session,
        ),
        Some(op::Operation::Transact(request)) => Ok(Operation::Transact(Box::new(transaction_from_wire(request)?))),
        Some(op::Operation::Changes(request)) => Ok(Operation::Changes(Box::new(changes_request_from_wire(request)?))),
        None => Err(Error::invalid(
            "an unknown operation; this version knows get, put, delete, open_session, wait_durable, page, put_with_ttl, \
             renew, get_ttl, increment, transact and changes",
        )),
    }
}

/// Decodes a get.
pub(crate) fn get_from_wire(get: v1::GetRequest) -> Result<Operation, Error> {
    let consistency = consistency_from_wire(get.consistency, get.age_ms_max)?;
    Ok(Operation::Get { key: Key::new(get.key)?, consistency })
}

/// Decodes the consistency of a read.
pub(super) fn consistency_from_wire(consistency: i32, age_ms_max: u64) -> Result<Consistency, Error> {
    Ok(match v1::Consistency::try_from(consistency) {
        Ok(v1::Consistency::Unspecified | v1::Consistency::Linearizable) => Consistency::Linearizable,
        // No replica can prove an age of 0. The leader can prove that its state was current after the request arrived.
        Ok(v1::Consistency::Bounded) if age_ms_max == 0 => Consistency::Linearizable,
        Ok(v1::Consistency::Bounded) => Consistency::Bounded { age_micros_max: age_ms_max.saturating_mul(1_000) },
        Ok(v1::Consistency::Stale) => Consistency::Stale,
        Err(_) => return Err(Error::invalid(format!("consistency {consistency} is not known"))),
    })
}

/// Decodes a put.
pub(crate) fn put_from_wire(put: v1::PutRequest) -> Result<Operation, Error> {
    put_as(put, Action::Put)
}

fn put_with_ttl_from_wire(request: v1::PutWithTtlRequest) -> Result<Operation, Error> {
    let put =
        request.put.ok_or_else(|| Error::invalid("put_with_ttl without a put; give the key and the value in `put`"))?;
    match ttl_unless(("keep_ttl", request.keep_ttl), request.ttl_ms)? {
        Some(ttl) => put_as(put, |value| Action::PutWithTtl(value, ttl)),
        None => put_as(put, Action::PutKeepingTtl),
    }
}

/// Decodes a time to live that must be given, unless a flag takes its place.
fn ttl_unless((flag, is_set): (&str, bool), millis: u64) -> Result<Option<Ttl>, Error> {
    match (is_set, millis) {
        (false, _) => Ttl::from_millis(millis).map(Some),
        (true, 0) => Ok(None),
        (true, _) => Err(Error::invalid(format!("the request has both ttl_ms and {flag}; leave one out"))),
    }
}

fn put_as(put: v1::PutRequest, action: impl FnOnce(Value) -> Action) -> Result<Operation, Error> {
    let condition = match put.condition {
        None | Some(v1::put_request::Condition::IfAbsent(false)) => Condition::Always,
        Some(v1::put_request::Condition::IfAbsent(true)) => Condition::Absent,
        Some(v1::put_request::Condition::IfRevision(revision)) => condition_on(revision),
    };
    let write = Write {
        key: Key::new(put.key)?,
        action: action(Value::new(put.value)?),
        condition,
        return_previous: put.return_previous,
        session: session_from_wire(put.session)?,
    };
    Ok(Operation::Write { write, durability: durability_from_wire(put.durability)? })
}

/// Decodes a delete.
pub(crate) fn delete_from_wire(delete: v1::DeleteRequest) -> Result<Operation, Error> {
    let condition = match delete.condition {
        None | Some(v1::delete_request::Condition::IfAbsent(false)) => Condition::Always,
        Some(v1::delete_request::Condition::IfAbsent(true)) => Condition::Absent,
        Some(v1::delete_request::Condition::IfRevision(revision)) => condition_on(revision),
    };
    let write = Write {
        key: Key::new(delete.key)?,
        action: Action::Delete,
        condition,
        return_previous: delete.return_previous,
        session: session_from_wire(delete.session)?,
    };
    Ok(Operation::Write { write, durability: durability_from_wire(delete.durability)? })
}

/// A write that is sync whatever the cluster's default is.
fn sync_write(
    key: Key,
    action: Action,
    condition: Condition,
    session: Option<v1::SessionStamp>,
) -> Result<Operation, Error> {
    let write = Write { key, action, condition, return_previous: false, session: session_from_wire(session)? };
    Ok(Operation::Write { write, durability: Some(Durability::Sync) })
}

/// Decodes a time to live for which 0 means: for ever.
pub(super) fn ttl_if_set(millis: u64) -> Result<Option<Ttl>, Error> {
    (millis != 0).then(|| Ttl::from_millis(millis)).transpose()
}

/// Revision 0 stands for an absent key, here as everywhere.
fn condition_on(revision: u64) -> Condition {
    if revision == 0 { Condition::Absent } else { Condition::RevisionIs(Revision(revision)) }
}

pub(super) fn session_from_wire(session: Option<v1::SessionStamp>) -> Result<Option<SessionStamp>, Error> {
    let Some(stamp) = session else { return Ok(None) };
    if stamp.session == 0 || stamp.sequence == 0 {
        return Err(Error::invalid("session and sequence begin at 1; open a session, or leave the stamp out"));
    }
    if stamp.floor > stamp.sequence {
        return Err(Error::invalid("the floor is above the sequence: the write would count as finished"));
    }
    Ok(Some(SessionStamp {
        session: SessionId(stamp.session),
        sequence: Sequence(stamp.sequence),
        floor: Sequence(stamp.floor),
        user: UserId::NOBODY,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::error::ErrorKind;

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
    fn a_node_that_ignores_the_fields_for_kept_deadlines_refuses_their_requests() {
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
            assert_eq!(known.unwrap().level(), kv_core::level::Level::GENERATIONS);
            assert!(refused(ignored.map_err(kv_core::command::explain_older_refusal)).contains("older version"));
        }
        let both = v1::PutWithTtlRequest { put: Some(put("k")), ttl_ms: 1, keep_ttl: true };
        assert!(refused(put_with_ttl_from_wire(both)).contains("both"));
    }

    #[test]
    fn a_read_that_allows_no_age_is_linearizable() {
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
}
