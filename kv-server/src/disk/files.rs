//! File access on a real file system, confined to one root directory. A running node uses [guarded
//! files](super::GuardedFiles) instead.
//!
//! A file that was written to stays open until it is synced, so that the fsync reports kernel write-back errors, which
//! would be lost if the handle were closed. Paths that could escape the root are rejected.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    num::NonZeroU64,
    ops::Bound,
    os::unix::fs::FileExt,
    path::{Component, Path, PathBuf},
};

use bytes::Bytes;
use kv_common::text::shown_path;
use kv_core::disk::{DiskError, DiskErrorKind, FileDisk};
use rustix::fs::OFlags;

use super::{DataPath, copies, removal};

/// Size of the largest group of pages that the page cache manages as one unit on common machines, in bytes. The kernel
/// can only evict such a group as a whole.
const CACHE_WINDOW_BYTES: u64 = 2 * 1024 * 1024;

/// Provides access to the files under a root directory on the real file system.
#[derive(Debug)]
pub struct RealFiles {
    root: DataPath,
    /// Open handles of the files that have unsynced writes.
    unsynced: BTreeMap<PathBuf, File>,
    /// Directories whose entry in their parent directory is known to be fsynced.
    durable: BTreeSet<PathBuf>,
    /// The first I/O error that occurred while reading a file.
    read_error: Option<DiskError>,
}

impl RealFiles {
    /// Opens a root directory, creating it if it does not exist.
    ///
    /// # Errors
    /// Fails if the directory can't be created.
    pub fn open(root: impl Into<PathBuf>) -> Result<Self, DiskError> {
        let root = DataPath::from(root);
        root.create_directories().map_err(|error| root.error("make", &error))?;
        Ok(Self::at(root))
    }

    /// Creates an accessor for the files under an existing root directory.
    pub(crate) fn at(root: impl Into<DataPath>) -> Self {
        Self { root: root.into(), unsynced: BTreeMap::new(), durable: BTreeSet::new(), read_error: None }
    }

    /// Returns the first I/O error that occurred while reading a file, not counting "not found" errors.
    pub(crate) fn read_error(&self) -> Option<&DiskError> {
        self.read_error.as_ref()
    }

    /// Runs `call`, which reads the file at `path`, and records any error for [`Self::read_error`].
    fn track_read_error<T>(
        &mut self,
        path: &str,
        call: impl FnOnce(&DataPath) -> Result<T, DiskError>,
    ) -> Result<T, DiskError> {
        call(&self.path(path)?).inspect_err(|error| {
            if error.kind != DiskErrorKind::NotFound {
                self.read_error.get_or_insert_with(|| error.clone());
            }
        })
    }

    fn path(&self, relative: &str) -> Result<DataPath, DiskError> {
        join_within_root(&self.root, relative)
    }

    /// Discards the open handles and fsync state tracked for `path` and everything under it.
    fn forget(&mut self, path: &DataPath) {
        let path = path.relative();
        let from_path = (Bound::Included(path), Bound::Unbounded);
        for directory in at_or_below(path, self.durable.range::<Path, _>(from_path)) {
            self.durable.remove(&directory);
        }
        for open in at_or_below(path, self.unsynced.range::<Path, _>(from_path).map(|(open, _)| open)) {
            self.unsynced.remove(&open);
        }
    }
}

/// Returns the paths that are equal to or under `path`, given a sorted iterator that starts at `path`. The matching
/// paths all come first, because paths are compared by component. For example, `1/a` sorts before `1.tmp`, although
/// bytewise it would sort after.
fn at_or_below<'a>(path: &Path, ascending: impl Iterator<Item = &'a PathBuf>) -> Vec<PathBuf> {
    ascending.take_while(|other| other.starts_with(path)).cloned().collect()
}

/// Appends `relative` to `root`, and fails if the result could escape the root.
pub(super) fn join_within_root(root: &DataPath, relative: &str) -> Result<DataPath, DiskError> {
    if Path::new(relative).components().all(|component| matches!(component, Component::Normal(_))) {
        Ok(root.join(relative))
    } else {
        Err(DiskError::new(DiskErrorKind::Io, format!("{} is not a path below the root", shown_path(relative))))
    }
}

fn open_to_read(path: &DataPath) -> Result<File, DiskError> {
    path.open(OFlags::RDONLY).map_err(|error| path.error("open", &error))
}

pub(super) fn sync_directory(path: &DataPath) -> Result<(), DiskError> {
    path.sync().map_err(|error| path.error("sync", &error))
}

/// Reads up to `bytes_max` bytes at `offset`. Returns fewer only at the end of the file.
pub(super) fn read_at(file: &File, offset: u64, bytes_max: usize) -> io::Result<Bytes> {
    let rest = file.metadata()?.len().saturating_sub(offset);
    let mut bytes = vec![0; usize::try_from(rest).unwrap_or(usize::MAX).min(bytes_max)];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes.into())
}

/// Rounds both ends of a byte range up to a multiple of `CACHE_WINDOW_BYTES`, and returns the resulting offset and
/// length, or `None` if the result is empty. For a sequential reader, this covers the page cache windows that the read
/// touches for the first time.
pub(super) fn cache_windows(offset: u64, bytes: u64) -> Option<(u64, NonZeroU64)> {
    let [from, to] = [offset, offset + bytes].map(|at| at.next_multiple_of(CACHE_WINDOW_BYTES));
    Some((from, NonZeroU64::new(to - from)?))
}

/// Advises the kernel to evict a byte range of a file from the page cache. The range starts at `offset`, and extends to
/// the end of the file if `bytes` is `None`.
///
/// Unsynced pages, and pages that extend beyond the range, stay cached. This is harmless, except that rereading those
/// pages doesn't verify what is on disk.
pub(super) fn drop_page_cache(file: &File, offset: u64, bytes: Option<NonZeroU64>) {
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "freebsd"))]
    let _ = rustix::fs::fadvise(file, offset, bytes, rustix::fs::Advice::DontNeed);
    #[cfg(not(any(target_os = "linux", target_os = "android", target_os = "freebsd")))]
    let _ = (file, offset, bytes);
}

impl FileDisk for RealFiles {
    fn list(&mut self, directory: &str) -> Result<Vec<String>, DiskError> {
        let path = self.path(directory)?;
        let mut names = path.list_text().map_err(|error| path.error("list", &error))?;
        names.sort_unstable();
        Ok(names)
    }

    fn create_directory(&mut self, directory: &str) -> Result<(), DiskError> {
        self.path(directory)?;
        let mut created = self.root.clone();
        for name in Path::new(directory) {
            created = created.join(name);
            match created.create_directory() {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                    // The directory may have been created by a process that exited before syncing it, so sync it once
                    // anyway.
                    if self.durable.contains(created.relative()) {
                        continue;
                    }
                }
                Err(error) => return Err(created.error("make", &error)),
            }
            sync_directory(&created.parent())?;
            self.durable.insert(created.relative().to_owned());
        }
        Ok(())
    }

    fn write(&mut self, path: &str, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let path = self.path(path)?;
        if !self.unsynced.contains_key(path.relative()) {
            let file = copies::open_unshared(&path).map_err(|error| path.error("open", &error))?;
            self.unsynced.insert(path.relative().to_owned(), file);
        }
        removal::with_freed_space(|| self.unsynced[path.relative()].write_all_at(bytes, offset))
            .map_err(|error| path.error("write", &error))
    }

    fn sync(&mut self, path: &str) -> Result<(), DiskError> {
        let path = self.path(path)?;
        let file = match self.unsynced.remove(path.relative()) {
            Some(file) => file,
            None => open_to_read(&path)?,
        };
        file.sync_all().map_err(|error| path.error("sync", &error))?;

        // Evict the cached pages, so that a later verification of the file reads from the disk.
        drop_page_cache(&file, 0, None);
        Ok(())
    }

    fn forget_cached(&mut self, path: &str) -> Result<(), DiskError> {
        drop_page_cache(&self.track_read_error(path, open_to_read)?, 0, None);
        Ok(())
    }

    fn forget_cached_part(&mut self, path: &str, offset: u64, bytes: u64) -> Result<(), DiskError> {
        if let Some((from, bytes)) = cache_windows(offset, bytes) {
            drop_page_cache(&self.track_read_error(path, open_to_read)?, from, Some(bytes));
        }
        Ok(())
    }

    fn sync_directory(&mut self, directory: &str) -> Result<(), DiskError> {
        let path = self.path(directory)?;
        sync_directory(&path)
    }

    fn read(&mut self, path: &str, offset: u64, bytes_max: usize) -> Result<Bytes, DiskError> {
        self.track_read_error(path, |path| {
            read_at(&open_to_read(path)?, offset, bytes_max).map_err(|error| path.error("read", &error))
        })
    }

    fn size(&mut self, path: &str) -> Result<Option<u64>, DiskError> {
        self.track_read_error(path, |path| match path.stat() {
            Ok(stat) => Ok(Some(stat.bytes)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(path.error("look at", &error)),
        })
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), DiskError> {
        let (from, to) = (self.path(from)?, self.path(to)?);
        // After the rename, any handle or fsync state tracked under either name would refer to the wrong file.
        self.forget(&from);
        self.forget(&to);
        from.rename_over(&to).map_err(|error| from.error("rename", &error))
    }

    fn link(&mut self, from: &str, to: &str) -> Result<bool, DiskError> {
        // File systems reject hard links with many different errors. If the disk is full or failing, the fallback copy
        // fails too.
        Ok(self.path(from)?.hard_link(&self.path(to)?).is_ok())
    }

    fn remove(&mut self, path: &str) -> Result<(), DiskError> {
        let path = self.path(path)?;
        self.forget(&path);
        removal::remove(&path).map_err(|error| path.error("remove", &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_written_listed_renamed_and_removed() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = RealFiles::open(directory.path().join("checkpoints")).unwrap();
        assert_eq!(files.list("1").unwrap(), Vec::<String>::new());
        files.create_directory("1/staging").unwrap();
        files.create_directory("1/staging").unwrap();
        files.write("1/staging/b", 0, b"hello").unwrap();
        files.write("1/staging/b", 5, b" world").unwrap();
        files.sync("1/staging/b").unwrap();
        files.sync_directory("1/staging").unwrap();
        assert_eq!(files.size("1/staging/b").unwrap(), Some(11));
        assert_eq!(&files.read("1/staging/b", 6, 100).unwrap()[..], b"world");
        assert_eq!(&files.read("1/staging/b", 60, 100).unwrap()[..], b"");
        assert_eq!(files.read("1/none", 0, 1).unwrap_err().kind, DiskErrorKind::NotFound);
        files.rename("1/staging/b", "1/a").unwrap();
        assert_eq!(files.list("1").unwrap(), ["a", "staging"]);
        assert_eq!([files.link("1/a", "c"), files.link("1/none", "d")], [Ok(true), Ok(false)]);
        files.remove("1").unwrap();
        assert_eq!(files.size("c").unwrap(), Some(11));
        files.remove("1").unwrap();
        assert_eq!(files.size("1/a").unwrap(), None);
    }

    #[test]
    fn removal_clears_tracked_state_under_its_path_but_not_for_siblings() {
        let root = tempfile::tempdir().unwrap();
        let mut files = RealFiles::at(root.path());
        // In bytewise order, two of these siblings sort between `1` and `1/a`.
        let neighbours = ["0", "1-old", "1.tmp", "10", "2"];
        for directory in neighbours.into_iter().chain(["1", "1/a", "1/a/b", "1/z"]) {
            files.create_directory(directory).unwrap();
            files.write(&format!("{directory}/file"), 0, b"x").unwrap();
        }

        files.remove("1").unwrap();
        let directories = neighbours.map(|name| root.path().join(name));
        assert_eq!(files.durable, BTreeSet::from(directories.clone()));
        let open: Vec<_> = files.unsynced.keys().cloned().collect();
        assert_eq!(open, directories.map(|directory| directory.join("file")));

        files.remove("10/file").unwrap();
        assert_eq!(files.unsynced.len(), neighbours.len() - 1);
        assert_eq!(files.durable.len(), neighbours.len());
    }

    /// Returns the number of bytes that this process has read from storage devices, or `None` if the system does not
    /// report it.
    #[cfg(target_os = "linux")]
    fn bytes_from_devices() -> Option<u64> {
        let io_stats = std::fs::read_to_string("/proc/self/io").ok()?;
        io_stats.lines().find_map(|line| line.strip_prefix("read_bytes: "))?.parse().ok()
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn what_is_synced_is_read_from_the_device() {
        // Put the files next to the test binary, since /tmp may be an in-memory file system.
        let program = std::env::current_exe().unwrap();
        let directory = tempfile::tempdir_in(program.parent().unwrap()).unwrap();
        let mut files = RealFiles::open(directory.path().join("checkpoints")).unwrap();
        let bytes = vec![7; 4 * 1024 * 1024];
        files.write("a", 0, &bytes).unwrap();
        files.sync("a").unwrap();
        for _ in 0..2 {
            let Some(before) = bytes_from_devices() else { return };
            assert_eq!(files.read("a", 0, bytes.len()).unwrap(), bytes);
            let read = bytes_from_devices().unwrap() - before;
            assert!(read >= bytes.len() as u64, "{read} bytes came from the device");
            files.forget_cached("a").unwrap();
        }
        files.read("a", 0, bytes.len()).unwrap();
        let before = bytes_from_devices().unwrap();
        for offset in (0..bytes.len() as u64).step_by(700_000) {
            files.forget_cached_part("a", offset, 700_000).unwrap();
            files.read("a", offset, 700_000).unwrap();
        }
        assert!(bytes_from_devices().unwrap() - before >= bytes.len() as u64, "in parts, too");
    }

    #[test]
    fn a_path_never_leaves_the_root() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = RealFiles::open(directory.path().join("checkpoints")).unwrap();
        for path in ["../a", "/etc/passwd", "a/../../b", "./a"] {
            assert!(files.write(path, 0, b"x").is_err(), "{path}");
        }
    }
}
