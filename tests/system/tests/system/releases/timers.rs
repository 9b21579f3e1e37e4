//! The waiting retries, delayed messages and deduplication ids that releases from 0.1.3 on wrote
//! (`tests/system/releases/timers`).
//!
//! A shard's time stands still in an archive, so the age of an archive does not matter. The short timers fire some
//! seconds after it is opened, and no check depends on whether they have.
//!
//! | queue | its retries beyond the first 128 | their messages, in 0.1.3 |
//! |---|---|---|
//! | `due` | are due, and wait in the group's return queue | are parked |
//! | `shared` | the same | are only pinned, since the group `audit` has yet to get them |
//! | `soon` | wait in short timers | are parked |
//! | `postponed` | wait in timers of 300 days | are parked |
//!
//! Later releases park no message, and only pin these.

use std::time::Duration;

use kv_client::{
    Client, KeyEntry,
    topics::{BATCH_MAX, Delivery, Topic, Verdict},
};

use super::data::{WAIT, until_newest_level};

/// The messages of each of these queues. Each has failed once for the group `workers`.
const RETRIES: usize = 140;
/// The retries that wait in the group's record. They have the lowest offsets.
const IN_RECORD: usize = 128;
/// The retries for which the group's record had no place.
const SET_ASIDE: usize = RETRIES - IN_RECORD;

/// The way by which the queues have come into a cluster.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    Directories,
    /// A restore may end the pauses of the retries in a group's record.
    Backup,
}

/// Shows by the release's own keys that the archive has each state. A later build may store them otherwise.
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

/// Checks all these queues, and takes the messages that come due.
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

/// A repeated publish gets the result of the first one. `check_delays` shows that it stores nothing.
async fn check_ids(mails: &Topic) {
    let welcome = mails.publish("welcome again").id("welcome-ada").await.unwrap();
    assert!(welcome.is_duplicate);
    assert_eq!(welcome.offset, 0);

    let reminder = mails.publish("next year again").id("reminder-ada").await.unwrap();
    assert!(reminder.is_duplicate);
    assert!(reminder.is_delayed);
}

/// Each message of the queue comes once, in this attempt.
async fn take_jobs(queue: &Topic, group: &str, attempt: u32) {
    let mut jobs = take(queue, group, RETRIES, attempt).await;
    jobs.sort();

    let published = Vec::from_iter((0..RETRIES as u64).map(|offset| (offset, job(queue.name(), offset))));
    assert_eq!(jobs, published);
}

pub(super) fn job(queue: &str, offset: u64) -> String {
    format!("{queue} job {offset}.")
}

/// Waits for messages and acknowledges them. Returns their offsets and texts, in the order of their deliveries.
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

/// The short delays end, and the long one goes on.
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

/// No test can wait for these retries, so this one looks for their messages among the queue's keys.
async fn check_postponed(client: &Client, origin: Origin) {
    let postponed = client.topic("postponed");
    let entries = client.scan_prefix("topics/postponed/").await.unwrap();
    for offset in 0..RETRIES as u64 {
        let job = job("postponed", offset);
        assert!(entries.iter().any(|entry| holds(entry, &job)), "{job} is gone");
    }

    // A group that is added now gets the parked messages too.
    until_newest_level(client).await;
    take_jobs(&postponed, "successors", 1).await;

    let first_to_wait = match origin {
        Origin::Directories => 0,
        Origin::Backup => IN_RECORD as u64,
    };
    // The second claim would get those that a first full one has left.
    for _ in 0..2 {
        for early in postponed.consume("workers").batch(BATCH_MAX).visibility(WAIT).claim(Duration::ZERO).await.unwrap()
        {
            assert!(early.offset < first_to_wait, "the retry of offset {} has come early", early.offset);
        }
    }
    assert_eq!(postponed.purge().await.unwrap(), RETRIES as u64);
}

/// Whether a record has this text of a message, wherever its format puts that.
fn holds(entry: &KeyEntry, text: &str) -> bool {
    String::from_utf8_lossy(&entry.value).contains(text)
}
