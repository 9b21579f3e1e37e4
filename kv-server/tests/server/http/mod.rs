//! Tests the HTTP API on real nodes, with the requests that curl, scripts and browsers send.

mod browsers;
mod fuzz;
mod keys;
mod openapi;
mod page;
mod parameters;
mod port;
mod snapshots;
mod support;
mod topics;
mod transactions;
mod users;
mod watches;
