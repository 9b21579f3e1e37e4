//! The rate limit accounting and audit logging that must be done when an operation completes.

use std::sync::Arc;

use kv_core::{
    error::{Error, ErrorKind},
    types::Revision,
};
use kv_proto::v1::{self, result::Result as Answered, snapshot_result::State, transact_response::Outcome};

use crate::{convert::read_bytes, net::limits::user_limits::UserRateLimiter, telemetry::audit::PendingLine};

/// The rate limit accounting and audit logging that remain to be done when an operation completes. Only created for
/// operations that are audited or whose user is rate-limited.
pub(crate) struct PendingCharge {
    rate_limiter: Option<Arc<UserRateLimiter>>,
    /// The audit log lines that await the operation's outcome. A transaction has one line per key.
    lines: Vec<PendingLine>,
    opens_snapshot: bool,
}

impl PendingCharge {
    /// Prepares the rate limit accounting and audit logging for an operation. Returns `None` if the operation is
    /// neither rate-limited nor audited.
    pub(crate) fn new(
        rate_limiter: Option<Arc<UserRateLimiter>>,
        lines: Vec<PendingLine>,
        opens_snapshot: bool,
    ) -> Option<Box<Self>> {
        (rate_limiter.is_some() || !lines.is_empty()).then(|| Box::new(Self { rate_limiter, lines, opens_snapshot }))
    }

    /// Finishes the accounting for a completed operation, and writes its outcome to the audit log. The user's rate
    /// limits are charged for the bytes read and, if the operation opened a snapshot, for each shard that the snapshot
    /// covers.
    pub(crate) fn settle(self, result: &Result<Answered, Error>) {
        if let Some(rate_limiter) = &self.rate_limiter {
            rate_limiter.charge_bytes(match result {
                Ok(answer) => read_bytes(answer),
                Err(error) => error.current_entry().map_or(0, |entry| entry.value.as_bytes().len()),
            });
            if self.opens_snapshot
                && let Ok(Answered::Snapshot(v1::SnapshotResult { state: Some(State::Table(table)) })) = result
            {
                rate_limiter.charge_snapshot_open(table.parts.len());
            }
        }

        let not_done = match result {
            Ok(Answered::Transact(v1::TransactResponse { outcome: Some(Outcome::Unmet(unmet)), .. })) => {
                Some(Error::conflict(Revision(unmet.current)))
            }
            Ok(Answered::Transact(v1::TransactResponse { outcome: Some(Outcome::Aborted(_)), .. })) => {
                Some(Error::not_applied(ErrorKind::Conflict, "the transaction was aborted"))
            }
            Ok(Answered::Transact(v1::TransactResponse { outcome: Some(Outcome::Refused(_)), .. })) => {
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
