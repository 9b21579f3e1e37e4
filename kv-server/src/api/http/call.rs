//! A request for data as its handler gets it.

use std::time::Duration;

use axum::http::request::Parts;
use kv_core::error::Error;
use kv_proto::limits::{DEADLINE_DEFAULT, DEADLINE_MAX};

use super::query::Query;
use crate::{access::Caller, api::gateway::Gateway};

/// An admitted request, without its body.
pub(super) struct Call<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) caller: Caller,
    pub(super) head: &'a Parts,
    pub(super) query: Query,
}

impl Call<'_> {
    /// The time that the cluster has for one operation.
    pub(super) fn timeout(&self) -> Result<Duration, Error> {
        Ok(self.query.duration("timeout", DEADLINE_MAX)?.unwrap_or(DEADLINE_DEFAULT))
    }
}
