//! Reads a checkpoint file record by record, and verifies the whole file on reaching its end.
//!
//! Every returned record has passed its block's CRC check. Missing or swapped blocks are detected only at the end, when
//! the file hash and the record count are checked. This module doesn't panic on any input.

use bytes::Bytes;
use twox_hash::XxHash3_128;

use crate::{
    checkpoint::{
        format::{
            FileFooter, FileKind, HASH_BYTES, HEAD_BYTES, TAIL_BYTES, check_head, decode_file_footer, decode_tail,
            read_record,
            stored_index::{StateSize, StoredIndex},
        },
        job::FileDescription,
        step::{CorruptFile, StepBudget},
    },
    model::{
        codec::{CodecError, Reader},
        level::Level,
    },
    state::record::codec::place_of,
    storage::{
        disk::{DiskError, FileSource},
        file_tree::{
            IndexBuilder, IndexPlan,
            block::{BLOCK_HEAD_BYTES, BlockHead, checksum},
        },
    },
};

/// Number of bytes to read from the file at a time.
const READ_BYTES: usize = 256 * 1024;
/// Maximum size of a footer. Larger footers are rejected. Real footers are far smaller: they list at most 4,096 Raft
/// terms, which take up to 80 KiB, and configurations add little.
const FOOTER_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A checkpoint file's footer and description, read without reading the rest of the file.
#[derive(Clone, Debug)]
pub(crate) struct FileTrailer {
    pub(crate) description: FileDescription,
    pub(crate) footer: FileFooter,
    footer_offset: u64,
}

/// Reads and validates the tail and footer of a checkpoint file.
pub(crate) fn read_trailer(
    files: &mut dyn FileSource,
    directory: &str,
    name: &str,
) -> Result<FileTrailer, CorruptFile> {
    let path = format!("{directory}/{name}");
    let to_error = |what: CodecError| CorruptFile(format!("{path}: {what}"));
    let size = files.size_of(&path).map_err(|error| unreadable(&path, &error))?;
    let size = size.ok_or_else(|| CorruptFile(format!("{path} is missing")))?;
    let Some(tail_offset) = size.checked_sub(TAIL_BYTES as u64) else {
        return Err(to_error(CodecError("a tail")));
    };

    // The tail has no checksum of its own, so check the footer length against the limit before reading the footer.
    let tail = read_exactly(files, &path, tail_offset, TAIL_BYTES)?;
    let tail = decode_tail(tail, size).map_err(to_error)?;
    if tail.footer_bytes > FOOTER_BYTES_MAX {
        return Err(to_error(CodecError("a footer of at most 16 MiB")));
    }

    let footer = read_exactly(files, &path, tail.footer_offset, tail.footer_bytes)?;
    if checksum(tail.footer_offset, &footer) != tail.footer_crc {
        return Err(to_error(CodecError("the checksum of the footer")));
    }
    let footer = decode_file_footer(footer).map_err(to_error)?;
    let description = FileDescription { name: name.to_owned(), bytes: size, hash: tail.hash };
    Ok(FileTrailer { description, footer, footer_offset: tail.footer_offset })
}

/// Reads a checkpoint file's records sequentially, and verifies the file at the end.
pub(crate) struct FileReader {
    path: String,
    trailer: FileTrailer,
    /// The file offset of the next disk read.
    offset: u64,
    hasher: XxHash3_128,
    buffer: Bytes,
    block: Reader,
    head: Option<(Bytes, Option<Bytes>)>,
    records: u64,
    /// Number of bytes that compression should have saved in the blocks not yet read, according to
    /// [`FileFooter::saved_bytes`]. Always 0 in file format 1, which has no compressed blocks.
    saved_bytes_left: u64,
    is_verified: bool,
    index: Option<Box<IndexBuilder>>,
}

impl FileReader {
    /// Opens a checkpoint file and reads its footer and first record. If `plan` is given, the reader also builds the
    /// file's key index as it reads.
    pub(crate) fn open_to_index(
        files: &mut dyn FileSource,
        directory: &str,
        name: &str,
        plan: Option<IndexPlan>,
    ) -> Result<Self, CorruptFile> {
        let trailer = read_trailer(files, directory, name)?;
        let (based_on, state) = (trailer.footer.based_on.map(|(index, _)| index), trailer.footer.index());
        let index = plan.map(|plan| {
            let builder = IndexBuilder::new(plan, based_on, state, trailer.description.bytes, trailer.footer.records);
            let has_places = trailer.footer.footer.header.level >= Level::CATCH_UPS;
            Box::new(if has_places { builder.with_places(place_of) } else { builder })
        });

        let mut reader = Self {
            path: format!("{directory}/{name}"),
            saved_bytes_left: trailer.footer.saved_bytes,
            trailer,
            offset: 0,
            hasher: XxHash3_128::new(),
            buffer: Bytes::new(),
            block: Reader::new(Bytes::new()),
            head: None,
            records: 0,
            is_verified: false,
            index,
        };

        let head = reader.take(files, HEAD_BYTES)?;
        let footer = &reader.trailer.footer;
        check_head(&head, footer.kind(), footer.footer.header.level).map_err(|what| reader.corruption_error(what))?;
        reader.advance(files)?;
        Ok(reader)
    }

    pub(crate) fn trailer(&self) -> &FileTrailer {
        &self.trailer
    }

    /// Takes the file's key index. Returns `None` if no index was built or the file isn't verified yet.
    pub(crate) fn take_index(&mut self, size: Option<StateSize>) -> Option<StoredIndex> {
        let index = self.index.take_if(|_| self.is_verified)?.finish();
        Some(StoredIndex { file_hash: self.trailer.description.hash, index, size })
    }

    /// Reads and discards records until the work budget `budget` is used up. Returns `true` once the whole file has
    /// been read and verified.
    pub(crate) fn skip(&mut self, files: &mut dyn FileSource, budget: &mut StepBudget) -> Result<bool, CorruptFile> {
        while !budget.is_full() {
            let Some((key, value)) = self.advance(files)? else { return Ok(true) };
            budget.count(&key, value.as_deref());
        }
        Ok(false)
    }

    /// Peeks at the next record. Returns `None` once the end is reached and the file is verified.
    pub(crate) fn head(&self) -> Option<&(Bytes, Option<Bytes>)> {
        self.head.as_ref()
    }

    /// Returns the next record, and reads ahead to the one after it.
    pub(crate) fn advance(
        &mut self,
        files: &mut dyn FileSource,
    ) -> Result<Option<(Bytes, Option<Bytes>)>, CorruptFile> {
        if self.is_verified {
            return Ok(None);
        }

        // The reader stays one record ahead of its caller, so the last record is returned only after the whole file is
        // verified.
        if self.block.remaining() == 0 {
            if self.position() == self.trailer.footer_offset {
                self.verify(files)?;
                return Ok(self.head.take());
            }
            self.next_block(files)?;
        }

        let record = read_record(&mut self.block).map_err(|what| self.corruption_error(what))?;
        self.records += 1;

        // Compactions and indexes rely on the key order. A checksum shows only that the bytes are unchanged since they
        // were written.
        if self.head.as_ref().is_some_and(|(last, _)| *last >= record.0) {
            return Err(self.corruption_error(CodecError("keys that rise")));
        }
        if record.1.is_none() && self.trailer.footer.kind() == FileKind::Base {
            return Err(self.corruption_error(CodecError("a base without tombstones")));
        }
        Ok(self.head.replace(record))
    }

    fn next_block(&mut self, files: &mut dyn FileSource) -> Result<(), CorruptFile> {
        let at = self.position();
        if at > self.trailer.footer_offset {
            return Err(self.corruption_error(CodecError("blocks that end at the footer")));
        }

        // The compression savings recorded in the footer limit how far a block may expand.
        let head =
            BlockHead::decode(self.take(files, BLOCK_HEAD_BYTES)?).map_err(|what| self.corruption_error(what))?;
        let payload = self.take(files, head.payload_bytes)?;
        let records = head.records(at, payload, self.saved_bytes_left).map_err(|what| self.corruption_error(what))?;
        if head.is_compressed {
            self.saved_bytes_left -= (records.len() - head.block_bytes()) as u64;
        }

        let indexed = match &mut self.index {
            Some(index) if head.is_compressed => index.compressed_block(at..at + head.block_bytes() as u64, &records),
            Some(index) => index.block(at + BLOCK_HEAD_BYTES as u64, &records),
            None => Ok(()),
        };
        self.block = Reader::new(records);
        indexed.map_err(|what| self.corruption_error(what))
    }

    /// Reads the rest of the file, starting at the footer, and checks the file hash and the counts in the footer.
    fn verify(&mut self, files: &mut dyn FileSource) -> Result<(), CorruptFile> {
        let rest = self.trailer.description.bytes - HASH_BYTES as u64 - self.position();
        let rest = usize::try_from(rest).map_err(|_| self.corruption_error(CodecError("a footer")))?;
        self.take(files, rest)?;
        if self.hasher.finish_128() != self.trailer.description.hash {
            return Err(self.corruption_error(CodecError("the hash of the file")));
        }
        if self.records != self.trailer.footer.records {
            return Err(self.corruption_error(CodecError("the number of records")));
        }
        if self.saved_bytes_left > 0 {
            return Err(self.corruption_error(CodecError("the bytes that compression has saved")));
        }
        self.is_verified = true;
        Ok(())
    }

    /// Returns the file offset of the first byte that has not been consumed yet.
    fn position(&self) -> u64 {
        self.offset - self.buffer.len() as u64
    }

    /// Consumes the next `count` bytes of the file, and adds them to the running hash.
    fn take(&mut self, files: &mut dyn FileSource, count: usize) -> Result<Bytes, CorruptFile> {
        let taken =
            if self.buffer.len() < count { self.refill_and_take(files, count)? } else { self.buffer.split_to(count) };
        self.hasher.write(&taken);
        Ok(taken)
    }

    /// Returns the next `count` bytes when the buffer holds fewer than that, by reading more from the file. Any extra
    /// bytes that were read become the new buffer.
    ///
    /// Only the returned bytes are copied. No byte is read twice, because the file may be in a backup store, where that
    /// would download it again.
    fn refill_and_take(&mut self, files: &mut dyn FileSource, count: usize) -> Result<Bytes, CorruptFile> {
        let missing = count - self.buffer.len();
        let left = usize::try_from(self.trailer.description.bytes.saturating_sub(self.offset)).unwrap_or(usize::MAX);
        if left < missing {
            return Err(self.corruption_error(CodecError("more bytes")));
        }

        let length = missing.max(READ_BYTES).min(left);
        let mut read = read_exactly(files, &self.path, self.offset, length)?;
        self.offset += length as u64;

        let end = read.split_to(missing);
        let beginning = std::mem::replace(&mut self.buffer, read);
        Ok(if beginning.is_empty() { end } else { [&beginning[..], &end[..]].concat().into() })
    }

    fn corruption_error(&self, what: CodecError) -> CorruptFile {
        CorruptFile(format!("{} near byte {}: {what}", self.path, self.position()))
    }
}

fn read_exactly(files: &mut dyn FileSource, path: &str, offset: u64, count: usize) -> Result<Bytes, CorruptFile> {
    let bytes = files.read_at(path, offset, count).map_err(|error| unreadable(path, &error))?;
    if bytes.len() == count { Ok(bytes) } else { Err(CorruptFile(format!("{path} is shorter than it was"))) }
}

fn unreadable(path: &str, error: &DiskError) -> CorruptFile {
    CorruptFile(format!("{path}: {error}"))
}
