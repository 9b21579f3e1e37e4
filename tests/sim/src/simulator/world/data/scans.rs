//! Simulated scans, which use the production code for merging pages from several shards. Each request asks for fewer
//! entries than the merger requested, so that a few keys produce many pages. A read of a single key with its TTL is
//! checked as a scan of that key.

use kv_core::{
    error::Error,
    io::{Answer, Consistency, Operation},
    range::KeyRange,
    scan::{Found, PageRequest, Scan, ScanMerger},
    types::Key,
};

use super::KEYS;
use crate::{
    invariants::data::scan::{self, ObservedScan},
    simulator::world::World,
};

/// The state of a scan that is in progress.
#[derive(Debug)]
pub(crate) struct ActiveScan {
    client: usize,
    consistency: Consistency,
    /// Merges the pages from the scanned shards. `None` for a single-key read.
    merge: Option<ScanMerger>,
    count_max: usize,
    unanswered: usize,
    scanned: ObservedScan,
}

impl World {
    pub(super) fn begin_scan(&mut self, client: usize) {
        let data = &mut self.data;
        let began = self.observer.own_moment();
        let Some(map) = self.clients[client].router.map() else { return };
        let consistency = match data.rng.u32(..6) {
            0 => Consistency::Stale,
            1 => Consistency::Bounded { age_micros_max: data.rng.u64(10_000..3_000_000) },
            _ => Consistency::Linearizable,
        };

        let tag = data.rng.usize(..KEYS.0);
        let single = (data.rng.u32(..3) == 0).then(|| data.key_in(tag));
        let range = single.as_ref().map_or_else(|| data.range(), KeyRange::key);
        let scan = Scan { range, reverse: data.rng.bool(), keys_only: data.rng.u32(..4) == 0 };
        let limit = (single.is_none() && data.rng.u32(..3) == 0).then(|| data.rng.u64(..20));

        let merge = single.is_none().then(|| ScanMerger::new(scan.clone(), limit, map));
        let began = (consistency == Consistency::Linearizable).then_some(began);
        let scanned = ObservedScan { scan, limit, began, found: Vec::new(), is_complete: false };
        let number = data.last;
        let count_max = [2, 5, 1_000][data.rng.usize(..3)];
        data.scans.insert(number, ActiveScan { client, consistency, merge, count_max, unanswered: 0, scanned });

        match single {
            Some(key) => self.ask_for_scan(number, client, Operation::GetTtl { key, consistency }),
            None => self.continue_scan(number),
        }
    }

    /// Starts a linearizable scan of all of `range`, without a limit.
    pub(crate) fn scan_all(&mut self, range: KeyRange) {
        let scan = Scan { range, ..Scan::default() };
        let began = Some(self.observer.own_moment());
        let merge = Some(ScanMerger::new(scan.clone(), None, &self.membership.map));
        let scanned = ObservedScan { scan, limit: None, began, found: Vec::new(), is_complete: false };
        let consistency = Consistency::Linearizable;
        self.data.last += 1;
        let scanning = ActiveScan { client: 0, consistency, merge, count_max: usize::MAX, unanswered: 0, scanned };
        self.data.scans.insert(self.data.last, scanning);
        self.continue_scan(self.data.last);
    }

    /// Starts a linearizable read of one key. The result is checked as if it were a scan of that key.
    pub(super) fn read_key(&mut self, client: usize, key: Key) {
        let scan = Scan { range: KeyRange::key(&key), ..Scan::default() };
        let consistency = Consistency::Linearizable;
        let began = Some(self.observer.own_moment());
        let scanned = ObservedScan { scan, limit: None, began, found: Vec::new(), is_complete: false };
        self.data.last += 1;
        self.data.scans.insert(
            self.data.last,
            ActiveScan { client, consistency, merge: None, count_max: 1, unanswered: 0, scanned },
        );
        self.ask_for_scan(self.data.last, client, Operation::GetTtl { key, consistency });
    }

    fn ask_for_scan(&mut self, number: u64, client: usize, operation: Operation) {
        self.open(client, operation, self.now + self.plan.workload.deadline_micros, None, Some(number), None);
    }

    /// Consumes a scan's merged pages until the scan completes or needs more data, in which case it sends page requests
    /// to the shards.
    fn continue_scan(&mut self, number: u64) {
        let Some(scanning) = self.data.scans.get_mut(&number) else { return };
        let merge = scanning.merge.as_mut().expect("a single read has no pages");
        let requests = loop {
            scanning.scanned.found.extend(merge.next_page());
            if merge.is_done() {
                return self.end_scan(number, true);
            }
            match merge.requests() {
                requests if requests.is_empty() => {}
                requests => break requests,
            }
        };

        scanning.unanswered = requests.len();
        let client = scanning.client;
        let consistency = scanning.consistency;
        let count_max = scanning.count_max;
        for request in requests {
            let request = Box::new(PageRequest { count_max: request.count_max.min(count_max), ..request });
            self.ask_for_scan(number, client, Operation::Page { request, consistency });
        }
    }

    pub(super) fn scan_answered(&mut self, number: u64, result: Result<Answer, Error>) {
        let Some(scanning) = self.data.scans.get_mut(&number) else { return };
        match (result, &mut scanning.merge) {
            (Ok(Answer::Page(page)), Some(merge)) => {
                scanning.unanswered -= 1;
                match merge.handle_page(*page) {
                    Err(error) => self.fail(scan::NAME, error.to_string()),
                    Ok(()) if scanning.unanswered == 0 => self.continue_scan(number),
                    Ok(()) => {}
                }
            }
            (Ok(Answer::GotTtl { entry, ttl_millis }), None) => {
                let key = Key::new(scanning.scanned.scan.range.from.clone()).expect("the range is a key");
                scanning.scanned.found.extend(entry.map(|entry| Found { key, entry, ttl_millis }));
                self.end_scan(number, true);
            }
            (Ok(other), _) => self.fail(scan::NAME, format!("a scan is answered with {other:?}")),
            (Err(_), _) => self.end_scan(number, false),
        }
    }

    fn end_scan(&mut self, number: u64, is_complete: bool) {
        let Some(ActiveScan { scanned, .. }) = self.data.scans.remove(&number) else { return };
        if let Err(what) = scan::check(&ObservedScan { is_complete, ..scanned }, self.data.cross_shard.versions()) {
            self.fail(scan::NAME, what);
        }
    }
}
