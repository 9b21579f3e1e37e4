//! Finds the server's program, and builds it if cargo is at hand.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

/// The server's program. It is the given one; or cargo builds it now, if cargo runs this program; or it is in this
/// program's directory, or on the `PATH`.
///
/// # Errors
/// If there is none, or it can't be built.
pub fn find_server(given: Option<PathBuf>) -> Result<PathBuf, String> {
    if let Some(server) = given {
        return if server.is_file() { Ok(server) } else { Err(format!("{} is no file", server.display())) };
    }
    let own = env::current_exe().map_err(|error| error.to_string())?;
    let directory = own.parent().ok_or("this program is in no directory")?;

    // An installed program also has this variable, if the tests of an application run it.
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

/// Builds the server into the directory of this program, so that the tests never run an old one.
fn build(cargo: &Path, directory: &Path) -> Result<(), String> {
    let mut command = Command::new(cargo);
    command.args(["build", "--quiet", "--bin", "kv-server"]);
    command.arg("--manifest-path").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("Cargo.toml"));
    match directory.file_name().and_then(|name| name.to_str()) {
        // With the features of the whole workspace, so that no dependency of the tests is built again.
        Some("debug") => command.arg("--workspace"),
        // As it is shipped, without the features that tests add.
        Some(profile) => command.args(["--package", "kv-server", "--profile", profile]),
        None => return Err("this program's directory has no name".to_owned()),
    };
    let status = command.status().map_err(|error| format!("cargo can't be run: {error}"))?;
    if status.success() { Ok(()) } else { Err("the server can't be built".to_owned()) }
}
