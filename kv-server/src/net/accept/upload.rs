//! Notices that a long message is arriving slowly.
//!
//! Its sender can't see that, because buffers on the way have taken the whole message at once. Without a sign of
//! progress it would take the node for frozen, and send the message again.

use std::time::Duration;

use tokio::time::Instant;

/// The least time between two signs of progress. A client bears five times as much silence.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Fewer bytes are no progress. They may be pings.
const PROGRESS_BYTES_MIN: usize = 1_024;

/// The bytes that a connection has read since its last complete message or sign of progress.
#[derive(Default)]
pub(super) struct UploadProgress {
    whole_bytes: u64,
    read_bytes: usize,
    since: Option<Instant>,
}

impl UploadProgress {
    /// Counts a read. `whole_bytes` is the connection's total of complete messages. Returns whether a sign is due.
    pub(super) fn record_read(&mut self, bytes: usize, whole_bytes: u64) -> bool {
        if whole_bytes != self.whole_bytes {
            *self = Self { whole_bytes, ..Self::default() };
        }

        self.read_bytes += bytes;
        if self.read_bytes < PROGRESS_BYTES_MIN {
            return false;
        }

        let now = Instant::now();
        if now - *self.since.get_or_insert(now) < PROGRESS_INTERVAL {
            return false;
        }
        self.read_bytes = 0;
        self.since = Some(now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_further_bytes_of_a_slow_message_are_progress() {
        let mut upload = UploadProgress::default();
        for (case, pause_ms, bytes, whole_bytes, expected) in [
            ("the first bytes", 0, 5_000, 0, false),
            ("too soon", 50, 5_000, 0, false),
            ("slow", 50, 5_000, 0, true),
            ("a ping", 500, 17, 0, false),
            ("the next message", 500, 5_000, 15_000, false),
        ] {
            tokio::time::advance(Duration::from_millis(pause_ms)).await;
            assert_eq!(upload.record_read(bytes, whole_bytes), expected, "{case}");
        }
    }
}
