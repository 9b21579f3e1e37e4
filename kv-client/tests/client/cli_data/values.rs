//! Tests parsing of numbers, times and ranges in the forms that users actually type or paste.

use super::{Cluster, json};

#[test]
fn a_count_may_have_a_line_end_and_a_wrong_one_gets_plain_advice() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    cluster.ok("put a 1");
    cluster.ok("put b 2");
    assert_eq!(cluster.run(&[b"scan", b"--limit", b"1\r\n"], b"").ok().lines().count(), 1);
    cluster.run(&[b"backup", url.as_bytes(), b"--keep", b"7\r"], b"").ok();
    cluster.run(&[b"backup", b"verify", url.as_bytes(), b"--jobs", b"2\n"], b"").ok();

    cluster.kv(&format!("backup {url} --keep-daily 0")).fails(2, "from 1, or leave the option out");
    cluster.kv(&format!("backup verify {url} --jobs 300")).fails(2, "from 1 to 64");
}

#[test]
fn a_backoff_is_read_as_it_is_meant_or_refused() {
    let cluster = Cluster::start();
    cluster.ok("topic create t");
    let change = |typed: &str| cluster.run(&[b"topic", b"change", b"t", b"--backoff", typed.as_bytes()], b"");

    for (typed, longest_ms) in [("1s...10m", 600_000), ("1s .. 5m", 300_000), (".1s..0.5s", 500), ("1m 30s", 90_000)] {
        change(typed).ok();
        assert_eq!(json(&cluster.ok("topic show t -o json"))["max_backoff_ms"], longest_ms, "{typed}");
    }
    for typed in ["1s.10m", "1s....10m", ".1s...5s", "1s 10m"] {
        change(typed).fails(2, "looks like 1s..10m");
    }
}

#[test]
fn a_time_may_have_an_offset_and_a_setting_its_unit() {
    let cluster = Cluster::start();
    cluster.ok("topic create t");
    cluster.ok("publish t first");
    assert_eq!(cluster.ok("subscribe t --from time:2020-01-31T08:00+01:00 --limit 1"), "first\n");
    cluster.ok("config set repair-minutes 1h");
}

#[test]
fn a_time_must_be_in_the_past_and_needs_an_offset_outside_utc() {
    let mut cluster = Cluster::start();
    let url = cluster.path("store");
    for line in ["put a 1", "topic create t", "publish t first", &format!("backup {url}")] {
        cluster.ok(line);
    }
    let commands = [
        format!("restore {url} --key a --at TIME"),
        format!("backup get {url} a --at TIME"),
        format!("undo {url} --prefix a --from TIME --to newest"),
    ];
    let subscribe = "subscribe t --limit 1 --from time:TIME";
    let assert_rejected = |cluster: &Cluster, time: &str, cause: &str| {
        commands.iter().for_each(|command| cluster.kv(&command.replace("TIME", time)).fails(2, cause));
        cluster.kv(&subscribe.replace("TIME", time)).fails(2, "with its offset");
    };
    assert_rejected(&cluster, "2999-01-31T08:00Z", "in the future");

    // A zone file ends with its rule.
    let [utc, london] = ["UTC0", "GMT0BST,M3.5.0/1,M10.5.0"].map(|rule| {
        let path = cluster.path(&rule[..3]);
        std::fs::write(&path, format!("TZif2\n{rule}\n")).unwrap();
        format!(":{path}")
    });
    for zone in ["JST-9", "Asia/Tokyo", "UTC+3", &london] {
        cluster.variables = vec![("TZ", zone.to_owned())];
        assert_rejected(&cluster, "2020-01-31T08:00", "has no offset");
        cluster.ok(&subscribe.replace("TIME", "2020-01-31T08:00Z"));
    }
    for zone in ["", "UTC0", "Etc/UTC", &utc] {
        cluster.variables = vec![("TZ", zone.to_owned())];
        cluster.ok(&subscribe.replace("TIME", "2020-01-31T08:00"));
    }
}
