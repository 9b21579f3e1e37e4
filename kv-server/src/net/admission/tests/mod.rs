//! Tests of admission with real connections, response streams and mailboxes.

mod limit;
mod model;
pub(crate) mod watch_data;
