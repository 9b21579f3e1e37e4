//! Buffers the pieces (file chunks) of a snapshot stream between the network and the checkpoint thread, and decides
//! which piece to request and which to write next.
//!
//! Pieces are written one at a time, and each write is followed by a request for the next piece. A sender that
//! pipelines pieces treats that request as credit for one more. The same logic works for a sender that only sends what
//! was requested.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::turn::message::PIECES_AHEAD_MAX;

#[derive(Debug)]
pub(super) struct Pieces {
    /// The incomplete files, as pairs of the file number and the offset of the first unwritten byte.
    missing: VecDeque<(u32, u64)>,
    /// Received pieces of the first incomplete file that are waiting to be written, keyed by offset. If they exceed the
    /// stream's window, the piece with the highest offset is dropped.
    waiting: BTreeMap<u64, Bytes>,
    is_writing: bool,
    /// Total size in bytes of the pieces that have been written or are being written.
    fetched_bytes: u64,
}

impl Pieces {
    pub(super) fn new(missing: &[(u32, u64)]) -> Self {
        Self {
            missing: missing.iter().copied().collect(),
            waiting: BTreeMap::new(),
            is_writing: false,
            fetched_bytes: 0,
        }
    }

    /// Returns the file number and offset of the first unwritten piece, or `None` if all files are complete.
    pub(super) fn wanted(&self) -> Option<(u32, u64)> {
        self.missing.front().copied()
    }

    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }

    pub(super) fn fetched_bytes(&self) -> u64 {
        self.fetched_bytes
    }

    /// Buffers a piece received from the network. Ignores it unless it is an unwritten part of the current file.
    pub(super) fn receive(&mut self, file: u32, offset: u64, bytes: Bytes) {
        let is_missing = self.wanted().is_some_and(|(wanted, written)| file == wanted && offset >= written);
        point!(PieceOutOfTurn if !is_missing);
        if is_missing {
            point!(PieceCameAhead if self.wanted() != Some((file, offset)));
            self.waiting.insert(offset, bytes);
        }

        // A sender that ignores the window must not be able to exhaust memory. Drop the piece that is needed last. It
        // is requested again later.
        if self.waiting.len() > PIECES_AHEAD_MAX as usize + 1 {
            self.waiting.pop_last();
        }
    }

    /// Starts writing the next piece, and returns its file number, offset and data. Returns `None` if a write is
    /// already in progress or the piece has not arrived yet.
    pub(super) fn begin_write(&mut self) -> Option<(u32, u64, Bytes)> {
        let (file, offset) = self.wanted().filter(|_| !self.is_writing)?;
        let bytes = self.waiting.remove(&offset)?;
        self.is_writing = true;
        self.fetched_bytes += bytes.len() as u64;
        Some((file, offset, bytes))
    }

    /// Records that `file`, whose total size is `file_bytes`, has been written up to `next_offset`.
    pub(super) fn written(&mut self, file: u32, next_offset: u64, file_bytes: u64) {
        let Some((_, offset)) = self.missing.front_mut().filter(|(first, _)| *first == file) else { return };
        *offset = next_offset;
        self.is_writing = false;

        // Drop pieces that are already written or that start past the end of the file, since nothing else would remove
        // them.
        self.waiting.retain(|offset, _| (next_offset..file_bytes).contains(offset));
        if next_offset >= file_bytes {
            self.missing.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_are_written_in_order_and_buffering_is_bounded() {
        let mut pieces = Pieces::new(&[(1, 2), (2, 0)]);
        for offset in (0..100).rev() {
            pieces.receive(1, offset, "x".into());
            pieces.receive(2, offset, "y".into());
        }
        for offset in 2..=2 + u64::from(PIECES_AHEAD_MAX) {
            assert_eq!([pieces.begin_write(), pieces.begin_write()], [Some((1, offset, "x".into())), None]);
            pieces.written(1, offset + 1, 100);
        }
        assert_eq!(pieces.begin_write(), None);
    }
}
