//! Decides on each decoded operation, of a stream or of a single call: by its user's limits, then by its rights.

use std::sync::Arc;

use kv_core::{
    command::Action,
    error::Error,
    io::Operation,
    types::UserId,
    users::{Need, Proof, User, Users},
};

use super::{Pass, lacks, note_denial, unknown};
use crate::{
    audit::{Audited, Line},
    connections::{meter::Meter, ticket::Ticket},
    shared::Shared,
};

/// Decides on the operations of one message. It must not be held over an `await`, or it would miss a newer table.
pub(crate) struct Admission<'a> {
    shared: &'a Shared,
    pass: &'a Pass,
    users: Option<Arc<Users>>,
    user: Option<Arc<User>>,
    meter: Option<Arc<Meter>>,
}

impl<'a> Admission<'a> {
    pub(crate) fn new(shared: &'a Shared, pass: &'a Pass) -> Self {
        let users = shared.users.table();
        let user = users.as_deref().and_then(|users| pass.user_in(users)).cloned();
        let meter = user.as_ref().and_then(|user| shared.users.meter(user.id));
        // The stream may be older than the limit.
        if let (Some(meter), Some(connection)) = (&meter, &pass.origin.0)
            && meter.connect(connection).is_err()
        {
            connection.close();
        }
        Self { shared, pass, users, user, meter }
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
    /// believed. A ticket must be told the result.
    pub(crate) fn admit(&self, operation: &mut Operation, said: UserId) -> Result<Option<Box<Ticket>>, Error> {
        if self.pass.is_forwarded() {
            let proof = Proof::Forwarded(said);
            operation.set_user(said);
            let user = self.users.as_ref().and_then(|users| users.identify(&proof, 0));
            return self.allowed(user, &proof, operation).map(|()| None);
        }
        operation.set_user(self.user());
        let (audit, line) = (&self.shared.audit, || self.line(self.user.as_ref(), operation));
        if let Some(meter) = &self.meter {
            meter.take(operation.bytes()).inspect_err(|error| audit.refused(line, "limited", error.message()))?;
        }
        self.allowed(self.user.as_ref(), &self.pass.proof, operation)?;
        let is_audited = match operation.need() {
            Need::Read(_) => audit.has(Audited::Reads),
            Need::Write(_) => audit.has(Audited::Writes),
            _ => false,
        };
        Ok(Ticket::new(self.meter.clone(), is_audited.then(|| audit.begin(line()))))
    }

    fn allowed(&self, user: Option<&Arc<User>>, proof: &Proof, operation: &Operation) -> Result<(), Error> {
        let reason = match user {
            _ if self.users.is_none() => return Ok(()),
            Some(user) if user.rights.allow(operation.need()) => return Ok(()),
            Some(user) => lacks(&user.name, operation.need()),
            None => unknown(proof),
        };
        note_denial(self.shared, self.pass.port, self.line(user, operation), &reason);
        Err(Error::denied(reason))
    }

    fn line(&self, user: Option<&Arc<User>>, operation: &Operation) -> Line {
        let (what, key) = match operation {
            Operation::Get { key, .. } => ("get", Some(key)),
            Operation::Write { write, .. } if write.action == Action::Delete => ("delete", Some(&write.key)),
            Operation::Write { write, .. } => ("put", Some(&write.key)),
            Operation::OpenSession(_) => ("open_session", None),
            Operation::WaitDurable { .. } => ("wait_durable", None),
            Operation::ChangeCluster(_) | Operation::TransferLeader { .. } => ("order", None),
        };
        Line { key: key.map(|key| key.as_bytes().to_vec()), ..self.pass.line_as(user, what) }
    }
}
