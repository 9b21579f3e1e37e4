//! The programs `kv` and `kv-server`, for tests that run them as processes.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

/// The tutorial's command that builds them.
pub(crate) const BUILD: &str = "cargo build --bin kv-server --bin kv";

/// The directory of the programs.
///
/// `cargo test --workspace` has built them already, and then nothing is compiled here. But `--test system` builds no
/// program of another package, and a test must never run an old one.
pub(crate) fn directory() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(build)
}

fn build() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(BUILD.split(' ').skip(1)).current_dir(&root);
    // Some build scripts watch the variables that cargo sets for a test, and would run again.
    for (name, _) in env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            cargo.env_remove(name);
        }
    }
    let built = cargo.output().unwrap();
    assert!(built.status.success(), "{BUILD}: {}", String::from_utf8_lossy(&built.stderr));

    let metadata = cargo_metadata::MetadataCommand::new().current_dir(root).no_deps().exec().unwrap();
    metadata.target_directory.join("debug").into()
}
