//! Tests that `kv` rejects arguments that would make it use the wrong file, store the wrong value, or damage a topic or
//! blob.

use std::fs;

use super::{Cluster, words};

#[test]
fn a_path_that_no_shell_expanded_is_rejected_and_creates_nothing() {
    let cluster = Cluster::start();
    cluster.run(&words("blob put b/x -"), b"bytes").ok();
    let directory = tempfile::tempdir().unwrap();
    let assert_rejected = |line: &str, variable: &str, path: &str| {
        let mut kv = cluster.command(&words(&line.replace("PATH", path)));
        let ended = kv.current_dir(&directory).env("HOME", directory.path()).env(variable, path).output().unwrap();
        assert_eq!(ended.status.code(), Some(2), "{line}: {ended:?}");
        assert!(String::from_utf8_lossy(&ended.stderr).contains("no shell has expanded"), "{line}: {ended:?}");
    };

    for line in [
        "backup PATH",
        "backup verify store --identity PATH",
        "blob get b/x PATH",
        "put k --file=PATH",
        "man PATH",
        "context add prod 127.0.0.1:1?tls=PATH",
        "get k --endpoints 127.0.0.1:1?tls=ca.pem&cert=app.pem&key=PATH",
    ] {
        assert_rejected(line, "UNUSED", "~/kv");
    }
    assert_rejected("context add prod 127.0.0.1:1", "KV_CONTEXTS", "$HOME/contexts.toml");
    assert_rejected("context list", "XDG_CONFIG_HOME", "${HOME}/.config");
    assert_rejected("backup list file:///PATH", "UNUSED", "~/kv");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);

    for name in ["./~", "~$report.docx"] {
        let mut kv = cluster.command(&words(&format!("blob get b/x {name}")));
        assert!(kv.current_dir(&directory).output().unwrap().status.success());
        assert_eq!(fs::read(directory.path().join(name)).unwrap(), b"bytes");
    }
}

#[test]
fn a_dash_after_the_separator_never_reads_standard_input() {
    let cluster = Cluster::start();
    cluster.ok("topic create t");
    let before = cluster.ok("scan -o raw");
    for line in ["put -- k -", "put k -- -", "publish -- t -", "blob put -- b/x -", "txn -- -", "ticket revoke -- -"] {
        cluster.run(&words(line), b"put next line").fails(2, "after --");
    }
    assert_eq!(cluster.ok("scan -o raw"), before);

    cluster.run(&words("put k -"), b"piped").ok();
    assert_eq!(cluster.ok("get k"), "piped");
    cluster.run(&words("put k --file -"), b"as a file").ok();
    assert_eq!(cluster.ok("get k"), "as a file");
    cluster.run(&words("put --file - -- -"), b"-").ok();
    assert_eq!(cluster.ok("get -- -"), "-");
    cluster.ok("put -- - other");
    cluster.ok("del -- -");
    assert_eq!(cluster.ok("lock l -- echo -"), "-\n");
}

#[test]
fn part_of_a_topic_or_blob_can_not_be_changed() {
    let cluster = Cluster::start();
    cluster.ok("topic create jobs");
    cluster.ok("publish jobs first");
    cluster.run(&words("blob put b/x -"), b"bytes").ok();
    let piece = cluster.ok("scan blobs/b/c/ --keys-only");
    let before = cluster.ok("scan -o raw");

    for key in ["topics/jobs/{jobs/0}head", "topics/jobs/settings", "blobs/b/o/x", piece.trim_end()] {
        for line in ["del KEY", "del --prefix KEY --yes", "put KEY other", "ttl KEY --set 1h"] {
            cluster.kv(&line.replace("KEY", key)).fails(2, "`kv topic delete` or `kv blob rm`");
        }
        cluster.run(&words("txn"), format!("put k v\ndel {key}").as_bytes()).fails(2, "is part of a topic or blob");
        cluster.run(&words("txn"), format!("get {key}").as_bytes()).ok();
        cluster.ok(&format!("ttl {key}"));
    }
    cluster.kv("del --prefix topics/jobs/{ --yes").fails(2, "is part of a topic or blob");
    assert_eq!(cluster.ok("scan -o raw"), before);

    // Neither an application's key nor a manifest that can't be decoded is protected.
    for key in ["topics/jobs/note", "blobs/b/o/corrupt"] {
        for line in ["put KEY one", "put KEY two", "del KEY", "put KEY three", "del --prefix KEY --yes"] {
            cluster.ok(&line.replace("KEY", key));
        }
    }
    cluster.ok("del --prefix topics/jobs/ --yes");
    cluster.ok("del --prefix blobs/b/ --yes");
    assert_eq!(cluster.ok("scan -o raw"), "");
}

#[test]
fn a_star_in_a_prefix_is_pointed_out() {
    let cluster = Cluster::start();
    cluster.ok("put session:1 ada");
    for line in ["export session:*", "export s*:1", "del --prefix session:* --yes", "del --prefix *:1 --yes"] {
        cluster.kv(line).fails(2, "not a wildcard");
    }

    let url = cluster.path("store");
    cluster.ok(&format!("backup {url}"));
    for line in ["scan session:*", "count session:*", "blob ls b/*.png", &format!("backup scan {url} session:*")] {
        cluster.kv(line).fails(0, "not a wildcard");
    }
    let restore = cluster.kv(&format!("restore {url} --prefix session:*"));
    restore.fails(2, "not a wildcard");
    assert!(!restore.err.contains("earlier"), "{restore:?}");
    assert_eq!(cluster.kv("scan session:").err, "");

    cluster.ok("put session:*1 ada");
    assert_eq!(cluster.ok("del --prefix session:* --yes"), "1\n");
}

#[test]
fn an_entry_is_only_split_into_lines_if_raw_output_was_requested() {
    let cluster = Cluster::start();
    cluster.ok("put tmp/x\nusers/admin v");
    cluster.ok("put tmp/y one\n");
    cluster.ok("put tmp/z one\ntwo");
    let altered = |line: &str| {
        let listed = cluster.kv(line);
        listed.fails(1, "complete, but not exact");
        listed.out
    };
    assert_eq!(altered("scan tmp/ --keys-only"), "tmp/x\\nusers/admin\ntmp/y\ntmp/z\n");
    assert_eq!(altered("scan tmp/"), "tmp/x\\nusers/admin\tv\ntmp/y\tone\ntmp/z\tone\\ntwo\n");
    assert_eq!(altered("scan tmp/y"), "tmp/y\tone\n");
    altered("count tmp/ --by /");
    assert_eq!(cluster.ok("scan tmp/y --keys-only"), "tmp/y\n");
    assert_eq!(cluster.ok("scan tmp/ -o raw"), "tmp/x\nusers/admin\tv\ntmp/y\tone\n\ntmp/z\tone\ntwo\n");
    assert_eq!(cluster.ok("get tmp/y"), "one\n");
    assert_eq!(cluster.run(&words("txn"), b"get tmp/z\nincr n 1").ok().lines().count(), 2);

    cluster.ok("topic create t --queue --group g");
    cluster.ok("publish t mail\n");
    cluster.ok("publish t mail\nrefund");
    assert_eq!(cluster.ok("subscribe t --from start --limit 1"), "mail\n");
    assert_eq!(altered("subscribe t --from start --limit 2"), "mail\nmail\\nrefund\n");
    assert_eq!(cluster.ok("consume t --group g --limit 1"), "mail\n");
    let refused = cluster.kv("consume t --group g --limit 1");
    refused.fails(1, "-o json");
    assert_eq!(refused.out, "");
    assert_eq!(cluster.ok("consume t --group g --limit 1 -o raw"), "mail\nrefund\n");
}
