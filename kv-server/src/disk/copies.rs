//! Replaces a file with a copy, either to restore a lost file or to break a hard link.
//!
//! WAL segments and some small files are modified in place. After `cp -al`, two directories share these files, so a
//! write in one directory would also change the other.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::{FileExt, MetadataExt, fchown},
};

use rustix::fs::{OFlags, fcntl_setfl};

use super::{DataPath, Probe, Stat};

/// File extension of the temporary file that is written when a file is replaced with a copy.
pub(super) const TEMP_EXTENSION: &str = "back.new";
/// The description of the operation that error messages use when [`unshare`] fails.
pub(super) const UNSHARE: &str = "make a private copy of the hard-linked file";
/// Size of the buffer used to copy a file, in bytes.
const CHUNK_BYTES: usize = 1 << 20;

/// Where the contents of a file copy come from.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Open(&'a File),
    Memory(&'a [u8]),
    Zeros,
}

/// Opens a file for in-place writes, creating it if it does not exist. A hard-linked file is first replaced with a
/// private copy, so that the writes are not visible through the other links.
pub(crate) fn open_unshared(path: &DataPath) -> io::Result<File> {
    let file = path.open(OFlags::RDWR | OFlags::CREATE)?;
    Ok(unshare(path, &file)?.unwrap_or(file))
}

/// Replaces the file at `path` with a private copy if it has other hard links. Returns the copy, or `None` if none was
/// made.
pub(super) fn unshare(path: &DataPath, file: &File) -> io::Result<Option<File>> {
    let original = file.metadata()?;
    if original.nlink() < 2 || path.probe(file)? != Probe::Own {
        return Ok(None);
    }

    let _usually_absent = path.with_extension(TEMP_EXTENSION).remove_file();
    let copy = write_copy(path, Source::Open(file), original.len(), |unfinished, copy| {
        let _only_root_may = fchown(copy, Some(original.uid()), Some(original.gid()));
        copy.set_permissions(original.permissions())?;
        // Another file may have replaced the original at this path during the copy.
        if path.probe(file)? == Probe::Own { unfinished.rename_over(path) } else { unfinished.rename(path) }
    })?;
    Ok(Some(copy))
}

/// Writes `bytes` bytes from `source` to a temporary file next to `path` and fsyncs it. Then calls `rename` to move the
/// file to `path`, and fsyncs the parent directory.
pub(super) fn write_copy(
    path: &DataPath,
    source: Source<'_>,
    bytes: u64,
    rename: impl FnOnce(&DataPath, &File) -> io::Result<()>,
) -> io::Result<File> {
    check_free_space(&path.parent(), bytes)?;
    let unfinished = path.with_extension(TEMP_EXTENSION);
    let file = unfinished.create_new()?;

    let renamed = fill(&file, source, bytes).and_then(|()| rename(&unfinished, &file));
    if renamed.is_err() && matches!(unfinished.probe(&file), Ok(Probe::Own)) {
        let _first_error_matters = unfinished.remove_file();
    }
    renamed?;

    path.parent().sync()?;
    Ok(file)
}

/// Fails if the file system has fewer than `bytes` bytes free. Without this check, a copy that can't succeed would fill
/// the disk on every retry, once per second, and could block WAL writes.
pub(super) fn check_free_space(directory: &DataPath, bytes: u64) -> io::Result<()> {
    let disk = directory.disk_space()?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < bytes {
        return Err(io::Error::new(io::ErrorKind::StorageFull, format!("it needs {bytes} free bytes on the disk")));
    }
    Ok(())
}

/// Writes the contents of a new file and fsyncs it.
fn fill(mut target: &File, source: Source<'_>, bytes: u64) -> io::Result<()> {
    // In append mode, truncation by another program leaves no hole in the copy, so its length shows whether it is
    // complete.
    fcntl_setfl(target, OFlags::APPEND)?;
    let mut buffer = vec![0; CHUNK_BYTES];
    for offset in (0..bytes).step_by(CHUNK_BYTES) {
        let count = (bytes - offset).min(CHUNK_BYTES as u64) as usize;
        let piece = &mut buffer[..count];
        match source {
            Source::Open(file) => file.read_exact_at(piece, offset)?,
            Source::Memory(content) => piece.copy_from_slice(&content[offset as usize..][..count]),
            Source::Zeros => {}
        }
        target.write_all(piece)?;
    }
    fcntl_setfl(target, OFlags::empty())?;
    target.sync_all()?;

    if Stat::of(target)?.bytes != bytes {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "another program has changed the copy"));
    }
    Ok(())
}
