//! Trees that read the checkpoints' files on a simulated disk, so that damage of a file reaches the lookups.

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

/// A file that a tree has opened.
#[derive(Debug)]
pub(super) struct SimOpenFile {
    disk: SimDisk,
    path: String,
    inode: Inode,
    /// The cache of its process, and its number there.
    rows: Rc<RefCell<RowCache>>,
    number: u64,
    /// Its bytes when it was opened. Reads get these once the disk has forgotten the file.
    bytes_at_open: Bytes,
    /// The memory of its index.
    pub(super) index_bytes: u64,
    /// Whether a merge has asked to keep it open.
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

    /// Whether a server could still read it. A server closes files at any time, and opens them again by their paths.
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
