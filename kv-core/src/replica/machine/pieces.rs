//! The pieces of a stream between the network and the checkpoint thread: which to request, and which to write next.
//!
//! One piece is written at a time, and each write is followed by a request for the next. A sender that is ahead takes
//! that as room for one more, and a sender that sends only what is requested needs no other treatment.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::turn::message::PIECES_AHEAD_MAX;

#[derive(Debug)]
pub(super) struct Pieces {
    /// The files that are not complete, each with the offset of its first byte that is not written.
    missing: VecDeque<(u32, u64)>,
    /// Pieces of the first of them that wait, by their offsets. Beyond the stream's bound the last is dropped.
    waiting: BTreeMap<u64, Bytes>,
    is_writing: bool,
    /// Bytes of the pieces whose write has begun.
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

    /// The file and offset of the first piece that is not written; `None` at the end.
    pub(super) fn wanted(&self) -> Option<(u32, u64)> {
        self.missing.front().copied()
    }

    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }

    pub(super) fn fetched_bytes(&self) -> u64 {
        self.fetched_bytes
    }

    /// Takes a piece from the network.
    pub(super) fn receive(&mut self, file: u32, offset: u64, bytes: Bytes) {
        let is_missing = self.wanted().is_some_and(|(wanted, written)| file == wanted && offset >= written);
        point!(PieceOutOfTurn if !is_missing);
        if is_missing {
            point!(PieceCameAhead if self.wanted() != Some((file, offset)));
            self.waiting.insert(offset, bytes);
        }

        // A sender that ignores the window must not fill the memory. The piece that is needed last goes, and is
        // requested again when its turn comes.
        if self.waiting.len() > PIECES_AHEAD_MAX as usize + 1 {
            self.waiting.pop_last();
        }
    }

    /// The piece to write now, with its file and offset.
    pub(super) fn begin_write(&mut self) -> Option<(u32, u64, Bytes)> {
        let (file, offset) = self.wanted().filter(|_| !self.is_writing)?;
        let bytes = self.waiting.remove(&offset)?;
        self.is_writing = true;
        self.fetched_bytes += bytes.len() as u64;
        Some((file, offset, bytes))
    }

    /// A file of so many bytes is written up to an offset.
    pub(super) fn written(&mut self, file: u32, next_offset: u64, file_bytes: u64) {
        let Some((_, offset)) = self.missing.front_mut().filter(|(first, _)| *first == file) else { return };
        *offset = next_offset;
        self.is_writing = false;

        // Pieces that are written by now, or that begin beyond the file's end, would never be taken out.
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
    fn pieces_are_written_in_order_and_few_of_them_wait() {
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
