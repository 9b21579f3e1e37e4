//! Checks that the manual's links, commands and generated figures are accurate.
//!
//! Rust code in the manual is compiled as doctests of this crate. The tests in kv-server and kv-client compare the
//! manual's sample output, options and metrics with the real binaries.

mod pages;
mod reliability;
mod tutorial;

use std::{
    fs,
    path::{Path, PathBuf},
};

/// Returns the path of the repository root.
fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Reads a text file, given its path relative to the repository root.
fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}
