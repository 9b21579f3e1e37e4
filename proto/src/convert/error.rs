//! Wire conversions for errors. See [`status`](crate::status) for the gRPC status that wraps the error of a unary call.

use kv_core::{
    error::{Cause, Error, ErrorKind, Outcome},
    types::{NodeId, Revision},
};

use super::{
    map::{row_from_wire, row_to_wire},
    values::{entry_from_wire, entry_to_wire},
};
use crate::v1;

/// The causes that are sent between nodes.
const CAUSES: [(Cause, v1::ErrorCause); 2] =
    [(Cause::NoAdministrator, v1::ErrorCause::NoAdministrator), (Cause::AddressInUse, v1::ErrorCause::AddressInUse)];

/// Encodes an error, including its outcome and any routing, retry or conflict details.
pub fn error_to_wire(error: &Error) -> v1::ErrorDetail {
    v1::ErrorDetail {
        kind: kind_to_wire(error.kind()).into(),
        outcome: match error.outcome() {
            Outcome::NotApplied => v1::Outcome::NotApplied,
            Outcome::Unknown => v1::Outcome::Unknown,
        }
        .into(),
        message: error.message().to_owned(),
        row: error.row().map(row_to_wire),
        leader: error.leader().map_or(0, |node| node.0),
        retry_after_ms: error.retry_after_ms(),
        current: error.current().map(|revision| revision.0),
        current_entry: error.current_entry().cloned().map(entry_to_wire),
        counter: error.counter(),
        cause: CAUSES.iter().find(|(cause, _)| error.is(*cause)).map_or(0, |(_, wire)| (*wire).into()),
    }
}

/// Decodes an error. An unrecognized kind from a later version decodes as `Internal`. A missing outcome decodes as
/// `Unknown`, the conservative choice.
pub fn error_from_wire(detail: v1::ErrorDetail) -> Error {
    let kind = ErrorKind::ALL.into_iter().find(|kind| kind_to_wire(*kind) == detail.kind());
    let kind = kind.unwrap_or(ErrorKind::Internal);
    let cause = CAUSES.iter().find(|(_, wire)| *wire == detail.cause());
    let error = match detail.outcome() {
        v1::Outcome::NotApplied => Error::not_applied(kind, detail.message),
        v1::Outcome::Unknown | v1::Outcome::Unspecified => Error::unknown(kind, detail.message),
    };
    let error = cause.into_iter().fold(error, |error, (cause, _)| error.because(*cause));
    error.with(|own| {
        own.row = detail.row.map(row_from_wire);
        own.leader = (detail.leader != 0).then_some(NodeId(detail.leader));
        own.retry_after_ms = detail.retry_after_ms;
        own.current = detail.current.map(Revision);
        own.current_entry = detail.current_entry.and_then(|entry| entry_from_wire(entry).ok());
        own.counter = detail.counter;
    })
}

/// Returns the error to report when the response to a read is malformed or does not match the request.
pub fn unexpected_answer() -> Error {
    Error::not_applied(
        ErrorKind::Internal,
        "a node's response does not match the request; the nodes may run different versions",
    )
}

fn kind_to_wire(kind: ErrorKind) -> v1::ErrorKind {
    match kind {
        ErrorKind::NotLeader => v1::ErrorKind::NotOwner,
        ErrorKind::StaleEpoch => v1::ErrorKind::StaleEpoch,
        ErrorKind::NoQuorum => v1::ErrorKind::NoQuorum,
        ErrorKind::Overloaded => v1::ErrorKind::Overloaded,
        ErrorKind::DiskFull => v1::ErrorKind::DiskFull,
        ErrorKind::Timeout => v1::ErrorKind::Timeout,
        ErrorKind::SessionExpired => v1::ErrorKind::SessionExpired,
        ErrorKind::Conflict => v1::ErrorKind::Conflict,
        ErrorKind::Invalid => v1::ErrorKind::Invalid,
        ErrorKind::WrongCluster => v1::ErrorKind::WrongCluster,
        ErrorKind::Corrupt => v1::ErrorKind::Corrupt,
        ErrorKind::HistoryLost => v1::ErrorKind::HistoryLost,
        _ => v1::ErrorKind::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_core::types::{Epoch, ShardId};

    fn detail(kind: v1::ErrorKind, outcome: v1::Outcome) -> v1::ErrorDetail {
        v1::ErrorDetail { kind: kind.into(), outcome: outcome.into(), ..v1::ErrorDetail::default() }
    }

    #[test]
    fn every_kind_of_error_keeps_its_name_and_a_missing_outcome_is_unknown() {
        // The protocol numbers its error kinds consecutively, so the first unknown number marks the end of the list.
        let kinds: Vec<_> = (0..).map_while(|number| v1::ErrorKind::try_from(number).ok()).collect();
        assert!(kinds.len() > 10, "{kinds:?}");
        for kind in kinds {
            let expected = match kind {
                v1::ErrorKind::Unspecified => "Internal".to_owned(),
                kind => format!("{kind:?}"),
            };
            let told = error_from_wire(detail(kind, v1::Outcome::NotApplied));
            assert_eq!((told.kind().name(), told.outcome()), (&*expected, Outcome::NotApplied));
            assert_eq!(error_from_wire(detail(kind, v1::Outcome::Unspecified)).outcome(), Outcome::Unknown);
            assert_eq!(error_from_wire(detail(kind, v1::Outcome::Unknown)).outcome(), Outcome::Unknown);
        }
        // Simulate an error from a later version, with an unrecognized kind and outcome.
        let strange = v1::ErrorDetail { kind: 77, outcome: 9, ..v1::ErrorDetail::default() };
        assert_eq!(
            (error_from_wire(strange.clone()).kind(), error_from_wire(strange).outcome()),
            (ErrorKind::Internal, Outcome::Unknown)
        );
    }

    #[test]
    fn an_error_has_the_leader_and_the_time_to_wait() {
        let told = error_from_wire(v1::ErrorDetail {
            message: "moved".to_owned(),
            row: Some(v1::ShardRow { shard: 3, epoch: 7, ..v1::ShardRow::default() }),
            leader: 2,
            retry_after_ms: Some(30),
            current: Some(11),
            ..detail(v1::ErrorKind::NotOwner, v1::Outcome::NotApplied)
        });
        assert_eq!((told.message(), told.leader(), told.retry_after_ms()), ("moved", Some(NodeId(2)), Some(30)));
        assert_eq!(told.row().map(|row| (row.shard, row.epoch)), Some((ShardId(3), Epoch(7))));
        assert_eq!(told.current(), Some(Revision(11)));
        assert_eq!(error_from_wire(detail(v1::ErrorKind::NotOwner, v1::Outcome::NotApplied)).leader(), None);
    }
}
