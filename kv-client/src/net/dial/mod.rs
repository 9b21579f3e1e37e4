//! Opens the connections of a client, with its certificates and its token.

pub(crate) mod credential;
pub(crate) mod dialer;
pub(crate) mod settings;
pub(crate) mod tls;
