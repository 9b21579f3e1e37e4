//! Tests of the topic features added at level 4: delayed messages, retries, deduplication, ordering and administrative
//! commands.

use super::*;

pub(super) const HOUR: u64 = 3_600;

pub(super) fn seconds(seconds: u64) -> Ttl {
    Ttl::clamped(1_000 * seconds)
}

pub(super) fn offsets(claimed: &Claimed) -> Vec<u64> {
    claimed.deliveries.iter().map(|(offset, _)| *offset).collect()
}

impl Shard {
    pub(super) fn with_timers(limits: Limits) -> Self {
        Self { level: Level::TOPIC_TIMERS, ..Self::new(limits) }
    }

    /// Advances the clock and expires the keys that are due, as a real shard would. Also checks that every key read was
    /// prefetched.
    pub(super) fn advance_clock(&mut self, seconds: u64) {
        self.seconds += seconds;
        let now = 1_000 * self.seconds;
        let mut due: Vec<_> =
            self.deadlines.iter().filter(|(_, at)| **at <= now).map(|(key, at)| (*at, key.clone())).collect();
        due.sort();
        self.deadlines.retain(|_, at| *at > now);

        for keys in due.chunks(256) {
            let kinds: Vec<_> =
                keys.iter().filter_map(|(_, key)| Some(ExpiredKey::classify(key, self.level)?.1)).collect();
            let mut prefetched = BTreeSet::new();
            prefetch_keys(&partition(), &[], &kinds, self.apply_context(), &mut |key| {
                prefetched.insert(key.clone());
                self.entries.get(key).cloned()
            });

            let gone = keys
                .iter()
                .filter_map(|(_, key)| Some((self.entries.remove(key)?, ExpiredKey::classify(key, self.level)?.1)));
            let expired: Vec<_> = gone.map(|(entry, kind)| ExpiredKey::of(kind, entry)).collect();
            let writes = after_expiry(&partition(), &expired, self.apply_context(), &mut |key| {
                assert!(prefetched.contains(key) || !self.entries.contains_key(partition().head()), "{key:?}");
                self.entries.get(key).cloned()
            });
            writes.into_iter().for_each(|write| self.write(write));
        }
    }

    fn publish(&mut self, text: &str, delay: Option<Ttl>, id: Option<&'static str>) -> Result<Publication, Refusal> {
        let messages = vec![Value::new(text.to_owned()).unwrap()];
        match self.run(TopicAction::Publish(Publishing { messages, delay, id: id.map(Into::into) }))? {
            TopicResult::Published(publication) => Ok(publication),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn fail(&mut self, group: &str, claimed: &Claimed, failure: Failure) {
        let deliveries = offsets(claimed).into_iter().map(|offset| (offset, claimed.token)).collect();
        self.run(TopicAction::Fail(name(group), deliveries, failure)).unwrap();
    }

    /// Publishes `batches` batches of 128 messages. The consumer group claims each batch and schedules it for a retry
    /// in an hour.
    pub(super) fn postpone(&mut self, group: &str, batches: usize) {
        for _ in 0..batches {
            self.append(128, 1).unwrap();
            let claimed = self.claim(group, 128);
            self.ack(group, &claimed, Verdict::RetryAfter(seconds(HOUR))).unwrap();
        }
    }

    /// Claims and acknowledges all messages available to a group, and returns their offsets.
    pub(super) fn drain(&mut self, group: &str) -> Vec<u64> {
        let mut all = Vec::new();
        loop {
            let claimed = self.claim(group, 100);
            all.extend(offsets(&claimed));
            self.ack(group, &claimed, Verdict::Done).unwrap();
            if claimed.deliveries.is_empty() && !claimed.has_more {
                return all;
            }
        }
    }

    pub(super) fn extra(&self) -> Extra {
        Extra::of_topic(7, self.entries.get(&partition().extra()).cloned()).unwrap()
    }

    /// Returns the number of keys that belong to individual messages: the messages themselves, their timers, their
    /// queued retries and their retry counts.
    pub(super) fn message_keys(&self) -> usize {
        let kinds = self.entries.keys().map(|key| Partition::of_key(key.as_bytes()).unwrap().1);
        kinds.filter(|kind| matches!(kind, KeyKind::Message(_) | KeyKind::Slot(_) | KeyKind::Pin(_))).count()
    }
}

#[test]
fn the_new_keys_and_records_have_their_stored_form() {
    let mut shard = Shard::with_timers(QUEUE);
    shard.publish("hi", Some(second()), Some("id")).unwrap();
    shard.postpone("g", 1);
    shard.append(2, 3).unwrap();
    for is_final in [false, true] {
        let claimed = shard.claim("g", 1);
        shard.fail("g", &claimed, Failure { is_final, ..Failure::default() }.because("no"));
    }

    let record =
        |rest: &str| hex(shard.entries[&Key::new(format!("topics/t/{{t/0}}{rest}")).unwrap()].value.as_bytes());
    for (rest, bytes) in [
        ("extra", "ff5458310700000000000000904e904ee0a71200030102010301010167000101000000"),
        ("t/00000000000000000000-00000000000000000002", "ff5454310700000000000000016869"),
        ("t/00000000000000000002-00000000000000000000", "ff54543107000000000000000201800101"),
        ("p/00000000000000000128", "ff54503107000000000000000104"),
        ("i/id", "ff54493107000000000000000001"),
        ("f/g", "ff5446310700000000000000018101026e6f"),
        ("clock", ""),
    ] {
        assert_eq!(record(rest), bytes, "{rest}");
    }
    let entry = partition().slot(Slot::Return { group_id: 1, position: 20 });
    assert_eq!(entry.as_bytes(), "topics/t/{t/0}q/00000000000000000001/00000000000000000020");
}

#[test]
fn retries_and_new_messages_take_turns_from_level_4_on() {
    for (level, expected) in [(Level::TOPICS, [0, 1, 0, 1, 0, 1]), (Level::TOPIC_TIMERS, [0, 2, 1, 3, 0, 4])] {
        let mut shard = Shard { level, ..Shard::new(QUEUE) };
        shard.append(8, 1).unwrap();
        shard.claim("g", 2);
        shard.seconds = 1;

        // Only the first two messages fail, and each attempt takes half of the retry delay.
        let taken = [0, 1, 0, 1, 0, 1].map(|passed| {
            let claimed = shard.claim("g", 1);
            let offset = offsets(&claimed)[0];
            shard.ack("g", &claimed, if offset < 2 { Verdict::RetryAfter(second()) } else { Verdict::Done }).unwrap();
            shard.seconds += passed;
            offset
        });
        assert_eq!(taken, expected);
    }
}

#[test]
fn thousands_of_retries_block_nothing_and_are_redelivered_once() {
    let mut shard = Shard::with_timers(QUEUE);
    shard.claim("other", 0);
    shard.postpone("g", 20);
    assert_eq!(shard.drain("other").len(), 2_560);
    assert_eq!(shard.extra().parked, MessageTotals { count: 2_432, bytes: 2_432 });
    assert_eq!(shard.head().stored.count(), 128);

    shard.append(1, 1).unwrap();
    assert_eq!([shard.drain("g"), shard.drain("other")], [[2_560]; 2]);
    shard.advance_clock(HOUR - 1);
    assert_eq!(shard.drain("g"), []);
    shard.advance_clock(1);
    assert_eq!(shard.drain("g"), Vec::from_iter(0..2_560));
    assert_eq!((shard.drain("other"), shard.message_keys()), (Vec::new(), 0));
}

#[test]
fn a_partition_blocked_by_retries_at_level_3_resumes_at_level_4() {
    let mut shard = Shard::new(QUEUE);
    shard.postpone("g", 8);
    shard.append(2, 1).unwrap();
    assert_eq!(shard.drain("g"), []);

    shard.level = Level::TOPIC_TIMERS;
    assert_eq!(shard.drain("g"), [1_024, 1_025]);
    shard.advance_clock(HOUR);
    assert_eq!((shard.drain("g").len(), shard.message_keys()), (1_024, 0));
}

#[test]
fn the_backoff_doubles_up_to_its_limit_and_the_last_failure_reason_is_stored() {
    let mut shard = Shard::with_timers(Limits { attempts_max: 5, ..QUEUE });
    shard
        .run(TopicAction::Tune(Tuning { backoff_min: seconds(2), backoff_max: seconds(9), ..Tuning::default() }))
        .unwrap();
    shard.append(1, 1).unwrap();
    for delay in [2, 4, 8, 9, HOUR] {
        let claimed = shard.claim("g", 1);
        assert_eq!(offsets(&claimed), [0]);
        shard.fail("g", &claimed, Failure::default().because(&format!("x{}", "ä".repeat(150))));
        shard.advance_clock(delay - 1);
        assert_eq!(shard.claim("g", 1).deliveries, []);
        shard.advance_clock(1);
    }

    let key = partition().reasons(&name("g"));
    let (_, reasons) = DeadLetterReasons::decode(shard.entries[&key].clone()).unwrap();
    assert_eq!(reasons.0[&0], format!("x{}", "ä".repeat(99)));
    shard.run(TopicAction::RetryDead(name("g"), vec![0])).unwrap();
    assert!(!shard.entries.contains_key(&key));
}

#[test]
fn a_delayed_message_counts_against_limits_immediately_and_gets_its_offset_when_due() {
    let mut shard =
        Shard::with_timers(Limits { messages_max: 2, drops_oldest: true, age_max: Some(seconds(5)), ..QUEUE });
    shard.publish("late", Some(seconds(10)), None).unwrap();
    (0..2).for_each(|_| drop(shard.append(1, 1).unwrap()));
    assert_eq!(shard.append(2, 1), Err(Refusal::Full));
    assert_eq!(shard.messages(), [1]);

    shard.advance_clock(9);
    assert_eq!(shard.messages(), []);
    shard.advance_clock(1);
    shard.advance_clock(4);
    assert_eq!(shard.entries[&partition().message(2)].value.as_bytes(), "late");
    assert_eq!(shard.extra().delayed, MessageTotals::default());
}

#[test]
fn an_id_stores_once_within_its_window_even_at_a_full_partition() {
    let mut shard = Shard::with_timers(Limits { messages_max: 1, ..QUEUE });
    let first = shard.publish("a", None, Some("id")).unwrap();
    shard.advance_clock(299);
    assert_eq!(shard.publish("b", None, Some("id")), Ok(Publication { is_duplicate: true, ..first }));
    assert_eq!(shard.publish("b", None, Some("other")), Err(Refusal::Full));

    shard.consume("g", 1);
    assert_eq!(shard.publish("b", None, Some("other")).map(|publication| publication.is_duplicate), Ok(false));
    shard.advance_clock(1);
    assert_eq!(shard.publish("c", None, Some("id")), Err(Refusal::Full));
}

#[test]
fn an_ordered_group_gets_nothing_else_until_its_lowest_message_is_done_or_dead() {
    let mut shard = Shard::with_timers(Limits { attempts_max: 2, ..QUEUE });
    let extra = Extra { topic_id: 7, is_ordered: true, ..Extra::default() };
    shard.put(partition().extra(), Value::new(extra.encode()).unwrap());
    shard.append(3, 1).unwrap();

    let first = shard.claim("g", 3);
    assert_eq!((offsets(&first), first.has_more), (vec![0], false));
    shard.fail("g", &first, Failure::default());
    assert_eq!(shard.drain("g"), []);
    shard.advance_clock(10);
    assert_eq!(shard.claim("g", 3).deliveries, [(0, 2)]);
    shard.advance_clock(1);
    let second = shard.claim("g", 3);
    assert_eq!(offsets(&second), [1]);

    shard.run(TopicAction::RetryDead(name("g"), vec![0])).unwrap();
    assert_eq!(shard.drain("g"), []);
    shard.ack("g", &second, Verdict::Done).unwrap();
    assert_eq!(shard.drain("g"), [0, 2]);
}

#[test]
fn a_removed_group_and_the_age_of_messages_leave_no_key_of_a_retry() {
    let mut shard = Shard::with_timers(QUEUE);
    shard.claim("other", 0);
    shard.postpone("g", 4);
    shard.advance_clock(HOUR);
    shard.run(TopicAction::RemoveGroup(name("g"))).unwrap();
    shard.drain("other");
    assert_eq!((shard.message_keys(), shard.extra().retired), (0, Vec::new()));

    let mut shard = Shard::with_timers(Limits { age_max: Some(second()), ..QUEUE });
    shard.postpone("g", 2);
    shard.advance_clock(1);
    assert_eq!((shard.head().dropped, shard.extra().parked), (256, MessageTotals::default()));
    shard.advance_clock(HOUR);
    assert_eq!((shard.drain("g"), shard.message_keys()), (Vec::new(), 0));
}

#[test]
fn a_rewind_loses_no_parked_message() {
    let mut shard = Shard::with_timers(QUEUE);
    shard.postpone("g", 2);
    assert_eq!(shard.run(TopicAction::Rewind(name("g"), 100)), Ok(TopicResult::Done { count: 28, needs_sweep: false }));
    assert_eq!(shard.drain("g"), Vec::from_iter(100..128));
    shard.advance_clock(HOUR);
    let mut later = shard.drain("g");
    later.sort_unstable();
    assert_eq!(later, Vec::from_iter((0..100).chain(128..256)));
    assert_eq!(shard.message_keys(), 0);
}

#[test]
fn a_restored_delivery_in_its_last_attempt_is_redelivered_from_level_4_on() {
    for (level, expected) in [(Level::TOPICS, vec![]), (Level::TOPIC_TIMERS, vec![(0, 2)])] {
        let mut shard = Shard { level, ..Shard::new(Limits { attempts_max: 1, ..QUEUE }) };
        shard.append(1, 1).unwrap();
        shard.claim("g", 1);
        shard.entries.clone().into_iter().for_each(|(key, entry)| shard.put(key, entry.value));
        assert_eq!(shard.claim("g", 1).deliveries, expected);
    }
}

#[test]
fn a_timer_waits_for_an_import_to_end_and_fires_in_no_other_topic() {
    for (topic_id, stored) in [(7, 1), (8, 0)] {
        let mut shard = Shard::with_timers(QUEUE);
        shard.publish("late", Some(second()), None).unwrap();
        let put_head = |shard: &mut Shard, topic_id| {
            shard.put(partition().head().clone(), Value::new(Head { topic_id, ..Head::default() }.encode()).unwrap());
        };

        shard.entries.remove(partition().head());
        shard.advance_clock(1);
        put_head(&mut shard, 0);
        shard.advance_clock(60);
        assert_eq!((shard.head().next, shard.message_keys()), (0, 1));
        put_head(&mut shard, topic_id);
        shard.advance_clock(60);
        assert_eq!((shard.head().next, shard.message_keys()), (stored, stored as usize));
    }
}

#[test]
fn a_key_has_a_deadline_as_long_as_a_delivery_is_not_due() {
    let mut shard = Shard::with_timers(QUEUE);
    shard.postpone("g", 1);
    for _ in 0..HOUR / 100 {
        assert_eq!(shard.deadlines.len(), 1);
        shard.advance_clock(100);
    }
    shard.advance_clock(60);
    assert!(shard.deadlines.is_empty());
}
