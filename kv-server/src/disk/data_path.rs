//! Paths that begin at an open directory, and so stay within it when it is renamed or a link to it is changed.
//!
//! Invariant: a running node reaches its files only by these. The path of `--data` may lead to another's data by now.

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

/// A path below a held directory. One that is made from a plain path is resolved as usual.
#[derive(Clone, Debug)]
pub(crate) struct DataPath {
    held: Option<Arc<HeldDirectory>>,
    relative: PathBuf,
}

#[derive(Debug)]
struct HeldDirectory {
    handle: RwLock<OwnedFd>,
    /// The path by which it was opened, for messages.
    display_path: PathBuf,
}

/// Identifies a file for as long as it exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileId {
    pub(crate) device: u64,
    inode: u64,
}

/// What a path leads to, compared with the file that the node expects there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probe {
    /// The node's own file.
    Own,
    /// The node's own file, which another program has truncated or overwritten.
    Changed,
    /// Nothing.
    Absent,
    /// Another file.
    Foreign,
}

/// The metadata of a file.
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
    /// Holds the directory that has this path now.
    pub(crate) fn hold(path: &Path) -> io::Result<Self> {
        let held = HeldDirectory { handle: RwLock::new(File::open(path)?.into()), display_path: path.to_owned() };
        Ok(Self { held: Some(Arc::new(held)), relative: PathBuf::new() })
    }

    /// Lets all paths of this held directory begin at another one.
    pub(super) fn hold_instead(&self, directory: &Self) -> io::Result<()> {
        let Some(held) = &self.held else { return Ok(()) };
        let successor = directory.open(OFlags::RDONLY)?;

        // The descriptor keeps its number, which is part of each alias.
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

    /// The part below the held directory.
    pub(super) fn relative(&self) -> &Path {
        &self.relative
    }

    /// The path as the operator knows it.
    pub(crate) fn display_path(&self) -> PathBuf {
        let mut path = self.held.as_ref().map(|held| held.display_path.clone()).unwrap_or_default();
        path.extend(&self.relative);
        path
    }

    /// A plain path for sled and for sockets, which take no handles. It is valid while `self` exists.
    ///
    /// *Limit*: without `/proc` it is the given path, which may lead elsewhere.
    pub(crate) fn alias(&self) -> PathBuf {
        let link = self.held.as_ref().map(|held| {
            let handle = held.handle.read().unwrap_or_else(PoisonError::into_inner);
            PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()))
        });
        match link.filter(|link| link.is_dir()) {
            Some(link) => link.join(&self.relative),
            None => self.display_path(),
        }
    }

    /// Converts a system error, with what was attempted on this path.
    pub(super) fn error(&self, what: &str, error: &io::Error) -> DiskError {
        disk_error(what, &self.display_path(), error)
    }

    /// Opens a file, and waits while too many are open.
    pub(crate) fn open(&self, flags: OFlags) -> io::Result<File> {
        retry_open(|| self.try_open(flags))
    }

    pub(super) fn try_open(&self, flags: OFlags) -> io::Result<File> {
        let mode = Mode::from_raw_mode(0o666);
        self.call(|at, path| system::openat(at, path, flags | OFlags::CLOEXEC, mode)).map(File::from)
    }

    /// Creates a file, unless something has its name.
    pub(super) fn create_new(&self) -> io::Result<File> {
        self.open(OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)
    }

    pub(crate) fn stat(&self) -> io::Result<Stat> {
        self.call(|at, path| system::statat(at, path, AtFlags::empty())).map(Stat::from)
    }

    /// The same without following a symbolic link.
    pub(super) fn lstat(&self) -> io::Result<Stat> {
        self.call(|at, path| system::statat(at, path, AtFlags::SYMLINK_NOFOLLOW)).map(Stat::from)
    }

    /// Checks whether this path leads to `file`. It compares inodes, so it never returns [`Probe::Changed`].
    pub(super) fn probe(&self, file: &File) -> io::Result<Probe> {
        let Some(found) = if_present(self.stat())? else { return Ok(Probe::Absent) };
        Ok(if found.id == Stat::of(file)?.id { Probe::Own } else { Probe::Foreign })
    }

    /// The space on the file system of this directory.
    pub(crate) fn disk_space(&self) -> io::Result<StatVfs> {
        if self.held.is_some() && self.relative.as_os_str().is_empty() {
            return self.call(|at, _| system::fstatvfs(at));
        }
        Ok(system::fstatvfs(self.open(OFlags::RDONLY)?)?)
    }

    /// The names in a directory; none if it does not exist.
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

    /// The same for those that this program may have made, which are all UTF-8.
    pub(super) fn list_text(&self) -> io::Result<Vec<String>> {
        Ok(self.list()?.into_iter().filter_map(|name| name.into_string().ok()).collect())
    }

    pub(super) fn create_directory(&self) -> io::Result<()> {
        self.call(|at, path| system::mkdirat(at, path, Mode::from_raw_mode(0o777)))
    }

    /// Creates a directory with its parents, unless it exists, and syncs its name.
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
            // Another thread may have been quicker.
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

    /// Syncs a file, or the entries of a directory.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.open(OFlags::RDONLY)?.sync_all()
    }

    /// Renames within the same held directory, and replaces a file that has the new name.
    pub(super) fn rename_over(&self, to: &Self) -> io::Result<()> {
        self.call(|at, path| system::renameat(at, path, at, &to.relative))
    }

    /// The same, but fails if something has the new name.
    pub(super) fn rename(&self, to: &Self) -> io::Result<()> {
        // Kernels, sandboxes and file systems that lack this call refuse it with various errors.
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
