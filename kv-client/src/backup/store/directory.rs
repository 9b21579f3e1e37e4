//! File system operations for a backup store in a local directory. They ensure that its files are accessible to its
//! owner but not to other users, deletes are durable, and partially written files are removed. All functions here may
//! block on disk IO.
//!
//! If root writes to another user's directory, the files are chowned to that user.

use std::{
    fs::{self, DirBuilder, DirEntry, File, Metadata, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown},
    path::{Path, PathBuf},
};

use kv_common::text::shown_path;
use kv_core::backup::BACKUP_DIRECTORY;

use super::{
    files::{DAMAGED, HASHES, file_of_hash, is_file_name},
    is_hex,
    listing::{MANIFESTS, ORDER, PROTECTED},
    lock::{RUNNING, STALE_AFTER},
    orphans::{FIRST_BACKUP_MARKER, ORPHANS},
};

/// The permission bit that lets other users enter a directory (`o+x`).
const OTHERS_EXECUTE: u32 = 0o001;
const OWNER_ONLY: u32 = 0o700;

/// A local directory that is used as a backup store.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    metadata: Metadata,
}

impl Directory {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        path.read_dir()?;
        Ok(Self { path: path.canonicalize()?, metadata: path.metadata()? })
    }

    /// Creates the directory, accessible only to its owner, if it doesn't exist yet.
    pub(super) fn create(path: &Path) -> io::Result<()> {
        if !path.exists() {
            DirBuilder::new().recursive(true).mode(OWNER_ONLY).create(path)?;
            File::open(path.join(".."))?.sync_all()?;
        }
        Ok(())
    }

    /// Creates one of the store's subdirectories if it doesn't exist yet.
    pub(super) fn make_folder(&self, folder: &str) -> io::Result<()> {
        // A directory that other users can't access may be deliberately shared with a group.
        let mode = if self.is_open_to_others() { OWNER_ONLY } else { 0o770 };
        match DirBuilder::new().mode(mode).create(self.path.join(folder)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made.and_then(|()| self.sync(""))?,
        }
        self.chown_to_owner(folder).map(drop)
    }

    /// Makes the backup files inaccessible to other users, including files written by an older `kv`. Returns a warning
    /// if it changed the permissions, or needed to but couldn't.
    pub(super) fn restrict_permissions(&self) -> Option<String> {
        let files = self.path.join(BACKUP_DIRECTORY);
        let is_open = || files.metadata().is_ok_and(|metadata| metadata.mode() & OTHERS_EXECUTE != 0);
        if !self.is_open_to_others() || !is_open() {
            return None;
        }

        // Without `hashes/`, we can't be sure that the directory belongs to a backup store.
        if self.path.join(HASHES).exists() {
            let _checked_below = fs::set_permissions(&files, Permissions::from_mode(OWNER_ONLY));
        }
        Some(match is_open() {
            true => {
                format!(
                    "every user can read the backups in {}; restrict access with chmod, or use --encrypt-to",
                    shown_path(&files)
                )
            }
            false => format!("every user could read the backups in {}; now only its owner can", shown_path(&files)),
        })
    }

    fn is_open_to_others(&self) -> bool {
        self.metadata.mode() & OTHERS_EXECUTE != 0
    }

    /// When running as root in another user's backup directory, makes that user the owner of the root-owned path
    /// `inner`. The user's own backups would fail without this. Returns `false` if root isn't permitted to chown, for
    /// example in a container without that capability.
    pub(super) fn chown_to_owner(&self, inner: &str) -> io::Result<bool> {
        if self.metadata.uid() == 0 || !rustix::process::geteuid().is_root() {
            return Ok(true);
        }
        let path = self.path.join(inner);
        if path.symlink_metadata()?.uid() != 0 {
            return Ok(true);
        }
        match lchown(path, Some(self.metadata.uid()), Some(self.metadata.gid())) {
            // In a user namespace, chown fails with `EINVAL` for an unmapped owner.
            Err(error) if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput) => {
                Ok(false)
            }
            given => given.map(|()| true),
        }
    }

    /// Fsyncs a subdirectory to make deletes in it durable. `object_store` only syncs its writes.
    pub(super) fn sync(&self, folder: &str) -> io::Result<()> {
        match File::open(self.path.join(folder)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            opened => opened?.sync_all(),
        }
    }

    /// Fsyncs the data written so far to a file that is being uploaded. Once the first part is written, `object_store`
    /// stages the file as `NAME#1`.
    pub(super) fn sync_staged(&self, file: &str) -> io::Result<()> {
        let staged = self.path.join(BACKUP_DIRECTORY).join(format!("{file}#1"));
        File::open(staged).map_or(Ok(()), |file| file.sync_data())
    }

    /// Removes partially written objects left by a backup that failed or was killed. The caller must hold the backup
    /// store's lock.
    ///
    /// The `object_store` crate writes every object, even an empty one, to a staging file `NAME#N` and then renames
    /// that file. Staging files don't appear in the crate's listings.
    pub(super) fn remove_partial_files(&self) -> io::Result<()> {
        let has_id = |name: &str| name.split(['-', '.']).any(|id| is_hex(id, 16));
        self.remove_partial_files_in(BACKUP_DIRECTORY, |name, _| is_file_name(name))?;
        self.remove_partial_files_in(HASHES, |name, _| file_of_hash(name).is_some())?;
        self.remove_partial_files_in(MANIFESTS, |name, _| name.ends_with(".json") && has_id(name))?;
        self.remove_partial_files_in(ORDER, |name, _| has_id(name))?;
        self.remove_partial_files_in(PROTECTED, |name, _| has_id(name))?;
        self.remove_partial_files_in(ORPHANS, |name, _| name == FIRST_BACKUP_MARKER || has_id(name))?;
        // These objects are written without holding the lock, so only remove stale ones.
        self.remove_partial_files_in(DAMAGED, |name, partial_file| is_file_name(name) && is_stale(partial_file))?;
        self.remove_partial_files_in(RUNNING, |name, partial_file| has_id(name) && is_stale(partial_file))
    }

    fn remove_partial_files_in(&self, folder: &str, is_left_over: impl Fn(&str, &DirEntry) -> bool) -> io::Result<()> {
        for entry in self.path.join(folder).read_dir().into_iter().flatten().flatten() {
            let file_name = entry.file_name();
            let object = file_name.to_str().and_then(|name| name.split_once('#'));
            if object.is_some_and(|(name, _)| is_left_over(name, &entry)) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Returns the warning for the first backup in this directory, which names the file system it is on. A directory
    /// under an unmounted mount point looks just like one on the intended disk.
    pub(super) fn first_backup_notice(&self) -> String {
        let is_same_disk = |path: &&Path| path.metadata().is_ok_and(|other| other.dev() == self.metadata.dev());
        let mount = self.path.ancestors().take_while(is_same_disk).last().unwrap_or(&self.path);
        format!(
            "this is the first backup in {}, on the file system at {}; if you expected others here, check the path and its mount",
            shown_path(&self.path),
            shown_path(mount)
        )
    }
}

fn is_stale(partial_file: &DirEntry) -> bool {
    let age =
        partial_file.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|time| time.elapsed().ok());
    age.is_some_and(|age| age >= STALE_AFTER)
}
