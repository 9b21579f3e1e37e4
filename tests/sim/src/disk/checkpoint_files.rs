//! The checkpoint files on a simulated disk, as a judge sees them. Looking at them meets no fault and costs no time.

use super::SimDisk;

/// The format that may have compressed blocks.
pub const COMPRESSED_FORMAT: u8 = 2;

/// A file that begins like a checkpoint file. It may be unfinished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointFile {
    /// Its path on the whole disk.
    pub path: String,
    /// The format that its head names.
    pub format: u8,
    /// Its size.
    pub bytes: u64,
}

/// The format of the checkpoint file that begins with these bytes, if one does.
#[must_use]
pub fn checkpoint_format(bytes: &[u8]) -> Option<u8> {
    bytes.strip_prefix(b"kvckpt")?.first().copied()
}

impl SimDisk {
    /// All checkpoint files, sorted by their paths.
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
