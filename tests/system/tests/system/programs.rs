//! Builds and locates the `kv` and `kv-server` binaries for tests that run them as subprocesses.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

/// The command that the tutorial uses to build `kv` and `kv-server`.
pub(crate) const BUILD: &str = "cargo build --bin kv-server --bin kv";

/// Returns the directory containing the `kv` and `kv-server` binaries, building them first if necessary.
///
/// `cargo test --workspace` has already built both, so nothing is compiled in that case. The build is needed for
/// `cargo test --test system`, which doesn't build other packages' binaries and could otherwise run stale ones.
pub(crate) fn directory() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(build)
}

fn build() -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(BUILD.split(' ').skip(1)).current_dir(&root);
    // Remove the variables that cargo sets for tests. Some build scripts track them and would otherwise rerun.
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
