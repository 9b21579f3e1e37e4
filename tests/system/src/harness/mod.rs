//! Finds the server's program, ports for it, and its last output, for tests that run it as a process.

pub mod usage;

use std::{
    env, fs,
    net::TcpListener,
    path::{Path, PathBuf},
    process::Command,
};

/// Ports are below the range that the system gives to outgoing connections, so that none of those takes a port during a
/// restart.
const PORTS: std::ops::Range<u16> = 20_000..32_000;
/// How often a port is tried.
const PORT_ATTEMPTS: u32 = 1_000;

/// Different ports of the loopback that are free now.
///
/// # Errors
/// If there are too few.
pub fn free_ports<const COUNT: usize>() -> Result<[u16; COUNT], String> {
    let mut ports = [0; COUNT];
    // Each is held until all are found, so that none is found twice.
    let mut held = Vec::new();
    for _ in 0..PORT_ATTEMPTS {
        if held.len() == COUNT {
            return Ok(ports);
        }
        let port = fastrand::u16(PORTS);
        if let Ok(listener) = TcpListener::bind(("127.0.0.1", port)) {
            ports[held.len()] = port;
            held.push(listener);
        }
    }
    Err("no ports are free".to_owned())
}

/// The last lines of a node's output; none if the file can't be read.
#[must_use]
pub fn last_lines(log: &Path, count: usize) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> = text.lines().rev().take(count).collect();
    lines.into_iter().rev().collect::<Vec<_>>().join("\n")
}

/// The server's program. It is the given one; or cargo builds it now, if cargo runs this program; or it is in this
/// program's directory.
///
/// # Errors
/// If there is none, or it can't be built.
pub fn find_server(given: Option<PathBuf>) -> Result<PathBuf, String> {
    if let Some(server) = given {
        return if server.is_file() { Ok(server) } else { Err(format!("{} is no file", server.display())) };
    }
    let own = env::current_exe().map_err(|error| error.to_string())?;
    let directory = own.parent().ok_or("this program is in no directory")?;
    if let Some(cargo) = env::var_os("CARGO") {
        build(Path::new(&cargo), directory)?;
    }
    let server = directory.join("kv-server");
    match server.is_file() {
        true => Ok(server),
        false => Err(format!("there is no {}; build it, or name one with --server", server.display())),
    }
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
