//! Tests of topic behaviour at level 5, where a message stays listed while it waits for a retry.

use std::assert_matches;

use super::{
    timers::{HOUR, offsets, seconds},
    *,
};
use crate::topics::listing::HEAD_RANGES_MAX;

/// The offset of the first message in the test queues that `Shard::scattered` builds. The partition's list of stored
/// offsets is divided into pages, and this value makes the queue span two of them.
const FIRST: u64 = 7_000;
/// The feature levels at which the tests create retries. A shard at feature level 5 must handle retries that were
/// created at either one.
const ORIGINS: [Level; 2] = [Level::TOPIC_TIMERS, Level::LISTED_RETRIES];

impl Shard {
    fn listing(limits: Limits) -> Self {
        Self { level: Level::LISTED_RETRIES, ..Self::new(limits) }
    }

    /// Builds a test queue at feature level `origin`, then raises its shard to feature level 5. The consumer group
    /// `old` has acknowledged every second message, and scheduled the rest for a later retry. Returns the shard and the
    /// offsets that await a retry.
    fn scattered(origin: Level, limits: Limits) -> (Self, Vec<u64>) {
        let mut shard = Self { level: origin, ..Self::new(limits) };
        shard.put(partition().head().clone(), Value::new(Head { next: FIRST, ..shard.head() }.encode()).unwrap());
        for _ in 0..20 {
            shard.append(100, 1).unwrap();
            let mut claimed = shard.claim("old", 100);
            let deliveries = claimed.deliveries.extract_if(.., |(offset, _)| *offset % 2 == 0).collect();
            shard.ack("old", &Claimed { deliveries, ..claimed }, Verdict::RetryAfter(seconds(HOUR))).unwrap();
            shard.ack("old", &claimed, Verdict::Done).unwrap();
        }

        shard.level = Level::LISTED_RETRIES;
        (shard, (FIRST..FIRST + 2_000).step_by(2).collect())
    }

    /// Runs a topic action, then completes any incremental deletion of consumed messages (a sweep) that it started.
    /// Returns the `count` field of the action's result.
    fn run_and_sweep(&mut self, action: TopicAction) -> u32 {
        let Ok(TopicResult::Done { count, .. }) = self.run(action) else { panic!("it is refused") };
        while self.head().needs_sweep {
            self.run(TopicAction::Sweep).unwrap();
        }
        count
    }

    /// Returns the offsets of the partition's stored messages. Also asserts that the partition's metadata stays small,
    /// and yields the correct message count and total size.
    fn stored(&self) -> Vec<u64> {
        let keys = self.entries.keys().filter_map(|key| Partition::of_message(key.as_bytes()));
        let stored: Vec<_> = keys.map(|(_, offset)| offset).collect();
        assert!(self.head().stored.range_count() <= HEAD_RANGES_MAX + 2 * RETRIES_PENDING_MAX);
        assert_eq!(self.head().stored.count() + self.extra().parked.count, stored.len() as u64);
        assert_eq!(self.head().bytes + self.extra().parked.bytes, stored.len() as u64);
        stored
    }

    fn assert_empty(&self) {
        assert_eq!(self.stored(), []);
        for key in self.entries.keys() {
            let (_, kind) = Partition::of_key(key.as_bytes()).unwrap();
            assert_matches!(kind, KeyKind::Head | KeyKind::Extra | KeyKind::Group | KeyKind::Clock, "{key:?}");
        }
    }
}

#[test]
fn an_index_and_a_page_have_their_stored_form() {
    let index = Index { pages: vec![(1, 2)], swept: 5, searched: Some(8) };
    assert_eq!(hex(index.to_value(7).as_bytes()), "ff544e3107000000000000000509010102");
    assert_eq!(partition().index().as_bytes(), "topics/t/{t/0}index");

    let mut page = Page::default();
    page.0.add_ranges(&[8_192..8_193, 8_195..8_196]);
    assert_eq!(hex(page.to_value(7).as_bytes()), "ff5453310700000000000000028040000100");
    assert_eq!(partition().page(1).as_bytes(), "topics/t/{t/0}s/00000000000000000001");
    assert_eq!([8_191, 8_192].map(Page::number_of), [0, 1]);
}

#[test]
fn new_groups_get_every_message_that_waits_for_a_retry() {
    for origin in ORIGINS {
        let (mut shard, waiting) = Shard::scattered(origin, QUEUE);
        shard.claim("slow", 0);
        for group in ["quick", "slow"] {
            assert_eq!(shard.drain(group), waiting);
            assert_eq!(shard.stored(), waiting);
        }

        assert_eq!(shard.drain("old"), []);
        shard.advance_clock(HOUR);
        assert_eq!(shard.drain("old"), waiting);
        shard.assert_empty();
    }
}

#[test]
fn the_retries_of_a_removed_group_take_no_message_from_its_successor() {
    for origin in ORIGINS {
        for pause in [0, HOUR] {
            let (mut shard, waiting) = Shard::scattered(origin, QUEUE);
            shard.advance_clock(pause);
            shard.run_and_sweep(TopicAction::RemoveGroup(name("old")));
            shard.advance_clock(HOUR);

            assert_eq!(shard.stored(), waiting);
            assert_eq!(shard.drain("new"), waiting);
            shard.assert_empty();
        }
    }
}

#[test]
fn a_sweep_steps_over_retried_messages_and_the_last_retry_frees_each() {
    let (mut shard, waiting) = Shard::scattered(Level::LISTED_RETRIES, QUEUE);
    shard.append(3, 1).unwrap();
    shard.drain("new");
    shard.run_and_sweep(TopicAction::RemoveGroup(name("old")));
    assert_eq!(shard.stored(), waiting[RETRIES_PENDING_MAX..]);

    shard.advance_clock(HOUR);
    shard.assert_empty();
}

#[test]
fn a_limit_drops_the_oldest_messages_although_they_wait_for_retries() {
    for origin in ORIGINS {
        let (mut shard, waiting) =
            Shard::scattered(origin, Limits { messages_max: 1_100, drops_oldest: true, ..QUEUE });
        for _ in 0..8 {
            while shard.append(100, 1) == Err(Refusal::Again) {}
        }
        assert_eq!(shard.drain("old").len(), 800);

        shard.advance_clock(HOUR);
        assert_eq!(shard.drain("old"), waiting[700..]);
        shard.assert_empty();
    }
}

#[test]
fn age_and_a_purge_empty_the_pages() {
    let (mut aged, _) = Shard::scattered(Level::LISTED_RETRIES, Limits { age_max: Some(second()), ..QUEUE });
    aged.advance_clock(HOUR);
    aged.assert_empty();
    assert_eq!(aged.head().dropped, 1_000);

    let (mut purged, _) = Shard::scattered(Level::LISTED_RETRIES, QUEUE);
    while purged.run_and_sweep(TopicAction::Purge(u64::MAX)) > 0 {}
    purged.advance_clock(HOUR);
    purged.assert_empty();
}

#[test]
fn a_group_skips_and_rewinds_over_pages() {
    let (mut shard, waiting) = Shard::scattered(Level::LISTED_RETRIES, QUEUE);
    let running = shard.claim("new", 1);
    assert_eq!(shard.run_and_sweep(TopicAction::Skip(name("new"), waiting[900])), 899);
    shard.ack("new", &running, Verdict::Done).unwrap();
    assert_eq!(shard.drain("new"), waiting[900..]);

    assert_eq!(shard.run_and_sweep(TopicAction::Rewind(name("new"), waiting[200])), 800);
    assert_eq!(shard.drain("new"), waiting[200..]);
}

#[test]
fn a_missing_page_is_reported_as_corruption_and_hides_no_message() {
    let (mut shard, waiting) = Shard::scattered(Level::LISTED_RETRIES, QUEUE);
    shard.entries.remove(&partition().page(0)).unwrap();
    assert_eq!(shard.run(TopicAction::Rewind(name("old"), waiting[0])), Err(Refusal::Damaged));
}

#[test]
fn a_search_for_parked_messages_that_are_gone_ends() {
    let (mut shard, waiting) = Shard::scattered(Level::TOPIC_TIMERS, QUEUE);
    shard.entries.remove(&partition().pin(waiting[999]));
    shard.entries.remove(&partition().message(waiting[999]));
    assert_eq!(shard.drain("new"), waiting[..999]);
    assert_eq!(shard.stored(), waiting[..999]);
}

#[test]
fn deliveries_of_purged_messages_free_their_slots_from_level_5_on() {
    for (level, expected) in [(Level::TOPIC_TIMERS, vec![]), (Level::LISTED_RETRIES, vec![1_024])] {
        let mut shard = Shard { level, ..Shard::new(QUEUE) };
        for _ in 0..8 {
            shard.append(128, 1).unwrap();
            shard.claim("g", 128);
        }
        while shard.run_and_sweep(TopicAction::Purge(u64::MAX)) > 0 {}

        shard.append(1, 1).unwrap();
        assert_eq!(shard.drain("g"), expected);
    }
}

#[test]
fn a_rewound_ordered_group_waits_for_its_running_job() {
    let endings: [fn(&mut Shard, &Claimed); 3] = [
        |shard, running| drop(shard.ack("g", running, Verdict::Done).unwrap()),
        |shard, running| shard.fail("g", running, Failure { is_final: true, ..Failure::default() }),
        |shard, _| shard.advance_clock(1),
    ];
    for (end, skipped) in endings.into_iter().flat_map(|end| [(end, 0), (end, 3)]) {
        let mut shard = Shard::listing(Limits { attempts_max: 1, ..Limits::default() });
        let extra = Extra { topic_id: 7, is_ordered: true, ..Extra::default() };
        shard.put(partition().extra(), Value::new(extra.encode()).unwrap());
        shard.append(4, 1).unwrap();
        (0..2).for_each(|_| shard.consume("g", 1));
        let running = shard.claim("g", 1);

        for offset in [1, 0] {
            shard.run_and_sweep(TopicAction::Rewind(name("g"), offset));
            shard.ack("g", &running, Verdict::Extend(seconds(HOUR))).unwrap();
            shard.advance_clock(HOUR - 1);
            assert_eq!(offsets(&shard.claim("g", 1)), []);
        }
        shard.run_and_sweep(TopicAction::Skip(name("g"), skipped));
        end(&mut shard, &running);
        assert_eq!(shard.drain("g"), Vec::from_iter(skipped..4));
    }
}
