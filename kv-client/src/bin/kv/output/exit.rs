//! Maps a command's failure to an exit code for scripts, and to an error message with advice for users.

use std::process::ExitCode;

use kv_client::{Error, ErrorKind, Outcome, console::counted};
use kv_common::text::shown_lines;

/// Advice to print when the cluster may have issued a new authentication token that the user never received.
pub(crate) const LOST_TOKEN: &str =
    "`kv user rotate` replaces a lost token, and `kv-server new-administrator` that of the last administrator.";

/// Why `kv` exits with a non-zero exit code.
#[derive(Debug)]
pub(crate) enum Exit {
    /// A general failure with no more specific code. The exit code is 1.
    Failure(String),
    /// Invalid usage, such as a bad argument or input. The exit code is 2.
    Usage(String),
    /// The requested key does not exist. The exit code is 3.
    NotFound,
    /// The cluster or the backup store is not ready. The exit code is 5, or 6 if the command timed out waiting.
    NotReady {
        /// The error message, which says why the cluster or the backup store is not ready.
        message: String,
        /// Whether the command waited for readiness before failing. If so, the exit code is 6 instead of 5.
        waited: bool,
    },
    /// A client operation failed. The exit code, usually 2 to 8, depends on the error's kind and outcome.
    Error(Error),
    /// A client error stopped the command partway. The string tells the user how far it got. The exit codes are the
    /// same as for `Error`.
    Stopped(Error, String),
    /// An explicit exit code, such as a child command's exit status, with an optional message.
    Status(u8, Option<String>),
    /// A cluster administration request failed. The exit codes are the same as for `Error`.
    Admin(Error),
    /// A user management request failed. The exit codes are the same as for `Error`.
    Users(Error),
    /// Standard output was closed by its reader. The exit code is 1, and no message is printed.
    OutputClosed,
}

impl Exit {
    /// Creates an `Exit` for a command that failed partway. `state` tells the user how far the command got.
    pub(crate) fn stopped(error: Error, state: impl Into<String>) -> Self {
        Self::Stopped(error, state.into())
    }

    /// Creates an `Exit` for an import or restore that wrote `written` keys, but skipped the data that `reasons`
    /// describe. The exit code is 4, as for a failed condition.
    pub(crate) fn left_out(reasons: &[String], written: u64) -> Self {
        let message = format!("{}\n    Everything else was written: {}.", reasons.join("\nkv: "), counted(written));
        Self::Status(4, Some(message))
    }

    /// Writes the message to standard error and returns the exit code.
    pub(crate) fn report(&self) -> ExitCode {
        if let Some(message) = self.message() {
            super::log(format!("kv: {}", shown_lines(&message)));
        }
        ExitCode::from(self.code())
    }

    /// Returns the error message with its advice, or `None` if nothing is to be printed.
    pub(crate) fn message(&self) -> Option<String> {
        Some(match self {
            Self::Failure(message)
            | Self::Usage(message)
            | Self::NotReady { message, .. }
            | Self::Status(_, Some(message)) => message.clone(),
            Self::NotFound => "the key is absent".to_owned(),
            Self::Error(error) => format!("{error}\n    {}", advice(error)),
            // Omit the default advice for these two cases, since it assumes a single write.
            Self::Stopped(error, state)
                if error.outcome() == Outcome::Unknown || error.kind() == ErrorKind::Conflict =>
            {
                format!("{error}\n    {state}")
            }
            Self::Stopped(error, state) => format!("{error}\n    {}\n    {state}", advice(error)),
            Self::Users(error) if error.outcome() == Outcome::Unknown => {
                format!("{error}\n    `kv audit` shows whether it did. {LOST_TOKEN}")
            }
            Self::Admin(error) | Self::Users(error) => match advice_on_operation(error) {
                None => error.to_string(),
                Some(advice) => format!("{error}\n    {advice}"),
            },
            Self::OutputClosed | Self::Status(_, None) => return None,
        })
    }

    pub(crate) fn code(&self) -> u8 {
        match self {
            Self::Failure(_) | Self::OutputClosed => 1,
            Self::Usage(_) => 2,
            Self::NotFound => 3,
            Self::NotReady { waited: false, .. } => 5,
            Self::NotReady { waited: true, .. } => 6,
            Self::Status(code, _) => *code,
            Self::Error(error) | Self::Stopped(error, _) | Self::Admin(error) | Self::Users(error) => {
                match error.kind() {
                    _ if error.outcome() == Outcome::Unknown => 8,
                    ErrorKind::Invalid => 2,
                    ErrorKind::NotFound => 3,
                    ErrorKind::Conflict | ErrorKind::HistoryLost => 4,
                    ErrorKind::Unavailable | ErrorKind::Overloaded | ErrorKind::DiskFull | ErrorKind::Full => 5,
                    ErrorKind::Timeout => 6,
                    ErrorKind::Denied => 7,
                    _ => 1,
                }
            }
        }
    }
}

impl From<Error> for Exit {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// Returns advice to print after a failed cluster administration request. Returns `None` if the request was rejected as
/// invalid, unsupported or conflicting, since the error message then already says what to do.
fn advice_on_operation(error: &Error) -> Option<&'static str> {
    match error.kind() {
        _ if error.outcome() == Outcome::Unknown => Some(
            "It may still take effect, even after a later command. Check `kv node list` or `kv config list`, and run \
             the command again if the change is missing.",
        ),
        ErrorKind::Invalid | ErrorKind::Unsupported | ErrorKind::Conflict => None,
        _ => Some(advice(error)),
    }
}

/// Returns advice for the user on how to proceed after `error`.
fn advice(error: &Error) -> &'static str {
    if error.outcome() == Outcome::Unknown {
        return "The write happened once or not at all. Read the key; to be safe against this, write with --if-revision.";
    }

    match error.kind() {
        ErrorKind::Unavailable | ErrorKind::Timeout if error.is_of_snapshot() => {
            "A snapshot ends when one of its nodes stops. Run the command again; `kv status` shows which nodes answer. If \
             that node is only slow, allow more time with --timeout."
        }
        ErrorKind::Unavailable if error.message().contains("waiting for `kv init`") => {
            "For a new cluster, start all of its initial nodes, and run `kv init`. If the cluster has existed, look for its data."
        }
        ErrorKind::Unavailable => {
            "Check that the nodes run and that --endpoints (or KV_ENDPOINTS) names them; `kv status` shows which answer. If \
             they are slow to answer, allow more time with --timeout."
        }
        ErrorKind::Overloaded => {
            "A node or this user is at its limit. Try again later, or send fewer operations at once."
        }
        ErrorKind::DiskFull => {
            "Delete keys, or enlarge the node's disk. The node reserves any remaining space for the compactions that \
             reclaim deleted keys, and accepts deletes until half of its reserve is gone."
        }
        ErrorKind::Timeout => {
            "Try again, or allow more time with --timeout. `kv status` shows whether a shard has no leader."
        }
        ErrorKind::SessionExpired => "Try again.",
        ErrorKind::Conflict if error.counter().is_some() => {
            "Use a smaller amount, or retry once the counter has changed."
        }
        ErrorKind::Conflict => "Read the key, then decide again.",
        ErrorKind::Invalid => "Correct the request: it can't succeed as it is.",
        // In a batch, nodes return the same error kind for an unknown token and for a missing permission, so cover
        // both. The node's message tells the user which one applies.
        ErrorKind::Denied => {
            "If the user lacks a right: an administrator changes rights with `kv user rights`.\n    \
             To log in: a token comes from KV_TOKEN or `kv context`, and certificates are part of --endpoints (or \
             KV_ENDPOINTS), in quotes: 'host:port?tls=ca.pem&cert=user.pem&key=user.key'."
        }
        ErrorKind::Unsupported => "Upgrade these nodes first.",
        ErrorKind::WrongCluster => {
            "Name the nodes of one cluster in --endpoints (or KV_ENDPOINTS). If the cluster was bootstrapped again, \
             change `?cluster=` there, or run `kv context add` again."
        }
        ErrorKind::Corrupt => {
            "A replica is out of service, and no other replica answered in time. `kv status` shows which, and why; \
             retry once a majority of the shard's replicas is serving."
        }
        ErrorKind::NotFound => "`kv topic list` shows the topics, and `kv topic show` the groups of one.",
        ErrorKind::Full => "`kv topic show` has its limits and groups, and `kv topic change` sets the limits.",
        ErrorKind::HistoryLost if error.is_of_snapshot() => "Run the command again.",
        ErrorKind::HistoryLost => "Subscribe with --from start or --from now.",
        _ => "This is a bug: please report it, with the versions of kv and of the nodes.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kv_client::testing::{Fault, MemoryKv};

    #[tokio::test]
    async fn codes_follow_kind_and_outcome() {
        let kv = MemoryKv::new();
        let client = kv.client();
        let kinds = [
            (ErrorKind::Invalid, 2),
            (ErrorKind::Conflict, 4),
            (ErrorKind::Unavailable, 5),
            (ErrorKind::Overloaded, 5),
            (ErrorKind::Timeout, 6),
            (ErrorKind::Internal, 1),
        ];
        for (kind, code) in kinds {
            kv.fail_next(Fault::Refuse(kind));
            assert_eq!(Exit::from(client.put("a", "1").await.unwrap_err()).code(), code, "{kind:?}");
        }
        kv.fail_next(Fault::LoseAnswer);
        assert_eq!(Exit::from(client.put("a", "1").await.unwrap_err()).code(), 8);
        kv.fail_next(Fault::LoseAnswer);
        assert_eq!(Exit::from(client.get("a").await.unwrap_err()).code(), 6);
    }
}
