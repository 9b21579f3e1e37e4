//! Users and permissions: the table that every node uses to authenticate and authorize requests.
//!
//! The meta shard holds the [`UserStore`], which contains the user table and the audit log. Once authentication is
//! enabled, each node keeps a copy of the table in a file and enforces it whether or not the meta shard is available.
//!
//! Invariant: once enabled, authentication is never disabled, and the version of a node's table never decreases.
//!
//! Invariant: plaintext tokens never enter the core. It only handles their SHA-256 hashes.

mod change;
mod codec;
mod permissions;
#[cfg(test)]
mod tests;
mod user_store;

use std::{collections::BTreeMap, fmt, sync::Arc};

pub use self::{
    change::{UserChange, UserChangeError},
    permissions::{Need, PREFIXES_MAX, Rights, check_new_prefix},
    user_store::{AUDIT_EVENT_BYTES_MAX, AUDIT_EVENTS_MAX, AuditEvent, UserStore, UserStoreCommand},
};
use crate::model::types::UserId;

/// Maximum number of users in a cluster. Adding more is rejected.
pub const USERS_MAX: usize = 1_000;
/// Maximum encoded size of the user table in bytes, limited because the table is sent in a single message. Adding a
/// user or setting permissions is rejected if it would exceed this size.
pub const TABLE_BYTES_MAX: usize = 512 * 1024;
/// Maximum number of old tokens per user that are still valid after rotations. A rotation that would leave more old
/// tokens valid is rejected.
pub const OLD_TOKENS_MAX: usize = 4;
/// Maximum length of a user name in bytes, which matches the limit on a certificate's common name.
pub const NAME_BYTES_MAX: usize = 64;

/// The SHA-256 hash of a user's authentication token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenHash(pub [u8; 32]);

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenHash(..)")
    }
}

/// The credential that a client presents to authenticate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// The client presented no credential.
    None,
    /// The client presented a token with the given hash.
    Token(TokenHash),
    /// The client presented a valid certificate with the given common name.
    Certificate(String),
    /// Another cluster member forwarded the request on behalf of the given user.
    Forwarded(UserId),
}

/// A user's rate and connection limits, enforced separately on each node. A value of 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of operations per second.
    pub operations: u32,
    /// Maximum number of key and value bytes per second, counting both directions.
    pub bytes: u32,
    /// Maximum number of open connections.
    pub connections: u32,
}

/// A user account, with its permissions, limits and token hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// The user's random id. A user that is later created with the same name gets a different id, and so can't access
    /// this user's sessions.
    pub id: UserId,
    /// The user's unique name.
    pub name: String,
    /// The user's permissions.
    pub rights: Rights,
    /// The user's rate and connection limits.
    pub limits: Limits,
    /// The hash of the user's current token.
    pub token: TokenHash,
    /// The hashes of tokens that were replaced by rotations, each with its expiry time in seconds since the Unix epoch.
    pub former: Vec<(TokenHash, u64)>,
}

impl User {
    /// Creates a user with no rate or connection limits.
    #[must_use]
    pub fn new(id: UserId, name: &str, rights: Rights, token: TokenHash) -> Self {
        Self { id, name: name.to_owned(), rights, limits: Limits::default(), token, former: Vec::new() }
    }
}

/// An immutable version of the user table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users {
    version: u64,
    is_on: bool,
    by_name: BTreeMap<String, Arc<User>>,
    by_id: BTreeMap<UserId, Arc<User>>,
    by_token: BTreeMap<TokenHash, Arc<User>>,
}

impl Users {
    /// Returns a table that has authentication enabled and no users, so it rejects every client. A node uses it when it
    /// knows that authentication is enabled but doesn't have the real table.
    #[must_use]
    pub fn locked() -> Self {
        Self { is_on: true, ..Self::default() }
    }

    /// Checks whether this is the placeholder table returned by [`Users::locked`].
    #[must_use]
    pub fn is_locked(&self) -> bool {
        self.is_on && self.version == 0
    }

    fn new(version: u64, is_on: bool, by_name: BTreeMap<String, Arc<User>>) -> Self {
        let mut by_id = BTreeMap::new();
        let mut by_token = BTreeMap::new();
        for user in by_name.values() {
            by_id.insert(user.id, Arc::clone(user));
            by_token.insert(user.token, Arc::clone(user));
            by_token.extend(user.former.iter().map(|(token, _)| (*token, Arc::clone(user))));
        }
        Self { version, is_on, by_name, by_id, by_token }
    }

    /// Returns the table's version, which is the number of changes applied so far.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns whether authentication is enabled. The user table is only enforced if it is.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// Iterates over all users, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = &User> {
        self.by_name.values().map(Arc::as_ref)
    }

    /// Returns the user that `credential` authenticates at the Unix time `seconds`, if any.
    #[must_use]
    pub fn identify(&self, credential: &Credential, seconds: u64) -> Option<&Arc<User>> {
        match credential {
            Credential::None => None,
            Credential::Certificate(name) => self.by_name.get(name),
            Credential::Forwarded(id) => self.by_id.get(id),
            Credential::Token(token) => self.by_token.get(token).filter(|user| {
                user.token == *token || user.former.iter().any(|(old, until)| old == token && seconds < *until)
            }),
        }
    }
}

/// Checks whether `name` is a valid user name. Valid names need no escaping in URLs, headers, logs or terminals.
#[must_use]
pub fn is_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte))
}
