//! The inventory of a node's own files: those that it wrote, and those that matched its naming scheme at startup. Any
//! other file is foreign.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    sync::{Arc, Mutex, Weak},
};

use bytes::Bytes;
use rustix::fs::OFlags;

use crate::{
    disk::{DataPath, Probe, Stat, files::read_at, if_present},
    support::locks::lock,
};

/// The set of files under one directory that belong to the node. Clones share the same set.
#[derive(Clone)]
pub(crate) struct Inventory {
    pub(in crate::disk) root: DataPath,
    /// The node's files by relative path. The lock is never held during a system call, because the event loop also
    /// opens files.
    files: Arc<Mutex<BTreeMap<String, OwnFile>>>,
}

#[derive(Clone)]
pub(super) struct OwnFile {
    /// The file's metadata as of the node's last modification.
    pub(super) stat: Stat,
    /// The open file handle, which the checkpoint writer and the key index share. The file stays open while either of
    /// them holds the handle.
    pub(super) handle: Weak<File>,
    /// The contents of a small file, which can be restored from memory without a handle. `None` for large files.
    pub(super) content: Option<Bytes>,
}

impl OwnFile {
    /// Checks whether `path` still refers to this file. For a small file, a copy with identical contents also counts.
    pub(super) fn probe(&self, path: &DataPath) -> io::Result<Probe> {
        let Some(found) = if_present(path.stat())? else { return Ok(Probe::Absent) };
        let identity = self.identify(found)?;
        let mismatch = if identity == Probe::Own { Probe::Changed } else { Probe::Foreign };
        if found.bytes != self.stat.bytes || !found.kind.is_file() {
            return Ok(mismatch);
        }

        let is_untouched = found.id == self.stat.id && found.modified_nanos == self.stat.modified_nanos;
        match &self.content {
            Some(content) if !is_untouched => Ok(match if_present(read_whole(path))? {
                Some(found) if found == content => Probe::Own,
                Some(_) => mismatch,
                None => Probe::Absent,
            }),
            _ => Ok(identity),
        }
    }

    /// Checks whether the `stat` result `found` describes this file or a different one. Some file systems renumber the
    /// inodes of closed files, so a closed file is also recognized by its length and modification time.
    pub(super) fn identify(&self, found: Stat) -> io::Result<Probe> {
        let is_same = found.id == self.stat.id
            || match self.handle.upgrade() {
                Some(file) => Stat::of(file)?.id == found.id,
                None => found.bytes == self.stat.bytes && found.modified_nanos == self.stat.modified_nanos,
            };
        Ok(if is_same { Probe::Own } else { Probe::Foreign })
    }

    /// Returns the open file handle, or `None` if the file is closed or no longer has the expected length.
    pub(super) fn intact_handle(&self) -> io::Result<Option<Arc<File>>> {
        let Some(file) = self.handle.upgrade() else { return Ok(None) };
        Ok((Stat::of(&file)?.bytes == self.stat.bytes).then_some(file))
    }
}

fn read_whole(path: &DataPath) -> io::Result<Bytes> {
    read_at(&path.open(OFlags::RDONLY)?, 0, usize::MAX)
}

impl Inventory {
    pub(in crate::disk) fn new(root: DataPath) -> Self {
        Self { root, files: Arc::default() }
    }

    /// Adds the file at `path` to the inventory, unless that path is already listed. If `is_small` is set, the file's
    /// contents are kept in memory.
    pub(in crate::disk) fn adopt(&self, path: &str, is_small: bool) -> io::Result<()> {
        if self.get(path).is_some() {
            return Ok(());
        }

        let place = self.root.join(path);
        if let Some(stat) = if_present(place.stat())?.filter(|stat| stat.kind.is_file()) {
            let content = is_small.then(|| read_whole(&place)).transpose()?;
            lock(&self.files).entry(path.to_owned()).or_insert(OwnFile { stat, handle: Weak::new(), content });
        }
        Ok(())
    }

    /// Returns the shared handle to the node's file at `path`, opening the file if necessary. If another program
    /// replaced the file, this returns an existing handle to the original or fails. It never returns the replacement.
    pub(in crate::disk) fn open(&self, path: &str) -> io::Result<Arc<File>> {
        let own = self.get(path);
        if let Some(file) = own.as_ref().and_then(|own| own.handle.upgrade()) {
            return Ok(file);
        }

        let file = Arc::new(self.root.join(path).try_open(OFlags::RDONLY)?);
        let Some(own) = own else { return Ok(file) };
        if own.identify(Stat::of(&file)?)? != Probe::Own {
            return Err(io::Error::other("another program has replaced it"));
        }

        // In the meantime, a compaction may have reused the path for a new file, or another thread may have opened this
        // one.
        let mut files = lock(&self.files);
        let Some(now) = files.get_mut(path).filter(|now| now.stat.id == own.stat.id) else { return Ok(file) };
        let shared = now.handle.upgrade().unwrap_or_else(|| Arc::clone(&file));
        now.handle = Arc::downgrade(&shared);
        Ok(shared)
    }

    pub(super) fn get(&self, path: &str) -> Option<OwnFile> {
        lock(&self.files).get(path).cloned()
    }

    pub(super) fn insert(&self, path: &str, file: OwnFile) {
        lock(&self.files).insert(path.to_owned(), file);
    }

    pub(super) fn remove(&self, path: &str) -> Option<OwnFile> {
        lock(&self.files).remove(path)
    }

    /// Checks whether `path` still refers to the file that the node has on record for it. Returns `Foreign` if the node
    /// has no file on record at that path.
    pub(super) fn probe(&self, path: &str) -> io::Result<Probe> {
        self.get(path).map_or(Ok(Probe::Foreign), |own| own.probe(&self.root.join(path)))
    }

    /// Returns the paths of the node's files at or under `path`.
    pub(super) fn below(&self, path: &str) -> Vec<String> {
        let files = lock(&self.files);
        if path.is_empty() {
            return files.keys().cloned().collect();
        }
        // `0` is the next character after `/` in ASCII.
        let within = files.range(format!("{path}/")..format!("{path}0"));
        within.chain(files.get_key_value(path)).map(|(path, _)| path.clone()).collect()
    }

    /// Returns the names of the entries in `directory` that are the node's files or that contain some of them.
    pub(super) fn names(&self, directory: &str) -> Vec<String> {
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        let files = lock(&self.files);
        let within = files.range(prefix.clone()..).map_while(|(path, _)| path.strip_prefix(&prefix));
        let mut names: Vec<_> = within.filter_map(|rest| rest.split('/').next()).collect();
        names.dedup();
        names.into_iter().map(str::to_owned).collect()
    }

    /// Returns up to `count` file paths in sorted order, starting at `first`.
    pub(super) fn page(&self, first: String, count: usize) -> Vec<String> {
        lock(&self.files).range(first..).take(count).map(|(path, _)| path.clone()).collect()
    }
}
