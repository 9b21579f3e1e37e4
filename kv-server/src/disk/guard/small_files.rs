//! Guards the small files at the top of the data directory, by copies in memory.

use std::{collections::BTreeMap, fs, sync::Arc};

use kv_core::{
    identity::{MAP_PATH, STARTS_PATH},
    users::USERS_PATH,
};

use super::{FileGuard, Loss, Source, Stamp};
use crate::disk::{patiently, promises};

/// The content of each small file, as the node has last written it.
pub(crate) struct SmallCopies {
    guard: Arc<FileGuard>,
    files: BTreeMap<String, (Stamp, Vec<u8>)>,
}

impl SmallCopies {
    /// Copies all but the identity, which changes until the node is in a cluster.
    pub(crate) fn new(guard: Arc<FileGuard>) -> Self {
        let entries = fs::read_dir(&guard.root).into_iter().flatten().flatten();
        let mut copies = Self { guard, files: BTreeMap::new() };
        for name in entries.filter_map(|entry| entry.file_name().into_string().ok()) {
            if [MAP_PATH, STARTS_PATH, USERS_PATH].contains(&name.as_str()) || name.starts_with(promises::PREFIX) {
                copies.keep(&name);
            }
        }
        copies
    }

    /// Copies a file that the node has just written. False if it is gone already, and must be written again.
    pub(crate) fn keep(&mut self, name: &str) -> bool {
        // The old content must never be written over the new.
        let path = self.guard.root.join(name);
        self.files.remove(name);
        self.guard.settled(&path);

        let (Ok(stamp), Ok(content)) = (Stamp::at(&path), patiently(|| fs::read(&path))) else { return false };
        self.files.insert(name.to_owned(), (stamp, content));
        true
    }

    /// Writes back the files that differ from their copies, and the directory's lock.
    pub(crate) fn check(&mut self) {
        if let Err(error) = self.guard.restore_directory(&self.guard.root) {
            self.guard.log_failure(&self.guard.root, &error);
        }

        let mut lost = Vec::new();
        for (name, (stamp, content)) in &mut self.files {
            let path = self.guard.root.join(name);
            match Stamp::at(&path) {
                Ok(now) if now == *stamp || fs::read(&path).is_ok_and(|found| found == *content) => {
                    *stamp = now;
                    self.guard.settled(&path);
                }
                Err(_) if stamp.loss(&path).is_none() => {}
                _ => {
                    self.guard.found(&path, stamp.loss(&path).unwrap_or(Loss::Changed));
                    lost.push((path, content));
                }
            }
        }
        for (path, content) in lost {
            self.guard.write_back(&path, Source::Memory(content), content.len() as u64);
        }
    }
}
