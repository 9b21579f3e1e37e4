//! Serves `openapi.json`, the OpenAPI description of all routes on the HTTP port.
//!
//! Update that file whenever a route changes. The server's tests compare its paths, methods and parameters with a
//! running node, and `.ci/long http` does the same for request and response bodies.

use axum::{
    http::{Method, header},
    response::{IntoResponse, Response},
};

use super::{call::Call, conditions, problem::Problem};

pub(super) const PATH: &str = "/v1/openapi.json";

pub(super) fn answer(call: &Call<'_>) -> Result<Response, Problem> {
    if ![Method::GET, Method::HEAD].contains(&call.head.method) {
        return Err(Problem::method_not_allowed("GET, HEAD", "the API description is read-only"));
    }
    call.query.allow("the description", &[])?;
    conditions::check_untagged(&call.head.headers, false)?;
    Ok(([(header::CONTENT_TYPE, "application/json")], include_str!("openapi.json")).into_response())
}
