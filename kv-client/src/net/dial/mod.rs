//! Opens the client's connections, using its TLS certificates and authentication token.

pub(crate) mod credential;
pub(crate) mod dialer;
pub(crate) mod settings;
pub(crate) mod tls;
