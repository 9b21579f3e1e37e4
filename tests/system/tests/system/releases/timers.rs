//! Checks the pending retries, delayed messages and deduplication ids written by release 0.1.3 and later (see
//! `tests/system/releases/timers`).
//!
//! A shard's clock doesn't advance while it is archived, so the archive's age is irrelevant. The short timers fire a
//! few seconds after the archive is opened, and no check depends on whether they already have.
//!
//! | queue | retries beyond the first 128 | their messages in 0.1.3 |
//! |---|---|---|
//! | `due` | due, in the group's return queue | parked (stored but unlisted) |
//! | `shared` | due, in the group's return queue | only pinned, since the `audit` group has yet to receive them |
//! | `soon` | waiting on short timers | parked |
//! | `postponed` | waiting on 300-day timers | parked |
//!
//! Later releases only pin these messages and never park them.

use std::time::Duration;

use kv_client::{
    Client, KeyEntry,
    topics::{BATCH_MAX, Delivery, Topic, Verdict},
};

use super::data::{WAIT, until_newest_level};

/// Number of messages in each fixture queue that tests retries. The `workers` consumer group has failed each message
/// once, so all of them await a retry.
const RETRIES: usize = 140;
/// Number of pending message retries that are stored inline in the consumer group's record. The record holds the
/// retries with the lowest offsets.
const IN_RECORD: usize = 128;
/// Number of pending message retries that didn't fit in the consumer group's record, and are stored under separate
/// keys.
const SET_ASIDE: usize = RETRIES - IN_RECORD;

/// How an old release's queues were loaded into the cluster under test: from its data directories or from a backup.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    Directories,
    /// The queues were restored from a backup. Some message retries may then be delivered before their backoff has
    /// elapsed: those that are stored in the consumer group's own record.
    Backup,
}

/// Asserts that `keys`, as written by the old release, include every kind of record for retries, delayed messages and
/// deduplication ids. The old release's keys are checked because a later build may store these records differently.
pub(super) fn check_stored_keys(keys: &[String]) {
    let count = |queue: &str, kind: &str| {
        let prefix = format!("topics/{queue}/{{{queue}/0}}{kind}/");
        keys.iter().filter(|key| key.starts_with(&prefix)).count()
    };

    for (queue, place) in [("due", "q"), ("shared", "q"), ("soon", "t"), ("postponed", "t")] {
        assert_eq!(count(queue, "m"), RETRIES, "the messages of {queue}");
        assert_eq!(count(queue, "p"), SET_ASIDE, "the pins of {queue}");
        assert_eq!(count(queue, place), SET_ASIDE, "the retries of {queue} outside its group's record");
    }
    assert_eq!(count("mails", "t"), 3, "the delayed messages");
    assert_eq!(count("mails", "i"), 2, "the deduplication ids");
}

/// Checks the queues that an old release left with pending retries or delayed messages, and consumes the messages that
/// become due.
pub(super) async fn check_timers(client: &Client, origin: Origin) {
    for queue in ["due", "shared", "soon", "postponed"] {
        check_counts(&client.topic(queue)).await;
    }
    check_ids(&client.topic("mails")).await;

    for queue in ["due", "shared", "soon"] {
        take_jobs(&client.topic(queue), "workers", 2).await;
    }
    take_jobs(&client.topic("shared"), "audit", 1).await;
    for queue in ["due", "shared", "soon"] {
        assert_eq!(client.topic(queue).describe().await.unwrap().messages(), 0, "{queue} keeps no settled message");
    }

    check_delays(client).await;
    check_postponed(client, origin).await;
}

async fn check_counts(queue: &Topic) {
    let status = queue.describe().await.unwrap();
    assert_eq!(status.messages(), RETRIES as u64, "the messages of {}", queue.name());

    let workers = status.groups().into_iter().find(|group| group.name == "workers").unwrap();
    assert_eq!(workers.pending, RETRIES as u64, "the retries of {}", queue.name());
}

/// Checks that deduplication ids stored by an old release still work: publishing with such an id must return the result
/// of the original publish. `check_delays` later confirms that no new message was stored.
async fn check_ids(mails: &Topic) {
    let welcome = mails.publish("welcome again").id("welcome-ada").await.unwrap();
    assert!(welcome.is_duplicate);
    assert_eq!(welcome.offset, 0);

    let reminder = mails.publish("next year again").id("reminder-ada").await.unwrap();
    assert!(reminder.is_duplicate);
    assert!(reminder.is_delayed);
}

/// Consumes all messages of a fixture queue, asserting that each is delivered exactly once and with the given attempt
/// number.
async fn take_jobs(queue: &Topic, group: &str, attempt: u32) {
    let mut jobs = take(queue, group, RETRIES, attempt).await;
    jobs.sort();

    let published = Vec::from_iter((0..RETRIES as u64).map(|offset| (offset, job(queue.name(), offset))));
    assert_eq!(jobs, published);
}

pub(super) fn job(queue: &str, offset: u64) -> String {
    format!("{queue} job {offset}.")
}

/// Consumes and acknowledges at least `count` messages, asserting that each has the given attempt number. Returns their
/// offsets and contents in delivery order.
pub(super) async fn take(queue: &Topic, group: &str, count: usize, attempt: u32) -> Vec<(u64, String)> {
    let mut claims = queue.consume(group).visibility(WAIT).claims().await.unwrap();
    let mut taken = Vec::new();
    while taken.len() < count {
        let deliveries = claims.claim(BATCH_MAX, WAIT).await.unwrap();
        assert!(!deliveries.is_empty(), "{} gave {group} only {} of {count} messages", queue.name(), taken.len());
        for delivery in &deliveries {
            assert_eq!(delivery.attempts, attempt, "{:?}", delivery.value);
            taken.push((delivery.offset, delivery.text().unwrap().to_owned()));
        }

        let ids = deliveries.iter().map(Delivery::id);
        assert_eq!(queue.group(group).settle(ids, Verdict::Done).await.unwrap(), []);
    }
    taken
}

/// Checks the delayed messages that an old release published: those with short delays must be delivered, and the one
/// with a 300-day delay must still be waiting.
async fn check_delays(client: &Client) {
    let mails = client.topic("mails");
    let texts = Vec::from_iter(take(&mails, "workers", 3, 1).await.into_iter().map(|(_, text)| text));
    assert_eq!(texts, ["welcome", "first reminder", "second reminder"]);

    let status = mails.describe().await.unwrap();
    assert_eq!(status.messages(), 0);
    assert_eq!(status.delayed(), 1);

    let entries = client.scan_prefix("topics/mails/").await.unwrap();
    let timer = entries.iter().find(|entry| holds(entry, "next year")).expect("the message is stored");
    assert_eq!((timer.ttl.unwrap().as_secs_f64() / 86_400.0).round() as u64, 300);
}

/// Checks that the fixture's messages with a 300-day retry delay still exist. The test can't wait for their delivery,
/// so it looks for them in the raw key-value entries that store the queue.
async fn check_postponed(client: &Client, origin: Origin) {
    let postponed = client.topic("postponed");
    let entries = client.scan_prefix("topics/postponed/").await.unwrap();
    for offset in 0..RETRIES as u64 {
        let job = job("postponed", offset);
        assert!(entries.iter().any(|entry| holds(entry, &job)), "{job} is gone");
    }

    // A newly added group also receives the parked (stored but unlisted) messages.
    until_newest_level(client).await;
    postponed.group("successors").add().await.unwrap();
    take_jobs(&postponed, "successors", 1).await;

    let first_to_wait = match origin {
        Origin::Directories => 0,
        Origin::Backup => IN_RECORD as u64,
    };
    // Claim twice, in case the first batch was full and left messages behind.
    for _ in 0..2 {
        for early in postponed.consume("workers").batch(BATCH_MAX).visibility(WAIT).claim(Duration::ZERO).await.unwrap()
        {
            assert!(early.offset < first_to_wait, "the retry of offset {} has come early", early.offset);
        }
    }
    assert_eq!(postponed.purge().await.unwrap(), RETRIES as u64);
}

/// Checks whether the entry's value contains `text` anywhere. This finds a queue message regardless of the format in
/// which it is stored.
fn holds(entry: &KeyEntry, text: &str) -> bool {
    String::from_utf8_lossy(&entry.value).contains(text)
}
