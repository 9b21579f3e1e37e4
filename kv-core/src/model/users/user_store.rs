//! The meta shard's store of users and audit events.
//!
//! Invariant: the user store judges the caller of each command again, by the table at that place of the log. So an
//! administrator who was revoked can't act through a node that has not heard of it yet.

use std::{collections::BTreeMap, sync::Arc};

use super::{Credential, Need, UserChange, UserChangeError, Users};
use crate::model::{level::Level, types::NodeId};

/// Most audit events that the user store keeps. Past it the oldest one goes.
pub const AUDIT_EVENTS_MAX: usize = 2_048;
/// Longest description of an audit event, in bytes. The node cuts a longer one.
pub const AUDIT_EVENT_BYTES_MAX: usize = 1_024;

/// An audit event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditEvent {
    /// Its time in seconds since 1970, by the clock of the node that was asked.
    pub seconds: u64,
    /// That node.
    pub node: NodeId,
    /// The caller's name; empty if it has none.
    pub user: String,
    /// The caller's address.
    pub from: String,
    /// A description for people.
    pub what: String,
}

impl AuditEvent {
    /// Whether it is the same operation from the same host within a minute. Retries must not push other audit events out.
    fn repeats(&self, last: &Self) -> bool {
        let [host, last_host] = [self, last].map(|audit_event| audit_event.from.rsplit_once(':').map(|(host, _)| host));
        (&self.user, &self.what, host) == (&last.user, &last.what, last_host)
            && self.seconds.abs_diff(last.seconds) < 60
    }
}

/// A command for the user store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "it travels in a box")]
pub enum UserStoreCommand {
    /// Changes nothing. A read of the user store after it is linearizable, and its caller an administrator at this time.
    Read(Credential, u64),
    /// Records an audit event, and makes its change if it has one.
    Record(Credential, AuditEvent, Option<UserChange>),
    /// Takes the table that the nodes have, if it is newer. That happens only after a recovery.
    Restore(Arc<Users>),
    /// Records an event that no user has requested, unless the user store has it already. It needs
    /// [`Level::CLUSTER_EVENTS`].
    Event(AuditEvent),
}

impl UserStoreCommand {
    /// The level that a build needs to read it.
    #[must_use]
    pub fn level(&self) -> Level {
        let has_backup_permission = match self {
            Self::Read(..) => false,
            Self::Record(_, _, change) => {
                change.as_ref().and_then(UserChange::permissions).is_some_and(|rights| rights.backup)
            }
            Self::Restore(users) => users.iter().any(|user| user.rights.backup),
            Self::Event(_) => return Level::CLUSTER_EVENTS,
        };
        if has_backup_permission { Level::BACKUP_RIGHT } else { Level::MEMBERS }
    }
}

/// Users and audit events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserStore {
    /// The table.
    pub users: Arc<Users>,
    /// The last audit events, numbered from 1.
    pub events: BTreeMap<u64, AuditEvent>,
}

impl UserStore {
    /// Applies a command. Returns the numbers of the audit events that came or went.
    ///
    /// # Errors
    /// If it is refused. Then nothing has changed.
    pub fn apply(&mut self, command: &UserStoreCommand) -> Result<Vec<u64>, UserChangeError> {
        match command {
            UserStoreCommand::Read(credential, seconds) => self.check_admin(credential, *seconds)?,
            UserStoreCommand::Restore(users) if users.version > self.users.version && users.is_on => {
                self.users = Arc::clone(users);
            }
            UserStoreCommand::Restore(_) => {}
            UserStoreCommand::Record(credential, audit_event, change) => {
                // The owner of a node's data directory needs no proof. That is the way back in when all tokens are
                // lost.
                if !matches!(change, Some(UserChange::NewAdministrator(_))) {
                    self.check_admin(credential, audit_event.seconds)?;
                }
                if let Some(change) = change {
                    self.users = Arc::new(self.users.after(change, audit_event.seconds)?);
                }

                // A client's retries must not push other events out of the store.
                if change.is_none() && self.events.last_key_value().is_some_and(|(_, last)| audit_event.repeats(last)) {
                    return Ok(Vec::new());
                }
                return Ok(self.push(audit_event));
            }
            UserStoreCommand::Event(audit_event) if !self.has(&audit_event.what) => return Ok(self.push(audit_event)),
            UserStoreCommand::Event(_) => {}
        }
        Ok(Vec::new())
    }

    /// Whether it has an audit event with this description.
    #[must_use]
    pub fn has(&self, what: &str) -> bool {
        self.events.values().any(|audit_event| audit_event.what == what)
    }

    /// Adds an audit event. Returns the numbers of the audit events that came or went.
    fn push(&mut self, audit_event: &AuditEvent) -> Vec<u64> {
        let number = self.events.last_key_value().map_or(1, |(last, _)| last.saturating_add(1));
        self.events.insert(number, audit_event.clone());
        let gone = if self.events.len() > AUDIT_EVENTS_MAX { self.events.pop_first() } else { None };
        gone.map(|(oldest, _)| oldest).into_iter().chain([number]).collect()
    }

    fn check_admin(&self, credential: &Credential, seconds: u64) -> Result<(), UserChangeError> {
        let may = self.users.identify(credential, seconds).is_some_and(|user| user.rights.allow(Need::Admin));
        if may || !self.users.is_on { Ok(()) } else { Err(UserChangeError::NoAdministrator) }
    }
}
