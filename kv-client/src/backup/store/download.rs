//! Gives the files of one shard to the core's reader, on a thread that may wait.
//!
//! The reader merges all files side by side, and begins with the end of each. So each file is fetched in ranges, and
//! hashed as far as it was read from its start.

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

/// The files of a shard share so many bytes of ranges by their sizes, within the two bounds below.
const RANGES_BYTES: u64 = 32 * 1024 * 1024;
const RANGE_BYTES_MIN: u64 = 256 * 1024;
const RANGE_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// The stored files of a shard.
pub(crate) struct Download<'a> {
    store: &'a Store,
    objects: Vec<Object<'a>>,
    /// Whether anybody still waits for the result.
    is_wanted: &'a dyn Fn() -> bool,
    /// The store's failure, which the reader would take for damage.
    failure: RefCell<Option<Error>>,
    /// A sentence for each file that can't be used, by its name.
    corrupt_files: RefCell<BTreeMap<&'a str, String>>,
}

struct Object<'a> {
    file: &'a File,
    range_bytes: u64,
    /// The number of bytes that are hashed.
    hashed: RefCell<(u64, Context)>,
}

/// A position in an object, with the range around it.
struct Cursor<'d, 'a> {
    download: &'d Download<'a>,
    object: &'d Object<'a>,
    position: u64,
    range: Option<(u64, Bytes)>,
}

trait ReadSeek: Read + Seek {}
impl<T: Read + Seek> ReadSeek for T {}

/// The same files as the nodes had them, with their sizes, by their paths.
pub(crate) struct PlainFiles<'a>(BTreeMap<String, (u64, Box<dyn ReadSeek + 'a>)>);

impl<'a> Download<'a> {
    /// Checks that all files are there, with their sizes.
    pub(crate) fn new(store: &'a Store, shard: &'a Shard, is_wanted: &'a dyn Fn() -> bool) -> Result<Self> {
        let shrink = shard.stored_bytes().div_ceil(RANGES_BYTES).max(1);
        let mut objects = Vec::new();
        let mut damage = BTreeMap::new();

        for file in &shard.files {
            let path = path(BACKUP_DIRECTORY, &file.name);
            let what = match Handle::current().block_on(store.head(&path))? {
                None => Some(format!("{path} is missing")),
                Some(object) if object.size == file.stored_bytes => None,
                Some(object) => Some(format!("{path} has {} bytes, not {}", object.size, file.stored_bytes)),
            };
            damage.extend(what.map(|what| (file.name.as_str(), what)));

            let range_bytes = (file.stored_bytes / shrink).clamp(RANGE_BYTES_MIN, RANGE_BYTES_MAX);
            objects.push(Object { file, range_bytes, hashed: RefCell::new((0, Context::new(&SHA256))) });
        }
        Ok(Self { store, objects, is_wanted, failure: RefCell::default(), corrupt_files: RefCell::new(damage) })
    }

    /// For one of two downloads that make up one job.
    pub(crate) fn with_half_the_memory(mut self) -> Self {
        for object in &mut self.objects {
            object.range_bytes = object.range_bytes.div_ceil(2);
        }
        self
    }

    /// Lets the core read the files, and checks their hashes.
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

        // A wrong hash explains more than the reader can: an altered file may even look like one for another key.
        self.check_hashes()?;
        if matches!(result, Err(Error::Damaged(_))) {
            // The files were wrong before they were stored, and nothing tells which.
            self.objects.iter().for_each(|object| self.record_corruption(object));
        }
        result
    }

    /// Reads what is left of each file, and checks its hash. An error has a line for each damaged file.
    pub(crate) fn check_hashes(&self) -> Result<()> {
        for object in &self.objects {
            let is_damaged = self.corrupt_files.borrow().contains_key(object.file.name.as_str());
            match if is_damaged { Ok(()) } else { self.check_hash(object) } {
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

    /// Tells later backups. They see by themselves that a file is missing, cut short or archived.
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
                return Err(self.corruption_error(object, "is archived; have the store fetch it back"));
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
        // The reader asks for no bytes beyond the size.
        let mut bytes = vec![0; bytes_max];
        let read = plain.seek(SeekFrom::Start(offset)).and_then(|_| plain.read_exact(&mut bytes));
        read.map(|()| bytes.into()).map_err(|error| DiskError::new(DiskErrorKind::Io, error.to_string()))
    }
}
