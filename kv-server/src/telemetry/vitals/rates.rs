//! Computes rates from the differences between periodic samples of the metrics.

use std::{collections::VecDeque, time::Instant};

use kv_proto::v1;

use crate::telemetry::metrics::{Buckets, Totals};

/// Length of the window over which request rates are computed, in seconds.
const REQUEST_SECONDS: usize = 5;
const SYNC_SECONDS: usize = 60;

/// Per-second samples of the node's cumulative counters, newest first.
#[derive(Default)]
pub(super) struct Rates(VecDeque<(Instant, Totals)>);

impl Rates {
    pub(super) fn record(&mut self, totals: Totals, now: Instant) {
        self.0.truncate(SYNC_SECONDS);
        self.0.push_front((now, totals));
    }

    pub(super) fn fill(&self, vitals: &mut v1::Vitals) {
        if let Some((before, now, seconds)) = self.last(REQUEST_SECONDS) {
            vitals.requests = between(&before.requests, &now.requests, seconds);
            vitals.failed_per_second = now.failed.saturating_sub(before.failed) as f64 / seconds;
        }
        if let Some((before, now, seconds)) = self.last(SYNC_SECONDS) {
            vitals.syncs = between(&before.syncs, &now.syncs, seconds);
        }
    }

    fn last(&self, seconds: usize) -> Option<(&Totals, &Totals, f64)> {
        let ((began, before), (ended, now)) = (self.0.get(seconds).or(self.0.back())?, self.0.front()?);
        (ended > began).then(|| (before, now, (*ended - *began).as_secs_f64()))
    }
}

fn between(before: &Buckets, now: &Buckets, seconds: f64) -> Vec<v1::Bucket> {
    let events = before.iter().zip(now).map(|((_, before), (bound, now))| (*bound, now.saturating_sub(*before)));
    events.map(|(bound, events)| v1::Bucket { seconds: bound, per_second: events as f64 / seconds }).collect()
}
