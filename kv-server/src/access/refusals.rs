//! Error messages for callers that fail authentication or authorization.

use kv_core::users::{Credential, Need};
use tonic::{Code, Status};

use crate::convert::refused_call;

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

pub(super) fn unauthenticated(reason: &str) -> Status {
    refused_call(Code::Unauthenticated, reason)
}

pub(super) fn denied(reason: &str) -> Status {
    refused_call(Code::PermissionDenied, reason)
}
