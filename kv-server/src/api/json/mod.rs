//! The JSON format of WebSocket calls, which HTTP also uses for transactions. This module only parses and serializes.

pub(crate) mod failure;
pub(crate) mod object;
pub(crate) mod params;
pub(crate) mod transaction;
