//! Changes of the table of users.
//!
//! Invariant: while authentication is on, no change leaves the cluster without an administrator.

use std::{fmt, sync::Arc};

use super::{Need, OLD_TOKENS_MAX, PREFIXES_MAX, Rights, TABLE_BYTES_MAX, TokenHash, USERS_MAX, User, Users, is_name};
use crate::model::types::KEY_BYTES_MAX;

/// A change of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserChange {
    /// Adds a user.
    Add(User),
    /// Removes the user with this name.
    Revoke(String),
    /// Replaces the rights of the user with this name.
    SetPermissions(String, Rights),
    /// Sets those limits of a user that are given: operations, bytes, connections.
    Limit(String, [Option<u32>; 3]),
    /// Gives a user a new token. Earlier ones stay valid for at most so many seconds.
    Rotate(String, TokenHash, u64),
    /// Switches authentication on, with this administrator. Of all other users only those with these names stay.
    Enable(User, Vec<String>),
    /// Adds or replaces an administrator, at the request of the owner of a node's data directory.
    NewAdministrator(User),
}

/// The reason why the table was not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserChangeError {
    /// The caller is no administrator, or none any more.
    NoAdministrator,
    /// The name is not allowed.
    Name,
    /// There are no rights, or too many.
    InvalidPermissions,
    /// A user has this name.
    Exists,
    /// No user has this name.
    NoUser,
    /// No administrator would be left.
    LastAdministrator,
    /// The table is full.
    Full,
    /// Authentication is on already.
    AlreadyEnabled,
    /// The user has too many old tokens.
    TooManyOldTokens,
}

impl fmt::Display for UserChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoAdministrator => "the caller is no administrator of this cluster",
            Self::Name => {
                "a user's name has 1 to 64 letters, digits, `.`, `_`, `-` or `@`, and begins with a letter or digit"
            }
            Self::InvalidPermissions => "a user needs at least one right, and has at most 64 prefixes of at most 4 KiB",
            Self::Exists => "a user has this name; `kv user rights` changes its rights, and `kv user rotate` its token",
            Self::NoUser => "there is no such user; `kv user list` shows all",
            Self::LastAdministrator => "this is the last administrator; add another one first",
            Self::Full => "a cluster has at most 1,000 users, with 512 KiB of names and prefixes; revoke some first",
            Self::TooManyOldTokens => {
                "four old tokens of this user are still valid; wait, or end them all with an overlap of 0"
            }
            Self::AlreadyEnabled => "authentication is on already",
        })
    }
}

impl UserChange {
    /// The rights that it grants.
    pub(super) fn permissions(&self) -> Option<&Rights> {
        match self {
            Self::Add(user) | Self::NewAdministrator(user) | Self::Enable(user, _) => Some(&user.rights),
            Self::SetPermissions(_, rights) => Some(rights),
            Self::Revoke(_) | Self::Limit(..) | Self::Rotate(..) => None,
        }
    }

    /// Checks the parts that no table could take.
    ///
    /// # Errors
    /// If a name or the rights are not allowed.
    pub fn check(&self) -> Result<(), UserChangeError> {
        let (name, kept) = match self {
            Self::Add(user) | Self::NewAdministrator(user) => (&user.name, &[][..]),
            Self::Enable(user, kept) => (&user.name, &kept[..]),
            Self::SetPermissions(name, _) | Self::Revoke(name) | Self::Limit(name, _) | Self::Rotate(name, ..) => {
                (name, &[][..])
            }
        };

        if !kept.iter().chain([name]).all(|name| is_name(name)) {
            return Err(UserChangeError::Name);
        }
        if kept.len() > USERS_MAX {
            return Err(UserChangeError::Full);
        }

        let fits = |rights: &Rights| {
            rights.allow(Need::Any)
                && rights.read.len() + rights.write.len() <= PREFIXES_MAX
                && rights.read.iter().chain(&rights.write).all(|prefix| prefix.len() <= KEY_BYTES_MAX)
        };
        if self.permissions().is_none_or(fits) { Ok(()) } else { Err(UserChangeError::InvalidPermissions) }
    }
}

/// The words of the audit.
impl fmt::Display for UserChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add(user) => write!(f, "add user {}: {}", user.name, user.rights),
            Self::Revoke(name) => write!(f, "revoke user {name}"),
            Self::SetPermissions(name, rights) => write!(f, "set the rights of user {name}: {rights}"),
            Self::Limit(name, limits) => {
                let named = ["operations", "bytes", "connections"].into_iter().zip(limits);
                let set: Vec<_> = named.filter_map(|(what, limit)| Some(format!("{what} {}", (*limit)?))).collect();
                write!(f, "limit user {name}: {}", set.join(", "))
            }
            Self::Rotate(name, _, overlap) => write!(f, "rotate the token of user {name}, with {overlap} s of overlap"),
            Self::Enable(user, kept) => {
                write!(f, "enable authentication with administrator {}", user.name)?;
                kept.iter().try_for_each(|name| write!(f, ", keep {name}"))
            }
            Self::NewAdministrator(user) => write!(f, "new administrator {}", user.name),
        }
    }
}

impl User {
    /// A second rotation keeps the first token too, because the answer with the second one may have been lost.
    fn rotated(mut self, token: TokenHash, seconds: u64, overlap: u64) -> Result<Self, UserChangeError> {
        // The overlap also shortens the validity of older tokens, so an overlap of 0 ends them all.
        self.former.push((self.token, u64::MAX));
        self.former.retain_mut(|(_, until)| {
            *until = seconds.saturating_add(overlap).min(*until);
            seconds < *until
        });
        if self.former.len() > OLD_TOKENS_MAX {
            Err(UserChangeError::TooManyOldTokens)
        } else {
            Ok(Self { token, ..self })
        }
    }
}

impl Users {
    /// The table after a change at this time, in seconds since 1970.
    ///
    /// # Errors
    /// If the change is refused.
    pub fn after(&self, change: &UserChange, seconds: u64) -> Result<Self, UserChangeError> {
        change.check()?;

        let mut users = self.by_name.clone();
        let known = |name: &String| self.by_name.get(name).map(|user| User::clone(user)).ok_or(UserChangeError::NoUser);
        let changed = match change {
            UserChange::Add(user) if users.contains_key(&user.name) => return Err(UserChangeError::Exists),
            UserChange::Add(user) | UserChange::NewAdministrator(user) => Some(user.clone()),
            UserChange::Revoke(name) => users.remove(name).map(|_| None).ok_or(UserChangeError::NoUser)?,
            UserChange::SetPermissions(name, rights) => Some(User { rights: rights.clone(), ..known(name)? }),
            UserChange::Limit(name, [operations, bytes, connections]) => {
                let mut user = known(name)?;
                user.limits.operations = operations.unwrap_or(user.limits.operations);
                user.limits.bytes = bytes.unwrap_or(user.limits.bytes);
                user.limits.connections = connections.unwrap_or(user.limits.connections);
                Some(user)
            }
            UserChange::Rotate(name, token, overlap) => Some(known(name)?.rotated(*token, seconds, *overlap)?),
            UserChange::Enable(..) if self.is_on => return Err(UserChangeError::AlreadyEnabled),
            UserChange::Enable(administrator, kept) => {
                users = kept.iter().map(|name| Ok((name.clone(), Arc::new(known(name)?)))).collect::<Result<_, _>>()?;
                Some(administrator.clone())
            }
        };
        users.extend(changed.map(|user| (user.name.clone(), Arc::new(user))));

        let is_on = self.is_on || matches!(change, UserChange::Enable(..) | UserChange::NewAdministrator(_));
        let next = Self::new(self.version.saturating_add(1), is_on, users);
        if is_on && !next.iter().any(|user| user.rights.admin) {
            return Err(UserChangeError::LastAdministrator);
        }

        // A rotation adds a few bytes, and must work in a full table too.
        let adds_prefixes = matches!(change, UserChange::Add(_) | UserChange::SetPermissions(..));
        if next.by_name.len() > USERS_MAX || (adds_prefixes && next.encode().len() > TABLE_BYTES_MAX) {
            return Err(UserChangeError::Full);
        }
        Ok(next)
    }
}
