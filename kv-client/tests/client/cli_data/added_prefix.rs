//! Tests `--add-prefix` of `kv import` and `kv restore`.

use std::fs;

use super::{Cluster, json, words};

/// Starts a cluster with two keys, a topic, a blob and a ticket, and then changes one key. Returns the cluster and the
/// commands that import and restore the state from before that change.
fn saved() -> (Cluster, [String; 2]) {
    let cluster = Cluster::start();
    for line in ["put a old", "put {ada}b old --ttl 1h", "topic create t", "publish t m", "ticket issue ada --all"] {
        cluster.ok(line);
    }
    cluster.run(&words("blob put b/x -"), b"bytes").ok();
    let [file, store] = ["export", "store"].map(|name| cluster.path(name));
    fs::write(&file, cluster.ok("export")).unwrap();
    cluster.ok(&format!("backup {store}"));
    cluster.ok("put a new");
    (cluster, [format!("import {file}"), format!("restore {store}")])
}

#[test]
fn only_ordinary_keys_are_copied_and_nothing_outside_the_prefix_changes() {
    let (cluster, [import, restore]) = saved();
    cluster.ok("topic delete t --yes");
    let before = cluster.ok("scan -o raw");
    for command in [import, restore] {
        let copied = cluster.kv(&format!("{command} --add-prefix copy/"));
        copied.fails(4, "topics and blobs are left out");
        copied.fails(4, "tickets");
        assert_eq!(cluster.ok("scan copy/"), "copy/a\told\ncopy/{ada}b\told\n");
        assert!(json(&cluster.ok("export copy/{"))["ttl_ms"].is_u64());

        cluster.ok("del --prefix copy/ --yes");
        assert_eq!(cluster.ok("scan -o raw"), before);
    }
}

#[test]
fn a_restore_compares_the_backup_with_the_prefixed_keys() {
    let (cluster, [_, restore]) = saved();
    let restore = format!("{restore} --key a --add-prefix copy/");
    assert_eq!(json(&cluster.ok(&format!("{restore} --dry-run -o json")))["missing"], 1);

    cluster.ok("put copy/a mine");
    cluster.kv(&restore).fails(2, "copy/a");
    cluster.ok(&format!("{restore} --only-missing"));
    assert_eq!(cluster.ok("get copy/a"), "mine");
    cluster.ok(&format!("{restore} --yes"));
    assert_eq!(cluster.ok("get copy/a"), "old");
    assert_eq!(cluster.ok("get a"), "new");
}

#[test]
fn an_unusable_prefix_is_rejected_before_anything_is_written() {
    let (cluster, commands) = saved();
    let before = cluster.ok("scan -o raw");
    // This leaves room for the key `a`, but not for `{ada}b`.
    let long = "p".repeat(kv_client::KEY_BYTES_MAX - 1);
    for command in commands {
        for (prefix, cause) in [
            ("", "it is empty"),
            ("{copy}/", "hash tags"),
            ("topics/t/", "reserves"),
            ("blobs", "reserves"),
            ("tick", "reserves"),
            (&long, "choose a shorter prefix"),
        ] {
            cluster.kv(&format!("{command} --add-prefix={prefix}")).fails(2, cause);
        }
    }
    assert_eq!(cluster.ok("scan -o raw"), before);
}
