//! Error messages for callers that fail authentication or authorization.

use kv_common::text::shown;
use kv_core::users::{Credential, Need, Rights};
use tonic::{Code, Status};

use crate::convert::refused_call;

/// Maximum length of the list of prefixes in a denial. gRPC sends the message in a header, whose size is limited.
const PREFIX_LIST_BYTES_MAX: usize = 512;

/// Returns a message that explains why `credential` doesn't identify a user.
pub(super) fn unknown_user_reason(credential: &Credential) -> String {
    match credential {
        Credential::None => {
            "this cluster needs a token or a user's certificate, and the caller presented neither".to_owned()
        }
        Credential::Token(_) => {
            "the token is not valid: it is mistyped, another user's, replaced or revoked".to_owned()
        }
        Credential::Certificate(name) => format!("the certificate names {name}, who is not a user of this cluster"),
        Credential::Forwarded(_) => "the shard's leader does not recognize the caller as a user".to_owned(),
    }
}

/// Returns a message that explains which permission a user is missing. The message is logged, so it never includes a
/// key.
pub(super) fn missing_permission_reason(name: &str, need: Need<'_>) -> String {
    match need {
        Need::Any => format!("user {name} has no rights"),
        Need::Read(_) => format!("user {name} may not read this key"),
        Need::Write(_) => format!("user {name} may not write this key"),
        Need::ReadRange(_) => {
            format!("user {name} may not read all keys of this range; it must lie within one prefix of its rights")
        }
        Need::Transact(_) => {
            format!("user {name} may not read all keys of this transaction, or may not write all keys that it changes")
        }
        Need::Monitor => format!("user {name} may not see the status and the metrics; that needs --monitor"),
        Need::Backup => format!("user {name} may not take backups; that needs --backup"),
        Need::Restore => format!("user {name} may not restore a whole backup; that needs --admin and --all-keys"),
        Need::Admin => format!("user {name} may not do this; it needs --admin"),
    }
}

/// Returns the end of a denial's message, which tells users the key prefixes that they do have. It is not logged.
pub(super) fn permitted_prefixes(rights: &Rights) -> String {
    let mut text = String::new();
    for (verb, prefixes) in [("read and write", &rights.write), ("read", &rights.read)] {
        let names = prefixes.iter().map(|prefix| match &prefix[..] {
            [] => "all keys".to_owned(),
            prefix => format!("\"{}\"", shown(prefix)),
        });
        let list = Vec::from_iter(names).join(", ");
        let (listed, rest) = list.split_at(list.floor_char_boundary(PREFIX_LIST_BYTES_MAX));
        if !list.is_empty() {
            text += &format!("; the user may {verb} {listed}{}", if rest.is_empty() { "" } else { "..." });
        }
    }
    text
}

pub(super) fn unauthenticated(reason: &str) -> Status {
    refused_call(Code::Unauthenticated, reason)
}

pub(super) fn denied(reason: &str) -> Status {
    refused_call(Code::PermissionDenied, reason)
}
