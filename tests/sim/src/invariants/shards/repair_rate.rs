//! A repair runs at the right rate (specific to kv): the files that replace a lost replica are sent much faster than
//! the default rate limit for moves, and no slower if an operator raised that limit. A lowered limit applies to repairs
//! too.
//!
//! This is only measurable with large files and no other faults, so only some scenarios check it.

use std::collections::BTreeMap;

use kv_core::{message::PeerMessage, settings::Settings, types::ShardId};

/// The property name that failure reports use when a replica repair transfers files too slowly or too fast.
pub const NAME: &str = "a repair keeps to its rate";

/// Checks the transfer rate of replica repairs. Records the size and duration of each snapshot stream, by shard and
/// stream id.
#[derive(Debug, Default)]
pub struct RepairRate(BTreeMap<(ShardId, u64), StreamStats>);

#[derive(Debug)]
struct StreamStats {
    first_micros: u64,
    last_micros: u64,
    bytes: u64,
}

impl RepairRate {
    /// Records a peer message sent at time `micros`, if it is a snapshot chunk.
    pub fn observe(&mut self, micros: u64, message: &PeerMessage) {
        if let PeerMessage::SnapshotChunk { shard, stream, bytes, .. } = message {
            let begun = StreamStats { first_micros: micros, last_micros: micros, bytes: 0 };
            let sent = self.0.entry((*shard, *stream)).or_insert(begun);
            sent.last_micros = micros;
            sent.bytes += bytes.len() as u64;
        }
    }

    /// Checks that a lost replica was rebuilt at the expected transfer rate, by measuring the shard's largest Raft
    /// snapshot stream. `move_bytes_per_second` is the configured rate limit for replica moves, and must be at most
    /// twice the default.
    ///
    /// # Errors
    /// Fails if the stream was too slow. If the rate limit was lowered below the default, fails instead if the stream
    /// exceeded it.
    pub fn check(&self, shard: ShardId, move_bytes_per_second: u64) -> Result<(), String> {
        let streams = self.0.range((shard, 0)..=(shard, u64::MAX)).map(|(_, sent)| sent);
        let sent = streams.max_by_key(|sent| sent.bytes).ok_or("no file was sent")?;
        let rate = sent.bytes * 1_000_000 / (sent.last_micros - sent.first_micros).max(1);

        // The first tick's chunks are sent in one burst, so every stream appears slightly faster than it is.
        let was_accelerated = rate > move_bytes_per_second * 3 / 2;
        let is_lowered = move_bytes_per_second < Settings::default().move_bytes_per_second;
        if was_accelerated != is_lowered {
            return Ok(());
        }
        Err(format!("{} bytes went at {rate} a second, and the rate of moves is {move_bytes_per_second}", sent.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a replica repair that sends 11 snapshot chunks, and returns whether the checker accepts its rate. The
    /// repair lasts as long as it would take to send `pieces_allowed` chunks at `move_bytes_per_second`.
    fn holds(move_bytes_per_second: u64, pieces_allowed: u64) -> bool {
        const PIECE_BYTES: u64 = 1_000;
        let shard = ShardId(1);
        let bytes = vec![0_u8; PIECE_BYTES as usize].into();
        let piece = PeerMessage::SnapshotChunk { shard, stream: 1, file: 0, offset: 0, bytes };
        let micros = pieces_allowed * PIECE_BYTES * 1_000_000 / move_bytes_per_second;

        let mut checker = RepairRate::default();
        for number in 0..=10 {
            checker.observe(number * micros / 10, &piece);
        }
        checker.check(shard, move_bytes_per_second).is_ok()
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
