//! Tests that a restore or import writes each topic and each blob either completely or not at all.

use std::{collections::BTreeSet, fs, io::Write};

use kv_core::ring;

use super::{Cluster, block_until, files, flip_a_bit};
use crate::cli_data::{CommandOutput, words};

const PIECE_BYTES: usize = kv_client::blobs::PIECE_BYTES;

/// Starts a cluster that contains a plain key, a queue `jobs` with three messages, and a blob `films/one` that is
/// stored in three pieces.
fn with_all_kinds() -> Cluster {
    let cluster = Cluster::start();
    block_until(|| cluster.kv("topic create jobs --queue --partitions 16 --group workers").code == 0);
    cluster.publish("old-1\nold-2\nold-3");
    cluster.put_blob("one", 1);
    cluster.ok("put orders/1 tea");
    cluster
}

impl Cluster {
    fn publish(&self, lines: &str) {
        self.run(&[b"publish", b"jobs"], lines.as_bytes()).ok();
    }

    /// Consumes all waiting messages from the `jobs` queue and returns them sorted.
    fn consume(&self) -> Vec<String> {
        let mut messages: Vec<_> =
            self.ok("consume jobs --group workers --wait 1s").lines().map(str::to_owned).collect();
        messages.sort();
        messages
    }

    /// Uploads a blob whose first byte is `byte`. The remaining bytes are random and don't compress, so the backup
    /// files that contain the blob are the largest ones.
    fn put_blob(&self, name: &str, byte: u8) {
        let mut content = vec![byte; 2 * PIECE_BYTES + 1];
        fastrand::fill(&mut content[1..]);

        fs::write(self.path("upload"), content).unwrap();
        self.ok(&format!("blob put films/{name} {}", self.path("upload")));
    }

    fn has_blobs_in_several_shards(&self) -> bool {
        let third_of_ring = |key: &str| ring::position(key.as_bytes()).0 / (u64::MAX / 3);
        let thirds: BTreeSet<_> = self.ok("scan blobs/ --keys-only").lines().map(third_of_ring).collect();
        thirds.len() > 1
    }

    /// Returns the first byte of a blob, or `None` if the blob doesn't exist. Panics if the blob is incomplete.
    fn blob(&self, name: &str) -> Option<u8> {
        let ran = self.kv(&format!("blob get films/{name} -"));
        if ran.code == 3 {
            return None;
        }
        assert_eq!((ran.code, ran.bytes.len()), (0, 2 * PIECE_BYTES + 1), "{}", ran.err);
        Some(ran.bytes[0])
    }

    fn import<'a>(&self, lines: impl Iterator<Item = &'a str>) -> CommandOutput {
        self.run(&[b"import", b"-"], lines.collect::<Vec<_>>().join("\n").as_bytes())
    }
}

#[test]
#[ignore = "slow"]
fn a_restore_leaves_a_live_queue_alone_and_brings_a_deleted_one_back() {
    let cluster = with_all_kinds();
    let url = cluster.path("store");
    cluster.back_up(&url);
    assert_eq!(cluster.consume().len(), 3);
    cluster.publish("waiting-1\nwaiting-2");
    cluster.ok("del orders/1");

    cluster.kv(&format!("restore {url} --prefix= --yes")).fails(4, "the topic jobs is left out");
    cluster.kv(&format!("restore {url} --prefix topics/jobs/ --yes")).fails(2, "kv topic delete jobs");
    cluster.kv(&format!("restore {url} --only-missing")).fails(4, "the topic jobs is left out");
    assert_eq!(cluster.ok("get orders/1"), "tea");
    assert_eq!(cluster.consume(), ["waiting-1", "waiting-2"]);

    cluster.ok("topic delete jobs --yes");
    for part in ["--prefix topics/jobs/{jobs/0}", "--key topics/jobs/settings"] {
        cluster.kv(&format!("restore {url} {part} --yes")).fails(2, "only a part of it is chosen");
    }
    assert_eq!(cluster.ok("scan topics/"), "");
    cluster.ok(&format!("restore {url} --only-missing"));
    assert_eq!(cluster.consume(), ["old-1", "old-2", "old-3"]);
}

#[test]
#[ignore = "slow"]
fn the_key_of_a_blob_restores_its_pieces_too_and_no_garbage_takes_them() {
    let cluster = with_all_kinds();
    let url = cluster.path("store");
    cluster.put_blob("two", 2);
    cluster.back_up(&url);
    cluster.put_blob("one", 11);
    cluster.ok("blob rm films/two");

    cluster.kv(&format!("restore {url} --prefix blobs/films/c/ --yes")).fails(2, "pieces without their blobs");
    assert_eq!(cluster.ok(&format!("restore {url} --prefix blobs/ --only-missing")), "OK  4 keys written\n");
    assert_eq!([cluster.blob("one"), cluster.blob("two")], [Some(11), Some(2)]);

    let restore = format!("restore {url} --key blobs/films/o/one");
    cluster.kv(&restore).fails(2, "other values of 1 key\n  blobs/films/o/one\n");
    cluster.ok(&format!("{restore} --yes"));

    // Deleting the timer keys makes all three replaced or deleted uploads eligible for garbage collection.
    cluster.delete_unchecked("blobs/films/t/");
    cluster.ok("blob gc films");
    assert_eq!([cluster.blob("one"), cluster.blob("two")], [Some(1), Some(2)]);
    assert_eq!(cluster.ok("scan blobs/films/c/ --keys-only").lines().count(), 6);
}

#[test]
#[ignore = "slow"]
fn an_import_skips_existing_topics_and_incomplete_data() {
    let cluster = with_all_kinds();
    let export = cluster.ok("export");
    cluster.import(export.lines()).ok();
    assert_eq!(cluster.consume().len(), 3);
    cluster.publish("waiting");
    cluster.import(export.lines()).fails(4, "the topic jobs is left out, since the cluster has it");
    assert_eq!(cluster.consume(), ["waiting"]);

    let new = Cluster::start();
    block_until(|| new.kv("topic create probe").code == 0);
    for (lost, missing) in [("jobs/settings", "its settings"), ("/3}head", "its partition 3"), ("}m/", "messages of")] {
        new.import(export.lines().filter(|line| line.contains("topics/") && !line.contains(lost))).fails(4, missing);
        assert_eq!(new.ok("scan topics/jobs/"), "");
    }
    let omits_a_piece = |line: &&str| line.contains("blobs/") && !line.contains("/1\",");
    new.import(export.lines().filter(omits_a_piece)).fails(4, "the blob films/one is left out");
    assert_eq!(new.blob("one"), None);

    // An aborted import exposes neither the topic nor the blob, and suggests resuming from the first line that belongs
    // to one of them.
    new.import(["{\"key\":\"a\",\"value\":\"1\"}"].into_iter().chain(export.lines()).chain(["{"]))
        .fails(2, "--from-line 2");
    assert_eq!(new.ok("topic list").trim(), "probe");
    assert_eq!(new.blob("one"), None);
    new.import(export.lines().rev()).ok();
    assert_eq!(new.blob("one"), Some(1));
    assert_eq!(new.consume(), ["old-1", "old-2", "old-3"]);
}

#[test]
fn a_truncated_export_imports_no_topic_although_its_messages_expire() {
    let cluster = Cluster::start();
    block_until(|| cluster.kv("topic create jobs --max-age 7d").code == 0);
    cluster.publish("1\n2\n3");
    let export = cluster.ok("export");
    cluster.ok("topic delete jobs --yes");

    cluster.import(export.lines().take(4)).fails(4, "messages of its partition 0");
    cluster.import(export.lines().filter(|line| !line.contains("m/00000000000000000000"))).ok();
}

#[test]
#[ignore = "slow"]
fn of_two_imports_of_a_topic_that_overlap_the_earlier_one_gives_up() {
    let cluster = with_all_kinds();
    let export = cluster.ok("export topics/");
    cluster.ok("topic delete jobs --yes");

    let mut earlier = cluster.spawn("import -", None);
    let mut input = earlier.child.stdin.take().unwrap();
    input.write_all(export.as_bytes()).unwrap();
    block_until(|| cluster.ok("scan topics/ --keys-only").matches("}m/").count() == 3);
    cluster.import(export.lines().filter(|line| !line.contains("settings"))).fails(4, "its settings");

    drop(input);
    assert_eq!(earlier.wait_for_exit().0, 4);
    assert_eq!(cluster.ok("scan topics/"), "");
}

#[test]
fn keys_of_an_application_below_the_same_prefixes_are_ordinary() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let keys = ["topics/news/settings", "topics/news/1", "blobs/a/o/b", "blobs/a/c/d"];
    keys.iter().for_each(|key| drop(cluster.ok(&format!("put {key} mine"))));
    cluster.back_up(&url);
    keys.iter().for_each(|key| drop(cluster.ok(&format!("put {key} changed"))));
    assert_eq!(cluster.ok(&format!("restore {url} --prefix= --yes")), "OK  4 keys written\n");
}

#[test]
#[ignore = "slow"]
fn a_topic_or_a_blob_that_has_lost_a_shard_is_left_out_of_a_restore() {
    // Pieces have random keys, so retry until the blob spans several shards. If the lost shard held the entire blob, no
    // key would remain from which the restore could name it.
    let cluster = (0..20).map(|_| with_all_kinds()).find(Cluster::has_blobs_in_several_shards).unwrap();
    let new = Cluster::start();
    let url = cluster.path("store");
    cluster.fill(100, 10);
    cluster.back_up(&url);
    // The largest file holds a piece of the blob, and each of the three shards holds a partition of the topic.
    flip_a_bit(&files(&url, "files").pop().unwrap());

    for rest in [" --dry-run", ""] {
        let restored = new.kv(&format!("restore {url} --skip-damaged{rest}"));
        restored.fails(0, "the topic jobs is left out");
        restored.fails(0, "films");
    }
    assert_eq!(new.ok("scan topics/ --keys-only"), "");
    assert_eq!(new.ok("scan blobs/ --keys-only"), "");
    assert!(!new.content().is_empty());
}

/// Starts a cluster whose `jobs` queue contains a delayed message with a non-UTF-8 deduplication id.
fn with_a_timer() -> Cluster {
    let cluster = Cluster::start();
    block_until(|| cluster.kv("topic create jobs --queue --group workers --dedup-window 1h").code == 0);
    assert!(!cluster.publish_late());
    cluster
}

impl Cluster {
    /// Publishes a delayed message with a fixed deduplication id, and returns whether the publish was reported as a
    /// duplicate.
    fn publish_late(&self) -> bool {
        let arguments: [&[u8]; 9] =
            [b"publish", b"jobs", b"late", b"--delay", b"1h", b"--id", b"\xff/id", b"-o", b"json"];
        self.run(&arguments, b"").ok().contains("duplicate")
    }
}

#[test]
#[ignore = "slow"]
fn delayed_messages_and_ids_come_back_by_a_restore_and_by_an_import() {
    let cluster = with_a_timer();
    let url = cluster.path("store");
    cluster.back_up(&url);
    let export = cluster.ok("export");

    let restored = Cluster::start();
    restored.ok(&format!("restore {url}"));
    cluster.ok("topic delete jobs --yes");
    cluster.import(export.lines().filter(|line| !line.contains("}t/"))).fails(4, "delayed messages");
    assert_eq!(cluster.ok("scan topics/"), "");
    cluster.import(export.lines().rev()).ok();

    for cluster in [cluster, restored] {
        assert!(cluster.publish_late());
        assert!(cluster.ok("topic show jobs").starts_with("queue jobs  0 messages  1 delayed\n"));
        assert_eq!(cluster.ok("topic purge jobs --yes"), "1\n");
    }
}

#[test]
fn a_position_from_before_a_restore_or_an_import_is_rejected() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    block_until(|| cluster.kv("topic create jobs").code == 0);
    cluster.publish("first");
    let id = cluster.back_up(&url);
    let export = cluster.ok("export");

    // Each restore also has to invalidate the positions that were saved after the previous one.
    let restore = format!("restore {url} --at {id}");
    for line in [&restore, &restore, &format!("{restore} --prefix topics/"), "import -", "import -"] {
        // The position follows a deleted message, so it has no hash that could reveal the restore.
        cluster.publish("lost-1\nlost-2");
        cluster.ok("topic purge jobs --yes");
        let stopped = cluster.kv("subscribe jobs --limit 0").err;
        let position = stopped.split_whitespace().last().unwrap();

        cluster.ok("topic delete jobs --yes");
        cluster.run(&words(line), export.as_bytes()).ok();
        cluster.publish("new-1\nnew-2\nnew-3");
        cluster.kv(&format!("subscribe jobs --limit 1 --from {position}")).fails(4, "was restored");
        assert_eq!(cluster.ok("subscribe jobs --limit 1 --from start"), "first\n");
    }
}

#[test]
fn a_repeated_import_recognizes_its_topic_but_no_other_that_looks_alike() {
    let cluster = Cluster::start();
    let [export, other] = ["one", "two"].map(|message| {
        block_until(|| cluster.kv("topic create jobs").code == 0);
        cluster.publish(message);
        let export = cluster.ok("export");
        cluster.ok("topic delete jobs --yes");
        export
    });

    assert_eq!(cluster.import(export.lines()).ok(), "3\n");
    assert_eq!(cluster.import(export.lines()).ok(), "0\n");
    cluster.import(other.lines()).fails(4, "since the cluster has it");
}
