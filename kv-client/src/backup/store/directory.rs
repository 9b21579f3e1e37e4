//! The duties of a store that is a directory: its disk must be mounted, its files closed to others and open to its owner,
//! its deletes durable, and its half-written files removed. All functions here may wait for the disk.
//!
//! If root writes into another user's directory, the files go to that user. A directory that already has backups gets
//! only a warning if its disk is not mounted.

use std::{
    ffi::OsString,
    fs::{self, DirBuilder, DirEntry, File, Metadata, Permissions},
    io,
    os::unix::{
        ffi::OsStringExt,
        fs::{DirBuilderExt, MetadataExt, PermissionsExt, lchown},
    },
    path::{Path, PathBuf},
};

use kv_client::text::shown_path;
use kv_core::backup::BACKUP_DIRECTORY;

use super::{
    files::{DAMAGED, HASHES, file_of_hash, is_file_name},
    is_hex,
    listing::{MANIFESTS, ORDER, PROTECTED},
    lock::{RUNNING, STALE_AFTER},
    orphans::{NO_ORPHANS, ORPHANS},
};

/// The bit of a folder's mode that lets other users enter it.
const OTHERS_ENTER: u32 = 0o001;
const OWNER_ONLY: u32 = 0o700;

/// A directory with backups.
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

    /// Makes the directory for its owner alone, unless it exists.
    pub(super) fn create(path: &Path) -> io::Result<()> {
        if !path.exists() {
            DirBuilder::new().recursive(true).mode(OWNER_ONLY).create(path)?;
            File::open(path.join(".."))?.sync_all()?;
        }
        Ok(())
    }

    /// Makes a folder of the store, unless it exists.
    pub(super) fn make_folder(&self, folder: &str) -> io::Result<()> {
        // A directory that is closed to others may be shared with a group on purpose.
        let mode = if self.is_open_to_others() { OWNER_ONLY } else { 0o770 };
        match DirBuilder::new().mode(mode).create(self.path.join(folder)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made.and_then(|()| self.sync(""))?,
        }
        self.chown_to_owner(folder).map(drop)
    }

    /// Closes the files to other users, also those that an older `kv` has written. Returns a warning if it changes a mode,
    /// or can't.
    pub(super) fn restrict_permissions(&self) -> Option<String> {
        let files = self.path.join(BACKUP_DIRECTORY);
        let is_open = || files.metadata().is_ok_and(|metadata| metadata.mode() & OTHERS_ENTER != 0);
        if !self.is_open_to_others() || !is_open() {
            return None;
        }

        // Without `hashes/` the folder is not known to be ours.
        if self.path.join(HASHES).exists() {
            let _checked_below = fs::set_permissions(&files, Permissions::from_mode(OWNER_ONLY));
        }
        Some(match is_open() {
            true => {
                format!(
                    "every user can read the backups in {}; close it with chmod, or use --encrypt-to",
                    shown_path(&files)
                )
            }
            false => format!("every user could read the backups in {}; now only its owner can", shown_path(&files)),
        })
    }

    fn is_open_to_others(&self) -> bool {
        self.metadata.mode() & OTHERS_ENTER != 0
    }

    /// Gives what root has made in another user's directory to that user. Otherwise that user's backups would fail.
    /// Returns false if root is not allowed to, as in a container without that capability.
    pub(super) fn chown_to_owner(&self, inner: &str) -> io::Result<bool> {
        if self.metadata.uid() == 0 || !rustix::process::geteuid().is_root() {
            return Ok(true);
        }
        let path = self.path.join(inner);
        if path.symlink_metadata()?.uid() != 0 {
            return Ok(true);
        }
        match lchown(path, Some(self.metadata.uid()), Some(self.metadata.gid())) {
            // A user namespace answers `EINVAL` for an owner that it does not map.
            Err(error) if matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidInput) => {
                Ok(false)
            }
            given => given.map(|()| true),
        }
    }

    /// Makes the deletes in a folder durable. `object_store` syncs only its writes.
    pub(super) fn sync(&self, folder: &str) -> io::Result<()> {
        match File::open(self.path.join(folder)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            opened => opened?.sync_all(),
        }
    }

    /// Syncs the part of a file that is written so far. `object_store` stages it under this name, from its first part on.
    pub(super) fn sync_staged(&self, file: &str) -> io::Result<()> {
        let staged = self.path.join(BACKUP_DIRECTORY).join(format!("{file}#1"));
        File::open(staged).map_or(Ok(()), |file| file.sync_data())
    }

    /// Removes the halves of objects that a failed or killed backup has left. The caller holds the lock.
    ///
    /// `object_store` writes each object, even an empty one, as `NAME#N` and renames it. No listing shows such a file.
    pub(super) fn remove_partial_files(&self) -> io::Result<()> {
        let has_id = |name: &str| name.split(['-', '.']).any(|id| is_hex(id, 16));
        self.remove_partial_files_in(BACKUP_DIRECTORY, |name, _| is_file_name(name))?;
        self.remove_partial_files_in(HASHES, |name, _| file_of_hash(name).is_some())?;
        self.remove_partial_files_in(MANIFESTS, |name, _| name.ends_with(".json") && has_id(name))?;
        self.remove_partial_files_in(ORDER, |name, _| has_id(name))?;
        self.remove_partial_files_in(PROTECTED, |name, _| has_id(name))?;
        self.remove_partial_files_in(ORPHANS, |name, _| name == NO_ORPHANS || has_id(name))?;
        // These are written without the lock.
        self.remove_partial_files_in(DAMAGED, |name, half| is_file_name(name) && is_stale(half))?;
        self.remove_partial_files_in(RUNNING, |name, half| has_id(name) && is_stale(half))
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

    /// A word on the first backup here. A directory below an empty mount point looks just like one on its disk.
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

fn is_stale(half: &DirEntry) -> bool {
    let age = half.metadata().and_then(|metadata| metadata.modified()).ok().and_then(|time| time.elapsed().ok());
    age.is_some_and(|age| age >= STALE_AFTER)
}

/// A sentence, if `/etc/fstab` has a mount point above this path at which nothing is mounted.
pub(super) fn missing_mount(path: &Path) -> Option<String> {
    let absolute = std::path::absolute(path).ok()?;
    // To list a directory also wakes an automount.
    let existing = absolute.ancestors().find(|ancestor| ancestor.read_dir().is_ok())?;
    let resolved = existing.canonicalize().ok()?.join(absolute.strip_prefix(existing).ok()?);

    let point = unmounted_above(&resolved, &fs::read("/etc/fstab").ok()?, &fs::read("/proc/self/mounts").ok()?)?;
    Some(format!("/etc/fstab has a file system at {}, but it is not mounted", shown_path(&point)))
}

fn unmounted_above(path: &Path, wanted: &[u8], mounted: &[u8]) -> Option<PathBuf> {
    let mounted: Vec<_> = mount_points(mounted).collect();
    let wanted = mount_points(wanted).map(|point| point.canonicalize().unwrap_or(point));
    let mut above = wanted.filter(|point| point.parent().is_some() && path.starts_with(point));
    // In a container, a volume may stand below a mount point of the image's table.
    above.find(|point| !mounted.iter().any(|other| other.starts_with(point) && path.starts_with(other)))
}

/// The second column of a table in the format of fstab(5).
fn mount_points(table: &[u8]) -> impl Iterator<Item = PathBuf> {
    table.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line.split(u8::is_ascii_whitespace).filter(|field| !field.is_empty());
        fields.next().filter(|device| !device.starts_with(b"#"))?;
        fields.next().filter(|point| point.starts_with(b"/")).map(unescaped)
    })
}

/// Such a table writes a space as `\040`.
fn unescaped(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = field {
        let digits = rest.get(..3).filter(|_| *first == b'\\').and_then(|digits| str::from_utf8(digits).ok());
        let escaped = digits.and_then(|digits| u8::from_str_radix(digits, 8).ok());
        bytes.push(escaped.unwrap_or(*first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_below_a_mount_point_without_its_disk_is_found() {
        let wanted = b"# /dev/old /absent/old ext4\nUUID=1 / ext4 defaults\n/dev/sdb\t/absent/my\\040disk/ ext4 nofail\nswap none swap\n";
        let unmounted = |path: &str, mounted: &[u8]| unmounted_above(Path::new(path), wanted, mounted);

        assert_eq!(unmounted("/absent/my disk/kv", b"/dev/sda / ext4"), Some("/absent/my disk".into()));
        assert_eq!(unmounted("/absent/my disk", b""), Some("/absent/my disk".into()));
        assert_eq!(unmounted("/absent/my disk/kv", b"/dev/sdb /absent/my\\040disk ext4"), None);
        assert_eq!(unmounted("/absent/my disk/kv", b"/dev/sdc /absent/my\\040disk/kv ext4"), None);
        assert_eq!(unmounted("/absent/my disks/kv", b""), None);
        assert_eq!(unmounted("/absent/old/kv", b""), None);
    }
}
