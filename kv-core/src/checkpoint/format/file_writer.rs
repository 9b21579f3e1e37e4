//! Writes a checkpoint file under a temporary name. The file gets its final name only after it is complete, fsynced and
//! read back.

use twox_hash::XxHash3_128;

use crate::{
    checkpoint::{
        format::{
            BLOCK_BYTES, FileFooter, FileKind, HEAD_BYTES, compression::Compression, encode_head, encode_trailer,
            put_record,
        },
        job::FileDescription,
    },
    model::{
        level::Level,
        types::{Digest, LogIndex},
    },
    state::record::{Footer, StateHeader},
    storage::{
        disk::{DiskError, FileDisk},
        file_tree::block::{BLOCK_HEAD_BYTES, BlockHead},
    },
};

/// File name suffix of a checkpoint file that is still being written.
pub(crate) const UNFINISHED_SUFFIX: &str = ".new";

/// Number of bytes after which a file being written is fsynced. A WAL fsync may have to queue behind this much data at
/// the device.
const UNSYNCED_BYTES_MAX: u64 = 1024 * 1024;
/// The fsync interval for files with large records, in bytes. Large records make each WAL fsync cover more data, and
/// checkpoints would fall behind the WAL at the usual interval.
const LARGE_RECORD_UNSYNCED_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Average record size above which a file counts as having large records.
const LARGE_RECORD_BYTES: u64 = 4 * 1024;

/// Writes sorted records to a new checkpoint file.
pub(crate) struct FileWriter {
    directory: String,
    name: String,
    based_on: Option<(LogIndex, Digest)>,
    offset: u64,
    hasher: XxHash3_128,
    /// The unwritten bytes, starting at file offset `offset`. Records are encoded in place here, so that each value is
    /// copied only once.
    buffer: Vec<u8>,
    /// Length of the buffer prefix that is ready to be written. The uncompressed block being filled comes after it.
    sealed: usize,
    /// Number of bytes at the end of the buffer that hold records that may still be turned into a compressed block.
    compressible_bytes: usize,
    compression: Compression,
    records: u64,
    saved_bytes: u64,
}

impl FileWriter {
    /// Creates a writer for the checkpoint described by `header`. If the feature level in the header supports
    /// compression, records are compressed in blocks of `compressed_block_bytes`. A size of 0 disables compression.
    pub(crate) fn new(
        directory: String,
        header: &StateHeader,
        based_on: Option<(LogIndex, Digest)>,
        compressed_block_bytes: usize,
    ) -> Self {
        let kind = if based_on.is_some() { FileKind::Delta } else { FileKind::Base };
        let buffer = encode_head(kind, header.level).to_vec();
        let may_compress = header.level >= Level::COMPRESSION;
        Self {
            directory,
            name: file_name(kind, header.index),
            based_on,
            offset: 0,
            hasher: XxHash3_128::new(),
            sealed: buffer.len(),
            buffer,
            compressible_bytes: 0,
            compression: Compression::new(if may_compress { compressed_block_bytes } else { 0 }),
            records: 0,
            saved_bytes: 0,
        }
    }

    /// Returns the number of bytes saved by compression so far.
    pub(crate) fn saved_bytes(&self) -> u64 {
        self.saved_bytes
    }

    /// Returns the number of bytes written to the file so far.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.offset
    }

    pub(crate) fn directory(&self) -> &str {
        &self.directory
    }

    pub(crate) fn path(&self) -> String {
        format!("{}/{}", self.directory, self.name)
    }

    pub(crate) fn unfinished_path(&self) -> String {
        format!("{}/{}{UNFINISHED_SUFFIX}", self.directory, self.name)
    }

    /// Appends a record, or a tombstone if `value` is `None`. The key must be greater than the previous key.
    pub(crate) fn push(&mut self, key: &[u8], value: Option<&[u8]>) {
        // A record that would overflow the block starts the next one. A large record thus gets its own block, and
        // looking up its neighbours doesn't decompress it.
        if self.compressible_bytes + key.len() + value.map_or(0, <[u8]>::len) > self.compression.block_bytes {
            self.try_compress_block();
        }

        // Reserve space for the head of a new uncompressed block. It is filled in once the length and CRC are known.
        if self.buffer.len() == self.sealed {
            self.buffer.extend_from_slice(&[0; BLOCK_HEAD_BYTES]);
        }

        let before = self.buffer.len();
        put_record(&mut self.buffer, key, value);
        self.compressible_bytes += self.buffer.len() - before;
        self.records += 1;

        // With compression disabled the block size is 0, so each record joins the uncompressed block immediately.
        if self.compressible_bytes >= self.compression.block_bytes {
            self.try_compress_block();
        }
    }

    /// Turns the pending records into a compressed block, or leaves them in the current uncompressed block if
    /// compression fails or is skipped.
    fn try_compress_block(&mut self) {
        let record_bytes = std::mem::take(&mut self.compressible_bytes);
        if record_bytes == 0 {
            return;
        }

        let begin = self.buffer.len() - record_bytes;
        let Some(payload) = self.compression.attempt(&self.buffer[begin..]) else {
            // The records are already in the uncompressed block, so nothing has to move.
            if self.buffer.len() - self.sealed >= BLOCK_HEAD_BYTES + BLOCK_BYTES {
                self.close_raw_block();
            }
            return;
        };

        // The compressed block replaces these records in the buffer. Any uncompressed records before them have smaller
        // keys, so close their block first.
        point!(BlockCompressed);
        self.buffer.truncate(begin);
        self.close_raw_block();

        let head = BlockHead::of(self.offset + self.sealed as u64, &payload, true);
        self.buffer.extend_from_slice(&head.encode());
        self.buffer.extend_from_slice(&payload);
        self.sealed = self.buffer.len();
        self.saved_bytes += (record_bytes - head.block_bytes()) as u64;
    }

    /// Finishes the current uncompressed block by filling in its head, or discards the block if it has no records.
    fn close_raw_block(&mut self) {
        let begin = self.sealed + BLOCK_HEAD_BYTES;
        if self.buffer.len() <= begin {
            return self.buffer.truncate(self.sealed);
        }

        let head = BlockHead::of(self.offset + self.sealed as u64, &self.buffer[begin..], false);
        self.buffer[self.sealed..begin].copy_from_slice(&head.encode());
        self.sealed = self.buffer.len();
    }

    /// Writes all completed blocks to the file.
    pub(crate) fn flush(&mut self, files: &mut dyn FileDisk) -> Result<(), DiskError> {
        if self.sealed == 0 {
            return Ok(());
        }
        let path = self.unfinished_path();
        if self.offset == 0 {
            // A longer file from an earlier attempt would leave trailing bytes after the end of this one.
            files.remove(&path)?;
        }

        let sealed = &self.buffer[..self.sealed];
        files.write(&path, self.offset, sealed)?;

        let end = self.offset + sealed.len() as u64;
        let has_large_records = end > self.records * LARGE_RECORD_BYTES;
        let sync_bytes = if has_large_records { LARGE_RECORD_UNSYNCED_BYTES_MAX } else { UNSYNCED_BYTES_MAX };
        if end / sync_bytes > self.offset / sync_bytes {
            files.sync(&path)?;
        }

        self.hasher.write(sealed);
        self.offset = end;
        self.buffer.drain(..self.sealed);
        self.sealed = 0;
        Ok(())
    }

    /// Writes the remaining blocks, the footer and the tail. The caller must fsync the file.
    pub(crate) fn finish(&mut self, files: &mut dyn FileDisk, footer: Footer) -> Result<FileDescription, DiskError> {
        self.try_compress_block();
        self.close_raw_block();

        let offset = self.offset + self.sealed as u64;
        assert!(offset >= HEAD_BYTES as u64, "the head was written first");
        let footer =
            FileFooter { footer, based_on: self.based_on, records: self.records, saved_bytes: self.saved_bytes };
        self.buffer.extend_from_slice(&encode_trailer(offset, &footer));
        self.sealed = self.buffer.len();
        self.flush(files)?;

        // The hash covers all preceding bytes, including the rest of the tail, so it needs a separate write.
        let hash = self.hasher.finish_128();
        files.write(&self.unfinished_path(), self.offset, &hash.to_le_bytes())?;
        self.offset += 16;
        Ok(FileDescription { name: self.name.clone(), bytes: self.offset, hash })
    }
}

/// Returns the final name of a checkpoint file, for example `base-7` or `delta-120`.
pub(crate) fn file_name(kind: FileKind, index: LogIndex) -> String {
    match kind {
        FileKind::Base => format!("base-{index}"),
        FileKind::Delta => format!("delta-{index}"),
    }
}

/// Parses the final name of a checkpoint file into its kind and log index. Returns `None` for any other name.
pub(crate) fn parse_file_name(name: &str) -> Option<(FileKind, LogIndex)> {
    let (kind, number) = name.split_once('-')?;
    let kind = match kind {
        "base" => FileKind::Base,
        "delta" => FileKind::Delta,
        _ => return None,
    };
    let index = LogIndex(number.parse().ok()?);
    (file_name(kind, index) == name).then_some((kind, index))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_file_names_are_parsed() {
        assert_eq!(parse_file_name("base-7"), Some((FileKind::Base, LogIndex(7))));
        assert_eq!(parse_file_name("delta-120"), Some((FileKind::Delta, LogIndex(120))));
        for name in ["base-07", "base-", "base", "delta-7.new", "gamma-7", "base-+7", "base-99999999999999999999"] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }
}
