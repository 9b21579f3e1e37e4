//! Serves `openapi.json`, the description of all routes of the port.
//!
//! Edit that file together with a route. The server's tests compare its paths, methods and parameters with a running
//! node, and `.ci/long http` does so for bodies and answers.

use axum::{
    http::{Method, header},
    response::{IntoResponse, Response},
};

use super::{call::Call, conditions, problem::Problem};

pub(super) const PATH: &str = "/v1/openapi.json";

pub(super) fn answer(call: &Call<'_>) -> Result<Response, Problem> {
    if ![Method::GET, Method::HEAD].contains(&call.head.method) {
        return Err(Problem::method_not_allowed("GET, HEAD", "the description can only be read"));
    }
    call.query.allow("the description", &[])?;
    conditions::check_untagged(&call.head.headers, false)?;
    Ok(([(header::CONTENT_TYPE, "application/json")], include_str!("openapi.json")).into_response())
}
