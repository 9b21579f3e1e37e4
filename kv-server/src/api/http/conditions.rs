//! Conditional requests: revisions as ETags, and the `If-Match` and `If-None-Match` headers.
//!
//! The ETag of revision 17 is `"17"`. An absent key matches `"0"`, just as it has revision 0 in gRPC. A proxy that
//! compresses a response makes its ETag weak: `W/"17"`. That still identifies exactly one revision, so both headers
//! accept it, although RFC 9110 allows this only for `If-None-Match`.
//!
//! `If-Match` takes `*` or one quoted ETag. Nothing has a modification date, so `If-Modified-Since` and
//! `If-Unmodified-Since` are ignored, as RFC 9110 requires.
//!
//! Topics, listings and watches accept only the following conditions, and return 400 for any other:
//!
//! - `If-None-Match: *` on the PUT of a topic;
//! - `If-Match: *` on all other requests;
//! - `If-None-Match` with ETags, which is always true.
//!
//! Invariant: a condition that the store can't check is rejected, so a write never runs without its condition.

use axum::http::{HeaderMap, HeaderName, header};
use kv_core::error::Error;

/// Returns the `ETag` header for a revision.
pub(super) fn etag(revision: u64) -> [(HeaderName, String); 1] {
    [(header::ETAG, format!("\"{revision}\""))]
}

/// The precondition of an HTTP request, from its `If-Match` or `If-None-Match` header.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// The request is unconditional.
    Always,
    /// `If-Match` with an ETag: the key must be at this revision.
    At(u64),
    /// `If-Match: *`: the key must exist.
    Present,
    /// `If-None-Match: *`: the key must not exist.
    Absent,
    /// `If-None-Match` with ETags: the key must not be at any of these revisions.
    NotAt(Vec<u64>),
}

impl Condition {
    /// Parses the `If-Match` and `If-None-Match` headers.
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, Error> {
        let items = |name| {
            let lines = headers.get_all(name).into_iter().map(|line| line.to_str().unwrap_or_default());
            lines.flat_map(|line| line.split(',')).map(str::trim).collect::<Vec<_>>()
        };
        match (&items(header::IF_MATCH)[..], &items(header::IF_NONE_MATCH)[..]) {
            ([], []) => Ok(Self::Always),
            ([], ["*"]) => Ok(Self::Absent),
            ([], tags) => {
                // Splitting at commas also splits an ETag that contains one, so a part may have only one of its quotes.
                if !tags.iter().all(|tag| tag.contains('"')) {
                    return Err(Error::invalid(
                        "If-None-Match takes * or ETags: revisions in double quotes, such as \"17\"",
                    ));
                }
                // An ETag that isn't a revision, such as one that a proxy changed, never matches.
                Ok(Self::NotAt(tags.iter().filter_map(|tag| revision(tag)).collect()))
            }
            (["*"], []) => Ok(Self::Present),
            (tags, []) => revision(tags[0]).filter(|_| tags.len() == 1).map(Self::At).ok_or_else(|| {
                Error::invalid("If-Match takes * or one ETag: a revision in double quotes, such as \"17\"")
            }),
            _ => Err(Error::invalid("the request has both If-Match and If-None-Match; leave one out")),
        }
    }

    /// Returns whether a key at `revision` satisfies the condition. Revision 0 means that the key is absent.
    pub(super) fn holds(&self, revision: u64) -> bool {
        match self {
            Self::Always => true,
            Self::At(wanted) => revision == *wanted,
            Self::Present => revision != 0,
            Self::Absent => revision == 0,
            Self::NotAt(known) => !known.contains(&revision),
        }
    }

    /// Returns whether a long poll can use the condition. If none of its ETags is a revision, it would never wait.
    pub(super) fn can_await_change(&self) -> bool {
        matches!(self, Self::Absent) || matches!(self, Self::NotAt(known) if !known.is_empty())
    }

    /// Returns the revision that the key must have for a write to succeed, or `None` if the write is unconditional.
    ///
    /// Fails for `If-Match: *` and for `If-None-Match` with ETags, because neither corresponds to a single revision.
    /// PUT and PATCH do support `If-Match: *`, but handle it before calling this.
    pub(super) fn for_write(self) -> Result<Option<u64>, Error> {
        match self {
            Self::Always => Ok(None),
            Self::At(revision) => Ok(Some(revision)),
            Self::Present => Err(Error::invalid(
                "a delete takes If-Match only with one ETag; without the header it returns revision 0 for an absent key",
            )),
            Self::Absent => Ok(Some(0)),
            Self::NotAt(_) => {
                Err(Error::invalid("a write takes If-None-Match only with *; for a revision use If-Match"))
            }
        }
    }
}

/// Validates the `If-Match` and `If-None-Match` headers for a resource that has no ETag, such as a topic or a key
/// listing. A condition is only accepted if the request would behave the same without it.
///
/// Set `needs_absence` for a request that creates the resource and fails if it already exists. Such a request accepts
/// `If-None-Match: *`. All other requests need an existing resource, so they accept `If-Match: *` instead.
pub(super) fn check_untagged(headers: &HeaderMap, needs_absence: bool) -> Result<(), Error> {
    let is_any = |name| headers.get_all(name).iter().map(|line| line.as_bytes().trim_ascii() == b"*");
    if !is_any(header::IF_MATCH).all(|is_any| is_any && !needs_absence) {
        return Err(Error::invalid("only a single key has an ETag, so If-Match can't be checked here; leave it out"));
    }

    // No ETag matches a resource that has none, so If-None-Match with ETags is always true.
    if is_any(header::IF_NONE_MATCH).any(|is_any| is_any && !needs_absence) {
        return Err(Error::invalid("If-None-Match: * is for a single key or a new topic; leave it out"));
    }
    Ok(())
}

fn revision(tag: &str) -> Option<u64> {
    let digits = tag.trim_prefix("W/").strip_circumfix('"', '"')?;
    digits.parse().ok().filter(|revision: &u64| revision.to_string() == digits)
}
