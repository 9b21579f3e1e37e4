//! Lets a replica's key index tree read its checkpoint files from the simulated disk, so that file corruption affects
//! lookups.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use bytes::Bytes;
use kv_core::{
    disk::StoreError,
    file_tree::{OpenFile, Row, RowCache},
};

use super::{SimDisk, SimFileDisk, tree::Inode};

/// An open checkpoint file on the simulated disk, through which a replica's key index reads.
#[derive(Debug)]
pub(super) struct SimOpenFile {
    disk: SimDisk,
    path: String,
    inode: Inode,
    /// The row cache that is shared by all files of the simulated process. The `number` field identifies this file in
    /// the cache.
    rows: Rc<RefCell<RowCache>>,
    number: u64,
    /// A copy of the file's contents from when it was opened. Reads use this copy once the file has been deleted from
    /// the disk.
    bytes_at_open: Bytes,
    /// Memory used by the file's index, in bytes.
    pub(super) index_bytes: u64,
    /// Whether a compaction requested that the file be kept open, so that snapshots can still read it after it is
    /// deleted.
    pub(super) is_kept_open: Cell<bool>,
}

impl SimOpenFile {
    pub(super) fn open(
        disk: &SimDisk,
        path: &str,
        index_bytes: u64,
        rows: Rc<RefCell<RowCache>>,
        number: u64,
    ) -> Result<Self, StoreError> {
        let path = SimFileDisk::path(path);
        let found = disk.inner.borrow().tree.find(&path).zip(disk.content(&path));
        let (inode, opened) = found.ok_or_else(|| StoreError(format!("{path} is missing")))?;
        Ok(Self {
            disk: disk.clone(),
            path,
            inode,
            rows,
            number,
            bytes_at_open: opened.into(),
            index_bytes,
            is_kept_open: Cell::new(false),
        })
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes_at_open.len() as u64
    }

    /// Checks whether a real server could still read this file. A real server may close the file at any time and reopen
    /// it by path, so the file is only readable if it is explicitly kept open or still exists at its path.
    pub(super) fn is_reachable(&self) -> bool {
        self.is_kept_open.get() || self.disk.inner.borrow().tree.find(&self.path) == Some(self.inode)
    }
}

impl Drop for SimOpenFile {
    fn drop(&mut self) {
        self.rows.borrow_mut().remove_file(self.number);
    }
}

impl OpenFile for SimOpenFile {
    fn read_at(&self, offset: u64, count: usize) -> Result<Bytes, StoreError> {
        let disk = self.disk.inner.borrow();
        let named = disk.tree.file_of(self.inode).map(|file| file.content());
        let bytes = named.unwrap_or(&self.bytes_at_open).get(usize::try_from(offset).unwrap_or(usize::MAX)..);
        let bytes = bytes.and_then(|bytes| bytes.get(..count)).map(Bytes::copy_from_slice);
        bytes.ok_or_else(|| StoreError(format!("{} is shorter than it was", self.path)))
    }

    fn cached_row(&self, key: &[u8]) -> Result<Option<Row>, StoreError> {
        self.rows.borrow_mut().get(self.number, key)
    }

    fn offer_row(&self, key: &[u8], row: &Row) {
        self.rows.borrow_mut().offer(self.number, key, row);
    }

    fn path(&self) -> &str {
        &self.path
    }
}
