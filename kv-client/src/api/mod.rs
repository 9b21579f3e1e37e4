//! The API on keys: the [`client`], its [`builder`], and the [`operations`] that its methods return.

pub(crate) mod builder;
pub(crate) mod client;
pub(crate) mod near_cache;
pub(crate) mod operations;
