//! The meta shard's store of users and audit events.
//!
//! Invariant: the store re-authorizes every command against the user table as of the command's position in the Raft
//! log. A revoked administrator therefore can't act through a node that hasn't received the revocation yet.

use std::{collections::BTreeMap, sync::Arc};

use super::{Credential, Need, TokenHash, UserChange, UserChangeError, Users};
use crate::model::{level::Level, types::NodeId};

/// Maximum number of audit events that the user store retains. Beyond that, the oldest event is evicted.
pub const AUDIT_EVENTS_MAX: usize = 2_048;
/// Maximum length of an audit event's description, in bytes. The node truncates longer descriptions.
pub const AUDIT_EVENT_BYTES_MAX: usize = 1_024;

/// An entry in the cluster's audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditEvent {
    /// The time of the event in seconds since the Unix epoch, according to the node that received the request.
    pub seconds: u64,
    /// The node that received the request.
    pub node: NodeId,
    /// The name of the user who made the request, or an empty string if there is none.
    pub user: String,
    /// The client's network address.
    pub from: String,
    /// A human-readable description of the event.
    pub what: String,
}

impl AuditEvent {
    /// Checks whether this event repeats `last`: the same operation by the same user from the same host, within a
    /// minute. This keeps client retries from evicting other audit events.
    fn repeats(&self, last: &Self) -> bool {
        let [host, last_host] = [self, last].map(|audit_event| audit_event.from.rsplit_once(':').map(|(host, _)| host));
        (&self.user, &self.what, host) == (&last.user, &last.what, last_host)
            && self.seconds.abs_diff(last.seconds) < 60
    }
}

/// A replicated command that operates on the meta shard's user store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "it travels in a box")]
pub enum UserStoreCommand {
    /// A read barrier that changes nothing. Success confirms that the credential belonged to an administrator at the
    /// given Unix time, and makes a subsequent read of the user store linearizable.
    Read(Credential, u64),
    /// Records an audit event, and applies the accompanying user change, if any.
    Record(Credential, AuditEvent, Option<UserChange>),
    /// Replaces the meta shard's user table with a copy that a node had stored, if the copy is newer. This is only
    /// needed after a cluster recovery, which can leave the meta shard with an older table.
    Restore(Arc<Users>),
    /// Records an audit event that no user request caused, unless the audit log already has an event with the same
    /// description. Requires the feature level [`Level::CLUSTER_EVENTS`].
    Event(AuditEvent),
    /// Deletes old tokens whose overlap has ended, so that setting a clock back can't make them valid again. Unknown
    /// and current tokens are ignored. Requires the feature level [`Level::TOKEN_DELETION`].
    DeleteOldTokens(Vec<TokenHash>),
}

impl UserStoreCommand {
    /// Returns the minimum feature level that a build must support to decode this command.
    #[must_use]
    pub fn level(&self) -> Level {
        let has_backup_permission = match self {
            Self::Read(..) => false,
            Self::Record(_, _, change) => {
                change.as_ref().and_then(UserChange::permissions).is_some_and(|rights| rights.backup)
            }
            Self::Restore(users) => users.iter().any(|user| user.rights.backup),
            Self::Event(_) => return Level::CLUSTER_EVENTS,
            Self::DeleteOldTokens(_) => return Level::TOKEN_DELETION,
        };
        if has_backup_permission { Level::BACKUP_RIGHT } else { Level::MEMBERS }
    }
}

/// The user table and the audit log, as stored in the meta shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserStore {
    /// The current user table.
    pub users: Arc<Users>,
    /// The most recent audit events, keyed by a sequence number that starts at 1.
    pub events: BTreeMap<u64, AuditEvent>,
}

impl UserStore {
    /// Applies `command`, and returns the sequence numbers of the audit events that were added or evicted.
    ///
    /// # Errors
    /// Fails if the command is rejected, in which case the store is unchanged.
    pub fn apply(&mut self, command: &UserStoreCommand) -> Result<Vec<u64>, UserChangeError> {
        match command {
            UserStoreCommand::Read(credential, seconds) => self.check_admin(credential, *seconds)?,
            UserStoreCommand::Restore(users) if users.version > self.users.version && users.is_on => {
                self.users = Arc::clone(users);
            }
            UserStoreCommand::Restore(_) => {}
            UserStoreCommand::Record(credential, audit_event, change) => {
                // The owner of a node's data directory needs no credential. This is how access is recovered when all
                // tokens are lost.
                if !matches!(change, Some(UserChange::NewAdministrator(_))) {
                    self.check_admin(credential, audit_event.seconds)?;
                }
                if let Some(change) = change {
                    self.users = Arc::new(self.users.after(change, audit_event.seconds)?);
                }

                // A client's retries must not evict other events from the store.
                if change.is_none() && self.events.last_key_value().is_some_and(|(_, last)| audit_event.repeats(last)) {
                    return Ok(Vec::new());
                }
                return Ok(self.push(audit_event));
            }
            UserStoreCommand::Event(audit_event) if !self.has(&audit_event.what) => return Ok(self.push(audit_event)),
            UserStoreCommand::Event(_) => {}
            UserStoreCommand::DeleteOldTokens(tokens) => {
                if let Some(users) = self.users.without_old_tokens(tokens) {
                    self.users = Arc::new(users);
                }
            }
        }
        Ok(Vec::new())
    }

    /// Checks whether the store has an audit event with the description `what`.
    #[must_use]
    pub fn has(&self, what: &str) -> bool {
        self.events.values().any(|audit_event| audit_event.what == what)
    }

    /// Appends an audit event, evicting the oldest one if the log is full. Returns the sequence numbers of the evicted
    /// and added events.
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
