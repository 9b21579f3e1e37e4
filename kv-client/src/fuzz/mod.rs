//! Fuzz targets for all that the library reads: what people type, what nodes answer, and what imports bring.

mod answers;
mod imported;
mod typed;
