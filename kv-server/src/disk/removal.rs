//! Frees the blocks of a large file in pieces, so that syncs of the log get their turn at the device in between.
//!
//! That matters where the file system discards freed blocks at once: each MiB can take the device half a millisecond.

use std::{
    fs::{self, File, OpenOptions},
    io,
    os::unix::fs::MetadataExt,
    path::Path,
};

use super::may_pass;

/// A file gives back so many bytes at a time.
const TRUNCATION_BYTES: u64 = 2 * 1024 * 1024;

/// Opens a file that must stay readable after [`remove`] has taken its name.
pub(super) fn open_to_keep(path: &Path) -> io::Result<File> {
    let file = File::open(path)?;
    // On a file system without locks, `remove` gets no lock either.
    let _has_no_locks = file.try_lock_shared();
    Ok(file)
}

/// Removes a file of this size. If it has no other name and no [reader](open_to_keep), frees its blocks piece by piece.
pub(super) fn remove(path: &Path, bytes: u64) -> io::Result<()> {
    let large = (bytes > TRUNCATION_BYTES).then(|| OpenOptions::new().write(true).open(path));
    fs::remove_file(path)?;

    let (Some(Ok(file)), Some(Ok(directory))) = (large, path.parent().map(File::open)) else { return Ok(()) };
    let is_unused = file.metadata().is_ok_and(|metadata| metadata.nlink() == 0) && file.try_lock().is_ok();
    if !is_unused {
        return Ok(());
    }

    // Without the sync a power cut could bring the name back, with half a file.
    match directory.sync_all() {
        Err(error) if may_pass(&error) => return Ok(()),
        synced => synced?,
    }

    // Closing the file frees the last piece, and after a failure all that are left.
    let mut lengths = (1..bytes.div_ceil(TRUNCATION_BYTES)).rev().map(|pieces| pieces * TRUNCATION_BYTES);
    let _freed_at_once = lengths.try_for_each(|length| file.set_len(length));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_file_shrinks_unless_it_has_a_reader_or_another_name() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let bytes = 3 * TRUNCATION_BYTES;
        let left_beside = |other_use: &dyn Fn() -> Option<File>| {
            let file = File::create(&path).unwrap();
            file.set_len(bytes).unwrap();
            let _reader = other_use();

            remove(&path, bytes).unwrap();
            assert!(!path.exists());
            file.metadata().unwrap().len()
        };

        assert_eq!(left_beside(&|| None), TRUNCATION_BYTES);
        assert_eq!(left_beside(&|| Some(open_to_keep(&path).unwrap())), bytes);
        assert_eq!(left_beside(&|| fs::hard_link(&path, path.with_extension("link")).map(|()| None).unwrap()), bytes);
    }
}
