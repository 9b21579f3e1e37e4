//! The state of each message that one group has been given.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{
    topic::{Claimed, Settlement, Verdict},
    types::{LogTime, Ttl},
};

use super::{Judged, NO_LATE_ACK, ONE_CONSUMER, Times, demand};

/// The messages that a group has been given, by their offsets.
#[derive(Debug, Default)]
pub(super) struct Deliveries(BTreeMap<u64, State>);

#[derive(Clone, Copy, Debug)]
enum State {
    /// The claim with this token has it, or a consumer has given it back.
    Open {
        token: Option<u64>,
        attempts: u32,
        hidden: Hidden,
    },
    Dead,
    Settled,
}

/// The time in which no claim may get a message.
#[derive(Clone, Copy, Debug, Default)]
struct Hidden {
    since: LogTime,
    called_micros: u64,
    micros: u64,
}

impl Hidden {
    fn new(time: Ttl, times: &Times<'_>) -> Self {
        Self { since: times.shard, called_micros: times.called_micros, micros: 1_000 * time.millis() }
    }

    fn is_over(self, times: &Times<'_>) -> bool {
        times.shard.0 >= self.since.0 + self.micros
    }
}

fn is_last(attempts: u32, attempts_max: u32) -> bool {
    attempts_max > 0 && attempts >= attempts_max
}

impl Deliveries {
    pub(super) fn has_settled(&self, offset: u64) -> bool {
        matches!(self.0.get(&offset), Some(State::Settled))
    }

    pub(super) fn is_dead(&self, offset: u64) -> bool {
        matches!(self.0.get(&offset), Some(State::Dead))
    }

    pub(super) fn is_owed(&self, offset: u64) -> bool {
        !self.has_settled(offset) && !self.is_dead(offset)
    }

    /// Whether a settlement names the last delivery of its message, and that has not ended.
    pub(super) fn is_held(&self, settlement: &Settlement) -> bool {
        matches!(self.0.get(&settlement.offset), Some(State::Open { token, .. }) if *token == Some(settlement.token))
    }

    /// The offsets that a claim can get now, each with the number of that attempt. Those without an attempt left die.
    pub(super) fn ready(&mut self, stored: &BTreeSet<u64>, attempts_max: u32, times: &Times<'_>) -> Vec<(u64, u32)> {
        let mut ready = Vec::new();
        for &offset in stored {
            match self.0.get(&offset).copied() {
                None => ready.push((offset, 1)),
                Some(State::Open { hidden, .. }) if !hidden.is_over(times) => {}
                Some(State::Open { attempts, .. }) if is_last(attempts, attempts_max) => {
                    _ = self.0.insert(offset, State::Dead)
                }
                Some(State::Open { attempts, .. }) => ready.push((offset, attempts + 1)),
                Some(State::Dead | State::Settled) => {}
            }
        }
        ready
    }

    pub(super) fn claimed(&mut self, claimed: &Claimed, visibility: Ttl, times: &Times<'_>) -> Judged {
        for &(offset, attempts) in &claimed.deliveries {
            let new = State::Open { token: Some(claimed.token), attempts, hidden: Hidden::new(visibility, times) };
            let Some(State::Open { token, hidden, .. }) = self.0.insert(offset, new) else { continue };
            let passed = times.expiry.passed_at_most(hidden.called_micros, times.ran_micros, times.rate_ppm);
            demand(hidden.is_over(times) && passed >= hidden.micros, ONE_CONSUMER, || {
                format!("{offset} is delivered again after at most {passed} us of {hidden:?}")
            })?;
            demand(token != Some(claimed.token), NO_LATE_ACK, || format!("two deliveries of {offset} have one token"))?;
        }
        Ok(())
    }

    pub(super) fn settle(&mut self, settlement: &Settlement, attempts_max: u32, times: &Times<'_>) -> Judged {
        let state = self.0.get(&settlement.offset).copied();
        let Some(State::Open { token, attempts, .. }) = state.filter(|_| self.is_held(settlement)) else {
            return Err((NO_LATE_ACK, format!("{settlement:?} commits, and the message is {state:?}")));
        };
        let next = match settlement.verdict {
            Verdict::Done => State::Settled,
            Verdict::RetryAfter(_) if is_last(attempts, attempts_max) => State::Dead,
            Verdict::RetryAfter(pause) => State::Open { token: None, attempts, hidden: Hidden::new(pause, times) },
            Verdict::Release => State::Open { token: None, attempts: attempts - 1, hidden: Hidden::default() },
            Verdict::Extend(time) => State::Open { token, attempts, hidden: Hidden::new(time, times) },
        };
        self.0.insert(settlement.offset, next);
        Ok(())
    }

    /// Gives the dead ones among these offsets new attempts, or settles them.
    pub(super) fn end_dead(&mut self, offsets: &[u64], retries: bool) {
        let fresh = State::Open { token: None, attempts: 0, hidden: Hidden::default() };
        for &offset in offsets {
            if self.is_dead(offset) {
                self.0.insert(offset, if retries { fresh } else { State::Settled });
            }
        }
    }
}
