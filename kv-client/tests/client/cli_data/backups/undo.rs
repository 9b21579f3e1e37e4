//! Tests `kv undo` with fixed scenarios. See [`super::undo_model`] for the randomized tests.

use std::time::SystemTime;

use super::{Cluster, files, flip_a_bit, json, pruning::redate};

/// A scenario for `kv undo`: between two backups, a mistake deleted `key-1`, overwrote `key-2` and created `key-x`.
pub(super) struct Mistake {
    /// The cluster's contents before the bad writes that the test undoes.
    pub(super) content: Vec<String>,
    /// Ids of the two backups, taken before and after the bad writes that the test undoes.
    ids: [String; 2],
    /// The `kv undo` command that reverts the test's bad writes.
    pub(super) undo: String,
}

impl Mistake {
    pub(super) fn make(cluster: &Cluster, url: &str, backup_options: &str) -> Self {
        let back_up = || cluster.back_up(format!("{url} {backup_options}").trim());
        cluster.fill(20, 100);
        let content = cluster.content();
        let from = back_up();
        for line in ["del key-1", "put key-2 junk", "put key-x junk"] {
            cluster.ok(line);
        }

        let to = back_up();
        let undo = format!("undo {url} --prefix key- --from {from} --to {to}");
        Self { content, ids: [from, to], undo }
    }
}

#[test]
fn an_undo_previews_asks_and_spares_later_writes() {
    let cluster = Cluster::start();
    let Mistake { content, undo, .. } = Mistake::make(&cluster, &cluster.path("store"), "");
    cluster.kv(&undo).fails(2, "1 key deleted, 1 overwritten, 1 created");
    cluster.kv(&undo).fails(2, "the good writes of this window are undone too");

    cluster.ok("put key-2 corrected");
    cluster.ok("put key-3 later");
    let before = cluster.content();
    cluster.kv(&format!("{undo} --yes")).fails(4, "1 has changed again since: key-2");
    let listed = cluster.ok(&format!("{undo} --skip-changed --dry-run"));
    let mut listed: Vec<_> = listed.lines().collect();
    listed.sort_unstable();
    assert_eq!(listed, ["changed\toverwritten\tkey-2", "undo\tcreated\tkey-x", "undo\tdeleted\tkey-1"]);
    assert_eq!(cluster.content(), before);

    for (written, already_undone) in [(2, 0), (0, 2)] {
        let report = json(&cluster.ok(&format!("{undo} --skip-changed --yes -o json")));
        assert_eq!([&report["written"], &report["already_undone"], &report["changed"]], [written, already_undone, 1]);
    }
    let mut others = cluster.content();
    others.retain(|entry| !content.contains(entry));
    assert_eq!(others, [r#""key-2" "corrected" false"#, r#""key-3" "later" false"#]);
    assert_eq!(cluster.content().len(), content.len());
}

#[test]
fn an_undo_needs_the_end_of_the_mistake() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let Mistake { ids: [from, _], .. } = Mistake::make(&cluster, &url, "");
    cluster.ok("put key-3 later");
    cluster.back_up(&url);

    cluster.kv(&format!("undo {url} --prefix key- --from {from} --yes")).fails(2, "--to");
    assert_eq!(cluster.ok("get key-3"), "later");
}

#[test]
#[ignore = "slow"]
fn times_choose_the_backups_around_them() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let now = || humantime::format_rfc3339_micros(SystemTime::now());
    let back_up_with = |price| {
        cluster.ok(&format!("put price {price}"));
        cluster.back_up(&url)
    };

    back_up_with("old");
    back_up_with("right");
    let from = now();
    back_up_with("wrong");
    cluster.ok("put price worse");
    let to = now();
    let undo = format!("undo {url} --prefix price --from {from} --to {to} --yes");
    cluster.kv(&undo).fails(2, "wait for the next backup");

    cluster.back_up(&url);
    cluster.ok("put price-list later");
    cluster.back_up(&url);
    assert_eq!(cluster.ok(&undo), "OK  1 key undone\n");
    assert_eq!([cluster.ok("get price"), cluster.ok("get price-list")], ["right", "later"]);
}

#[test]
fn a_dry_run_names_a_window_that_is_far_too_wide_and_keeps_its_backups() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let Mistake { ids: [from, _], .. } = Mistake::make(&cluster, &url, "");
    let from = redate(&url, &from, "2020-01-30T10:00");

    let undo = format!("undo {url} --prefix key- --from 2020-01-30T11:00 --to 2020-01-30T11:01 --dry-run");
    cluster.kv(&undo).fails(0, "before --from");
    cluster.kv(&undo).fails(0, "after --to");
    cluster.back_up(&format!("{url} --keep 1"));
    assert_eq!(cluster.ids(&url)[0], from);
}

#[test]
fn yes_does_not_confirm_a_window_that_is_wider_than_its_times() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let Mistake { ids: [from, to], content, .. } = Mistake::make(&cluster, &url, "");
    let from = redate(&url, &from, "2020-01-30T10:00");
    let before = cluster.content();

    let undo = format!("undo {url} --prefix key- --yes");
    let ids = format!("--from {from} --to {to}");
    cluster.kv(&format!("{undo} --from 2020-01-30T11:00 --to {to}")).fails(2, &format!("wider window, use {ids}"));
    assert_eq!(cluster.content(), before);
    cluster.ok(&format!("{undo} {ids}"));
    assert_eq!(cluster.content(), content);
}

#[test]
fn locks_and_topics_are_left_out_and_named() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    cluster.ok("put lock held --ttl 1h");
    cluster.ok("topic create jobs");
    let from = cluster.back_up(&url);
    cluster.ok("del lock");
    cluster.ok("publish jobs first");
    cluster.back_up(&url);

    let before = cluster.content();
    let ran = cluster.kv(&format!("undo {url} --prefix= --from {from} --to newest --yes"));
    ran.fails(0, "left out: 1 key with a time to live");
    ran.fails(0, "of topics or blobs");
    assert_eq!(cluster.content(), before);
}

#[test]
#[ignore = "slow"]
fn a_corrupt_pruned_or_foreign_backup_is_refused_before_any_write() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let Mistake { ids: [from, to], undo, .. } = Mistake::make(&cluster, &url, "");
    let before = cluster.content();

    Cluster::start().kv(&format!("{undo} --yes")).fails(2, "is of another cluster");
    cluster.kv(&format!("undo {url} --prefix key- --from {to} --to {from} --yes")).fails(2, "swap them");
    cluster.kv(&format!("undo {url} --prefix key- --from 1h --to newest --yes")).fails(2, "it may be pruned");

    for file in files(&url, "files") {
        let whole = std::fs::read(&file).unwrap();
        flip_a_bit(&file);
        cluster.kv(&format!("{undo} --yes")).fails(1, "Nothing was written");
        std::fs::write(file, whole).unwrap();
    }
    assert_eq!(cluster.content(), before);
}

#[test]
#[ignore = "slow"]
fn an_undo_of_encrypted_backups_needs_their_key() {
    let cluster = Cluster::start();
    let (identity, recipient) = cluster.identity("identity");
    let Mistake { content, undo, .. } =
        Mistake::make(&cluster, &cluster.path("store"), &format!("--encrypt-to {recipient}"));

    cluster.kv(&format!("{undo} --yes")).fails(2, "--identity");
    cluster.ok(&format!("{undo} --yes --identity {identity}"));
    assert_eq!(cluster.content(), content);
}

#[test]
#[ignore = "slow"]
fn changes_that_do_not_fit_into_memory_are_read_again() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    cluster.fill_with(24, || "x".repeat(1 << 20));
    let content = cluster.content();
    let from = cluster.back_up(&url);
    cluster.ok("del --prefix key- --yes");
    cluster.back_up(&url);

    assert_eq!(
        cluster.ok(&format!("undo {url} --prefix key- --from {from} --to newest --yes")),
        "OK  24 keys undone\n"
    );
    assert!(cluster.content() == content);
}
