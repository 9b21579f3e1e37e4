//! Revisions as entity tags, and the headers `If-Match` and `If-None-Match`.
//!
//! The tag of revision 17 is `"17"`. An absent key matches `"0"`, as it has revision 0 in gRPC. A proxy that compresses an answer
//! makes its tag weak: `W/"17"`. That still names exactly one revision, so it counts in both headers, which RFC 9110 allows only
//! for the second.
//!
//! `If-Match` takes `*` or one quoted tag. Nothing has a date, so `If-Modified-Since` and `If-Unmodified-Since` are
//! ignored, as RFC 9110 demands.
//!
//! Topics, listings and watches accept only these conditions, and answer 400 to any other:
//!
//! - `If-None-Match: *` on the PUT of a topic;
//! - `If-Match: *` on all other requests;
//! - `If-None-Match` with tags, which always holds.
//!
//! Invariant: a condition that the store can't check is refused, so a write never runs without its condition.

use axum::http::{HeaderMap, HeaderName, header};
use kv_core::error::Error;

/// The header with the tag of a revision.
pub(super) fn etag(revision: u64) -> [(HeaderName, String); 1] {
    [(header::ETAG, format!("\"{revision}\""))]
}

/// The condition of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Condition {
    /// It has none.
    Always,
    /// `If-Match`: the key is at this revision.
    At(u64),
    /// `If-Match: *`: the key exists.
    Present,
    /// `If-None-Match: *`: the key is absent.
    Absent,
    /// `If-None-Match` with tags: the key is at none of these revisions.
    NotAt(Vec<u64>),
}

impl Condition {
    /// Reads the headers.
    pub(super) fn of(headers: &HeaderMap) -> Result<Self, Error> {
        let items = |name| {
            let lines = headers.get_all(name).into_iter().map(|line| line.to_str().unwrap_or_default());
            lines.flat_map(|line| line.split(',')).map(str::trim).collect::<Vec<_>>()
        };
        match (&items(header::IF_MATCH)[..], &items(header::IF_NONE_MATCH)[..]) {
            ([], []) => Ok(Self::Always),
            ([], ["*"]) => Ok(Self::Absent),
            ([], tags) => {
                let revisions = tags.iter().map(|tag| revision(tag));
                revisions.collect::<Option<_>>().map(Self::NotAt).ok_or_else(|| {
                    Error::invalid("If-None-Match takes * or ETags: revisions in double quotes, such as \"17\"")
                })
            }
            (["*"], []) => Ok(Self::Present),
            (tags, []) => revision(tags[0]).filter(|_| tags.len() == 1).map(Self::At).ok_or_else(|| {
                Error::invalid("If-Match takes * or one ETag: a revision in double quotes, such as \"17\"")
            }),
            _ => Err(Error::invalid("the request has both If-Match and If-None-Match; leave one out")),
        }
    }

    /// Whether it holds for a key at this revision.
    pub(super) fn holds(&self, revision: u64) -> bool {
        match self {
            Self::Always => true,
            Self::At(wanted) => revision == *wanted,
            Self::Present => revision != 0,
            Self::Absent => revision == 0,
            Self::NotAt(known) => !known.contains(&revision),
        }
    }

    /// The revision at which a write needs its key, if any. PUT and PATCH check `Present` by themselves.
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

/// Checks the condition of a request for something that has no ETag, such as a topic or a listing.
///
/// `needs_absence` says that the request creates its target, and fails if that exists. All other requests need a target
/// that exists. So `*` asks for nothing new in one of the two headers, and passes there.
pub(super) fn check_untagged(headers: &HeaderMap, needs_absence: bool) -> Result<(), Error> {
    let is_any = |name| headers.get_all(name).iter().map(|line| line.as_bytes().trim_ascii() == b"*");
    if !is_any(header::IF_MATCH).all(|is_any| is_any && !needs_absence) {
        return Err(Error::invalid("only a single key has an ETag, so If-Match can't be checked here; leave it out"));
    }

    // No tag matches a target that has none, so If-None-Match with tags always holds.
    if is_any(header::IF_NONE_MATCH).any(|is_any| is_any && !needs_absence) {
        return Err(Error::invalid("If-None-Match: * is for a single key or a new topic; leave it out"));
    }
    Ok(())
}

fn revision(tag: &str) -> Option<u64> {
    let digits = tag.strip_prefix("W/").unwrap_or(tag).strip_prefix('"')?.strip_suffix('"')?;
    digits.parse().ok().filter(|revision: &u64| revision.to_string() == digits)
}
