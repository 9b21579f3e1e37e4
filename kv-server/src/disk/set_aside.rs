//! Keeps files that a node must neither use nor delete, in the directory `set-aside`. Only an operator empties it.

use std::io;

use super::DataPath;

pub(super) const SET_ASIDE: &str = "set-aside";

/// Moves a file or a directory below `root` aside, under a name that nothing has. Returns its new path.
pub(super) fn set_aside(root: &DataPath, path: &DataPath) -> io::Result<DataPath> {
    let below = path.relative().strip_prefix(root.relative()).map_err(io::Error::other)?;
    let parts: Vec<_> = below.iter().map(|part| part.to_string_lossy()).collect();
    let name = parts.join("_");

    // No rename leaves its file system, so a log or checkpoints on another disk get a directory of their own.
    match move_into(path, &root.join(SET_ASIDE), &name) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            move_into(path, &root.join(&*parts[0]).join(SET_ASIDE), &name)
        }
        moved => moved,
    }
}

fn move_into(path: &DataPath, directory: &DataPath, name: &str) -> io::Result<DataPath> {
    directory.create_directories()?;

    let mut kept = directory.join(name);
    for number in 2.. {
        match path.rename(&kept) {
            Ok(()) => break,
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                kept = directory.join(format!("{name}.{number}"))
            }
            Err(error) => return Err(error),
        }
    }

    directory.sync()?;
    path.parent().sync()?;
    Ok(kept)
}
