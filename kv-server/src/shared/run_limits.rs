//! Persists the limits that the next start of the node needs to know: the memory budget and the reserved disk headroom.
//!
//! The `limits` file is a single line of numbers: the format version, the memory budget, and the fields of
//! [`SavedHeadroom`]. No data depends on it. A node without a readable file starts as if it had no previous run.

use std::time::Duration;

use kv_core::{
    disk::{FileDisk, replace_file},
    io::SavedHeadroom,
};
use tokio::{sync::watch, time::sleep};

use super::small_files::SmallFiles;
use crate::disk::LIMITS_PATH;

const FORMAT: u64 = 1;
const FILE_BYTES_MAX: usize = 256;
/// Delay before retrying a failed write of the limits file.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A node's memory budget and reserved disk headroom, which are stored in the `limits` file for use after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RunLimits {
    pub(crate) budget_bytes: usize,
    pub(crate) headroom: SavedHeadroom,
}

impl RunLimits {
    /// Loads the limits of the previous run from the data directory. Returns `None` if the file is missing or
    /// unreadable.
    pub(crate) fn load(files: &mut impl FileDisk) -> Option<Self> {
        let bytes = files.read(LIMITS_PATH, 0, FILE_BYTES_MAX).ok()?;
        Self::decode(std::str::from_utf8(&bytes).ok()?)
    }

    /// Writes the node's memory budget and disk headroom to the `limits` file whenever they change, retrying on
    /// failure. Runs for the lifetime of the node.
    pub(crate) async fn persist_changes(mut changes: watch::Receiver<Option<Self>>, files: SmallFiles) {
        let mut stored = None;
        while let Ok(Some(limits)) = changes.wait_for(|limits| *limits != stored).await.map(|limits| *limits) {
            let written = files.write(move |files| replace_file(files, LIMITS_PATH, limits.encode().as_bytes())).await;
            if written == Ok(true) {
                stored = Some(limits);
            } else {
                tracing::debug!(?written, "the limits of this run are not stored yet");
                sleep(RETRY_DELAY).await;
            }
        }
    }

    fn encode(self) -> String {
        let SavedHeadroom { wants_compaction_headroom, has_had_headroom, lent_bytes } = self.headroom;
        format!(
            "{FORMAT} {} {} {} {lent_bytes}\n",
            self.budget_bytes,
            u8::from(wants_compaction_headroom),
            u8::from(has_had_headroom)
        )
    }

    fn decode(text: &str) -> Option<Self> {
        let words = text.strip_suffix('\n')?.split(' ');
        let numbers: Vec<u64> = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let [FORMAT, budget_bytes, wants, has_had, lent_bytes] = numbers[..] else { return None };

        let headroom =
            SavedHeadroom { wants_compaction_headroom: wants == 1, has_had_headroom: has_had == 1, lent_bytes };
        Some(Self { budget_bytes: budget_bytes.try_into().ok()?, headroom })
    }
}

#[cfg(test)]
mod tests {
    use kv_judge::fuzz::Target;

    use super::*;

    #[test]
    fn only_a_complete_line_in_the_current_format_is_parsed() {
        let headroom = SavedHeadroom { wants_compaction_headroom: false, has_had_headroom: true, lent_bytes: 4_096 };
        let limits = RunLimits { budget_bytes: 128 << 20, headroom };
        let line = "1 134217728 0 1 4096\n";
        assert_eq!(limits.encode(), line);
        assert_eq!(RunLimits::decode(line), Some(limits));

        let cut = (0..line.len()).map(|length| &line[..length]);
        for text in cut.chain(["2 1 0 1 0\n", "1 -1 0 1 0\n", "1 1 0 1 0 0\n"]) {
            assert_eq!(RunLimits::decode(text), None, "{text:?}");
        }
    }

    #[test]
    fn any_accepted_line_reads_the_same_once_stored() {
        let seeds = vec![b"1 134217728 0 1 4096\n".to_vec()];

        Target { name: "run_limits", runs: 2_000, bytes_max: FILE_BYTES_MAX, seeds }.run_on_text(|input| {
            let read = RunLimits::decode(&String::from_utf8_lossy(input));
            assert_eq!(read.and_then(|limits| RunLimits::decode(&limits.encode())), read);
            format!("{read:?}")
        });
    }
}
