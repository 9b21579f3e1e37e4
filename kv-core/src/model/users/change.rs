//! Changes to the user table.
//!
//! Invariant: while authentication is enabled, no change leaves the cluster without an administrator.

use std::{fmt, sync::Arc};

use super::{Need, OLD_TOKENS_MAX, PREFIXES_MAX, Rights, TABLE_BYTES_MAX, TokenHash, USERS_MAX, User, Users, is_name};
use crate::model::types::KEY_BYTES_MAX;

/// A change to the user table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UserChange {
    /// Adds a new user.
    Add(User),
    /// Removes the user with the given name.
    Revoke(String),
    /// Replaces the permissions of the user with the given name.
    SetPermissions(String, Rights),
    /// Sets the named user's limits on operations, bytes and connections, in that order. `None` leaves a limit
    /// unchanged.
    Limit(String, [Option<u32>; 3]),
    /// Gives the named user a new token. Older tokens remain valid for at most the given number of seconds.
    Rotate(String, TokenHash, u64),
    /// Enables authentication with the given administrator. All existing users are removed except those named in the
    /// list.
    Enable(User, Vec<String>),
    /// Adds or replaces an administrator, and enables authentication. This change is authorized by access to a node's
    /// data directory.
    NewAdministrator(User),
}

/// The reason why a change to the user table was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserChangeError {
    /// The client is not, or is no longer, an administrator.
    NoAdministrator,
    /// The user name is invalid.
    Name,
    /// The permissions are empty, or have too many or too long prefixes.
    InvalidPermissions,
    /// A user with this name already exists.
    Exists,
    /// There is no user with this name.
    NoUser,
    /// The change would leave the cluster without an administrator.
    LastAdministrator,
    /// The change would exceed the user table's maximum user count or size.
    Full,
    /// Authentication is already enabled.
    AlreadyEnabled,
    /// The rotation would leave the user with too many old tokens that are still valid.
    TooManyOldTokens,
}

impl fmt::Display for UserChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoAdministrator => "the caller is no administrator of this cluster",
            Self::Name => {
                "a user name must have 1 to 64 letters, digits, `.`, `_`, `-` or `@`, and begin with a letter or digit"
            }
            Self::InvalidPermissions => "a user needs at least one right, and has at most 64 prefixes of at most 4 KiB",
            Self::Exists => {
                "a user with this name already exists; `kv user rights` changes its rights, and `kv user \
                 rotate` its token"
            }
            Self::NoUser => "there is no such user; `kv user list` shows all",
            Self::LastAdministrator => "this is the last administrator; add another one first",
            Self::Full => "a cluster has at most 1,000 users, with 512 KiB of names and prefixes; revoke some first",
            Self::TooManyOldTokens => {
                "four old tokens of this user are still valid; wait, or revoke them all with an overlap of 0"
            }
            Self::AlreadyEnabled => "authentication is on already",
        })
    }
}

impl UserChange {
    /// Returns the permissions that the change grants, if any.
    pub(super) fn permissions(&self) -> Option<&Rights> {
        match self {
            Self::Add(user) | Self::NewAdministrator(user) | Self::Enable(user, _) => Some(&user.rights),
            Self::SetPermissions(_, rights) => Some(rights),
            Self::Revoke(_) | Self::Limit(..) | Self::Rotate(..) => None,
        }
    }

    /// Performs the validation that does not depend on the current user table.
    ///
    /// # Errors
    /// Fails if a user name or the permissions are invalid, or if the change lists too many users to keep.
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

/// Formats the change as it is described in the audit log.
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
    /// Returns this user with `token` as the current token. `seconds` is the current Unix time.
    ///
    /// Older tokens stay valid for at most `overlap` more seconds. This includes tokens that earlier rotations
    /// replaced, because the client may never have received the token from the previous rotation.
    fn rotated(mut self, token: TokenHash, seconds: u64, overlap: u64) -> Result<Self, UserChangeError> {
        // The overlap also caps the validity of older tokens, so an overlap of 0 invalidates all of them.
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
    /// Returns the next version of the user table, in which `tokens` are no longer among the old tokens. Returns `None`
    /// if that changes nothing, as when several nodes ask to delete the same token.
    pub(super) fn without_old_tokens(&self, tokens: &[TokenHash]) -> Option<Self> {
        let mut users = self.by_name.clone();
        for user in users.values_mut() {
            Arc::make_mut(user).former.retain(|(token, _)| !tokens.contains(token));
        }
        (users != self.by_name).then(|| Self::new(self.version.saturating_add(1), self.is_on, users))
    }

    /// Returns the user table that results from applying `change` at the Unix time `seconds`.
    ///
    /// # Errors
    /// Fails if the change is rejected.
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

        // A token rotation adds a few bytes but must succeed even in a full table, so the size limit is not applied to
        // it.
        let adds_prefixes = matches!(change, UserChange::Add(_) | UserChange::SetPermissions(..));
        if next.by_name.len() > USERS_MAX || (adds_prefixes && next.encode().len() > TABLE_BYTES_MAX) {
            return Err(UserChangeError::Full);
        }
        Ok(next)
    }
}
