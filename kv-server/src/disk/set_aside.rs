//! Moves files that a node must neither use nor delete into the `set-aside` directory. Only an operator empties that
//! directory.

use std::io;

use super::DataPath;

pub(super) const SET_ASIDE: &str = "set-aside";

/// Moves a file or directory under `root` into the `set-aside` directory, giving it an unused name. Returns its new
/// path.
pub(super) fn set_aside(root: &DataPath, path: &DataPath) -> io::Result<DataPath> {
    let below = path.relative().strip_prefix(root.relative()).map_err(io::Error::other)?;
    let parts: Vec<_> = below.iter().map(|part| part.to_string_lossy()).collect();
    let name = parts.join("_");

    // A rename can't cross file systems, so a WAL or checkpoints on another disk get their own `set-aside` directory.
    match move_into(path, &root.join(SET_ASIDE), &name) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            move_into(path, &root.join(&*parts[0]).join(SET_ASIDE), &name)
        }
        moved => moved,
    }
}

fn move_into(path: &DataPath, directory: &DataPath, name: &str) -> io::Result<DataPath> {
    directory.create_directories()?;

    let mut destination = directory.join(name);
    for number in 2.. {
        match path.rename(&destination) {
            Ok(()) => break,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                destination = directory.join(format!("{name}.{number}"))
            }
            Err(error) => return Err(error),
        }
    }

    directory.sync()?;
    path.parent().sync()?;
    Ok(destination)
}
