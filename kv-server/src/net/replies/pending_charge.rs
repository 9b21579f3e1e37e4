//! The accounts that are left to do when an operation is answered.

use std::sync::Arc;

use kv_core::{
    error::{Error, ErrorKind},
    types::Revision,
};
use kv_proto::v1::{self, result::Result as Answered, snapshot_result::State, transact_response::Outcome};

use crate::{convert::read_bytes, net::limits::user_limits::UserRateLimiter, telemetry::audit::PendingLine};

/// Goes with an operation whose user has limits, or that is audited.
pub(crate) struct PendingCharge {
    meter: Option<Arc<UserRateLimiter>>,
    /// A transaction has a line for each key.
    lines: Vec<PendingLine>,
    opens_snapshot: bool,
}

impl PendingCharge {
    /// `None` if there is nothing to do.
    pub(crate) fn new(
        meter: Option<Arc<UserRateLimiter>>,
        lines: Vec<PendingLine>,
        opens_snapshot: bool,
    ) -> Option<Box<Self>> {
        (meter.is_some() || !lines.is_empty()).then(|| Box::new(Self { meter, lines, opens_snapshot }))
    }

    /// Counts the bytes that were read and the shards that were pinned, and audits the outcome.
    pub(crate) fn settle(self, result: &Result<Answered, Error>) {
        if let Some(meter) = &self.meter {
            meter.charge_bytes(match result {
                Ok(answer) => read_bytes(answer),
                Err(error) => error.current_entry().map_or(0, |entry| entry.value.as_bytes().len()),
            });
            if self.opens_snapshot
                && let Ok(Answered::Snapshot(v1::SnapshotResult { state: Some(State::Table(table)) })) = result
            {
                meter.charge_snapshot_open(table.parts.len());
            }
        }

        let not_done = match result {
            Ok(Answered::Transact(v1::TransactResponse { outcome: Some(Outcome::Unmet(unmet)) })) => {
                Some(Error::conflict(Revision(unmet.current)))
            }
            Ok(Answered::Transact(v1::TransactResponse { outcome: Some(Outcome::Aborted(_)) })) => {
                Some(Error::not_applied(ErrorKind::Conflict, "the transaction was aborted"))
            }
            Ok(Answered::Transact(v1::TransactResponse { outcome: Some(Outcome::Refused(_)) })) => {
                Some(Error::invalid("the increment, or the command on a topic, was refused"))
            }
            Ok(Answered::Snapshot(v1::SnapshotResult { state: Some(State::Lost(_)) })) => {
                Some(Error::not_applied(ErrorKind::HistoryLost, "the snapshot is lost"))
            }
            Ok(Answered::Snapshot(v1::SnapshotResult { state: Some(State::NeedsCut(_)) })) => {
                Some(Error::not_applied(ErrorKind::NotLeader, "the snapshot needs the leader of the meta shard"))
            }
            _ => None,
        };
        self.lines.into_iter().for_each(|line| line.end(result.as_ref().err().or(not_done.as_ref())));
    }
}
