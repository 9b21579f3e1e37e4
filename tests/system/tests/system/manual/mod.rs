//! The manual tells the truth: its links, commands and generated figures.
//!
//! The Rust code of its pages is compiled as doctests of this crate. The tests of kv-server and kv-client compare its
//! samples of output, options and metrics with the real programs.

mod pages;
mod reliability;
mod tutorial;

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The root of the repository.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The text of the file with this path from the root.
fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}
