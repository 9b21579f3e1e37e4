//! Trees that read the checkpoints' files on a simulated disk, so that damage of a file reaches the lookups.

use bytes::Bytes;
use kv_core::{disk::StoreError, file_tree::OpenFile};

use super::{SimDisk, SimFileDisk, tree::Inode};

/// A file that a tree has opened.
#[derive(Debug)]
pub(super) struct SimOpenFile {
    disk: SimDisk,
    path: String,
    inode: Inode,
    /// Its bytes when it was opened. Reads get these once the disk has forgotten the file.
    opened: Bytes,
}

impl SimOpenFile {
    pub(super) fn open(disk: &SimDisk, path: &str) -> Result<Self, StoreError> {
        let path = SimFileDisk::path(path);
        let found = disk.inner.borrow().tree.find(&path).zip(disk.content(&path));
        let (inode, opened) = found.ok_or_else(|| StoreError(format!("{path} is missing")))?;
        Ok(Self { disk: disk.clone(), path, inode, opened: opened.into() })
    }
}

impl OpenFile for SimOpenFile {
    fn read_at(&self, offset: u64, count: usize) -> Result<Bytes, StoreError> {
        let disk = self.disk.inner.borrow();
        let named = disk.tree.file_of(self.inode).map(|file| file.content());
        let bytes = named.unwrap_or(&self.opened).get(usize::try_from(offset).unwrap_or(usize::MAX)..);
        let bytes = bytes.and_then(|bytes| bytes.get(..count)).map(Bytes::copy_from_slice);
        bytes.ok_or_else(|| StoreError(format!("{} is shorter than it was", self.path)))
    }

    fn path(&self) -> &str {
        &self.path
    }
}
