//! Transfers ownership of the files that root created in a stopped node's data directory to the user who runs the node.
//!
//! That user controls the directory and must not be able to gain ownership of other files that belong to root.
//! Ownership is therefore only changed for names that a recovery creates, and never for the target of a symbolic link
//! or for a file with other hard links.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, fchown},
    path::{Path, PathBuf},
};

use kv_common::text::shown_path;
use kv_core::{
    bootstrap::IDENTITY_PATH,
    disk::{DiskError, DiskErrorKind},
    identity::{MAP_PATH, STARTS_PATH},
    users::USERS_PATH,
};
use rustix::{
    fs::{AtFlags, Dir, FileType, Mode, OFlags, openat, statat},
    process::geteuid,
};

use super::copies::COPIES_PREFIX;
use crate::disk::{disk_error, exists, set_aside::SET_ASIDE};

/// The Unix user and group that own a node's data directory.
#[derive(Clone, Debug)]
pub(crate) struct Owner {
    directory: PathBuf,
    user: u32,
    group: u32,
}

impl Owner {
    /// Returns the owner of a data directory if this process runs as root and the directory belongs to another user,
    /// and `None` otherwise.
    pub(super) fn of(directory: &Path) -> Result<Option<Self>, DiskError> {
        // Check the identity file first, because the directory itself may be a mount point owned by root.
        for path in [&directory.join(IDENTITY_PATH), directory] {
            let metadata = fs::metadata(path).map_err(|error| disk_error("look at", path, &error))?;
            if geteuid().is_root() && metadata.uid() != 0 {
                return Ok(Some(Self { directory: directory.to_owned(), user: metadata.uid(), group: metadata.gid() }));
            }
        }
        Ok(None)
    }

    /// Transfers ownership of the lock file to the node's user. Even a read-only inspection of the directory may have
    /// created that file.
    pub(super) fn chown_lock(&self) -> Result<(), DiskError> {
        self.chown_in("", |name| name == "lock")
    }

    /// Transfers ownership of everything that a recovery may have created to the node's user, including leftovers of a
    /// recovery that was killed.
    pub(crate) fn chown_all(&self) -> Result<(), DiskError> {
        self.chown_in("", |name| [STARTS_PATH, MAP_PATH, USERS_PATH, "log", "checkpoints", SET_ASIDE].contains(&name))?;
        self.chown_in("log", |name| name == "next" || name.strip_suffix(".log").is_some_and(is_number))?;
        self.chown_in("checkpoints", |name| name.strip_prefix('r').is_some_and(is_number))?;
        self.chown_in(SET_ASIDE, |name| name.strip_prefix(COPIES_PREFIX).is_some_and(is_number))
    }

    /// Makes the node's user the owner of the entries in the subdirectory `part` whose names match `is_chosen`. The
    /// subdirectory itself may be a symbolic link to another disk.
    fn chown_in(&self, part: &str, is_chosen: fn(&str) -> bool) -> Result<(), DiskError> {
        // The trailing slash makes a regular file with this name count as absent.
        let path = self.directory.join(part);
        if !exists(&path.join(""))? {
            return Ok(());
        }

        let is_recursive = !part.is_empty();
        File::open(&path).and_then(|opened| self.chown_entries(&opened, is_chosen, is_recursive)).map_err(|error| {
            let Self { user, group, .. } = self;
            let path = shown_path(&path);
            let message = format!(
                "could not give the new files in {path} to user {user}: {error}; run `chown -RH {user}:{group} {path}`"
            );
            DiskError::new(DiskErrorKind::Io, message)
        })
    }

    fn chown_entries(&self, directory: &File, is_chosen: fn(&str) -> bool, is_recursive: bool) -> io::Result<()> {
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let Ok(name) = entry.file_name().to_str() else { continue };
            if name.starts_with('.') || !is_chosen(name.trim_end_matches(".new")) {
                continue;
            }
            let kind = FileType::from_raw_mode(statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode);
            if !matches!(kind, FileType::RegularFile | FileType::Directory) {
                continue;
            }

            let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            let file = File::from(openat(directory, name, flags, Mode::empty())?);
            let metadata = file.metadata()?;
            if metadata.uid() == 0 && (metadata.is_dir() || metadata.nlink() == 1) {
                fchown(&file, Some(self.user), Some(self.group))?;
                file.sync_all()?;
            }
            if metadata.is_dir() && is_recursive {
                self.chown_entries(&file, |_| true, true)?;
            }
        }
        Ok(())
    }
}

fn is_number(text: &str) -> bool {
    text.parse::<u64>().is_ok()
}
