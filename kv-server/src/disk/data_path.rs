//! Paths that are relative to an open directory handle, so they keep referring to that directory even if it is renamed
//! or a symlink to it is changed.
//!
//! Invariant: a running node accesses its files only through these paths. The `--data` path may have come to point at
//! another node's data since startup.

use std::{
    ffi::{OsStr, OsString},
    fs::File,
    io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
    sync::{Arc, PoisonError, RwLock},
};

use kv_core::disk::DiskError;
use rustix::{
    fs::{self as system, AtFlags, CWD, Dir, FileType, Mode, OFlags, StatVfs},
    io::FdFlags,
};

use super::{disk_error, if_present, retry_open};

/// A path relative to an open directory handle, so that it stays valid if the directory is moved. A `DataPath`
/// converted from a plain path has no handle, and is resolved like any other path.
#[derive(Clone, Debug)]
pub(crate) struct DataPath {
    held: Option<Arc<HeldDirectory>>,
    relative: PathBuf,
}

#[derive(Debug)]
struct HeldDirectory {
    handle: RwLock<OwnedFd>,
    /// The path that the directory was opened with, for use in messages.
    display_path: PathBuf,
}

/// A device and inode number, which uniquely identify a file for as long as it exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileId {
    pub(crate) device: u64,
    inode: u64,
}

/// The result of checking whether a path still refers to the file that the node expects there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    /// The path refers to the node's own file.
    Own,
    /// The path refers to the node's own file, but another program truncated or overwrote it.
    Changed,
    /// Nothing exists at the path.
    Absent,
    /// The path refers to a file other than the one that the node expects there.
    Foreign,
}

/// File metadata, as returned by `stat`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stat {
    pub(crate) id: FileId,
    pub(crate) kind: FileType,
    pub(crate) bytes: u64,
    pub(crate) links: u64,
    pub(crate) modified_nanos: i128,
}

impl Stat {
    pub(crate) fn of(file: impl AsFd) -> io::Result<Self> {
        Ok(system::fstat(file)?.into())
    }
}

impl From<system::Stat> for Stat {
    #[allow(clippy::unnecessary_cast, reason = "the types of the fields differ between systems")]
    fn from(stat: system::Stat) -> Self {
        Self {
            id: FileId { device: stat.st_dev as u64, inode: stat.st_ino as u64 },
            kind: FileType::from_raw_mode(stat.st_mode),
            bytes: stat.st_size as u64,
            links: stat.st_nlink as u64,
            modified_nanos: i128::from(stat.st_mtime) * 1_000_000_000 + i128::from(stat.st_mtime_nsec),
        }
    }
}

impl<P: Into<PathBuf>> From<P> for DataPath {
    fn from(path: P) -> Self {
        Self { held: None, relative: path.into() }
    }
}

impl DataPath {
    /// Opens the directory that is currently at `path`, and returns a path anchored at that directory handle.
    pub(crate) fn hold(path: &Path) -> io::Result<Self> {
        let held = HeldDirectory { handle: RwLock::new(File::open(path)?.into()), display_path: path.to_owned() };
        Ok(Self { held: Some(Arc::new(held)), relative: PathBuf::new() })
    }

    /// Replaces this path's directory handle with a handle to `directory`. This affects all paths that share the
    /// handle.
    pub(super) fn hold_instead(&self, directory: &Self) -> io::Result<()> {
        let Some(held) = &self.held else { return Ok(()) };
        let successor = directory.open(OFlags::RDONLY)?;

        // Use `dup2` to keep the descriptor number, which is part of every path returned by `proc_fd_path`.
        let mut handle = held.handle.write().unwrap_or_else(PoisonError::into_inner);
        rustix::io::dup2(successor, &mut handle)?;
        Ok(rustix::io::fcntl_setfd(&*handle, FdFlags::CLOEXEC)?)
    }

    pub(crate) fn join(&self, name: impl AsRef<Path>) -> Self {
        self.with_relative(self.relative.components().chain(name.as_ref().components()).collect())
    }

    pub(super) fn parent(&self) -> Self {
        self.with_relative(self.relative.parent().unwrap_or(&self.relative).to_owned())
    }

    pub(super) fn with_extension(&self, extension: &str) -> Self {
        self.with_relative(self.relative.with_extension(extension))
    }

    fn with_relative(&self, relative: PathBuf) -> Self {
        Self { held: self.held.clone(), relative }
    }

    /// Returns the path relative to the open directory handle.
    pub(super) fn relative(&self) -> &Path {
        &self.relative
    }

    /// Returns the full path as the operator configured it, for use in messages.
    pub(crate) fn display_path(&self) -> PathBuf {
        let mut path = self.held.as_ref().map_or_default(|held| held.display_path.clone());
        path.extend(&self.relative);
        path
    }

    /// Returns an equivalent plain path that goes through `/proc/self/fd`. This is for APIs that don't accept directory
    /// handles, such as sled and sockets. The path is valid for as long as `self` exists.
    ///
    /// *Limitation*: without `/proc`, this falls back to the configured path, which may now point somewhere else.
    pub(crate) fn proc_fd_path(&self) -> PathBuf {
        let link = self.held.as_ref().map(|held| {
            let handle = held.handle.read().unwrap_or_else(PoisonError::into_inner);
            PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()))
        });
        match link.filter(|link| link.is_dir()) {
            Some(link) => link.join(&self.relative),
            None => self.display_path(),
        }
    }

    /// Converts an I/O error into a `DiskError` that names this path and the attempted operation, `what`.
    pub(super) fn error(&self, what: &str, error: &io::Error) -> DiskError {
        disk_error(what, &self.display_path(), error)
    }

    /// Opens the file, waiting and retrying while too many files are open.
    pub(crate) fn open(&self, flags: OFlags) -> io::Result<File> {
        retry_open(|| self.try_open(flags))
    }

    pub(super) fn try_open(&self, flags: OFlags) -> io::Result<File> {
        let mode = Mode::from_raw_mode(0o600);
        self.call(|at, path| system::openat(at, path, flags | OFlags::CLOEXEC, mode)).map(File::from)
    }

    /// Creates a new file, and fails if the path already exists.
    pub(super) fn create_new(&self) -> io::Result<File> {
        self.open(OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)
    }

    pub(crate) fn stat(&self) -> io::Result<Stat> {
        self.call(|at, path| system::statat(at, path, AtFlags::empty())).map(Stat::from)
    }

    /// Returns the file's metadata without following a symbolic link.
    pub(super) fn lstat(&self) -> io::Result<Stat> {
        self.call(|at, path| system::statat(at, path, AtFlags::SYMLINK_NOFOLLOW)).map(Stat::from)
    }

    /// Checks whether this path refers to `file`. Only inodes are compared, so the result is never [`Probe::Changed`].
    pub(super) fn probe(&self, file: &File) -> io::Result<Probe> {
        let Some(found) = if_present(self.stat())? else { return Ok(Probe::Absent) };
        Ok(if found.id == Stat::of(file)?.id { Probe::Own } else { Probe::Foreign })
    }

    /// Returns the disk space statistics of the file system that contains this directory.
    pub(crate) fn disk_space(&self) -> io::Result<StatVfs> {
        if self.held.is_some() && self.relative.as_os_str().is_empty() {
            return self.call(|at, _| system::fstatvfs(at));
        }
        Ok(system::fstatvfs(self.open(OFlags::RDONLY)?)?)
    }

    /// Returns the names of the directory's entries, or an empty list if the directory does not exist.
    pub(super) fn list(&self) -> io::Result<Vec<OsString>> {
        let directory = match self.open(OFlags::RDONLY | OFlags::DIRECTORY) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            opened => opened?,
        };
        let mut names = Vec::new();
        for entry in Dir::new(directory)? {
            names.push(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
        }
        names.retain(|name| name != "." && name != "..");
        Ok(names)
    }

    /// Returns the names of the directory's entries that are valid UTF-8, which includes every name that kv itself
    /// creates.
    pub(super) fn list_text(&self) -> io::Result<Vec<String>> {
        Ok(self.list()?.into_iter().filter_map(|name| name.into_string().ok()).collect())
    }

    pub(super) fn create_directory(&self) -> io::Result<()> {
        self.call(|at, path| system::mkdirat(at, path, Mode::from_raw_mode(0o700)))
    }

    /// Creates the directory and any missing parents, and fsyncs their directory entries.
    pub(super) fn create_directories(&self) -> io::Result<()> {
        let mut missing = Vec::new();
        for ancestor in self.relative.ancestors() {
            let directory = self.with_relative(ancestor.to_owned());
            if directory.is_directory()? {
                break;
            }
            missing.push(directory);
        }

        for directory in missing.iter().rev() {
            // Another thread may have created the directory first.
            if let Err(error) = directory.create_directory()
                && !directory.is_directory()?
            {
                return Err(error);
            }
        }
        missing.iter().skip(1).chain([self]).try_for_each(|directory| directory.parent().sync())
    }

    pub(super) fn is_directory(&self) -> io::Result<bool> {
        Ok(if_present(self.stat())?.is_some_and(|stat| stat.kind.is_dir()))
    }

    /// Fsyncs the file or directory at this path.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.open(OFlags::RDONLY)?.sync_all()
    }

    /// Renames this path to `to`, replacing any existing file. Both paths must share the same directory handle.
    pub(super) fn rename_over(&self, to: &Self) -> io::Result<()> {
        self.call(|at, path| system::renameat(at, path, at, &to.relative))
    }

    /// Renames this path to `to`, and fails if `to` already exists. Both paths must share the same directory handle.
    pub(super) fn rename(&self, to: &Self) -> io::Result<()> {
        // Kernels, sandboxes and file systems that don't support this call reject it with a variety of errors.
        #[cfg(any(target_os = "linux", target_vendor = "apple"))]
        match self.call(|at, path| system::renameat_with(at, path, at, &to.relative, system::RenameFlags::NOREPLACE)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists && error.raw_os_error() != Some(super::EIO) => {}
            renamed => return renamed,
        }
        match if_present(to.lstat())? {
            Some(_) => Err(io::ErrorKind::AlreadyExists.into()),
            None => self.rename_over(to),
        }
    }

    pub(super) fn hard_link(&self, to: &Self) -> io::Result<()> {
        self.call(|at, path| system::linkat(at, path, at, &to.relative, AtFlags::empty()))
    }

    pub(super) fn remove_file(&self) -> io::Result<()> {
        self.call(|at, path| system::unlinkat(at, path, AtFlags::empty()))
    }

    pub(super) fn remove_empty_directory(&self) -> io::Result<()> {
        self.call(|at, path| system::unlinkat(at, path, AtFlags::REMOVEDIR))
    }

    fn call<T>(&self, call: impl FnOnce(BorrowedFd<'_>, &Path) -> rustix::io::Result<T>) -> io::Result<T> {
        let path = if self.relative.as_os_str().is_empty() { Path::new(".") } else { &self.relative };
        let handle = self.held.as_ref().map(|held| held.handle.read().unwrap_or_else(PoisonError::into_inner));
        Ok(call(handle.as_ref().map_or(CWD, |handle| handle.as_fd()), path)?)
    }
}
