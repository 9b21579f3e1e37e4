//! Tests the `kv` commands `topic`, `publish`, `subscribe` and `consume`, and increments in `kv txn`.

use std::io::Write;

use kv_client::VALUE_BYTES_MAX;
use kv_server::testing::{self, TestCluster};
use nix::sys::signal::Signal;

use crate::cli_data::{Cluster, block_until, json, words};

/// Starts a cluster and creates a topic named `t` with the given command-line options.
pub(super) fn with_topic(options: &str) -> Cluster {
    let cluster = Cluster::of(async {
        let nodes = TestCluster::start_with(1, None, |config| {
            config.shards = 3;
            config.settings.raise_ticks = 4;
        })
        .await?;
        let admin = nodes.client().await.unwrap().admin();
        testing::until(async || admin.layout().await.is_ok_and(|it| it.level == kv_core::level::Level::NEWEST.0)).await;
        Ok(nodes)
    });
    cluster.ok(format!("topic create t {options}").trim_end());
    cluster
}

/// Returns the number of messages that are undelivered, unacknowledged and dead-lettered, in that order, for the first
/// consumer group of topic `t`.
fn progress(cluster: &Cluster) -> [u64; 3] {
    let status = json(&cluster.ok("topic show t -o json"));
    ["waiting", "pending", "dead"].map(|name| status["groups"][0][name].as_u64().unwrap())
}

fn numbers(range: std::ops::RangeInclusive<u32>) -> String {
    range.map(|number| format!("{number}\n")).collect()
}

#[test]
fn topics_are_created_changed_and_deleted() {
    let cluster = with_topic("--queue --partitions 2 --group a,b --max-bytes 64mib --max-age 7d");
    cluster.kv("topic create t").fails(4, "--if-absent");
    assert_eq!(cluster.ok("topic create t --if-absent") + &cluster.ok("topic create u --if-absent"), "0\n1\n");
    assert_eq!([cluster.ok("topic list"), cluster.ok("topic list u")], ["t\nu\n", "u\n"]);
    cluster.ok("topic change t --max-age none --max-messages 1_000 --when-full drop-oldest");
    cluster.ok("publish t one");
    cluster.kv("topic remove-group t --group a").fails(2, "--yes");
    cluster.ok("topic remove-group t --group a --yes");
    let shown = cluster.ok("topic show t");
    let limits = "max-messages 1000  max-bytes 64.0 MiB  max-age none  max-attempts 10  when-full drop-oldest";
    assert!(shown.starts_with(&format!("queue t  1 message\n{limits}\n")), "{shown}");
    assert!(shown.ends_with("0 dropped\ngroup b  1 waiting  0 pending  0 dead\n"), "{shown}");
    cluster.kv("topic delete t").fails(2, "--yes");
    cluster.ok("topic delete t --yes");
    assert_eq!(cluster.ok("scan topics/t/"), "");
}

#[test]
fn a_mistake_gets_its_cause_and_stores_nothing() {
    let cluster = with_topic("--max-bytes 100");

    for line in [
        "publish x v",
        "publish x",
        "subscribe x",
        "consume x --group g",
        "topic show x",
        "topic dead x",
        "topic delete x -y",
    ] {
        cluster.kv(line).fails(3, "there is no topic x");
    }

    for (line, code, cause) in [
        ("topic create a/\x1b", 2, "\"a/\\x1b\" is no name"),
        ("topic create u --partitions 65", 2, "1 to 64"),
        ("topic create u --max-bytes 5MB", 2, "as in 64MiB"),
        ("topic create u --max-messages 0", 2, "`none`"),
        ("topic create u --when-full drop", 2, "drop-oldest"),
        ("topic change t", 2, "name a limit"),
        ("topic retry t --group g", 3, "no such group"),
        ("topic remove-group t --group g -y", 3, "no group g"),
        ("subscribe t --from 17", 2, "`start`"),
        ("consume t --group a/b", 2, "is no name"),
        ("consume t --group g --batch 129", 2, "128"),
        ("publish t --from-line 3", 2, "the input ends with line 0"),
    ] {
        cluster.kv(line).fails(code, cause);
    }

    for (bytes, cause) in [(101, "lower limits"), (VALUE_BYTES_MAX, "1 MiB"), (VALUE_BYTES_MAX + 1, "longer")] {
        cluster.run(&words("publish t -"), &vec![b'x'; bytes]).fails(2, cause);
    }
    cluster.run(&words("publish t"), b"\xff\xfe\0\0a\0\0\0").fails(2, "UTF-16");

    assert_eq!([cluster.ok("topic list"), cluster.ok("publish t v")], ["t\n", "0\t0\n"]);
}

#[test]
#[ignore = "slow"]
fn lines_keep_their_order_and_a_failure_reports_where_to_resume() {
    let cluster = with_topic("--partitions 3 --max-messages 201");
    let lines = numbers(1..=300);
    cluster.run(&words("publish t --key k"), lines.as_bytes()).fails(5, "--from-line 202 ");
    cluster.ok("topic change t --max-messages none");
    assert_eq!(cluster.run(&words("publish t --key k --from-line 202"), lines.as_bytes()).ok(), "99\n");
    let odd = format!("\u{feff}a\r\n\n{}\nlast", "x".repeat(2 * VALUE_BYTES_MAX));
    cluster.run(&words("publish t --key k"), odd.as_bytes()).fails(2, "line 3: a message has at most 1 MiB");
    cluster.run(&words("publish t --key k --from-line 4"), odd.as_bytes()).ok();
    cluster.ok("publish t -h --key k");
    let all = lines + "a\n\nlast\n-h\n";
    assert_eq!(cluster.ok("consume t --group g --batch 128 --wait 0"), all);
    assert_eq!(cluster.ok("subscribe t --from start --limit 304"), all);
}

#[test]
fn a_subscriber_resumes_from_its_position_and_reports_gaps() {
    let cluster = with_topic("--max-messages 2 --when-full drop-oldest");
    cluster.ok("publish t before");
    let subscriber = cluster.spawn("subscribe t -o json", None);
    let mut publisher = cluster.spawn("publish t --key k", None);
    assert_eq!(json(&subscriber.line())["event"], "started");
    publisher.child.stdin.as_mut().unwrap().write_all(b"\xff\nhalf a li").unwrap();
    let event = json(&subscriber.line());
    assert_eq!(event["value_hex"], "ff", "{event}");
    assert_eq!(event["key"], "k", "{event}");
    assert_eq!(event["offset"], 1, "{event}");
    let position = event["position"].as_str().unwrap();
    for (running, code, says) in [(publisher, 1, "--from-line 2 "), (subscriber, 0, position)] {
        running.signal(Signal::SIGTERM);
        let ended = running.wait_for_exit();
        assert_eq!(ended.0, code, "{ended:?}");
        assert!(ended.1.contains(says), "{ended:?}");
    }
    cluster.run(&words("publish t"), numbers(1..=5).as_bytes()).ok();
    let resume = format!("subscribe t --from {position} --limit 2");
    let resumed = cluster.kv(&resume);
    assert_eq!(resumed.out, "4\n5\n", "{resumed:?}");
    assert!(resumed.err.contains("the next 3 messages"), "{resumed:?}");
    cluster.ok("topic delete t --yes");
    cluster.ok("topic create t");
    cluster.kv(&resume).fails(4, "created anew");
}

#[test]
fn a_failing_command_gets_its_attempts_and_its_message_stays_as_dead() {
    let cluster = with_topic("--queue --max-attempts 2");
    cluster.run(&words("publish t --key k"), b"good\nbad\n").ok();
    let script =
        "value=$(cat); echo $value $KV_MESSAGE_KEY $KV_MESSAGE_OFFSET $KV_MESSAGE_ATTEMPTS; test $value = good";
    let consumer = cluster.spawn("consume t --group g --retry-after 0 --limit 3 -- sh -c", Some(script));
    assert_eq!([(); 3].map(|()| consumer.line()), ["good k 0 1", "bad k 1 1", "bad k 1 2"]);
    let (code, err) = consumer.wait_for_exit();
    assert_eq!(code, 1, "{code} {err}");
    assert!(err.contains("offset 1, attempt 2: the command ended with status 1"), "{code} {err}");
    assert_eq!([cluster.ok("topic dead t"), cluster.ok("topic retry t")], ["bad\n", "1\n"]);
    cluster.kv("consume t --group g --retry-after 0 --limit 2 -- false").fails(1, "2 attempts failed");
    assert_eq!((cluster.ok("topic discard t --yes").as_str(), progress(&cluster)), ("1\n", [0, 0, 0]));

    // The message is larger than the pipe buffer, and the command never reads it.
    cluster.run(&words("publish t -"), &vec![7; 1_000_000]).ok();
    cluster.kv("consume t --group g --retry-after 1h --wait 0 -- false").fails(1, "1 attempt failed");
    assert_eq!(progress(&cluster), [0, 1, 0]);
}

#[test]
#[cfg(target_os = "linux")]
fn a_hanging_command_ends_with_its_children() {
    let cluster = with_topic("--queue");
    cluster.ok("publish t job");
    // The child process keeps stdout open and ignores SIGTERM.
    let line = "consume t --group g --command-timeout 300ms --retry-after 0 --limit 1 -- sh -c";
    let (code, err) = cluster.spawn(line, Some("(trap '' TERM; exec sleep 100); echo late")).wait_for_exit();
    assert_eq!(code, 1, "{code} {err}");
    assert!(err.contains("--command-timeout"), "{code} {err}");
    assert_eq!(cluster.spawn("consume t --group g", None).line(), "job");
}

#[test]
#[cfg(target_os = "linux")]
fn a_consumer_that_stops_gives_its_message_back_and_costs_it_no_attempt() {
    let cluster = with_topic("--queue --max-attempts 1");
    let consume = "consume t --group g --visibility 1h";
    cluster.run(&words("publish t"), b"a\nb\n").ok();
    cluster.kv(&format!("{consume} -- /no/such/program")).fails(127, "/no/such/program");
    let stopped = cluster.spawn(&format!("{consume} --drain 10ms -- sh -c"), Some("cat; echo; exec sleep 100"));
    assert_eq!(stopped.line(), "a");
    stopped.signal(Signal::SIGTERM);
    assert_eq!(stopped.wait_for_exit(), (0, String::new()));

    // The reader closes the pipe in the middle of the second line.
    let mut piped = cluster.command(&words(consume)).spawn().unwrap();
    let mut read = [0; 3];
    std::io::Read::read_exact(&mut piped.stdout.take().unwrap(), &mut read).unwrap();
    assert_eq!((&read, piped.wait().unwrap().code()), (b"a\nb", Some(1)));
    let last = json(&cluster.ok(&format!("{consume} --wait 0 -o json")));
    assert_eq!(last["value"], "b", "{last}");
    assert_eq!(last["attempts"], 1, "{last}");
    assert_eq!(progress(&cluster), [0, 0, 0]);
}

#[test]
fn a_running_command_extends_its_time_and_a_deleted_topic_ends_all_readers() {
    let cluster = with_topic("");
    cluster.ok("publish t job");
    let readers = [
        cluster.spawn("consume t --group busy --visibility 300ms -- sh -c", Some("cat; echo; exec sleep 100")),
        cluster.spawn("consume t --group idle", None),
        cluster.spawn("subscribe t --from start", None),
    ];
    assert_eq!(readers.each_ref().map(|reader| reader.line()), ["job"; 3]);
    let record = || cluster.ok("get topics/t/{t/0}g/busy -o json");
    let before = record();
    block_until(|| record() != before);
    cluster.ok("topic delete t --yes");
    for (code, err) in readers.map(|reader| reader.wait_for_exit()) {
        assert_eq!(code, 3, "{code} {err}");
        assert!(err.contains("the topic t was deleted"), "{code} {err}");
    }
}

#[test]
fn a_transaction_adds_to_counters_or_changes_nothing() {
    let cluster = with_topic("");
    let txn = |script: &str| cluster.run(&words("txn"), script.as_bytes());
    let done = txn("incr {a}n -5\nput {a}text x\n").ok();
    let revision = |key| json(&cluster.ok(&format!("get {{a}}{key} -o json")))["revision"].clone();
    assert_eq!(done, format!("incr\t{{a}}n\t{}\nput\t{{a}}text\t{}\n", revision("n"), revision("text")));
    txn(r#"{"op":"incr","key":"{a}n","by":7}"#).ok();
    txn("incr {a}n 1\nincr {a}text 1").fails(2, "is no counter");
    txn("incr {a}n 1.5").fails(2, "line 1: write a whole number");
    txn(r#"{"op":"incr","key":"{a}n"}"#).fails(2, "\"by\" is missing");
    txn(r#"{"op":"del","key":"{a}n","by":1}"#).fails(2, "\"by\" belongs");
    assert_eq!(cluster.ok("get {a}n"), "2");
}

#[test]
#[ignore = "slow"]
fn messages_are_delayed_deduplicated_rewound_and_purged() {
    let cluster = with_topic("--backoff 1ms..1m --dedup-window 1h");
    cluster.ok("publish t first --id a --delay 0");
    assert_eq!(json(&cluster.ok("publish t again --id a -o json"))["duplicate"], true);
    cluster.run(&words("publish t --delay 1h"), b"late\nlater\n").ok();
    cluster.ok("publish t second --delay 1ms");
    assert_eq!(cluster.ok("consume t --group g --limit 2"), "first\nsecond\n");
    let shown = cluster.ok("topic show t");
    assert!(shown.starts_with("topic t  2 messages  2 delayed\n"), "{shown}");
    assert!(shown.contains("\nbackoff 1ms..1m  dedup-window 1h\n"), "{shown}");

    assert_eq!(cluster.ok("subscribe t --from offset:1 --limit 1"), "second\n");
    assert_eq!(cluster.ok("subscribe t --from last:1 --limit 1"), "second\n");
    assert_eq!(cluster.ok("subscribe t --from time:2020-01-31 --limit 1"), "first\n");
    assert_eq!(cluster.ok("topic rewind t --group g --to ago:1h --yes"), "2\n");
    assert_eq!(cluster.ok("consume t --group g --limit 1"), "first\n");
    cluster.kv("topic purge t").fails(2, "--yes");
    assert_eq!(cluster.ok("topic purge t --yes"), "4\n");

    for (line, code, cause) in [
        ("publish t v --delay 6000w", 2, "between 1 millisecond and 100 years"),
        ("publish t --id a", 2, "one message"),
        ("topic change t --backoff 1m..1s", 2, "must not be longer"),
        ("topic change t --dedup-window 2d", 2, "one day"),
        ("topic create u --ordered --partitions 64", 2, "at most 63"),
        ("subscribe t --from last:-1", 2, "last:50"),
        ("subscribe t --from offset:3", 2, "no partition has reached"),
        ("subscribe t --from time:noon", 2, "UTC"),
        ("topic rewind t --group h --to start -y", 3, "no such group"),
        ("consume t --group g --jobs 2", 2, "COMMAND"),
    ] {
        cluster.kv(line).fails(code, cause);
    }
    assert_eq!(cluster.ok("topic list"), "t\n");
    assert_eq!(progress(&cluster), [0, 0, 0]);
}

#[test]
fn an_operator_skips_a_backlog_and_lists_the_delayed_messages() {
    let cluster = with_topic("--queue --group g");
    cluster.run(&words("publish t"), b"a\nb\nc\n").ok();
    cluster.run(&words("publish t --delay 1h"), b"late\nlater\n").ok();

    cluster.kv("topic rewind t --group g --to now --yes").fails(2, "kv topic skip t --group g");
    cluster.kv("topic skip t --group g").fails(2, "--yes");
    cluster.kv("topic skip t --group h --yes").fails(3, "no such group");
    assert_eq!(cluster.ok("topic skip t --group g --to offset:1 --yes"), "1\n");
    assert_eq!(cluster.ok("topic skip t --group g --yes"), "2\n");
    assert_eq!(progress(&cluster), [0, 0, 0]);

    assert_eq!(cluster.ok("topic delayed t"), "late\nlater\n");
    let first = json(cluster.ok("topic delayed t -o json").lines().next().unwrap());
    assert!((1..=3_600_000).contains(&first["due_in_ms"].as_u64().unwrap()), "{first}");
}

#[test]
fn dead_messages_are_managed_individually_and_show_their_reasons() {
    let cluster = with_topic("--queue --max-attempts 1");
    cluster.run(&words("publish t"), b"a\nb\n").ok();
    cluster.kv("consume t --group g --wait 0 -- false").fails(1, "2 attempts failed");
    let dead = cluster.ok("topic dead t -o json");
    assert_eq!(json(dead.lines().next().unwrap())["reason"], "the command ended with status 1");

    assert_eq!(cluster.ok("topic retry t --message 0-1"), "1\n");
    cluster.kv("topic discard t --message 0-1 --yes").fails(3, "no message 0-1 is dead");
    cluster.kv("topic retry t --message 1-0").fails(2, "no partition 1");
    assert_eq!(cluster.ok("topic discard t --message 0-0 --yes"), "1\n");
    assert_eq!(cluster.ok("consume t --group g --wait 0"), "b\n");
}

#[test]
fn other_options_are_pointed_out_and_a_new_group_or_age_must_be_explicit() {
    let cluster = with_topic("--queue --group workers");
    cluster.ok("publish t job");
    let output_of = |line: &str| {
        let ran = cluster.kv(line);
        assert_eq!(ran.code, 0, "{ran:?}");
        ran.err
    };

    assert_eq!(output_of("topic create t --queue --if-absent"), "");
    let other = output_of("topic create t --if-absent --group audit --max-attempts 3");
    assert!(other.contains("max-attempts 10, a queue\n"), "{other}");
    assert_eq!(cluster.ok("topic add-group t --group audit"), "0\n");

    cluster.kv("topic change t --max-age 1d").fails(2, "--only-new-messages");
    assert_eq!(output_of("topic change t --max-age 1d --only-new-messages"), "");
    assert_eq!(output_of("topic change t --max-age 1d"), "");

    for line in ["consume t --group mail", "consume t --group mail -- true"] {
        cluster.kv(line).fails(3, "`kv topic add-group t --group mail`");
    }
    assert_eq!(cluster.ok("topic add-group t --group mail"), "1\n");
    assert_eq!(cluster.ok("consume t --group mail --wait 0"), "job\n");
}

#[test]
#[cfg(target_os = "linux")]
fn jobs_run_side_by_side_and_a_failed_one_takes_only_its_own_processes_along() {
    let cluster = with_topic("--queue --max-attempts 1");
    let folder = tempfile::tempdir().unwrap();
    cluster.run(&words("publish t"), b"good\nbad\n").ok();

    // Each job leaves an orphan process behind. The good job keeps running until the bad job's orphan has been killed.
    let script = format!(
        "cd {}; job=$(cat); (sleep 100 >/dev/null 2>&1 & echo $! >$job.new; mv $job.new $job)
         until [ -e good ] && [ -e bad ]; do sleep 0.05; done
         [ $job = good ] || exit 1
         while kill -0 $(cat bad) 2>/dev/null; do sleep 0.05; done
         kill $(cat good) && echo survived",
        folder.path().display()
    );
    let consumer = cluster.spawn("consume t --group g --jobs 2 --limit 2 -- sh -c", Some(&script));
    assert_eq!(consumer.line(), "survived");
    assert_eq!(consumer.wait_for_exit().0, 1);
    assert_eq!(progress(&cluster), [0, 0, 1]);
}

#[test]
fn sigterm_lets_a_running_command_finish() {
    let cluster = with_topic("--queue");
    let folder = tempfile::tempdir().unwrap();
    let go = folder.path().join("go");
    cluster.run(&words("publish t"), b"a\nb\n").ok();

    let script = format!("kill -TERM $PPID; cat; echo; until [ -e {} ]; do sleep 0.05; done", go.display());
    let consumer = cluster.spawn("consume t --group g --drain 1h -- sh -c", Some(&script));
    assert_eq!(consumer.line(), "a");
    assert_eq!(progress(&cluster), [1, 1, 0]);
    std::fs::write(go, "").unwrap();
    assert_eq!(consumer.wait_for_exit(), (0, String::new()));
    assert_eq!(progress(&cluster), [1, 0, 0]);
}
