//! Decides on each decoded operation, of a stream or of a single call, and on scans and watches:
//! by its user's limits, then by its rights.
//!
//! - A request with more than one second's bytes waits until the user's allowance is full.
//! - A connection counts towards the limits from its first operation after they were set.
//! - Any right allows a user to read the map, and to call `OpenSession` and `WaitDurable`.
//! - A session belongs to the user who opened it.
//! - The id of a snapshot grants no right to keys. Any user who knows it can renew the snapshot, and only its opener can close it.

use std::sync::Arc;

use kv_core::{
    command::Transaction,
    error::Error,
    io::{Operation, SnapshotRequest},
    range::KeyRange,
    topic::TopicAction,
    types::{Key, UserId},
    users::{Credential, Need, User, Users},
};

use super::{
    caller::Caller,
    refusals::{missing_permission_reason, unknown_user_reason},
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

/// Decides on the operations of one message. It must not be held over an `await`, or it would miss a newer table.
pub(crate) struct Admission<'a> {
    security: &'a Security,
    caller: &'a Caller,
    users: Option<Arc<Users>>,
    user: Option<Arc<User>>,
    meter: Option<Arc<UserRateLimiter>>,
}

impl<'a> Admission<'a> {
    pub(crate) fn new(security: &'a Security, caller: &'a Caller) -> Self {
        let users = security.users.table();
        let user = users.as_deref().and_then(|users| caller.user_in(users)).cloned();
        let meter = user.as_ref().and_then(|user| security.users.meter(user.id));
        // The stream may be older than the limit.
        if let (Some(meter), Some(connection)) = (&meter, &caller.origin.0)
            && meter.connect(connection).is_err()
        {
            connection.close();
        }
        Self { security, caller, users, user, meter }
    }

    /// Whether the caller has limits.
    pub(crate) fn is_limited(&self) -> bool {
        self.meter.is_some()
    }

    /// The caller.
    pub(crate) fn user(&self) -> UserId {
        self.user.as_ref().map_or(UserId::NOBODY, |user| user.id)
    }

    /// Admits an operation, and binds its session to its user. `said` is the user whom the sender names; only a member is
    /// believed. A pending charge must be told the result.
    pub(crate) fn admit(&self, operation: &mut Operation, said: UserId) -> Result<Option<Box<PendingCharge>>, Error> {
        if self.caller.is_forwarded() {
            let credential = Credential::Forwarded(said);
            operation.set_user(said);
            let user = self.users.as_ref().and_then(|users| users.identify(&credential, 0));
            return self
                .check_permission(user, &credential, operation.need(), || self.audit_line(user, operation))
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
        self.begin(operation.need(), operation.bytes(), line)?;
        let lines = match operation.need() {
            Need::Read(_) | Need::ReadRange(_) if audit.is_enabled_for(Audited::Reads) => vec![audit.begin(line())],
            Need::Write(_) if audit.is_enabled_for(Audited::Writes) => vec![audit.begin(line())],
            Need::Transact(transaction) if audit.is_enabled_for(Audited::Writes) => self.transaction_lines(transaction),
            _ => Vec::new(),
        };
        let opens_snapshot =
            matches!(operation, Operation::Snapshot(request) if matches!(**request, SnapshotRequest::Open(..)));
        Ok(PendingCharge::new(self.meter.clone(), lines, opens_snapshot))
    }

    /// Whether a subscriber must get its messages by gets, and not by its wait. The audit of reads names each key. And
    /// where authentication can still be switched on, that may happen during a wait whose right nobody has checked.
    fn must_admit_each_message(&self) -> bool {
        self.security.audit.is_enabled_for(Audited::Reads) || (self.security.tls.is_some() && self.users.is_none())
    }

    /// Whether the caller has the right to read a key. Nothing is counted or audited.
    pub(crate) fn may_read(&self, key: &[u8]) -> bool {
        self.users.is_none() || self.user.as_ref().is_some_and(|user| user.rights.allow(Need::Read(key)))
    }

    /// Checks only the right to an operation, for a call that is counted already.
    pub(crate) fn check(&self, operation: &Operation) -> Result<(), Error> {
        let user = self.user.as_ref();
        self.check_permission(user, &self.caller.credential, operation.need(), || self.audit_line(user, operation))
    }

    /// Checks only the right to write a key, for a call whose operations follow.
    pub(crate) fn check_write(&self, what: &str, key: &[u8]) -> Result<(), Error> {
        let user = self.user.as_ref();
        let line = || Line { key: Some(key.to_vec()), ..self.caller.audit_line_as(user, what) };
        self.check_permission(user, &self.caller.credential, Need::Write(key), line)
    }

    /// Admits a scan or a watch as one operation. Returns its line, if reads are audited.
    pub(crate) fn admit_range(&self, what: &str, range: &KeyRange) -> Result<Option<PendingLine>, Error> {
        let audit = &self.security.audit;
        let line = || self.range_line(self.user.as_ref(), what, range);
        self.begin(Need::ReadRange(range), range.bytes(), line)?;
        Ok(audit.is_enabled_for(Audited::Reads).then(|| audit.begin(line())))
    }

    /// Decides whether an open scan or watch may give out so many bytes more. The user owes them.
    pub(crate) fn admit_more_bytes(&self, what: &str, range: &KeyRange, bytes: usize) -> Result<(), Error> {
        let user = self.user.as_ref();
        self.check_permission(user, &self.caller.credential, Need::ReadRange(range), || {
            self.range_line(user, what, range)
        })?;
        self.meter.iter().for_each(|meter| meter.charge_bytes(bytes));
        Ok(())
    }

    /// Counts an operation of the caller, and checks its right.
    fn begin(&self, need: Need<'_>, bytes: usize, line: impl Fn() -> Line) -> Result<(), Error> {
        if let Some(meter) = &self.meter {
            meter
                .take(bytes)
                .inspect_err(|error| self.security.audit.record_refusal(&line, "limited", error.message()))?;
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
        Err(Error::denied(reason))
    }

    fn audit_line(&self, user: Option<&Arc<User>>, operation: &Operation) -> Line {
        let what = match method_of(operation) {
            Method::Other => "order",
            method => method.label(),
        };
        let key = match operation.need() {
            Need::ReadRange(range) => return self.range_line(user, what, range),
            Need::Read(key) | Need::Write(key) => Some(key),
            Need::Transact(transaction) => {
                let lacks = |need| user.is_some_and(|user| !user.rights.allow(need));
                let mut written = transaction.written_keys().map(|key| &key.as_bytes()[..]);
                let mut keys = transaction.keys().map(|key| &key.as_bytes()[..]);
                let first = keys.clone().next();
                written
                    .find(|key| lacks(Need::Write(key)))
                    .or_else(|| keys.find(|key| lacks(Need::Read(key))))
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

    /// A line for each key that a transaction changes, and for each that it reads or requires if reads are audited.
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
        let written = transaction.mutations.iter();
        let topic =
            transaction.topic.iter().map(|command| line(topic_label(&command.action), command.partition.head()));
        let counted = transaction.increments.iter().map(|(key, _)| line("transact_increment", key));
        read.chain(topic)
            .chain(counted)
            .chain(
                written.map(|one| line(if one.put.is_some() { "transact_put" } else { "transact_delete" }, &one.key)),
            )
            .collect()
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
