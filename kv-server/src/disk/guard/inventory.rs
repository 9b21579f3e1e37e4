//! The list of the files that a node has written, or has found under its names at its start. Any other file is foreign.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    sync::{Arc, Mutex, Weak},
};

use bytes::Bytes;
use rustix::fs::OFlags;

use super::Loss;
use crate::{
    disk::{DataPath, Stat, files::read_at, is_absent},
    support::locks::lock,
};

/// The node's files below one directory. Clones share them.
#[derive(Clone)]
pub(crate) struct Inventory {
    pub(in crate::disk) root: DataPath,
    /// Never locked during a system call, because the event loop opens files too.
    files: Arc<Mutex<BTreeMap<String, OwnFile>>>,
}

#[derive(Clone)]
pub(super) struct OwnFile {
    /// The file as the node has left it.
    pub(super) stat: Stat,
    /// The one handle that the writer and the key index share, while either holds it.
    pub(super) handle: Weak<File>,
    /// Present for a small file, which needs no handle then.
    pub(super) content: Option<Bytes>,
}

impl OwnFile {
    /// Checks the file that should be at this path. A failing disk is left to the next read or write.
    pub(super) fn loss(&self, path: &DataPath) -> Option<Loss> {
        let found = match path.stat() {
            Ok(found) => found,
            Err(error) => return is_absent(&error).then_some(Loss::Deleted),
        };
        let loss = if self.is(found) { Loss::Changed } else { Loss::Replaced };
        if found.bytes != self.stat.bytes || !found.kind.is_file() {
            return Some(loss);
        }

        let is_untouched = found.id == self.stat.id && found.modified_nanos == self.stat.modified_nanos;
        let differs = match &self.content {
            Some(_) if is_untouched => false,
            Some(content) => read_whole(path).is_ok_and(|found| found != content),
            None => loss == Loss::Replaced,
        };
        differs.then_some(loss)
    }

    /// Whether that is this file. Some file systems renumber closed files, so for those the time counts too.
    pub(super) fn is(&self, found: Stat) -> bool {
        found.id == self.stat.id
            || match self.handle.upgrade() {
                Some(file) => Stat::of(file).is_ok_and(|open| open.id == found.id),
                None => found.bytes == self.stat.bytes && found.modified_nanos == self.stat.modified_nanos,
            }
    }

    /// The handle, if the file is open and has its length.
    pub(super) fn intact_handle(&self) -> Option<Arc<File>> {
        self.handle.upgrade().filter(|file| Stat::of(file).is_ok_and(|open| open.bytes == self.stat.bytes))
    }
}

pub(super) fn read_whole(path: &DataPath) -> io::Result<Bytes> {
    read_at(&path.open(OFlags::RDONLY)?, 0, usize::MAX)
}

impl Inventory {
    pub(in crate::disk) fn new(root: DataPath) -> Self {
        Self { root, files: Arc::default() }
    }

    /// Takes the file that has this path as the node's, unless the node has one of that name.
    pub(in crate::disk) fn adopt(&self, path: &str, content: Option<Bytes>) {
        if let Some(stat) = self.root.join(path).stat().ok().filter(|stat| stat.kind.is_file()) {
            lock(&self.files).entry(path.to_owned()).or_insert(OwnFile { stat, handle: Weak::new(), content });
        }
    }

    /// The shared handle of a file. It reads the node's own file, whatever has its name by now.
    pub(in crate::disk) fn open(&self, path: &str) -> io::Result<Arc<File>> {
        let own = self.get(path);
        if let Some(file) = own.as_ref().and_then(|own| own.handle.upgrade()) {
            return Ok(file);
        }

        let file = Arc::new(self.root.join(path).try_open(OFlags::RDONLY)?);
        let Some(own) = own else { return Ok(file) };
        if !own.is(Stat::of(&file)?) {
            return Err(io::Error::other("another program has replaced it"));
        }

        // Meanwhile a merge may have given the name to a new file, or another thread may have opened this one.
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

    pub(super) fn loss(&self, path: &str) -> Option<Loss> {
        self.get(path)?.loss(&self.root.join(path))
    }

    /// The paths of the files at or below a path.
    pub(super) fn below(&self, path: &str) -> Vec<String> {
        let files = lock(&self.files);
        if path.is_empty() {
            return files.keys().cloned().collect();
        }
        // `0` is the character after the slash.
        let within = files.range(format!("{path}/")..format!("{path}0"));
        within.chain(files.get_key_value(path)).map(|(path, _)| path.clone()).collect()
    }

    /// The names in a directory that are files of the node, or lead to some.
    pub(super) fn names(&self, directory: &str) -> Vec<String> {
        let prefix = if directory.is_empty() { String::new() } else { format!("{directory}/") };
        let files = lock(&self.files);
        let within = files.range(prefix.clone()..).map_while(|(path, _)| path.strip_prefix(&prefix));
        let mut names: Vec<_> = within.filter_map(|rest| rest.split('/').next()).collect();
        names.dedup();
        names.into_iter().map(str::to_owned).collect()
    }

    /// So many paths from this one on.
    pub(super) fn page(&self, first: String, count: usize) -> Vec<String> {
        lock(&self.files).range(first..).take(count).map(|(path, _)| path.clone()).collect()
    }
}
