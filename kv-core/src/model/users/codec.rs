//! Binary encodings of users, audit events and user store commands, as used in Raft entries, stored records, peer
//! messages and the users file.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    AUDIT_EVENT_BYTES_MAX, AuditEvent, Credential, Limits, NAME_BYTES_MAX, OLD_TOKENS_MAX, PREFIXES_MAX, Rights,
    TokenHash, USERS_MAX, User, UserChange, UserStoreCommand, Users,
};
use crate::model::{
    codec::{
        CodecError, Decoded, Reader, put_bytes, put_list, put_map, put_option, put_u8, put_u32, put_u64, put_varint,
    },
    types::{NodeId, UserId},
};

const FORMAT: u8 = 1;

impl Users {
    /// Encodes the user table.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![FORMAT, u8::from(self.is_on)];
        put_varint(&mut out, self.version);
        put_map(&mut out, &self.by_name, |out, _, user| put_user(out, user));
        out
    }

    /// Decodes a table that was encoded by [`Users::encode`].
    ///
    /// # Errors
    /// Fails unless `bytes` contains exactly one valid table.
    pub fn decode(bytes: Bytes) -> Decoded<Self> {
        let mut reader = Reader::new(bytes);
        if reader.u8()? != FORMAT {
            return Err(CodecError("a table of users of format 1"));
        }
        let is_on = reader.bool()?;
        let version = reader.varint()?;
        let users = list(&mut reader, USERS_MAX, user)?;
        reader.finish()?;
        if !users.is_sorted_by(|one, next| one.name < next.name) {
            return Err(CodecError("users in the order of their names"));
        }
        Ok(Self::new(version, is_on, users.into_iter().map(|user| (user.name.clone(), Arc::new(user))).collect()))
    }
}

impl User {
    /// Encodes the user, including its token hashes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_user(&mut out, self);
        out
    }

    /// Decodes a user that was encoded by [`User::encode`].
    ///
    /// # Errors
    /// Fails unless `bytes` contains exactly one valid user.
    pub fn decode(bytes: Bytes) -> Decoded<Self> {
        let mut reader = Reader::new(bytes);
        let user = user(&mut reader)?;
        reader.finish().map(|()| user)
    }
}

impl AuditEvent {
    /// Encodes the audit event.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_varint(&mut out, self.seconds);
        put_varint(&mut out, self.node.0);
        [&self.user, &self.from, &self.what].into_iter().for_each(|text| put_bytes(&mut out, text.as_bytes()));
        out
    }

    /// Decodes an event that was encoded by [`AuditEvent::encode`].
    ///
    /// # Errors
    /// Fails if the input is corrupt.
    pub fn decode(reader: &mut Reader) -> Decoded<Self> {
        Ok(Self {
            seconds: reader.varint()?,
            node: NodeId(reader.varint()?),
            user: name(reader)?,
            from: text(reader, AUDIT_EVENT_BYTES_MAX)?,
            what: text(reader, AUDIT_EVENT_BYTES_MAX)?,
        })
    }
}

impl UserStoreCommand {
    /// Encodes the command.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Read(credential, seconds) => {
                put_u8(&mut out, 1);
                put_credential(&mut out, credential);
                put_varint(&mut out, *seconds);
            }
            Self::Record(credential, audit_event, change) => {
                put_u8(&mut out, 2);
                put_credential(&mut out, credential);
                out.extend(audit_event.encode());
                put_option(&mut out, change.as_ref(), put_change);
            }
            Self::Restore(users) => {
                put_u8(&mut out, 3);
                put_bytes(&mut out, &users.encode());
            }
            Self::Event(audit_event) => {
                put_u8(&mut out, 4);
                out.extend(audit_event.encode());
            }
            Self::DeleteOldTokens(tokens) => {
                put_u8(&mut out, 5);
                put_list(&mut out, tokens, |out, token| out.extend(token.0));
            }
        }
        out
    }

    /// Decodes a command that was encoded by [`UserStoreCommand::encode`].
    ///
    /// # Errors
    /// Fails if the input is corrupt.
    pub fn decode(reader: &mut Reader) -> Decoded<Self> {
        Ok(match reader.u8()? {
            1 => Self::Read(credential(reader)?, reader.varint()?),
            2 => Self::Record(credential(reader)?, AuditEvent::decode(reader)?, reader.option(change)?),
            3 => Self::Restore(Arc::new(Users::decode(reader.bytes()?)?)),
            4 => Self::Event(AuditEvent::decode(reader)?),
            5 => Self::DeleteOldTokens(list(reader, USERS_MAX * OLD_TOKENS_MAX, token)?),
            _ => return Err(CodecError("a known command for the user store")),
        })
    }
}

fn put_change(out: &mut Vec<u8>, change: &UserChange) {
    match change {
        UserChange::Add(user) | UserChange::NewAdministrator(user) => {
            put_u8(out, if matches!(change, UserChange::Add(_)) { 1 } else { 2 });
            put_user(out, user);
        }
        UserChange::Enable(user, kept) => {
            put_u8(out, 3);
            put_user(out, user);
            put_strings(out, kept);
        }
        UserChange::Revoke(name) => put_named(out, 4, name),
        UserChange::SetPermissions(name, permissions) => {
            put_named(out, 5, name);
            put_permissions(out, permissions);
        }
        UserChange::Limit(name, limits) => {
            put_named(out, 6, name);
            limits.iter().for_each(|limit| put_option(out, *limit, put_u32));
        }
        UserChange::Rotate(name, token, overlap) => {
            put_named(out, 7, name);
            out.extend(token.0);
            put_varint(out, *overlap);
        }
    }
}

fn change(reader: &mut Reader) -> Decoded<UserChange> {
    let limit = |reader: &mut Reader| reader.option(Reader::u32);
    Ok(match reader.u8()? {
        1 => UserChange::Add(user(reader)?),
        2 => UserChange::NewAdministrator(user(reader)?),
        3 => UserChange::Enable(user(reader)?, list(reader, USERS_MAX, name)?),
        4 => UserChange::Revoke(name(reader)?),
        5 => UserChange::SetPermissions(name(reader)?, permissions(reader)?),
        6 => UserChange::Limit(name(reader)?, [limit(reader)?, limit(reader)?, limit(reader)?]),
        7 => UserChange::Rotate(name(reader)?, token(reader)?, reader.varint()?),
        _ => return Err(CodecError("a known change of users")),
    })
}

fn put_credential(out: &mut Vec<u8>, credential: &Credential) {
    match credential {
        Credential::None => put_u8(out, 0),
        Credential::Token(token) => {
            put_u8(out, 1);
            out.extend(token.0);
        }
        Credential::Certificate(name) => put_named(out, 2, name),
        Credential::Forwarded(id) => {
            put_u8(out, 3);
            put_u64(out, id.0);
        }
    }
}

fn credential(reader: &mut Reader) -> Decoded<Credential> {
    Ok(match reader.u8()? {
        0 => Credential::None,
        1 => Credential::Token(token(reader)?),
        2 => Credential::Certificate(name(reader)?),
        3 => Credential::Forwarded(UserId(reader.u64()?)),
        _ => return Err(CodecError("a known proof")),
    })
}

fn put_user(out: &mut Vec<u8>, user: &User) {
    put_u64(out, user.id.0);
    put_bytes(out, user.name.as_bytes());
    put_permissions(out, &user.rights);
    let Limits { operations, bytes, connections } = user.limits;
    [operations, bytes, connections].into_iter().for_each(|limit| put_u32(out, limit));
    out.extend(user.token.0);
    put_list(out, &user.former, |out, (token, until)| {
        out.extend(token.0);
        put_varint(out, *until);
    });
}

fn user(reader: &mut Reader) -> Decoded<User> {
    Ok(User {
        id: UserId::decode(reader)?,
        name: name(reader)?,
        rights: permissions(reader)?,
        limits: Limits { operations: reader.u32()?, bytes: reader.u32()?, connections: reader.u32()? },
        token: token(reader)?,
        former: list(reader, OLD_TOKENS_MAX, |reader| Ok((token(reader)?, reader.varint()?)))?,
    })
}

impl UserId {
    /// Decodes a user id, rejecting `UserId::NOBODY`.
    pub(crate) fn decode(reader: &mut Reader) -> Decoded<Self> {
        Some(Self(reader.u64()?)).filter(|id| *id != Self::NOBODY).ok_or(CodecError("the id of a user"))
    }
}

fn put_permissions(out: &mut Vec<u8>, permissions: &Rights) {
    put_strings(out, &permissions.read);
    put_strings(out, &permissions.write);
    out.extend([u8::from(permissions.monitor) | u8::from(permissions.backup) << 1, u8::from(permissions.admin)]);
}

fn permissions(reader: &mut Reader) -> Decoded<Rights> {
    // Copy each prefix, so that it does not keep the whole message buffer alive.
    let mut prefixes = || list(reader, PREFIXES_MAX, |reader| Ok(Bytes::copy_from_slice(&reader.bytes()?)));
    let read = prefixes()?;
    let write = prefixes()?;
    let roles = Some(reader.u8()?).filter(|roles| *roles < 4).ok_or(CodecError("known rights"))?;
    Ok(Rights { read, write, monitor: roles & 1 != 0, backup: roles & 2 != 0, admin: reader.bool()? })
}

fn token(reader: &mut Reader) -> Decoded<TokenHash> {
    reader.take(32)?[..].try_into().map(TokenHash).map_err(|_| CodecError("the hash of a token"))
}

fn put_named(out: &mut Vec<u8>, tag: u8, name: &str) {
    put_u8(out, tag);
    put_bytes(out, name.as_bytes());
}

fn name(reader: &mut Reader) -> Decoded<String> {
    text(reader, NAME_BYTES_MAX)
}

fn text(reader: &mut Reader, bytes_max: usize) -> Decoded<String> {
    let bytes = Some(reader.bytes()?).filter(|bytes| bytes.len() <= bytes_max).ok_or(CodecError("a shorter text"))?;
    String::from_utf8(bytes.to_vec()).map_err(|_| CodecError("text in UTF-8"))
}

fn put_strings(out: &mut Vec<u8>, items: &[impl AsRef<[u8]>]) {
    put_list(out, items, |out, item| put_bytes(out, item.as_ref()));
}

fn list<T>(reader: &mut Reader, count_max: usize, item: impl Fn(&mut Reader) -> Decoded<T>) -> Decoded<Vec<T>> {
    let count = reader.count_at_most(1, count_max, CodecError("a shorter list"))?;
    (0..count).map(|_| item(reader)).collect()
}
