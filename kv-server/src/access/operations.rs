//! Admission control for decoded operations (from batch streams or unary calls), scans and watches. The user's rate
//! limits are checked first, then the user's permissions.
//!
//! - A request larger than one second's byte quota waits until the user's allowance is full.
//! - A connection counts towards the limits from its first operation after the limits were set.
//! - Any permission allows a user to read the shard map and to call `OpenSession` and `WaitDurable`.
//! - A session belongs to the user who opened it.
//! - A snapshot id grants no access to keys. Any user who knows the id can renew the snapshot, but only the user who
//!   opened the snapshot can close it.

use std::sync::Arc;

use kv_client::ticket;
use kv_core::{
    command::Transaction,
    error::Error,
    io::{Operation, SnapshotRequest},
    range::KeyRange,
    router::{renews_deliveries, renews_key},
    topic::TopicAction,
    types::{Key, UserId, Value},
    users::{Credential, Need, User, Users},
};

use super::{
    caller::Caller,
    refusals::{missing_permission_reason, permitted_prefixes, unknown_user_reason},
};
use crate::{
    convert::method_of,
    net::{limits::user_limits::UserRateLimiter, replies::pending_charge::PendingCharge},
    shared::security::Security,
    telemetry::{
        audit::{Audited, Line, PendingLine},
        metrics::Method,
    },
};

/// Rate-limits, authorizes and audits the operations of one request message. Don't hold it across an `await`, or it
/// could miss an update to the user table.
pub(crate) struct Admission<'a> {
    security: &'a Security,
    caller: &'a Caller,
    users: Option<Arc<Users>>,
    user: Option<Arc<User>>,
    rate_limiter: Option<Arc<UserRateLimiter>>,
}

impl<'a> Admission<'a> {
    pub(crate) fn new(security: &'a Security, caller: &'a Caller) -> Self {
        let users = security.users.table();
        let user = users.as_deref().and_then(|users| caller.user_in(users)).cloned();
        let rate_limiter = user.as_ref().and_then(|user| security.users.rate_limiter(user.id));
        // The stream may have been opened before the connection limit was set.
        if let (Some(rate_limiter), Some(connection)) = (&rate_limiter, &caller.origin.0)
            && rate_limiter.connect(connection).is_err()
        {
            connection.close();
        }
        Self { security, caller, users, user, rate_limiter }
    }

    /// Returns whether the caller's user has rate limits.
    pub(crate) fn is_limited(&self) -> bool {
        self.rate_limiter.is_some()
    }

    /// Returns the caller's user id, or `UserId::NOBODY` if the caller is not a known user.
    pub(crate) fn user(&self) -> UserId {
        self.user.as_ref().map_or(UserId::NOBODY, |user| user.id)
    }

    /// Rate-limits and authorizes an operation, and records the user in it so that its session belongs to that user.
    /// `claimed_user` is the user id that the sender supplied. It is trusted only if the sender is a cluster member.
    ///
    /// If this returns a `PendingCharge`, the caller must later pass it the operation's result, to complete the quota
    /// accounting and audit logging.
    pub(crate) fn admit(
        &self,
        operation: &mut Operation,
        claimed_user: UserId,
    ) -> Result<Option<Box<PendingCharge>>, Error> {
        if self.caller.is_forwarded() {
            let credential = Credential::Forwarded(claimed_user);
            operation.set_user(claimed_user);
            let user = self.users.as_ref().and_then(|users| users.identify(&credential, 0));
            return self
                .check_permission(user, &credential, operation.required_permission(), || {
                    self.audit_line(user, operation)
                })
                .map(|()| None);
        }
        operation.set_user(self.user());
        if let Operation::AwaitMessages(wait) = operation
            && self.must_admit_each_message()
        {
            wait.last_hash = None;
        }

        let audit = &self.security.audit;
        let line = || self.audit_line(self.user.as_ref(), operation);
        self.begin(operation.required_permission(), operation.bytes(), is_renewal(operation), line)?;
        check_new_tickets(operation).map_err(Error::invalid)?;
        let lines = match operation.required_permission() {
            Need::Read(_) | Need::ReadRange(_) if audit.is_enabled_for(Audited::Reads) => vec![audit.begin(line())],
            Need::Write(_) if audit.is_enabled_for(Audited::Writes) => vec![audit.begin(line())],
            Need::Transact(transaction) if audit.is_enabled_for(Audited::Writes) => self.transaction_lines(transaction),
            _ => Vec::new(),
        };
        let opens_snapshot =
            matches!(operation, Operation::Snapshot(request) if matches!(**request, SnapshotRequest::Open(..)));
        Ok(PendingCharge::new(self.rate_limiter.clone(), lines, opens_snapshot))
    }

    /// Returns whether a topic subscriber must fetch each message with a separate get, instead of receiving messages in
    /// the long poll's response. This is required in two cases:
    ///
    /// * Reads are audited, so the audit log must list every key.
    /// * Authentication is off, but could be enabled while the long poll is waiting. The poll's permissions would then
    ///   never have been checked.
    fn must_admit_each_message(&self) -> bool {
        self.security.audit.is_enabled_for(Audited::Reads) || (self.security.tls.is_some() && self.users.is_none())
    }

    /// Returns whether the caller is allowed to read `key`, without charging a rate limit or writing to the audit log.
    pub(crate) fn may_read(&self, key: &[u8]) -> bool {
        self.users.is_none() || self.user.as_ref().is_some_and(|user| user.rights.allow(Need::Read(key)))
    }

    /// Checks only the permission for an operation. Use this if the request was already charged to the rate limit.
    pub(crate) fn check(&self, operation: &Operation) -> Result<(), Error> {
        let user = self.user.as_ref();
        self.check_permission(user, &self.caller.credential, operation.required_permission(), || {
            self.audit_line(user, operation)
        })
    }

    /// Checks only the permission to write `key`. Use this as an early check for a request whose operations are
    /// admitted later.
    pub(crate) fn check_write(&self, what: &str, key: &[u8]) -> Result<(), Error> {
        let user = self.user.as_ref();
        let line = || Line { key: Some(key.to_vec()), ..self.caller.audit_line_as(user, what) };
        self.check_permission(user, &self.caller.credential, Need::Write(key), line)
    }

    /// Admits a scan or a watch as a single operation. Returns its pending audit line if reads are audited.
    pub(crate) fn admit_range(&self, what: &str, range: &KeyRange) -> Result<Option<PendingLine>, Error> {
        let audit = &self.security.audit;
        let line = || self.range_line(self.user.as_ref(), what, range);
        self.begin(Need::ReadRange(range), range.bytes(), false, line)?;
        Ok(audit.is_enabled_for(Audited::Reads).then(|| audit.begin(line())))
    }

    /// Checks that an open scan or watch is still authorized to read `range`, and charges `bytes` to the user's byte
    /// quota.
    pub(crate) fn admit_more_bytes(&self, what: &str, range: &KeyRange, bytes: usize) -> Result<(), Error> {
        let user = self.user.as_ref();
        self.check_permission(user, &self.caller.credential, Need::ReadRange(range), || {
            self.range_line(user, what, range)
        })?;
        self.rate_limiter.iter().for_each(|rate_limiter| rate_limiter.charge_bytes(bytes));
        Ok(())
    }

    /// Charges an operation to the caller's rate limit, then checks the caller's permission.
    fn begin(&self, need: Need<'_>, bytes: usize, is_renewal: bool, line: impl Fn() -> Line) -> Result<(), Error> {
        if let Some(rate_limiter) = &self.rate_limiter {
            let taken = if is_renewal { rate_limiter.take_renewal(bytes) } else { rate_limiter.take(bytes) };
            taken.inspect_err(|error| self.security.audit.record_refusal(&line, "limited", error.message()))?;
        }
        self.check_permission(self.user.as_ref(), &self.caller.credential, need, line)
    }

    fn check_permission(
        &self,
        user: Option<&Arc<User>>,
        credential: &Credential,
        need: Need<'_>,
        line: impl FnOnce() -> Line,
    ) -> Result<(), Error> {
        let reason = match user {
            _ if self.users.is_none() => return Ok(()),
            Some(user) if user.rights.allow(need) => return Ok(()),
            Some(user) => missing_permission_reason(&user.name, need),
            None => unknown_user_reason(credential),
        };
        self.security.record_denial(self.caller.port, line(), &reason);
        Err(Error::denied(reason + &user.map_or_default(|user| permitted_prefixes(&user.rights))))
    }

    fn audit_line(&self, user: Option<&Arc<User>>, operation: &Operation) -> Line {
        let what = match method_of(operation) {
            Method::Other => "order",
            method => method.label(),
        };
        let key = match operation.required_permission() {
            Need::ReadRange(range) => return self.range_line(user, what, range),
            Need::Read(key) | Need::Write(key) => Some(key),
            Need::Transact(transaction) => {
                let is_missing = |need| user.is_some_and(|user| !user.rights.allow(need));
                let mut written = transaction.written_keys().map(|key| &key.as_bytes()[..]);
                let mut keys = transaction.keys().map(|key| &key.as_bytes()[..]);
                let first = keys.clone().next();
                written
                    .find(|key| is_missing(Need::Write(key)))
                    .or_else(|| keys.find(|key| is_missing(Need::Read(key))))
                    .or(first)
            }
            Need::Any | Need::Monitor | Need::Admin | Need::Backup | Need::Restore => None,
        };
        Line { key: key.map(<[u8]>::to_vec), ..self.caller.audit_line_as(user, what) }
    }

    fn range_line(&self, user: Option<&Arc<User>>, what: &str, range: &KeyRange) -> Line {
        let key = Some(range.from.to_vec());
        let to = range.to.as_deref().map(<[u8]>::to_vec);
        Line { key, to, ..self.caller.audit_line_as(user, what) }
    }

    /// Starts an audit line for each key that a transaction writes. If reads are audited, keys that it reads or has
    /// conditions on also get a line.
    fn transaction_lines(&self, transaction: &Transaction) -> Vec<PendingLine> {
        let audit = &self.security.audit;
        let line = |what, key: &Key| {
            audit.begin(Line {
                key: Some(key.as_bytes().to_vec()),
                ..self.caller.audit_line_as(self.user.as_ref(), what)
            })
        };
        let read = transaction.requirements.iter().map(|(key, _)| key).chain(&transaction.reads);
        let read = read.filter(|_| audit.is_enabled_for(Audited::Reads)).map(|key| line("transact_get", key));
        let scanned = transaction.ranges.iter().filter(|_| audit.is_enabled_for(Audited::Reads));
        let scanned = scanned.map(|it| audit.begin(self.range_line(self.user.as_ref(), "transact_get", &it.range())));
        let written = transaction.mutations.iter();
        let topic =
            transaction.topic.iter().map(|command| line(topic_label(&command.action), command.partition.head()));
        let counted = transaction.increments.iter().map(|increment| line("transact_increment", &increment.key));
        read.chain(scanned)
            .chain(topic)
            .chain(counted)
            .chain(
                written.map(|one| line(if one.put.is_some() { "transact_put" } else { "transact_delete" }, &one.key)),
            )
            .collect()
    }
}

/// Checks the key prefixes of any WebSocket tickets that `operation` issues. Only the write can tell a new ticket from
/// an existing one, and its error reaches the issuer instead of the ticket holder. A full restore is exempt.
fn check_new_tickets(operation: &Operation) -> Result<(), String> {
    let check = |key: &Key, value: Option<&Value>| match value.map(Value::as_bytes) {
        // An application may keep its own data under the same prefix, so anything that isn't a ticket passes.
        Some(json) if ticket::is_key(key.as_bytes()) && json.len() <= ticket::RIGHTS_BYTES_MAX => {
            serde_json::from_slice::<ticket::Rights>(json).map_or(Ok(()), |rights| rights.check_new_prefixes())
        }
        _ => Ok(()),
    };
    match operation {
        Operation::Write { write, .. } => check(&write.key, write.action.value()),
        Operation::Transact(transaction) => (transaction.mutations.iter())
            .try_for_each(|mutation| check(&mutation.key, mutation.put.as_ref().map(|(value, _)| value))),
        _ => Ok(()),
    }
}

/// Returns whether `operation` only keeps a lock, a registration, a claimed message or a snapshot alive.
fn is_renewal(operation: &Operation) -> bool {
    match operation {
        Operation::Write { write, .. } => renews_key(&write.action, &write.condition, write.return_previous),
        Operation::Transact(transaction) => renews_deliveries(transaction),
        Operation::Snapshot(request) => {
            matches!(**request, SnapshotRequest::Renew(_) | SnapshotRequest::RenewEvictable(..))
        }
        _ => false,
    }
}

fn topic_label(action: &TopicAction) -> &'static str {
    match action {
        TopicAction::Append(_) | TopicAction::Publish(_) => "topic_append",
        TopicAction::Claim { .. } => "topic_claim",
        TopicAction::Ack(..) | TopicAction::Fail(..) => "topic_ack",
        TopicAction::RetryDead(..) => "topic_retry_dead",
        TopicAction::DiscardDead(..) => "topic_discard_dead",
        TopicAction::RemoveGroup(_) => "topic_remove_group",
        TopicAction::Configure(_) | TopicAction::Tune(_) => "topic_configure",
        TopicAction::Rewind(..) => "topic_rewind",
        TopicAction::Skip(..) => "topic_skip",
        TopicAction::Purge(_) | TopicAction::Cancel { .. } => "topic_purge",
        TopicAction::Sweep => "topic_sweep",
        TopicAction::Close => "topic_close",
    }
}
