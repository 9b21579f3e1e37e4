//! The manual tells the truth: its links, commands and generated figures.
//!
//! The Rust code of its pages is compiled as doctests of this crate. The tests of kv-server and kv-client compare its
//! samples of output, options and metrics with the real programs.

mod pages;
mod reliability;
