//! Detects that a large message is arriving slowly.
//!
//! The sender can't observe this, because buffers along the way accept the whole message immediately. Without progress
//! notifications, it would conclude that the node is frozen and resend the message.

use std::time::Duration;

use tokio::time::Instant;

/// Minimum interval between the progress notifications that a client receives while it uploads a large message. The
/// client considers the node frozen after five times this interval without any message.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Minimum number of received bytes that counts as upload progress. Fewer bytes may just be pings.
const PROGRESS_BYTES_MIN: usize = 1_024;

/// Decides when to notify a client that its large message is still being received.
#[derive(Default)]
pub(super) struct UploadProgress {
    complete_bytes: u64,
    /// Number of bytes read since the connection's last complete message.
    pub(super) read_bytes: usize,
    /// The value of `read_bytes` at the last notification.
    notified_bytes: usize,
    since: Option<Instant>,
}

impl UploadProgress {
    /// Records a read of `bytes` bytes, and returns whether a progress notification is due. `complete_bytes` is the
    /// total size of the complete messages received on the connection.
    pub(super) fn record_read(&mut self, bytes: usize, complete_bytes: u64) -> bool {
        if complete_bytes != self.complete_bytes {
            *self = Self { complete_bytes, ..Self::default() };
        }

        self.read_bytes += bytes;
        if self.read_bytes - self.notified_bytes < PROGRESS_BYTES_MIN {
            return false;
        }

        let now = Instant::now();
        if now - *self.since.get_or_insert(now) < PROGRESS_INTERVAL {
            return false;
        }
        self.notified_bytes = self.read_bytes;
        self.since = Some(now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_new_bytes_of_a_slow_message_count_as_progress() {
        let mut upload = UploadProgress::default();
        for (case, pause_ms, bytes, complete_bytes, expected) in [
            ("the first bytes", 0, 5_000, 0, false),
            ("too soon", 50, 5_000, 0, false),
            ("slow", 50, 5_000, 0, true),
            ("a ping", 500, 17, 0, false),
            ("the next message", 500, 5_000, 15_000, false),
        ] {
            tokio::time::advance(Duration::from_millis(pause_ms)).await;
            assert_eq!(upload.record_read(bytes, complete_bytes), expected, "{case}");
        }
    }
}
