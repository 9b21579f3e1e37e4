//! Lets checkers inspect the checkpoint files on a simulated disk, without triggering faults or using simulated time.

use super::SimDisk;

/// A file that starts with a checkpoint header. It may be only partially written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointFile {
    /// The file's path, relative to the root of the simulated disk.
    pub path: String,
    /// The format version in the file's header.
    pub format: u8,
    /// The file's size in bytes.
    pub bytes: u64,
}

/// Returns the format version from a checkpoint file's header, or `None` if `bytes` doesn't start with such a header.
fn checkpoint_format(bytes: &[u8]) -> Option<u8> {
    bytes.strip_prefix(b"kvckpt")?.first().copied()
}

impl SimDisk {
    /// Returns all checkpoint files on the disk, sorted by path.
    #[must_use]
    pub fn checkpoint_files(&self) -> Vec<CheckpointFile> {
        let inner = self.inner.borrow();
        let describe = |path: String| {
            let content = inner.tree.file(&path)?.content();
            let format = checkpoint_format(content)?;
            Some(CheckpointFile { path, format, bytes: content.len() as u64 })
        };
        inner.tree.paths().into_iter().filter_map(describe).collect()
    }
}
