//! Disturbances of the network that come and go: those of bursts, and the messages that a scenario drops.

use fastrand::Rng;
use kv_core::{message::PeerMessage, types::ShardId};

use crate::simulator::plan::bursts::Burst;

/// The shortest time for which a message is held when it is held for minutes, in microseconds.
const MINUTES_MICROS_MIN: u64 = 20_000_000;
/// The longest such time.
const MINUTES_MICROS_MAX: u64 = 300_000_000;

/// The disturbances of messages beyond those of the plan's links.
#[derive(Clone, Copy, Debug, Default)]
pub struct Disturbances {
    /// Messages lost, in millionths.
    pub loss_ppm: u32,
    /// Messages delivered twice, in millionths.
    pub duplicate_ppm: u32,
    /// Messages damaged, in millionths: they are lost, and the sender hears of it.
    pub corrupt_ppm: u32,
    /// Messages held for minutes, in millionths.
    pub minutes_ppm: u32,
    /// The longest additional delay, outside the connection's order; 0 keeps the order.
    pub reorder_micros_max: u64,
}

/// The effect of the weather on an envelope that the plan's links would deliver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DisturbanceEffect {
    /// No effect.
    Unchanged,
    /// The envelope is lost; the plan decides whether its sender hears of it.
    Lost,
    /// The envelope is lost, and its sender hears of it.
    Corrupted,
    /// The envelope arrives later by so much, outside its connection's order.
    Delayed(u64),
}

impl Disturbances {
    /// Draws the effect on an envelope. Uses no randomness in calm weather.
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

    /// Draws whether a message is delivered twice, and how much later the second time.
    pub fn draw_duplicate_delay(&self, rng: &mut Rng) -> Option<u64> {
        let again = self.duplicate_ppm > 0 && rng.u32(..1_000_000) < self.duplicate_ppm;
        again.then(|| rng.u64(..200_000))
    }

    /// Begins a disturbance of this kind.
    pub(crate) fn disturb(&mut self, burst: Burst, rng: &mut Rng) {
        match burst {
            Burst::Loss => self.loss_ppm = rng.u32(..=500_000),
            Burst::Duplicates => self.duplicate_ppm = rng.u32(..=500_000),
            Burst::Corrupt => self.corrupt_ppm = rng.u32(..=100_000),
            Burst::Minutes => self.minutes_ppm = rng.u32(..=30_000),
            _ => self.reorder_micros_max = [5_000, 50_000, 1_000_000][rng.usize(..3)],
        }
    }

    /// Ends a disturbance of this kind.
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

/// The subject of messages.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MessageFilter {
    /// Any.
    All,
    /// One shard.
    Shard(ShardId),
    /// Any but one shard. A node that hears none of these keeps its map.
    AllBut(ShardId),
}

/// Messages between two sets of nodes that are lost, in both directions. Unlike a cut, this loses those under way too.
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
    use super::*;

    #[test]
    fn calm_weather_draws_nothing_and_a_burst_does_what_it_says() {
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
        assert!(
            matches!(minutes.draw_effect(&mut rng), DisturbanceEffect::Delayed(micros) if micros >= MINUTES_MICROS_MIN)
        );
    }
}
