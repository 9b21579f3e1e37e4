//! A repair keeps to its rate (ours): the files for a lost replica go much faster than the default rate of moves, and
//! no slower if an operator has raised that rate. A lowered rate holds for them too.
//!
//! This shows only for large files, and without other faults. So only some scenarios demand it.

use std::collections::BTreeMap;

use kv_core::{message::PeerMessage, settings::Settings, types::ShardId};

/// The name of the property.
pub const NAME: &str = "a repair keeps to its rate";

/// The pieces of each stream, by its shard and its number.
#[derive(Debug, Default)]
pub struct RepairRate(BTreeMap<(ShardId, u64), StreamStats>);

#[derive(Debug)]
struct StreamStats {
    first_micros: u64,
    last_micros: u64,
    bytes: u64,
}

impl RepairRate {
    /// Sees a message that a node sends at this time.
    pub fn observe(&mut self, micros: u64, message: &PeerMessage) {
        if let PeerMessage::SnapshotChunk { shard, stream, bytes, .. } = message {
            let begun = StreamStats { first_micros: micros, last_micros: micros, bytes: 0 };
            let sent = self.0.entry((*shard, *stream)).or_insert(begun);
            sent.last_micros = micros;
            sent.bytes += bytes.len() as u64;
        }
    }

    /// Judges the largest stream of a shard as a repair, in a cluster whose rate of moves is at most twice the default.
    ///
    /// # Errors
    /// If it was too slow, or too fast for a lowered rate.
    pub fn check(&self, shard: ShardId, move_bytes_per_second: u64) -> Result<(), String> {
        let streams = self.0.range((shard, 0)..=(shard, u64::MAX)).map(|(_, sent)| sent);
        let sent = streams.max_by_key(|sent| sent.bytes).ok_or("no file was sent")?;
        let rate = sent.bytes * 1_000_000 / (sent.last_micros - sent.first_micros).max(1);

        // The pieces of the first tick go at once, so every stream seems a little faster than it is.
        let was_hurried = rate > move_bytes_per_second * 3 / 2;
        let is_lowered = move_bytes_per_second < Settings::default().move_bytes_per_second;
        if was_hurried != is_lowered {
            return Ok(());
        }
        Err(format!("{} bytes went at {rate} a second, and the rate of moves is {move_bytes_per_second}", sent.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a repair is good that sends 11 pieces in the time in which the rate of moves allows so many.
    fn holds(move_bytes_per_second: u64, pieces_allowed: u64) -> bool {
        const PIECE_BYTES: u64 = 1_000;
        let shard = ShardId(1);
        let bytes = vec![0_u8; PIECE_BYTES as usize].into();
        let piece = PeerMessage::SnapshotChunk { shard, stream: 1, file: 0, offset: 0, bytes };
        let micros = pieces_allowed * PIECE_BYTES * 1_000_000 / move_bytes_per_second;

        let mut judge = RepairRate::default();
        for number in 0..=10 {
            judge.observe(number * micros / 10, &piece);
        }
        judge.check(shard, move_bytes_per_second).is_ok()
    }

    #[test]
    fn only_a_lowered_rate_limits_a_repair() {
        let default = Settings::default().move_bytes_per_second;
        assert!(holds(default, 3));
        assert!(!holds(default, 10));
        assert!(!holds(default + 1, 10));
        assert!(holds(1 << 20, 10));
        assert!(!holds(1 << 20, 3));
    }
}
