//! Provides one shard's backup files to the core's reader, on a blocking thread.
//!
//! The reader merges all files simultaneously, and reads the end of each file first. So each file is fetched in ranges,
//! and its hash is computed incrementally over the prefix that has been read.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{self, Read, Seek, SeekFrom},
};

use age::{DecryptError, Decryptor};
use bytes::Bytes;
use kv_core::{
    backup::{BACKUP_DIRECTORY, FileSource},
    disk::{DiskError, DiskErrorKind},
};
use ring::digest::{Context, SHA256};
use tokio::runtime::Handle;

use super::{Store, failure::Cause, files::File, manifest::Shard, path};
use crate::backup::error::{Error, Result};

/// Memory budget in bytes for the read buffers of one shard's backup files. The budget is divided in proportion to file
/// size, and each file's share is clamped between `RANGE_BYTES_MIN` and `RANGE_BYTES_MAX`.
const RANGES_BYTES: u64 = 32 * 1024 * 1024;
const RANGE_BYTES_MIN: u64 = 256 * 1024;
const RANGE_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// A download of one shard's files from the backup store, which verifies their hashes as they are read.
pub(crate) struct Download<'a> {
    store: &'a Store,
    objects: Vec<Object<'a>>,
    /// Returns whether the caller is still waiting for the result. If not, the download is aborted.
    is_wanted: &'a dyn Fn() -> bool,
    /// The backup store error that made a read fail. It is saved here because the backup reader in `kv-core` would
    /// misreport the failed read as corruption.
    failure: RefCell<Option<Error>>,
    /// A description of the problem with each unusable file, by file name.
    corrupt_files: RefCell<BTreeMap<&'a str, String>>,
}

struct Object<'a> {
    file: &'a File,
    range_bytes: u64,
    /// The number of bytes hashed so far from the start of the file, and the running SHA-256 state.
    hashed: RefCell<(u64, Context)>,
}

/// A seekable reader for an object in the backup store. It buffers the byte range that contains the current position.
struct Cursor<'d, 'a> {
    download: &'d Download<'a>,
    object: &'d Object<'a>,
    position: u64,
    range: Option<(u64, Bytes)>,
}

trait ReadSeek: Read + Seek {}
impl<T: Read + Seek> ReadSeek for T {}

/// Readers for a shard's decrypted checkpoint files, as they were on the nodes. Maps each path to the file's size and
/// reader.
pub(crate) struct PlainFiles<'a>(BTreeMap<String, (u64, Box<dyn ReadSeek + 'a>)>);

impl<'a> Download<'a> {
    /// Prepares to download a shard's files. A file that is missing or has the wrong size doesn't fail this call:
    /// `read` or `check_hashes` reports it as corrupt later.
    pub(crate) fn new(store: &'a Store, shard: &'a Shard, is_wanted: &'a dyn Fn() -> bool) -> Result<Self> {
        let shrink = shard.stored_bytes().div_ceil(RANGES_BYTES).max(1);
        let mut objects = Vec::new();
        let mut corrupt_files = BTreeMap::new();

        for file in &shard.files {
            let path = path(BACKUP_DIRECTORY, &file.name);
            let what = match Handle::current().block_on(store.head(&path))? {
                None => Some(format!("{path} is missing")),
                Some(object) if object.size == file.stored_bytes => None,
                Some(object) => Some(format!("{path} has {} bytes, not {}", object.size, file.stored_bytes)),
            };
            corrupt_files.extend(what.map(|what| (file.name.as_str(), what)));

            let range_bytes = (file.stored_bytes / shrink).clamp(RANGE_BYTES_MIN, RANGE_BYTES_MAX);
            objects.push(Object { file, range_bytes, hashed: RefCell::new((0, Context::new(&SHA256))) });
        }
        Ok(Self { store, objects, is_wanted, failure: RefCell::default(), corrupt_files: RefCell::new(corrupt_files) })
    }

    /// Halves the download's buffer sizes, for a job that runs two downloads at the same time.
    pub(crate) fn with_half_the_memory(mut self) -> Self {
        for object in &mut self.objects {
            object.range_bytes = object.range_bytes.div_ceil(2);
        }
        self
    }

    /// Passes the decrypted files to `read`, and then verifies their hashes.
    pub(crate) fn read(
        &self,
        is_encrypted: bool,
        read: impl FnOnce(&mut PlainFiles<'_>) -> std::result::Result<(), String>,
    ) -> Result<()> {
        let mut result = Ok(());
        if self.corrupt_files.borrow().is_empty() {
            result = self.open(is_encrypted).and_then(|mut files| read(&mut files).map_err(Error::Damaged));
        }
        match self.failure.take() {
            None | Some(Error::Damaged(_)) => {}
            Some(failure) => return Err(failure),
        }

        // Report hash mismatches first, since they explain more than the reader's error. A corrupt file can even look
        // as if it was encrypted to a different key.
        self.check_hashes()?;
        if matches!(result, Err(Error::Damaged(_))) {
            // The hashes match, so the data was corrupt before it was stored. We can't tell which file is at fault.
            self.objects.iter().for_each(|object| self.record_corruption(object));
        }
        result
    }

    /// Reads the remainder of each file and verifies its hash. A `Damaged` error has one line per corrupt file.
    pub(crate) fn check_hashes(&self) -> Result<()> {
        for object in &self.objects {
            let is_corrupt = self.corrupt_files.borrow().contains_key(object.file.name.as_str());
            match if is_corrupt { Ok(()) } else { self.check_hash(object) } {
                Ok(()) | Err(Error::Damaged(_)) => {}
                Err(failure) => return Err(failure),
            }
        }
        let lines: Vec<_> = self.corrupt_files.borrow().values().cloned().collect();
        if lines.is_empty() { Ok(()) } else { Err(Error::Damaged(lines.join("\n"))) }
    }

    fn check_hash(&self, object: &Object<'a>) -> Result<()> {
        let hashed = object.hashed.borrow().0;
        for start in (hashed..object.file.stored_bytes).step_by(object.range_bytes as usize) {
            self.fetch(object, start)?;
        }
        if kv_core::codec::hex(object.hashed.borrow().1.clone().finish().as_ref()) == object.file.sha256 {
            return Ok(());
        }
        self.record_corruption(object);
        Err(self.corruption_error(object, "is altered"))
    }

    /// Records in the store that this object may be corrupt, so that later backups don't reuse it. Missing, truncated
    /// and archived objects need no record: a backup detects those itself.
    fn record_corruption(&self, object: &Object<'_>) {
        Handle::current().block_on(self.store.record_corruption(&object.file.name));
    }

    fn corruption_error(&self, object: &Object<'a>, how: &str) -> Error {
        let what = format!("{BACKUP_DIRECTORY}/{} {how}", object.file.name);
        self.corrupt_files.borrow_mut().insert(&object.file.name, what.clone());
        Error::Damaged(what)
    }

    fn open(&self, is_encrypted: bool) -> Result<PlainFiles<'_>> {
        let files = self.objects.iter().map(|object| {
            let path = format!("{BACKUP_DIRECTORY}/{}", object.file.name);
            let mut plain: Box<dyn ReadSeek> = Box::new(Cursor { download: self, object, position: 0, range: None });
            if is_encrypted {
                let identities = self.store.identities.iter().map(|identity| &**identity as _);
                plain = match Decryptor::new(plain).and_then(|decryptor| decryptor.decrypt(identities)) {
                    Ok(decrypted) => Box::new(decrypted),
                    Err(DecryptError::NoMatchingKeys) => return Err(Error::Invalid("no identity fits".to_owned())),
                    Err(error) => return Err(Error::Damaged(format!("{path}: {error}"))),
                };
            }
            Ok((path, (object.file.bytes, plain)))
        });
        files.collect::<Result<_>>().map(PlainFiles)
    }

    fn fetch(&self, object: &Object<'a>, start: u64) -> Result<Bytes> {
        if !(self.is_wanted)() {
            return Err(Error::Interrupted);
        }
        let path = path(BACKUP_DIRECTORY, &object.file.name);
        let range = start..(start + object.range_bytes).min(object.file.stored_bytes);
        let bytes = match Handle::current().block_on(self.store.read(&path, Some(range))) {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return Err(self.corruption_error(object, "is missing")),
            Err(failure) if failure.cause == Cause::Archived => {
                return Err(self.corruption_error(object, "is archived; restore it from the archive tier"));
            }
            Err(failure) if failure.cause == Cause::Disk => {
                self.record_corruption(object);
                return Err(self.corruption_error(object, "can't be read from its disk"));
            }
            Err(failure) => return Err(failure.into()),
        };

        let (hashed, hasher) = &mut *object.hashed.borrow_mut();
        if *hashed == start {
            hasher.update(&bytes);
            *hashed += bytes.len() as u64;
            self.store.tracker.add(bytes.len());
        }
        Ok(bytes)
    }
}

impl Read for Cursor<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.position >= self.object.file.stored_bytes {
            return Ok(0);
        }
        let within = self.position % self.object.range_bytes;
        let start = self.position - within;
        let bytes = match self.range.take().filter(|(held, _)| *held == start) {
            Some((_, bytes)) => bytes,
            None => self.download.fetch(self.object, start).map_err(|error| {
                self.download.failure.replace(Some(error));
                io::ErrorKind::Other
            })?,
        };
        let count = bytes.get(within as usize..).unwrap_or_default().read(buffer)?;
        self.position += count as u64;
        self.range = Some((start, bytes));
        Ok(count)
    }
}

impl Seek for Cursor<'_, '_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.position = match to {
            SeekFrom::Start(position) => position,
            SeekFrom::End(offset) => self.object.file.stored_bytes.saturating_add_signed(offset),
            SeekFrom::Current(offset) => self.position.saturating_add_signed(offset),
        };
        Ok(self.position)
    }
}

impl FileSource for PlainFiles<'_> {
    fn size_of(&mut self, path: &str) -> std::result::Result<Option<u64>, DiskError> {
        Ok(self.0.get(path).map(|(bytes, _)| *bytes))
    }

    fn read_at(&mut self, path: &str, offset: u64, bytes_max: usize) -> std::result::Result<Bytes, DiskError> {
        let (_, plain) = self.0.get_mut(path).ok_or_else(|| DiskError::new(DiskErrorKind::NotFound, path))?;
        // The core's reader never reads past the end of the file.
        let mut bytes = vec![0; bytes_max];
        let read = plain.seek(SeekFrom::Start(offset)).and_then(|_| plain.read_exact(&mut bytes));
        read.map(|()| bytes.into()).map_err(|error| DiskError::new(DiskErrorKind::Io, error.to_string()))
    }
}
