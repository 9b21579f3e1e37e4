//! Locates the `kv-server` binary, and builds it first when running under cargo.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

/// Returns the path of the `kv-server` binary. Uses `given` if it is set. Otherwise, builds the server first if this
/// program is running under cargo, then searches this program's directory and the `PATH`.
///
/// # Errors
/// Fails if the binary can't be found or built.
pub fn find_server(given: Option<PathBuf>) -> Result<PathBuf, String> {
    if let Some(server) = given {
        return if server.is_file() { Ok(server) } else { Err(format!("{} is not a file", server.display())) };
    }
    let own = env::current_exe().map_err(|error| error.to_string())?;
    let directory = own.parent().ok_or("this executable has no parent directory")?;

    // The variable alone isn't enough: an installed binary also inherits it when an application's tests run it.
    if let Some(cargo) = env::var_os("CARGO")
        && directory.join(".cargo-lock").exists()
    {
        build(Path::new(&cargo), directory)?;
    }

    let path = env::var_os("PATH").unwrap_or_default();
    let places = [directory.to_owned()].into_iter().chain(env::split_paths(&path));
    places.map(|place| place.join("kv-server")).find(|server| server.is_file()).ok_or_else(|| {
        format!(
            "there is no kv-server in {} or on the PATH; install it, or name one with --server",
            directory.display()
        )
    })
}

/// Builds the server into this program's directory, so that tests never run a stale binary.
fn build(cargo: &Path, directory: &Path) -> Result<(), String> {
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--bin", "kv-server"]);
    command.arg("--manifest-path").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml"));
    match directory.file_name().and_then(|name| name.to_str()) {
        // Use the features of the whole workspace, so that the tests' dependencies aren't rebuilt.
        Some("debug") => command.arg("--workspace"),
        // Build the server as it is shipped, without the features that tests enable.
        Some(profile) => command.args(["--package", "kv-server", "--profile", profile]),
        None => return Err("this program's directory has no name".to_owned()),
    };
    let status = command.status().map_err(|error| format!("cargo can't be run: {error}"))?;
    if status.success() { Ok(()) } else { Err("the server can't be built".to_owned()) }
}
