//! Tracks the minutes of the last hour in which a node was unresponsive.

use crate::model::codec::{CodecError, Reader, put_u64};

/// Length of a node's downtime history, in minutes.
const MINUTES: u32 = 60;

/// A bitmap of the last 60 minutes, in which a bit is set if the node was unresponsive in that minute. The lowest bit
/// is the most recent minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DowntimeHistory(u64);

impl DowntimeHistory {
    /// Returns the history advanced by one minute, recording whether the node was unresponsive in that minute.
    #[must_use]
    pub fn with_next_minute(self, is_unresponsive: bool) -> Self {
        Self(((self.0 << 1) | u64::from(is_unresponsive)) & ((1 << MINUTES) - 1))
    }

    /// Returns the number of minutes in the last hour in which the node was unresponsive.
    #[must_use]
    pub fn minutes(self) -> u32 {
        self.0.count_ones()
    }

    /// Returns whether the node was unresponsive in the most recent minute, and for at least `dead_minutes` minutes in
    /// total during the last hour.
    #[must_use]
    pub fn is_dead(self, dead_minutes: u32) -> bool {
        self.minutes() >= dead_minutes && self.0 & 1 == 1
    }

    /// Returns whether the node's current streak of responsive minutes is at least as long as its total downtime in the
    /// last hour.
    #[must_use]
    pub fn has_recovered(self) -> bool {
        self.0.trailing_zeros() >= self.minutes()
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let mut record = Vec::new();
        put_u64(&mut record, self.0);
        record
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<Self, CodecError> {
        match reader.u64()? {
            0 => Err(CodecError("a silent minute")),
            bits if bits >> MINUTES != 0 => Err(CodecError("60 minutes")),
            bits => Ok(Self(bits)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(mut downtime: DowntimeHistory, number: u32, is_unresponsive: bool) -> DowntimeHistory {
        for _ in 0..number {
            downtime = downtime.with_next_minute(is_unresponsive);
        }
        downtime
    }

    #[test]
    fn a_node_is_dead_after_ten_unresponsive_minutes_in_an_hour() {
        let nine = minutes(DowntimeHistory::default(), 9, true);
        assert!(!nine.is_dead(10));
        assert!(minutes(nine, 1, true).is_dead(10));
        // A flapping node also counts as dead, but only while it is down.
        let flapping = minutes(nine, 40, false);
        assert!(!flapping.is_dead(10));
        assert!(flapping.with_next_minute(true).is_dead(10));
        // Downtime older than an hour is discarded.
        assert_eq!(minutes(nine, 60, false), DowntimeHistory::default());
    }

    #[test]
    fn a_node_recovers_once_it_is_up_for_as_long_as_it_was_down() {
        let away = minutes(DowntimeHistory::default(), 20, true);
        assert!(!minutes(away, 19, false).has_recovered());
        assert!(minutes(away, 20, false).has_recovered());
        assert!(DowntimeHistory::default().has_recovered());
    }
}
