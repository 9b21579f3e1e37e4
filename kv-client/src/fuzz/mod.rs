//! Fuzz targets for all that the library reads: what people type, what nodes answer, and what imports bring.

#![allow(clippy::unwrap_used, reason = "it is compiled only for tests")]

mod answers;
mod imported;
mod typed;
