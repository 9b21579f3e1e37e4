//! The API on keys. The [`builder`] makes a [`client`], whose methods return [`operations`]. These run on the client's
//! [`backend`], which may answer from its [`near_cache`].

pub(crate) mod backend;
#[cfg(feature = "blocking")]
pub mod blocking;
pub(crate) mod builder;
pub(crate) mod client;
#[cfg(feature = "json")]
pub mod json;
pub(crate) mod near_cache;
pub(crate) mod operations;
mod releases;
pub mod topics;
pub(crate) mod watched_map;
