//! Converts backup store errors into one-sentence messages with advice.
//!
//! `object_store` has no error variants for most responses. Its error text includes the HTTP status and the body, which
//! has a `<Code>` and a `<Message>` on S3, Azure and Google's XML API.

use std::{error::Error as StdError, io, time::Duration};

use kv_common::text::shown;
use object_store::client::{HttpError, HttpErrorKind};

use crate::backup::error::Error;

/// The text that precedes the HTTP status in the errors of `object_store`.
pub(super) const STATUS_PREFIX: &str = "non-2xx status code: ";
/// Maximum number of characters to show from an object store's error code or message.
const MESSAGE_CHARS_MAX: usize = 300;
/// The errno value of `EIO` on every Unix. `std` has no `ErrorKind` for it.
const DISK_ERROR: i32 = 5;

/// A failed request to the backup store, with its cause and a message for the user.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(super) cause: Cause,
    pub(super) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The store didn't respond in time.
    TimedOut,
    /// The store responded that it is busy or temporarily unavailable.
    Unavailable,
    /// The connection failed, or the store lost a multipart upload.
    Broken,
    Full,
    /// The object is in an archival storage class that can't be read directly.
    Archived,
    /// The disk of a directory store reported an IO error.
    Disk,
    /// The store responded with HTTP 400 Bad Request.
    BadRequest,
    /// The store rejected the request for any other reason.
    Refused,
}

impl Failure {
    /// Classifies `error` and builds its message. `doing` describes the failed operation, for example "write to
    /// s3://backups".
    pub(super) fn new(doing: &str, error: &(dyn StdError + 'static), timeout: Duration) -> Self {
        let chain = || std::iter::successors(Some(error), |error| (*error).source());
        let mut text = error.to_string();
        let deepest = chain().last().map_or_default(ToString::to_string);
        if !text.contains(&deepest) {
            text = format!("{text}: {deepest}");
        }

        let (cause, what, advice) = if let Some(answer) = ErrorResponse::in_text(&text) {
            let (cause, advice) = answer.advice();
            (cause, answer.to_string(), advice)
        } else if let Some(error) = chain().find_map(|error| error.downcast_ref::<HttpError>()) {
            if error.kind() == HttpErrorKind::Timeout {
                return Self::timed_out(doing, timeout);
            }
            (Cause::Broken, deepest, "check the endpoint, the network, and that this machine has credentials")
        } else if let Some(error) = chain().filter_map(|error| error.downcast_ref::<io::Error>()).last() {
            let (cause, advice) = advice_on_file(error);
            (cause, text, advice)
        } else if text.contains("redirect without LOCATION") {
            (Cause::Refused, "the bucket is in another region".to_owned(), REGION_ADVICE)
        } else {
            (Cause::Refused, text, "")
        };

        let what = shown(what.replace(['\r', '\n'], " ").as_bytes());
        let separator = if advice.is_empty() { "" } else { "; " };
        Self { cause, text: format!("can't {doing}: {what}{separator}{advice}") }
    }

    pub(super) fn timed_out(doing: &str, timeout: Duration) -> Self {
        let time = humantime::format_duration(timeout);
        let text = format!("can't {doing}: no answer within {time}; if the link is slow, raise --store-timeout");
        Self { cause: Cause::TimedOut, text }
    }

    /// Returns whether the request or its response was lost, through a timeout or a broken connection.
    pub(crate) fn is_lost_in_transit(&self) -> bool {
        matches!(self.cause, Cause::TimedOut | Cause::Broken)
    }

    /// Returns whether the store definitively rejected the request, so that a retry would fail the same way.
    pub(super) fn is_refusal(&self) -> bool {
        !matches!(self.cause, Cause::TimedOut | Cause::Unavailable | Cause::Broken)
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Store(failure.text)
    }
}

const FULL_ADVICE: &str = "free space there, for example with `kv backup prune`";
const REGION_ADVICE: &str = "set AWS_REGION to the bucket's region";

fn advice_on_file(error: &io::Error) -> (Cause, &'static str) {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => (Cause::Full, FULL_ADVICE),
        io::ErrorKind::PermissionDenied => {
            (Cause::Refused, "run the command as the directory's owner, or make this user its owner with `chown -R`")
        }
        _ if error.raw_os_error() == Some(DISK_ERROR) => (Cause::Disk, "check that disk"),
        _ => (Cause::Refused, ""),
    }
}

/// An object store's error response, parsed from the text of an `object_store` error.
struct ErrorResponse<'a> {
    /// The HTTP status, such as "403 Forbidden". S3 also reports some errors with status 200.
    status: &'a str,
    code: &'a str,
    message: &'a str,
}

impl<'a> ErrorResponse<'a> {
    fn in_text(text: &'a str) -> Option<Self> {
        let between = |before: &str, after: &str| Some(text.split_once(before)?.1.split_once(after)?.0);
        // Azure deletes are sent as batches, and the status of a failed delete has a format of its own.
        let status = between(STATUS_PREFIX, ":").or_else(|| between(" (code: ", ")"));
        let code = between("<Code>", "</Code>");
        status.or(code)?;

        let message = between("<Message>", "</Message>").unwrap_or_default();
        let message = message.lines().next().unwrap_or_default().trim_end_matches('.');
        Some(Self { status: status.unwrap_or("an error"), code: code.unwrap_or_default(), message })
    }

    fn advice(&self) -> (Cause, &'static str) {
        let status = self.status.split(' ').next().and_then(|number| number.parse().ok()).unwrap_or(500);
        match (self.code, status) {
            ("InvalidObjectState" | "BlobArchived", _) => {
                (Cause::Archived, "restore it from the archive tier, and keep lifecycle rules away from this path")
            }
            (code, _) if code.contains("QuotaExceeded") || code.contains("StorageFull") => (Cause::Full, FULL_ADVICE),
            (_, 507) => (Cause::Full, FULL_ADVICE),
            // Backblaze B2 has no error code for this.
            (_, 403) if self.message.contains("storage cap exceeded") => (Cause::Full, FULL_ADVICE),
            ("NoSuchUpload" | "InvalidPart" | "InvalidBlockList", _) => {
                (Cause::Broken, "make sure that nothing aborts running uploads there")
            }
            ("NoSuchBucket" | "ContainerNotFound", _) => (Cause::Refused, "create the bucket, or correct the URL"),
            ("AuthorizationHeaderMalformed" | "PermanentRedirect", _) => (Cause::Refused, REGION_ADVICE),
            ("RequestTimeTooSkewed", _) => (Cause::Refused, "set the clock of this machine"),
            ("InvalidAccessKeyId" | "SignatureDoesNotMatch" | "AuthenticationFailed", _)
            | ("InvalidToken" | "ExpiredToken", _)
            | (_, 401) => (Cause::Refused, "check the variables with the credentials"),
            (_, 403) => (Cause::Refused, "check the credentials, and let them list, read, write and delete there"),
            (_, 408 | 429 | 500 | 502..) => (Cause::Unavailable, "try again later, or raise --store-timeout"),
            (_, 400) => (Cause::BadRequest, "check the URL and the store's variables"),
            _ => (Cause::Refused, "check the URL and the store's variables"),
        }
    }
}

impl std::fmt::Display for ErrorResponse<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "it answers {}", self.status)?;
        match (self.code, self.message) {
            ("", _) => Ok(()),
            (code, "") => write!(f, " ({code:.MESSAGE_CHARS_MAX$})"),
            (code, message) => write!(f, " ({code:.MESSAGE_CHARS_MAX$}: {message:.MESSAGE_CHARS_MAX$})"),
        }
    }
}
