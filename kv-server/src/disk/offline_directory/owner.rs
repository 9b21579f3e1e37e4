//! Gives the files that root has made in a stopped node's directory to the node's user.
//!
//! That user controls the directory, and must not gain other files of root. So only names that a recovery makes change
//! their owner, never the target of a link, and never a file that has a second name.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{MetadataExt, fchown},
    path::{Path, PathBuf},
};

use kv_client::text::shown_path;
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

/// The user who runs the node of a data directory.
#[derive(Clone, Debug)]
pub(crate) struct Owner {
    directory: PathBuf,
    user: u32,
    group: u32,
}

impl Owner {
    /// `None` unless this process is root's, and the directory is another user's.
    pub(super) fn of(directory: &Path) -> Result<Option<Self>, DiskError> {
        // The identity comes first, because the directory may be a mount point that belongs to root.
        for path in [&directory.join(IDENTITY_PATH), directory] {
            let metadata = fs::metadata(path).map_err(|error| disk_error("look at", path, &error))?;
            if geteuid().is_root() && metadata.uid() != 0 {
                return Ok(Some(Self { directory: directory.to_owned(), user: metadata.uid(), group: metadata.gid() }));
            }
        }
        Ok(None)
    }

    /// Hands over the lock, which even a reader of the directory may have made.
    pub(super) fn chown_lock(&self) -> Result<(), DiskError> {
        self.chown_in("", |name| name == "lock")
    }

    /// Hands over all that a recovery may have made, also one that was killed.
    pub(crate) fn chown_all(&self) -> Result<(), DiskError> {
        self.chown_in("", |name| [STARTS_PATH, MAP_PATH, USERS_PATH, "log", "checkpoints", SET_ASIDE].contains(&name))?;
        self.chown_in("log", |name| name == "next" || name.strip_suffix(".log").is_some_and(is_number))?;
        self.chown_in("checkpoints", |name| name.strip_prefix('r').is_some_and(is_number))?;
        self.chown_in(SET_ASIDE, |name| name.strip_prefix(COPIES_PREFIX).is_some_and(is_number))
    }

    /// Hands over the chosen entries of a part of the directory. The part itself may be a link to another disk.
    fn chown_in(&self, part: &str, is_chosen: fn(&str) -> bool) -> Result<(), DiskError> {
        // With a trailing slash, a file of that name counts as absent.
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
