//! Reads that take only what the system's page cache has, and advice to that cache. Only Linux has them.

use std::{fs::File, io, ops::Range};

#[cfg(target_os = "linux")]
use rustix::{
    fs::{Advice, fadvise},
    io::{Errno, ReadWriteFlags, preadv2},
};

/// Fills the buffer if all its bytes are cached, and returns whether they were. If not, Linux begins to read them.
///
/// # Errors
/// `Unsupported` if the kernel, a sandbox or the file system has no such reads.
#[cfg(target_os = "linux")]
pub(super) fn read_cached(file: &File, buffer: &mut [u8], offset: u64) -> io::Result<bool> {
    match preadv2(file, &mut [io::IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) {
        Ok(count) => Ok(count == buffer.len()),
        Err(Errno::OPNOTSUPP | Errno::NOSYS | Errno::INVAL | Errno::PERM) => Err(io::ErrorKind::Unsupported.into()),
        // The read that waits will report a real failure.
        Err(_) => Ok(false),
    }
}

/// Turns reading ahead off for this handle. A miss beside a cached page would otherwise look like a sequential read.
#[cfg(target_os = "linux")]
pub(super) fn expect_random_reads(file: &File) {
    let _only_advice = fadvise(file, 0, None, Advice::Random);
}

/// Begins to read these bytes into the cache.
#[cfg(target_os = "linux")]
pub(super) fn read_ahead(file: &File, bytes: Range<u64>) {
    // No length would mean the rest of the file.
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
