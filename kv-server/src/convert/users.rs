//! Converts permissions, users and audit events to and from the admin API's wire format. Token hashes are never
//! included.

use bytes::Bytes;
use kv_core::{
    error::Error,
    users::{AuditEvent, Limits, Rights, User},
};
use kv_proto::v1;

/// Decodes a user's permissions. An empty key prefix is rejected, because it is often the result of an unset shell
/// variable.
pub(crate) fn rights_from_wire(rights: v1::UserRights) -> Result<Rights, Error> {
    if rights.read.iter().chain(&rights.write).any(Bytes::is_empty) {
        return Err(Error::invalid("a prefix is empty; to allow all keys, use --all-keys"));
    }
    let prefixes = |some, all| if all { vec![Bytes::new()] } else { some };
    let read = prefixes(rights.read, rights.read_all);
    let write = prefixes(rights.write, rights.write_all);
    Ok(Rights { read, write, monitor: rights.monitor, admin: rights.admin, backup: rights.backup })
}

/// Encodes a user for the admin API. `seconds` is the current Unix time, which determines whether a token that was
/// replaced by a rotation is still valid.
pub(crate) fn user_to_wire(user: &User, seconds: u64) -> v1::User {
    let prefixes =
        |all: &[Bytes]| if all.iter().any(Bytes::is_empty) { (Vec::new(), true) } else { (all.to_vec(), false) };
    let (read, read_all) = prefixes(&user.rights.read);
    let (write, write_all) = prefixes(&user.rights.write);
    let Rights { monitor, admin, backup, .. } = &user.rights;
    let Limits { operations, bytes, connections } = user.limits;

    v1::User {
        name: user.name.clone(),
        rights: Some(v1::UserRights {
            read,
            write,
            read_all,
            write_all,
            monitor: *monitor,
            admin: *admin,
            backup: *backup,
            unterminated: Vec::new(),
        }),
        limits: Some(v1::UserLimits {
            operations: Some(operations),
            bytes: Some(bytes),
            connections: Some(connections),
        }),
        old_token_until: user
            .former
            .iter()
            .map(|(_, until)| *until)
            .max()
            .filter(|until| seconds < *until)
            .unwrap_or(0),
    }
}

/// Encodes an audit event together with its sequence number.
pub(crate) fn audit_event_to_wire((number, event): (&u64, &AuditEvent)) -> v1::Act {
    let AuditEvent { seconds, node, user, from, what } = event.clone();
    v1::Act { number: *number, seconds, node: node.0, user, address: from, what }
}
