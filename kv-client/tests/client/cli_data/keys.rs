//! Tests the `kv` commands `scan`, `count`, `del --prefix`, `ttl`, `incr` and `txn`.

use crate::cli_data::{Cluster, block_until, json, words};

#[test]
fn a_scan_lists_a_range_in_every_format() {
    let cluster = Cluster::start();
    for line in ["put a/2 two", "put a/1 one", "put a/3 three --ttl 1h", "put b other", "put -- -x dash"] {
        cluster.ok(line);
    }
    assert_eq!(cluster.ok("scan a/"), "a/1\tone\na/2\ttwo\na/3\tthree\n");
    assert_eq!(cluster.ok("scan --keys-only --reverse --limit 2"), "b\na/3\n");
    assert_eq!(cluster.ok("scan --keys-only --from a/2 --to b"), "a/2\na/3\n");
    assert_eq!([cluster.ok("scan -- -x"), cluster.ok("scan --from -x --limit 1")], ["-x\tdash\n"; 2]);
    assert_eq!(
        [cluster.ok("scan c"), cluster.ok("scan --limit 0"), cluster.ok("scan c -o table")],
        ["", "", "no keys\n"]
    );
    let entry = json(&cluster.ok("scan a/3 -o json"));
    assert_eq!(entry["value"], "three", "{entry}");
    assert!(entry["ttl_ms"].as_u64().unwrap() <= 3_600_000, "{entry}");
    cluster.kv("scan --reverse --from b --to a").fails(2, "swap them");

    cluster.run(&[b"put", b"z\xff", b"\x1b[2J\n"], b"").ok();
    let raw = cluster.run(&[b"scan", b"z\xff", b"-oraw"], b"");
    assert!(raw.bytes == b"z\xff\t\x1b[2J\n\n", "{raw:?}");
    let table = cluster.ok("scan z -o table");
    assert!(table.contains("\nz\\xff  "), "{table}");
    assert!(table.ends_with("  \\x1b[2J\\n\n"), "{table}");
    assert_eq!(json(&cluster.ok("scan z -o json"))["key_hex"], "7aff");
}

#[test]
fn a_count_gives_totals_in_every_format() {
    let cluster = Cluster::start();
    for line in
        ["put shop/name Iron", "put shop/stock/nuts 40", "put shop/stock/bolts 2", "put z\x1b/a 9223372036854775807"]
    {
        cluster.ok(line);
    }
    assert_eq!(["count", "count shop/ --from shop/s", "count x"].map(|line| cluster.ok(line)), ["4\n", "2\n", "0\n"]);
    assert_eq!(cluster.ok("count shop/ --by /"), "1\tshop/\n2\tshop/stock/\n");
    let table = cluster.ok("count shop/ --by / -o table");
    assert!(include_str!("../../../../docs/snapshots.md").contains(&format!("--by /\n{table}```")), "{table}");
    assert!(cluster.ok("count --by / -o table").contains("\nz\\x1b/ "));
    let stock = r#"{"prefix":"shop/s","keys":2,"key_bytes":31,"value_bytes":3,"counters":2,"sum":42,"min":2,"max":40}"#;
    assert_eq!(json(&cluster.ok("count shop/s -o json")), json(stock));
    assert_eq!(json(&cluster.ok("count -o json"))["sum"], "9223372036854775849");
    cluster.kv("count --by=").fails(2, "separator is empty");
    cluster.kv("count --by 12345678901234567").fails(2, "at most 16");
    cluster.kv("count --by / --from a").fails(2, "--from");
}

#[test]
fn a_long_range_is_listed_and_deleted_only_on_purpose() {
    let cluster = Cluster::start();
    let keys: Vec<_> = (0..2_500).map(|number| format!("p/{number:04}")).collect();
    let lines: String = keys.iter().map(|key| format!("{{\"key\":\"{key}\",\"value\":\"{:100}\"}}\n", "")).collect();
    cluster.run(&words("import -"), lines.as_bytes()).ok();
    cluster.ok("put q stays");
    assert_eq!(cluster.ok("scan p/ --keys-only").lines().collect::<Vec<_>>(), keys);

    let mut closed = cluster.command(&words("scan")).spawn().unwrap();
    drop(closed.stdout.take());
    let closed = closed.wait_with_output().unwrap();
    assert_eq!((closed.status.code(), &closed.stderr[..]), (Some(1), &b""[..]));

    cluster.run(&words("del --prefix p/"), b"y\n").fails(2, "--yes");
    cluster.run(&[b"del", b"--prefix", b"", b"--yes"], b"").fails(2, "--all-keys");
    cluster.kv("del --prefix --yes").fails(2, "--prefix");
    assert_eq!(cluster.ok("del --prefix p/ --yes"), "2500\n");
    assert_eq!(cluster.ok("scan"), "q\tstays\n");
    assert_eq!(cluster.ok("del --all-keys --yes -o json"), "{\"deleted\":1}\n");
}

#[test]
#[ignore = "slow"]
fn keys_expire_and_counters_count() {
    let cluster = Cluster::start();
    let seconds = |key: &str| cluster.ok(&format!("ttl {key}")).trim().parse::<u64>().unwrap();
    let revision = cluster.ok("put k v --ttl 1.5h");
    assert!((5_000..=5_400).contains(&seconds("k")));
    let renewed = json(&cluster.ok("ttl k --set 7d -o json"));
    assert!(seconds("k") > 600_000, "{renewed}");
    assert_eq!(renewed["revision"], json(&revision), "{renewed}");
    assert_eq!(cluster.kv("ttl k --set 1s --if-revision 999").code, 4);
    cluster.ok("put k kept --keep-ttl");
    cluster.run(&words("txn"), b"put k kept --keep-ttl").ok();
    cluster.run(&words("txn"), br#"{"op":"put","key":"k","value":"kept","keep_ttl":true}"#).ok();
    assert!(seconds("k") > 600_000);
    cluster.kv("put k v --keep-ttl --ttl 1h").fails(2, "--keep-ttl");
    assert_eq!([cluster.ok("ttl k --remove"), cluster.ok("ttl k")], ["none\n"; 2]);
    cluster.ok("ttl k --set 1h");
    cluster.ok("put k v");
    assert_eq!(cluster.ok("ttl k"), "none\n");
    cluster.ok("ttl k --set 1ms");
    block_until(|| cluster.kv("get k").code == 3);
    assert_eq!([cluster.kv("ttl k").code, cluster.kv("ttl k --set 1m").code], [3, 3]);
    cluster.kv("put k v --ttl 0").fails(2, "1 millisecond");

    assert_eq!(["incr n --ttl 1h", "incr n 10", "incr n -20"].map(|line| cluster.ok(line)), ["1\n", "11\n", "-9\n"]);
    assert!(seconds("n") <= 3_600);
    cluster.kv("incr n 1.5").fails(2, "whole number");
    cluster.ok("put text abc");
    cluster.kv("incr text").fails(2, "no counter");
}

#[test]
fn a_violated_bound_or_an_absent_key_exits_with_4() {
    let cluster = Cluster::start();
    let txn = |input: &str| cluster.run(&words("txn"), input.as_bytes());
    assert_eq!(cluster.ok("incr n -2 --at-least -2 --at-most 5"), "-2\n");
    cluster.kv("incr n -1 --at-least -2").fails(4, "\"n\"");
    cluster.kv("incr n --at-least 2 --at-most 1").fails(2, "lower bound");
    let rejected = cluster.kv("incr n 8 --at-most=5 -o json");
    rejected.fails(4, "nothing was written");
    assert_eq!(json(&rejected.out), json(r#"{"key":"n","counter":-2}"#));

    let revision = json(&cluster.ok("get n -o json"))["revision"].clone();
    txn(&format!("require n {revision}\nput a 1\nincr n -1 --at-least 0")).fails(4, "The write is in line 3");
    let rejected = cluster.run(&words("txn -o json"), br#"[{"op":"incr","key":"n","by":3,"at_most":0}]"#);
    rejected.fails(4, "element 1");
    assert_eq!(json(&rejected.out), json(r#"{"key":"n","counter":-2}"#));
    txn(r#"{"op":"get","key":"n","at_least":0}"#).fails(2, "\"at_least\" belongs");
    txn("incr n 2 --at-most 0").ok();

    cluster.kv("put session v --keep-ttl").fails(4, "absent");
    txn("put a 1\nput session v --keep-ttl").fails(4, "The write is in line 2");
    assert_eq!(cluster.ok("scan"), "n\t0\n");
}

#[test]
fn a_transaction_is_atomic() {
    let cluster = Cluster::start();
    let txn = |input: &str| cluster.run(&words("txn"), input.as_bytes());
    let first: u64 = cluster.ok("put {u}a old").trim().parse().unwrap();
    let script = format!(
        "\u{feff}# a move\r\nrequire {{u}}a {first}\r\nget {{u}}a\r\nget {{u}}b\r\ndel {{u}}a\r\nput {{u}}b \"x \\xff\" --ttl 1h"
    );
    let results = txn(&script).ok();
    assert!(results.starts_with(&format!("get\t{{u}}a\t{first}\told\nget\t{{u}}b\t0\ndel\t{{u}}a\t")), "{results}");
    assert_eq!(cluster.kv("scan").bytes, b"{u}b\tx \xff\n");
    assert_ne!(cluster.ok("ttl {u}b"), "none\n");

    txn("put {u}c 1\nrequire-absent {u}a\nrequire-absent {u}b\n").fails(4, "in line 3");
    txn("put {u}c 1\nput {u}d two words\n").fails(2, "standard input: line 2: there are too many words");
    assert_eq!(cluster.kv("get {u}c").code, 3);

    let objects = br#"[{"op":"get","key":"{u}b"},{"op":"put","key":"{u}c","value64":"/w=="}]"#;
    let results = json(&cluster.run(&words("txn - -o json"), objects).ok());
    assert_eq!((&results["results"][0]["value_hex"], &results["results"][1]["op"]), (&"7820ff".into(), &"put".into()));
    assert_eq!(cluster.kv("get {u}c").bytes, b"\xff");

    txn("del {u}c\nput other 2\n").ok();
    assert_eq!((cluster.kv("get {u}c").code, cluster.kv("get other").bytes), (3, b"2".to_vec()));
}
