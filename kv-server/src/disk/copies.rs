//! Puts a copy in the place of a file: of one that was lost, or of one that has a second name.
//!
//! Segments and some small files change in place. After `cp -al` two directories share them, so a write to one
//! directory would change the other.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::{FileExt, MetadataExt, fchown},
};

use rustix::fs::{OFlags, fcntl_setfl};

use super::{DataPath, Probe, Stat};

/// The extension of a copy until it is complete.
pub(super) const TEMP_EXTENSION: &str = "back.new";
/// The attempt that an error of [`unshare`] names.
pub(super) const UNSHARE: &str = "make a private copy of the hard-linked file";
/// Bytes that are copied at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// The content of a copy.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    Open(&'a File),
    Memory(&'a [u8]),
    Zeros,
}

/// Opens a file for writes in place, which no other name of it will show. Creates it if it does not exist.
pub(crate) fn open_unshared(path: &DataPath) -> io::Result<File> {
    let file = path.open(OFlags::RDWR | OFlags::CREATE)?;
    Ok(unshare(path, &file)?.unwrap_or(file))
}

/// Replaces the file at `path` by a copy if it has another name too. Returns that copy.
pub(super) fn unshare(path: &DataPath, file: &File) -> io::Result<Option<File>> {
    let original = file.metadata()?;
    if original.nlink() < 2 || path.probe(file)? != Probe::Own {
        return Ok(None);
    }

    let _usually_absent = path.with_extension(TEMP_EXTENSION).remove_file();
    let copy = write_copy(path, Source::Open(file), original.len(), |unfinished, copy| {
        let _only_root_may = fchown(copy, Some(original.uid()), Some(original.gid()));
        copy.set_permissions(original.permissions())?;
        // The name may have gone to another file during the copy.
        if path.probe(file)? == Probe::Own { unfinished.rename_over(path) } else { unfinished.rename(path) }
    })?;
    Ok(Some(copy))
}

/// Writes and syncs a file beside `path`, lets `rename` give it that name, and syncs the name.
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

/// A hopeless attempt would fill the disk each second, and could stop the log.
pub(super) fn check_free_space(directory: &DataPath, bytes: u64) -> io::Result<()> {
    let disk = directory.disk_space()?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < bytes {
        return Err(io::Error::new(io::ErrorKind::StorageFull, format!("it needs {bytes} free bytes on the disk")));
    }
    Ok(())
}

/// Writes and syncs the content of a new file.
fn fill(mut target: &File, source: Source<'_>, bytes: u64) -> io::Result<()> {
    // If another program truncates the copy, appends leave no hole. So its length tells whether it is whole.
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
