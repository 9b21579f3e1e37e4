//! Writes a checkpoint file under a temporary name. It gets its final name only when it is complete, synced and read
//! back.

use twox_hash::XxHash3_128;

use crate::{
    checkpoint::{
        format::{
            BLOCK_BYTES, FileFooter, FileKind, HEAD_BYTES, compression::Compression, encode_end, encode_head,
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

/// Suffix of the name of an unfinished file.
pub(crate) const UNFINISHED_SUFFIX: &str = ".new";

/// A long file is synced after every so many bytes. A sync of the log waits at the device behind that much.
const UNSYNCED_BYTES_MAX: u64 = 1024 * 1024;
/// Long records get more. The log takes so many of their bytes with each sync that checkpoints would fall behind it.
const LARGE_RECORD_UNSYNCED_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The records of a file are long if they have more bytes than this on average.
const LARGE_RECORD_BYTES: u64 = 4 * 1024;

/// A file being written.
pub(crate) struct FileWriter {
    directory: String,
    name: String,
    based_on: Option<(LogIndex, Digest)>,
    offset: u64,
    hasher: XxHash3_128,
    /// The bytes from `offset` on. Records go straight to their place here, so that a value is copied only once.
    buffer: Vec<u8>,
    /// The bytes of the buffer that can be written. The raw block that is being filled follows them.
    sealed: usize,
    /// So many of the buffer's last bytes are records that may still become a compressed block.
    compressible_bytes: usize,
    compression: Compression,
    records: u64,
    saved_bytes: u64,
}

impl FileWriter {
    /// Begins the file of the state with this header. If its level allows that, records are compressed in blocks of so
    /// many bytes; with 0 they stay raw.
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

    /// The bytes that compression has saved so far.
    pub(crate) fn saved_bytes(&self) -> u64 {
        self.saved_bytes
    }

    /// The bytes that are in the file so far.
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

    /// Adds the next record. Its key must be above the last one.
    pub(crate) fn push(&mut self, key: &[u8], value: Option<&[u8]>) {
        // A record that would overfill the block begins the next one. So a long record has a block to itself, and a
        // lookup of its neighbours does not decompress it.
        if self.compressible_bytes + key.len() + value.map_or(0, <[u8]>::len) > self.compression.block_bytes {
            self.try_compress_block();
        }

        // A new raw block gets room for its head, which is filled in when length and CRC are known.
        if self.buffer.len() == self.sealed {
            self.buffer.extend_from_slice(&[0; BLOCK_HEAD_BYTES]);
        }

        let before = self.buffer.len();
        put_record(&mut self.buffer, key, value);
        self.compressible_bytes += self.buffer.len() - before;
        self.records += 1;

        // Without compression the block size is 0, so each record joins the raw block at once.
        if self.compressible_bytes >= self.compression.block_bytes {
            self.try_compress_block();
        }
    }

    /// Makes a compressed block of the undecided records, or leaves them in the raw block.
    fn try_compress_block(&mut self) {
        let record_bytes = std::mem::take(&mut self.compressible_bytes);
        if record_bytes == 0 {
            return;
        }

        let begin = self.buffer.len() - record_bytes;
        let Some(payload) = self.compression.attempt(&self.buffer[begin..]) else {
            // The records are in the raw block already, so nothing has to move.
            if self.buffer.len() - self.sealed >= BLOCK_HEAD_BYTES + BLOCK_BYTES {
                self.close_raw_block();
            }
            return;
        };

        // The compressed block takes the place of these records. Raw records before them have lower keys, so their
        // block is closed first.
        point!(BlockCompressed);
        self.buffer.truncate(begin);
        self.close_raw_block();

        let head = BlockHead::of(self.offset + self.sealed as u64, &payload, true);
        self.buffer.extend_from_slice(&head.encode());
        self.buffer.extend_from_slice(&payload);
        self.sealed = self.buffer.len();
        self.saved_bytes += (record_bytes - head.block_bytes()) as u64;
    }

    /// Fills in the head of the raw block, or drops it if the block has no records.
    fn close_raw_block(&mut self) {
        let begin = self.sealed + BLOCK_HEAD_BYTES;
        if self.buffer.len() <= begin {
            return self.buffer.truncate(self.sealed);
        }

        let head = BlockHead::of(self.offset + self.sealed as u64, &self.buffer[begin..], false);
        self.buffer[self.sealed..begin].copy_from_slice(&head.encode());
        self.sealed = self.buffer.len();
    }

    /// Writes the blocks that are full.
    pub(crate) fn flush(&mut self, files: &mut dyn FileDisk) -> Result<(), DiskError> {
        if self.sealed == 0 {
            return Ok(());
        }
        let path = self.unfinished_path();
        if self.offset == 0 {
            // A longer file of an earlier attempt would leave bytes after the end of this one.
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

    /// Writes the remaining blocks, the footer and the tail. The caller syncs them.
    pub(crate) fn finish(&mut self, files: &mut dyn FileDisk, footer: Footer) -> Result<FileDescription, DiskError> {
        self.try_compress_block();
        self.close_raw_block();

        let offset = self.offset + self.sealed as u64;
        assert!(offset >= HEAD_BYTES as u64, "the head was written first");
        let footer =
            FileFooter { footer, based_on: self.based_on, records: self.records, saved_bytes: self.saved_bytes };
        self.buffer.extend_from_slice(&encode_end(offset, &footer));
        self.sealed = self.buffer.len();
        self.flush(files)?;

        // The hash covers all bytes before it, including the rest of the tail, so it needs a write of its own.
        let hash = self.hasher.finish_128();
        files.write(&self.unfinished_path(), self.offset, &hash.to_le_bytes())?;
        self.offset += 16;
        Ok(FileDescription { name: self.name.clone(), bytes: self.offset, hash })
    }
}

/// The name of a complete file.
pub(crate) fn file_name(kind: FileKind, index: LogIndex) -> String {
    match kind {
        FileKind::Base => format!("base-{index}"),
        FileKind::Delta => format!("delta-{index}"),
    }
}

/// The kind and index in the name of a complete file; `None` for any other name.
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
    fn names_have_one_form() {
        assert_eq!(parse_file_name("base-7"), Some((FileKind::Base, LogIndex(7))));
        assert_eq!(parse_file_name("delta-120"), Some((FileKind::Delta, LogIndex(120))));
        for name in ["base-07", "base-", "base", "delta-7.new", "gamma-7", "base-+7", "base-99999999999999999999"] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }
}
