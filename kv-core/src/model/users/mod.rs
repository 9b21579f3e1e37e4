//! Users and their rights: the table by which every node decides who may do what.
//!
//! The meta shard holds the [`UserStore`]: the table, and the audit events. Once authentication is on, each node
//! keeps a copy of the table in a file, and decides by it, with or without the meta shard.
//!
//! Invariant: authentication is never switched off again, and the version of a node's table never falls.
//!
//! Invariant: no token enters the core. It sees only the SHA-256 of a token.

mod change;
mod codec;
mod permissions;
#[cfg(test)]
mod tests;
mod user_store;

use std::{collections::BTreeMap, fmt, sync::Arc};

pub use self::{
    change::{UserChange, UserChangeError},
    permissions::{Need, PREFIXES_MAX, Rights},
    user_store::{AUDIT_EVENT_BYTES_MAX, AUDIT_EVENTS_MAX, AuditEvent, UserStore, UserStoreCommand},
};
use crate::model::types::UserId;

/// Most users of a cluster. A further one is refused.
pub const USERS_MAX: usize = 1_000;
/// Most encoded bytes of the table, which travels in one message. A change past it is refused.
pub const TABLE_BYTES_MAX: usize = 512 * 1024;
/// Most old tokens of a user that are still valid. A further rotation with an overlap is refused.
pub const OLD_TOKENS_MAX: usize = 4;
/// Longest name of a user in bytes, as that of a certificate's common name.
pub const NAME_BYTES_MAX: usize = 64;

/// The SHA-256 of a token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenHash(pub [u8; 32]);

impl fmt::Debug for TokenHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenHash(..)")
    }
}

/// A caller's proof of who it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// It has none.
    None,
    /// It has shown a token.
    Token(TokenHash),
    /// Its valid certificate has this common name.
    Certificate(String),
    /// A member passes a call on for this user.
    Forwarded(UserId),
}

/// The limits of a user at each node; 0 stands for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// Operations in a second.
    pub operations: u32,
    /// Bytes of keys and values in a second, in both directions.
    pub bytes: u32,
    /// Open connections.
    pub connections: u32,
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    /// A random number. A later user of the same name has another one, and so none of this one's sessions.
    pub id: UserId,
    /// The name.
    pub name: String,
    /// The rights.
    pub rights: Rights,
    /// The limits.
    pub limits: Limits,
    /// The token.
    pub token: TokenHash,
    /// Tokens from before rotations, each with the end of its validity in seconds since 1970.
    pub former: Vec<(TokenHash, u64)>,
}

impl User {
    /// A user without limits.
    #[must_use]
    pub fn new(id: UserId, name: &str, rights: Rights, token: TokenHash) -> Self {
        Self { id, name: name.to_owned(), rights, limits: Limits::default(), token, former: Vec::new() }
    }
}

/// One version of the table of users.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users {
    version: u64,
    is_on: bool,
    by_name: BTreeMap<String, Arc<User>>,
    by_id: BTreeMap<UserId, Arc<User>>,
    by_token: BTreeMap<TokenHash, Arc<User>>,
}

impl Users {
    /// The table of a node that knows only that authentication is on. It admits nobody.
    #[must_use]
    pub fn locked() -> Self {
        Self { is_on: true, ..Self::default() }
    }

    /// Whether it is [`Users::locked`].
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

    /// The number of changes so far.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Whether authentication is on. Until then the table decides nothing.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.is_on
    }

    /// All users, ascending by name.
    pub fn iter(&self) -> impl Iterator<Item = &User> {
        self.by_name.values().map(Arc::as_ref)
    }

    /// The user whom a proof shows at this time, in seconds since 1970.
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

/// Whether a user may have this name. Such a name needs no escape in an address, a header, a log or a terminal.
#[must_use]
pub fn is_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte))
}
