//! Keys over HTTP, on real nodes: what curl, scripts and browsers send, and what they get.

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
