//! Tests of the near-cache against a model cluster with arbitrary message delays, and of its polling rate and size
//! limit.

use fastrand::Rng;
use kv_core::{
    types::{Key, ShardId, Value},
    watch::{Event, EventKind},
};

use super::*;

const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const SECOND: u64 = 1_000_000;

struct Shard {
    arc: Arc,
    revision: Revision,
    /// The revision up to which the simulated shard has discarded its change history. Only later changes can be
    /// fetched.
    since: Revision,
}

/// One change to a key, as recorded in the history of the simulated cluster.
struct Version {
    key: &'static str,
    at: Time,
    revision: Revision,
    entry: Option<Entry>,
}

/// A polling task, query or response that the simulation has delayed, and will process at a random later time.
enum Pending {
    Task(Position),
    Query(Query),
    Reply(Query, Reply),
    Read(&'static str, Read),
}

struct World {
    rng: Rng,
    now: Time,
    shards: Vec<Shard>,
    versions: Vec<Version>,
    pending: Vec<Pending>,
    cache: State,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let cache = State::new(&[Arc::RING], rng.usize(2..12) * ENTRY_BYTES);
        let shards = vec![Shard { arc: Arc::RING, revision: Revision(0), since: Revision(0) }];
        Self { rng, now: Time(0), shards, versions: Vec::new(), pending: Vec::new(), cache }
    }

    fn shard(&mut self, position: Position) -> &mut Shard {
        self.shards.iter_mut().find(|shard| shard.arc.contains(position)).unwrap()
    }

    fn entry_at(&self, key: &str, revision: Revision) -> Option<Entry> {
        self.versions.iter().rfind(|one| one.key == key && one.revision <= revision)?.entry.clone()
    }

    fn step(&mut self) {
        self.now = self.now.plus_micros(self.rng.u64(1..20_000));
        let key = KEYS[self.rng.usize(..KEYS.len())];
        let now = self.now;
        let position = ring::position(key.as_bytes());
        let chance = self.rng.u32(..1_000);

        match chance {
            0..3 => {
                let shard = self.shard(position);
                if let Some(arc) = shard.arc.behind(Arc { last: position, ..shard.arc }) {
                    let child = Shard { arc, revision: shard.revision, since: shard.revision };
                    shard.arc.last = position;
                    self.shards.push(child);
                }
            }
            3..10 => self.shard(position).since = self.shard(position).revision,
            10..12 => self.now = now.plus_micros(self.rng.u64(..40 * SECOND)),
            12..15 => self.cache.invalidate(key.as_bytes()),
            // Simulate a change to a key outside the cached prefix.
            15..60 => self.shard(position).revision.0 += 1,
            60..130 => {
                self.shard(position).revision.0 += 1;
                let revision = self.shard(position).revision;
                let entry = (chance < 110).then(|| Entry { value: vec![0; self.rng.usize(..300)].into(), revision });
                self.versions.push(Version { key, at: now, revision, entry });
            }
            130..400 => self.read(key),
            _ if self.pending.is_empty() => {}
            _ => {
                let pending = self.pending.swap_remove(self.rng.usize(..self.pending.len()));
                self.execute(pending);
            }
        }
    }

    fn read(&mut self, key: &'static str) {
        let bound = [SECOND / 10, SECOND / 2, 2 * SECOND, u64::MAX][self.rng.usize(..4)];
        self.pending.extend(self.cache.record_demand(key.as_bytes(), bound, self.now).map(Pending::Task));
        let newest = self.shard(ring::position(key.as_bytes())).revision;
        let Some(hit) = self.cache.read(key.as_bytes(), bound, self.now) else {
            // Simulate a replica that may be lagging.
            let revision = Revision(newest.0.saturating_sub(self.rng.u64(..8).saturating_sub(4)));
            return self
                .pending
                .push(Pending::Read(key, Read { entry: self.entry_at(key, revision), revision, age: None }));
        };
        let age = hit.age.unwrap().as_micros() as u64;
        assert!(age <= bound.min(AGE_MICROS_MAX), "an age of {age} for a bound of {bound}");
        assert!(hit.revision <= newest, "it held at its revision");
        assert!(hit.entry == self.entry_at(key, hit.revision), "it held at its revision");
        let missed = self.versions.iter().find(|one| one.key == key && one.revision > hit.revision);
        assert!(missed.is_none_or(|one| self.now.micros_since(one.at) <= age), "it is older than it says");
    }

    fn execute(&mut self, pending: Pending) {
        match pending {
            Pending::Task(first) => match self.cache.next(first, self.now) {
                Step::Ask(query) => self.pending.push(Pending::Query(query)),
                Step::Wait(_) => self.pending.push(Pending::Task(first)),
                Step::End => {}
            },
            Pending::Query(query) => {
                let reply = self.serve(query);
                self.pending.push(Pending::Reply(query, reply));
            }
            Pending::Reply(query, reply) => {
                self.cache.handle_reply(query, reply, self.now);
                self.pending.push(Pending::Task(query.arc.first));
            }
            Pending::Read(key, read) => self.cache.fill(key.as_bytes(), &read),
        }
    }

    fn serve(&mut self, query: Query) -> Reply {
        let Shard { arc, revision: newest, since } = *self.shard(query.arc.first);
        let arc = query.arc.beginning_in(arc).unwrap();
        let revision = match (self.rng.u32(..200), query.after) {
            (0, _) => return Reply::Refused,
            (1..8, _) => return Reply::Failed,
            (_, Some(after)) if after < since => return Reply::HistoryLost,
            // Simulate a lagging replica, or changes that don't fit in one response.
            (8..80, Some(after)) => Revision(self.rng.u64(after.0..=newest.0)),
            _ => newest,
        };
        let is_reported = |one: &&Version| {
            query.after.is_some_and(|after| after < one.revision && one.revision <= revision)
                && arc.contains(ring::position(one.key.as_bytes()))
        };
        let event = |one: &Version| Event {
            kind: if one.entry.is_some() { EventKind::Put } else { EventKind::Expired },
            key: Key::new(one.key).unwrap(),
            revision: one.revision,
            place: one.revision,
            value: Value::default(),
        };
        let changes = self.versions.iter().filter(is_reported).map(event).collect();
        Reply::Changes(Changes { changes, ..no_changes(arc, revision.0) })
    }
}

fn no_changes(arc: Arc, revision: u64) -> Changes {
    let shard = ShardId(1);
    let revision = Revision(revision);
    Changes {
        arc,
        shard,
        revision,
        generation: None,
        changes: Vec::new(),
        missed_after: None,
        listed: Vec::new(),
        unlisted: None,
    }
}

#[test]
fn no_hit_exceeds_its_staleness_bound_in_any_interleaving() {
    let mut sums = [0; 5];
    for seed in 0..200 {
        println!("seed {seed}");
        let mut world = World::new(seed);
        for _ in 0..1_500 {
            world.step();
            assert!(world.cache.statistics.bytes <= world.cache.bytes_max);
        }
        let NearCacheStatistics { hits, evictions, invalidations, resets, failures, bytes, .. } =
            world.cache.statistics;
        assert_eq!(
            bytes,
            world.cache.entries.iter().map(|(key, one)| bytes_of(key, one.entry.as_ref())).sum::<usize>()
        );
        sums.iter_mut().zip([hits, evictions, invalidations, resets, failures]).for_each(|(sum, one)| *sum += one);
    }
    assert!(sums[0] > 10_000, "the runs reach every case: {sums:?}");
    assert!(sums.iter().all(|sum| *sum > 200), "the runs reach every case: {sums:?}");
}

/// Answers the cache's next polling query with `reply`, and returns the query's `after` revision. The cache must track
/// the whole hash ring as a single range.
fn answer(cache: &mut State, now: u64, reply: Reply) -> Option<Revision> {
    let Step::Ask(query) = cache.next(Position(0), Time(now)) else { panic!("nothing is asked at {now}") };
    cache.handle_reply(query, reply, Time(now));
    query.after
}

fn at(revision: u64) -> Reply {
    Reply::Changes(no_changes(Arc::RING, revision))
}

fn absent(revision: u64) -> Read {
    Read { entry: None, revision: Revision(revision), age: None }
}

/// Returns a cache that contains the key "a" at revision 7, confirmed fresh at time 0.
fn warm(bytes_max: usize) -> State {
    let mut cache = State::new(&[Arc::RING], bytes_max);
    assert_eq!(cache.record_demand(b"a", 3 * SECOND, Time(0)), Some(Position(0)));
    cache.fill(b"a", &absent(7));
    assert_eq!(answer(&mut cache, 0, at(7)), None);
    cache
}

#[test]
fn polling_follows_the_tightest_bound_and_stops_without_reads() {
    let mut cache = warm(1_000);
    assert_eq!(cache.next(Position(0), Time(0)), Step::Wait(SECOND));
    assert_eq!([300_000, u64::MAX].map(|bound| cache.record_demand(b"a", bound, Time(0))), [None, None]);
    assert_eq!(cache.next(Position(0), Time(0)), Step::Wait(100_000));
    assert_eq!(cache.next(Position(0), Time(3 * SECOND)), Step::End);
    assert_eq!(cache.record_demand(b"a", u64::MAX, Time(4 * SECOND)), Some(Position(0)));
    // Only other keys changed, so the entry is kept. It is fresh as of the round's first query.
    assert_eq!(
        [answer(&mut cache, 4 * SECOND, at(9)), answer(&mut cache, 5 * SECOND, at(9))],
        [None, Some(Revision(7))]
    );
    assert_eq!(cache.read(b"a", SECOND, Time(5 * SECOND)), None);
    assert_eq!(cache.read(b"a", SECOND, Time(5 * SECOND - 1)).unwrap().revision, Revision(7));
}

#[test]
fn a_rejection_revision_bump_or_revision_regression_stops_hits_immediately() {
    for reply in [Reply::Refused, at(7 + (1 << 32)), at(6)] {
        let mut cache = warm(1_000);
        assert!(cache.read(b"a", u64::MAX, Time(SECOND)).is_some());
        answer(&mut cache, SECOND, reply);
        assert_eq!(cache.read(b"a", u64::MAX, Time(SECOND)), None);
    }
}

#[test]
fn the_least_recently_read_entry_is_evicted_and_an_oversized_one_is_not_cached() {
    let mut cache = warm(2 * (ENTRY_BYTES + 1));
    cache.fill(b"b", &absent(7));
    assert!(cache.read(b"a", SECOND, Time(0)).is_some());
    cache.fill(b"c", &absent(7));
    cache.fill(b"d", &Read { entry: Some(Entry { value: vec![0; 200].into(), revision: Revision(1) }), ..absent(7) });
    assert_eq!(
        [b"a", b"b", b"c", b"d"].map(|key| cache.read(key, SECOND, Time(0)).is_some()),
        [true, false, true, false]
    );
    let NearCacheStatistics { hits, misses, entries, evictions, .. } = cache.statistics();
    assert_eq!((hits, misses, entries, evictions), (3, 2, 2, 1));
}
