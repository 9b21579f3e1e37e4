//! Fuzz targets for the library's inputs: user-typed text, node responses and imported keys.

#![allow(clippy::unwrap_used, reason = "it is compiled only for tests")]

mod answers;
mod imported;
mod typed;
