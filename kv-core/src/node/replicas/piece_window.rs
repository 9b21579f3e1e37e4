//! The pieces that the sender of a stream may read next: the requested one, and those that the receiver allows beyond it.

use crate::turn::message::PIECES_AHEAD_MAX;

#[derive(Debug, Default)]
pub(super) struct PieceWindow {
    /// The file and offset of the last request.
    wanted: (u32, u64),
    ahead: u32,
    /// The offset of the first piece of that file that was not sent; `None` at its end.
    next: Option<u64>,
    /// The size of the last piece. All of a file have the same, except for its last.
    piece_bytes: u64,
    /// The offset behind that piece.
    sent: u64,
}

impl PieceWindow {
    /// Takes a request. One that shows no progress means that pieces were lost.
    pub(super) fn request(&mut self, file: u32, offset: u64, ahead: u32) {
        // A request for a piece that is already on its way only moves the window. Any other makes the sender go on from
        // that piece.
        let is_in_flight = file == self.wanted.0 && self.wanted.1 < offset && offset < self.sent;
        if !is_in_flight {
            self.next = Some(offset);
            self.sent = offset;
        }
        self.wanted = (file, offset);
        self.ahead = ahead.min(PIECES_AHEAD_MAX);
    }

    /// The file and offset of the piece to read now.
    pub(super) fn next(&self) -> Option<(u32, u64)> {
        let (file, wanted) = self.wanted;
        let last = wanted.saturating_add(u64::from(self.ahead) * self.piece_bytes);
        self.next.filter(|next| *next <= last).map(|next| (file, next))
    }

    /// A piece of so many bytes was sent. An empty one could not be read.
    pub(super) fn record_sent(&mut self, file: u32, offset: u64, bytes: u64, file_bytes: u64) {
        // A request that came during the read may have moved the window elsewhere, and then this piece does not count.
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

    /// The offsets of the pieces of 10 bytes that follow a request for a file of 65.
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
