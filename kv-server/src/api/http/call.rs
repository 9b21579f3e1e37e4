//! An HTTP data request in the form that handlers receive.

use std::time::Duration;

use axum::http::{HeaderValue, request::Parts};
use kv_core::error::Error;
use kv_proto::limits::{DEADLINE_DEFAULT, DEADLINE_MAX};

use super::query::Query;
use crate::{access::Caller, api::gateway::Gateway};

/// An HTTP request to the key-value API that has passed admission control, in the form that handlers receive. The body
/// is passed separately.
pub(super) struct Call<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) caller: Caller,
    pub(super) head: &'a Parts,
    pub(super) query: Query,
}

impl Call<'_> {
    /// Returns the timeout for each cluster operation, from the `timeout` query parameter or the default.
    pub(super) fn timeout(&self) -> Result<Duration, Error> {
        Ok(self.query.duration("timeout", DEADLINE_MAX)?.unwrap_or(DEADLINE_DEFAULT))
    }

    /// Returns the request's idempotency key. HTTP libraries resend a POST that has one, assuming that the server
    /// deduplicates it. Go does so for both spellings of the header.
    pub(super) fn idempotency_key(&self) -> Option<&[u8]> {
        let headers = &self.head.headers;
        headers.get("idempotency-key").or_else(|| headers.get("x-idempotency-key")).map(HeaderValue::as_bytes)
    }
}
