//! The key-value API. The [`builder`] creates a [`client`], whose methods return [`operations`]. Operations run on the
//! client's [`backend`], which may serve reads from its [`near_cache`].

pub(crate) mod backend;
#[cfg(feature = "blocking")]
pub mod blocking;
pub(crate) mod builder;
pub(crate) mod client;
#[cfg(feature = "json")]
pub mod json;
pub(crate) mod near_cache;
pub(crate) mod operations;
pub mod records;
pub(crate) mod registration;
mod releases;
pub mod topics;
pub(crate) mod watched_map;
