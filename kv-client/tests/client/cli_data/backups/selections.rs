//! Tests working with a subset of a backup's keys: reading them without a cluster, and restoring them alongside newer
//! data.

use std::path::Path;

use super::{Cluster, backed_up, files, json};

#[test]
fn only_the_missing_keys_come_back_and_newer_values_stay() {
    let (cluster, url) = backed_up();
    for line in ["put key-10 new", "del key-11", "del key-12", "del key-20"] {
        cluster.ok(line);
    }
    assert_eq!(cluster.ok(&format!("restore {url} --prefix key-1 --only-missing")), "OK  2 keys written\n");
    assert_eq!(cluster.content().len(), 99);
    assert_eq!(cluster.ok(&format!("restore {url} --only-missing")), "OK  1 key written\n");
    assert_eq!(cluster.ok("get key-10"), "new");
}

#[test]
fn keys_that_the_backup_is_missing_must_be_kept_or_deleted_on_purpose() {
    let (cluster, url) = backed_up();
    // The deleted key must not cancel out the extra one.
    for line in ["put key-10 new", "del key-11", "put key-1x extra", "put outside new"] {
        cluster.ok(line);
    }
    let restore = format!("restore {url} --prefix key-1 --yes");
    assert_eq!(json(&cluster.ok(&format!("{restore} --dry-run -o json")))["extra"], 1);
    let refused = cluster.kv(&restore);
    refused.fails(2, "--keep-extra");
    refused.fails(2, "`kv del` the prefix \"key-1\"");
    assert_eq!(cluster.ok("get key-10"), "new");

    cluster.ok(&format!("{restore} --only-missing"));
    cluster.ok(&format!("{restore} --keep-extra"));
    assert_eq!(cluster.ok("get key-1x"), "extra");
    cluster.ok("del --prefix key-1 --yes");
    assert_eq!(cluster.ok(&restore), "OK  11 keys written\n");

    // A copy is compared with its target, and not with the original keys.
    cluster.ok("put key-1x extra");
    cluster.ok(&format!("{restore} --add-prefix old/"));
    cluster.ok("put old/key-1x extra");
    cluster.kv(&format!("{restore} --add-prefix old/")).fails(2, "the prefix \"old/key-1\"");
}

#[test]
fn a_restore_that_leaves_out_a_topic_writes_the_rest_and_fails() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    for line in ["put a old", "topic create jobs", "publish jobs old", &format!("backup {url}"), "put a new"] {
        cluster.ok(line);
    }
    // Neither messages, blobs nor tickets count as extra keys.
    for line in ["publish jobs new", "ticket issue ada --all", "blob put b/x -"] {
        cluster.ok(line);
    }

    let restore = format!("restore {url} --prefix= --yes");
    let partial = cluster.kv(&restore);
    partial.fails(4, "Everything else was written: 1 key");
    assert_eq!(partial.out, "");
    assert_eq!(cluster.ok("get a"), "old");
    let partial = cluster.kv(&format!("{restore} -o json"));
    partial.fails(4, "the topic jobs is left out");
    assert_eq!(json(&partial.out)["written"], 1);

    // Deleting the prefix would also delete the live topic.
    cluster.ok("put b extra");
    let refused = cluster.kv(&restore);
    refused.fails(2, "--keep-extra");
    assert!(!refused.err.contains("`kv del`"), "{refused:?}");
}

#[test]
fn a_single_key_comes_back_without_those_that_begin_like_it() {
    let (cluster, url) = backed_up();
    let value = cluster.ok("get key-1");
    cluster.ok("put key-1 new");
    cluster.ok("put key-10 new");

    cluster.kv(&format!("restore {url} --key key-1")).fails(2, "--yes");
    assert_eq!(cluster.ok(&format!("restore {url} --key key-1 --yes")), "OK  1 key written\n");
    assert_eq!(cluster.ok("get key-1"), value);
    assert_eq!(cluster.ok("get key-10"), "new");
    cluster.kv(&format!("restore {url} --key key")).fails(2, "has no keys to restore");
}

#[test]
#[ignore = "slow"]
fn a_dry_run_changes_neither_the_cluster_nor_the_store() {
    let (cluster, url) = backed_up();
    let new = Cluster::start();
    cluster.ok("put key-1 new");
    cluster.ok("del key-2");
    let content = cluster.content();

    let dry_run = json(&cluster.ok(&format!("restore {url} --prefix key --dry-run --yes -o json")));
    assert_eq!(["would_write", "missing", "overwritten"].map(|name| dry_run[name].as_u64().unwrap()), [100, 1, 1]);
    assert!(cluster.ok(&format!("restore {url} --only-missing --dry-run")).contains("1 key would be written"));
    cluster.kv(&format!("restore {url} --dry-run")).fails(2, "is not empty");
    assert!(new.ok(&format!("restore {url} --dry-run")).contains("100 keys would be written"));

    assert_eq!(cluster.content(), content);
    assert!(new.content().is_empty());
    assert!(files(&url, "running").is_empty());
    new.ok("put still open");
}

#[test]
fn the_keys_of_a_backup_are_listed_and_read_without_a_cluster() {
    let (mut cluster, url) = backed_up();
    let value = cluster.ok("get key-7");
    let mut keys: Vec<_> = cluster.ok("scan key-1 --keys-only").lines().map(str::to_owned).collect();
    let content = cluster.content();
    cluster.nodes.kill(1).unwrap();

    assert_eq!(cluster.ok(&format!("backup get {url} key-7")), value);
    cluster.kv(&format!("backup get {url} key")).fails(3, "absent");
    cluster.ok(&format!("backup scan {url} key-1 --keys-only")).lines().for_each(|key| {
        keys.remove(keys.iter().position(|other| other == key).unwrap());
    });
    assert!(keys.is_empty());

    let new = Cluster::start();
    new.run(&[b"import", b"-"], cluster.ok(&format!("backup scan {url} -o json")).as_bytes()).ok();
    assert_eq!(new.content(), content);
    assert!(!Path::new(&url).join("damaged").exists());
}

#[test]
fn a_revoked_ticket_comes_back_only_on_request() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let revoke = format!("ticket revoke {}", cluster.ok("ticket issue backend --all").trim());
    cluster.ok("put tickets/17 concert");
    cluster.ok(&format!("backup {url}"));
    cluster.ok(&revoke);

    for selection in ["--only-missing", "--prefix ti"] {
        cluster.ok("del tickets/17");
        cluster.kv(&format!("restore {url} {selection}")).fails(4, "tickets of WebSockets are left out");
        cluster.kv(&revoke).fails(3, "no such ticket");
        assert_eq!(cluster.ok("get tickets/17"), "concert");
    }

    assert_eq!(cluster.ok(&format!("restore {url} --prefix tickets/ --only-missing")), "OK  1 key written\n");
    cluster.ok(&revoke);
}

#[test]
fn a_backup_that_is_ahead_of_the_clock_needs_a_minimum_revision() {
    /// A revision that the clock only reaches in the next century.
    const AHEAD: u64 = 3 << 50;
    let revision = |cluster: &Cluster| json(&cluster.ok("put lock holder -o json"))["revision"].as_u64().unwrap();
    let (_old, url) = backed_up();
    let [ahead, new] = [Cluster::start(), Cluster::start()];
    ahead.ok(&format!("restore {url} --min-revision {AHEAD}"));
    assert!(revision(&ahead) > AHEAD);
    let restore = format!("restore {url} --at {}", ahead.back_up(&url));

    for options in ["--dry-run", "--yes", "--only-missing --yes"] {
        let refused = new.kv(&format!("{restore} {options}"));
        refused.fails(2, "--min-revision");
        refused.fails(2, "Nothing was written");
    }
    let minimum = AHEAD + (1 << 40);
    new.ok(&format!("{restore} --min-revision {minimum}"));
    assert!(revision(&new) > minimum);

    // A partial restore into the same cluster continues its revisions, so it needs no minimum.
    ahead.ok(&format!("{restore} --only-missing"));
}
