//! Temporary network disturbances: those caused by fault bursts, and messages that a scenario drops.

use fastrand::Rng;
use kv_core::{message::PeerMessage, types::ShardId};

use crate::simulator::plan::bursts::Burst;

/// Minimum delay of a message that a `Burst::Minutes` fault holds back, in microseconds.
const MINUTES_MICROS_MIN: u64 = 20_000_000;
/// Maximum delay of a message that a `Burst::Minutes` fault holds back, in microseconds.
const MINUTES_MICROS_MAX: u64 = 300_000_000;

/// Temporary message faults that apply on top of the plan's baseline link faults.
#[derive(Clone, Copy, Debug, Default)]
pub struct Disturbances {
    /// Probability that a message is lost, in parts per million.
    pub loss_ppm: u32,
    /// Probability that a message is delivered twice, in parts per million.
    pub duplicate_ppm: u32,
    /// Probability that a message is corrupted, in parts per million. A corrupted message is lost, and its sender is
    /// notified.
    pub corrupt_ppm: u32,
    /// Probability that a message is held back for up to several minutes, in parts per million.
    pub minutes_ppm: u32,
    /// Maximum extra delay of a message in microseconds, applied regardless of connection order. A value of 0 disables
    /// reordering.
    pub reorder_micros_max: u64,
}

/// The effect of the current network disturbances on an envelope that would otherwise be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisturbanceEffect {
    /// The message batch is delivered normally.
    Unchanged,
    /// The envelope is lost. The plan determines whether its sender is notified.
    Lost,
    /// The envelope is corrupted and therefore lost. Its sender is always notified.
    Corrupted,
    /// The envelope is delayed by this many microseconds, and later envelopes on its connection may overtake it.
    Delayed(u64),
}

impl Disturbances {
    /// Randomly chooses the effect on an envelope. Consumes no random numbers if no disturbance is active.
    pub fn draw_effect(&self, rng: &mut Rng) -> DisturbanceEffect {
        let mut happens = |ppm: u32| ppm > 0 && rng.u32(..1_000_000) < ppm;
        if happens(self.loss_ppm) {
            return DisturbanceEffect::Lost;
        }
        if happens(self.corrupt_ppm) {
            return DisturbanceEffect::Corrupted;
        }
        if happens(self.minutes_ppm) {
            return DisturbanceEffect::Delayed(rng.u64(MINUTES_MICROS_MIN..=MINUTES_MICROS_MAX));
        }
        match self.reorder_micros_max {
            0 => DisturbanceEffect::Unchanged,
            most => DisturbanceEffect::Delayed(rng.u64(..=most)),
        }
    }

    /// Randomly decides whether to duplicate a message. If so, returns the duplicate's extra delay in microseconds.
    pub fn draw_duplicate_delay(&self, rng: &mut Rng) -> Option<u64> {
        let again = self.duplicate_ppm > 0 && rng.u32(..1_000_000) < self.duplicate_ppm;
        again.then(|| rng.u64(..200_000))
    }

    /// Starts the network disturbance for `burst`, with a random intensity.
    pub(crate) fn disturb(&mut self, burst: Burst, rng: &mut Rng) {
        match burst {
            Burst::Loss => self.loss_ppm = rng.u32(..=500_000),
            Burst::Duplicates => self.duplicate_ppm = rng.u32(..=500_000),
            Burst::Corrupt => self.corrupt_ppm = rng.u32(..=100_000),
            Burst::Minutes => self.minutes_ppm = rng.u32(..=30_000),
            _ => self.reorder_micros_max = [5_000, 50_000, 1_000_000][rng.usize(..3)],
        }
    }

    /// Stops the network disturbance for `burst`.
    pub(crate) fn clear(&mut self, burst: Burst) {
        match burst {
            Burst::Loss => self.loss_ppm = 0,
            Burst::Duplicates => self.duplicate_ppm = 0,
            Burst::Corrupt => self.corrupt_ppm = 0,
            Burst::Minutes => self.minutes_ppm = 0,
            _ => self.reorder_micros_max = 0,
        }
    }
}

/// Selects peer messages by the shard that they concern.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MessageFilter {
    /// Matches every message.
    All,
    /// Matches the messages for the given shard.
    Shard(ShardId),
    /// Matches every message except those for the given shard. Dropping these messages keeps a node from receiving
    /// newer shard maps.
    AllBut(ShardId),
}

/// A rule that drops matching messages between two sets of nodes, in both directions. Unlike a link cut, it also drops
/// messages that are already in flight.
#[derive(Debug)]
pub(crate) struct Mute {
    pub(crate) sides: [Vec<usize>; 2],
    pub(crate) about: MessageFilter,
}

impl Mute {
    pub(crate) fn drops(&self, from: usize, to: usize, message: &PeerMessage) -> bool {
        let crosses = |one, other| self.sides[0].contains(&one) && self.sides[1].contains(&other);
        let is_about = match self.about {
            MessageFilter::All => true,
            MessageFilter::Shard(shard) => message.shard() == Some(shard),
            MessageFilter::AllBut(shard) => message.shard() != Some(shard),
        };
        is_about && (crosses(from, to) || crosses(to, from))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn no_disturbance_uses_no_randomness_and_each_burst_has_its_effect() {
        let mut rng = Rng::with_seed(1);
        let before = rng.clone();
        assert_eq!(
            (Disturbances::default().draw_effect(&mut rng), Disturbances::default().draw_duplicate_delay(&mut rng)),
            (DisturbanceEffect::Unchanged, None)
        );
        assert_eq!(rng, before);
        let half = Disturbances { loss_ppm: 500_000, duplicate_ppm: 500_000, ..Disturbances::default() };
        let lost = (0..10_000).filter(|_| half.draw_effect(&mut rng) == DisturbanceEffect::Lost).count();
        let twice = (0..10_000).filter(|_| half.draw_duplicate_delay(&mut rng).is_some()).count();
        assert!((4_700..5_300).contains(&lost), "{lost} {twice}");
        assert!((4_700..5_300).contains(&twice), "{lost} {twice}");
        let minutes = Disturbances { minutes_ppm: 1_000_000, ..Disturbances::default() };
        assert_matches!(minutes.draw_effect(&mut rng), DisturbanceEffect::Delayed(micros) if micros >= MINUTES_MICROS_MIN);
    }
}
