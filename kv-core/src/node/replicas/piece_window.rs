//! Flow control for the sender of a Raft snapshot. The sender may read the requested piece of a file, plus as many
//! subsequent pieces as the receiver allows.

use crate::turn::message::PIECES_AHEAD_MAX;

#[derive(Debug, Default)]
pub(super) struct PieceWindow {
    /// The file and offset that the receiver last requested.
    wanted: (u32, u64),
    ahead: u32,
    /// The offset of the next chunk to send from the requested snapshot file, or `None` at the end of the file.
    next: Option<u64>,
    /// The size of the most recently sent chunk of the snapshot file, in bytes. All chunks of a file have the same
    /// size, except for the last one.
    piece_bytes: u64,
    /// The offset in the snapshot file just past the most recently sent chunk.
    sent: u64,
}

impl PieceWindow {
    /// Handles the receiver's request for a chunk of a snapshot file. The sender may then send that chunk and the next
    /// `ahead` chunks. If the requested offset didn't advance, chunks were lost, and sending restarts from that offset.
    pub(super) fn request(&mut self, file: u32, offset: u64, ahead: u32) {
        // A request for a piece that is already in flight only advances the window. Any other request makes the sender
        // resume from that piece.
        let is_in_flight = file == self.wanted.0 && self.wanted.1 < offset && offset < self.sent;
        if !is_in_flight {
            self.next = Some(offset);
            self.sent = offset;
        }
        self.wanted = (file, offset);
        self.ahead = ahead.min(PIECES_AHEAD_MAX);
    }

    /// Returns the file and offset of the next snapshot chunk to read and send, or `None` if the flow control window is
    /// full or the whole file was sent.
    pub(super) fn next(&self) -> Option<(u32, u64)> {
        let (file, wanted) = self.wanted;
        let last = wanted.saturating_add(u64::from(self.ahead) * self.piece_bytes);
        self.next.filter(|next| *next <= last).map(|next| (file, next))
    }

    /// Records that a snapshot chunk of `bytes` bytes was sent. An empty chunk means that reading the file failed.
    pub(super) fn record_sent(&mut self, file: u32, offset: u64, bytes: u64, file_bytes: u64) {
        // Ignore the piece if a request that arrived during the read moved the window elsewhere.
        if (file, Some(offset)) == (self.wanted.0, self.next) {
            self.piece_bytes = bytes;
            self.sent = offset.saturating_add(bytes);
            self.next = Some(self.sent).filter(|next| bytes > 0 && *next < file_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Submits a request to `window`, and returns the offsets of the chunks that can be sent as a result. The simulated
    /// file has 65 bytes, in chunks of 10 bytes.
    fn answer(window: &mut PieceWindow, file: u32, offset: u64, ahead: u32) -> Vec<u64> {
        window.request(file, offset, ahead);
        let send =
            || window.next().inspect(|&(file, offset)| window.record_sent(file, offset, (65 - offset).min(10), 65));
        std::iter::from_fn(send).map(|(_, offset)| offset).collect()
    }

    #[test]
    fn a_released_receiver_gets_only_what_it_requests() {
        let window = &mut PieceWindow::default();
        for (file, offset) in [(0, 0), (0, 10), (0, 10), (0, 60), (0, 60), (2, 5)] {
            assert_eq!(answer(window, file, offset, 0), [offset]);
        }
    }

    #[test]
    fn each_piece_is_sent_once_unless_it_is_requested_twice() {
        let window = &mut PieceWindow::default();
        let steps: [(u64, &[u64]); 6] =
            [(0, &[0, 10, 20, 30]), (10, &[40]), (10, &[10, 20, 30, 40]), (40, &[50, 60]), (60, &[]), (60, &[60])];
        for (offset, sent) in steps {
            assert_eq!(answer(window, 0, offset, u32::MAX), sent);
        }
        assert_eq!(answer(window, 1, 0, 1), [0, 10]);
    }
}
