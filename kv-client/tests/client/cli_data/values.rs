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
