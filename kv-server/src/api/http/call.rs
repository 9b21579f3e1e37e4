//! A request for data as its handler gets it.

use axum::http::request::Parts;

use super::query::Query;
use crate::{access::Caller, api::gateway::Gateway};

/// An admitted request, without its body.
pub(super) struct Call<'a> {
    pub(super) gateway: &'a Gateway,
    pub(super) caller: Caller,
    pub(super) head: &'a Parts,
    pub(super) query: Query,
}
