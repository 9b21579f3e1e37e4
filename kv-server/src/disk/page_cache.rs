//! Non-blocking reads from the OS page cache, and page cache hints. These are only available on Linux.

use std::{fs::File, io, ops::Range};

#[cfg(target_os = "linux")]
use rustix::{
    fs::{Advice, fadvise},
    io::{Errno, ReadWriteFlags, preadv2},
};

/// Fills `buffer` from the page cache without blocking, and returns whether all bytes were cached. If they were not,
/// Linux starts reading them in the background.
///
/// # Errors
/// Returns `Unsupported` if the kernel, a sandbox or the file system does not support non-blocking reads.
#[cfg(target_os = "linux")]
pub(super) fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
    match preadv2(file, &mut [io::IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) {
        Ok(count) => Ok(count == buffer.len()),
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM) => Err(io::ErrorKind::Unsupported.into()),
        // If this is a real I/O error, the subsequent blocking read reports it.
        Err(_) => Ok(false),
    }
}

/// Disables kernel read-ahead for this file handle. Otherwise a cache miss next to a cached page would be mistaken for
/// a sequential read.
#[cfg(target_os = "linux")]
pub(super) fn expect_random_reads(file: &File) {
    let _only_advice = fadvise(file, 0, None, Advice::Random);
}

/// Asks the kernel to start loading a byte range of the file into the page cache.
#[cfg(target_os = "linux")]
pub(super) fn read_ahead(file: &File, bytes: Range<u64>) {
    // Skip an empty range, since a length of zero would mean the rest of the file.
    if let Some(count) = std::num::NonZeroU64::new(bytes.end - bytes.start) {
        let _only_advice = fadvise(file, bytes.start, Some(count), Advice::WillNeed);
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn read_cached(_: &File, _: &mut [u8], _: u64) -> io::Result<bool> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(not(target_os = "linux"))]
pub(super) fn expect_random_reads(_: &File) {}

#[cfg(not(target_os = "linux"))]
pub(super) fn read_ahead(_: &File, _: Range<u64>) {}
