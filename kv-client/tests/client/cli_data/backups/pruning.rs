//! Tests backup retention and ordering, and how space is freed in a full backup store.

use std::{fs, path::Path};

use super::{
    Cluster, backed_up, files, flip_a_bit, json,
    s3::{Bucket, Fault, S3, URL},
};

/// Rewrites a backup's manifest as if the backup had been taken at `time`. Returns the backup's new id.
pub(super) fn redate(url: &str, id: &str, time: &str) -> String {
    rewrite(url, id, time, |_| {})
}

/// Rewrites a backup's manifest as if the backup had been taken at `time`, and also applies `change` to it. Returns the
/// backup's new id.
pub(super) fn rewrite(url: &str, id: &str, time: &str, change: impl FnOnce(&mut serde_json::Value)) -> String {
    let old = files(url, "backups").into_iter().find(|file| file.to_str().unwrap().contains(id)).unwrap();
    let mut manifest = json(&fs::read_to_string(&old).unwrap());
    let since = humantime::parse_rfc3339(&format!("{time}:00Z")).unwrap().duration_since(std::time::UNIX_EPOCH);
    manifest["millis"] = u64::try_from(since.unwrap().as_millis()).unwrap().into();
    change(&mut manifest);

    let text = manifest.to_string();
    let id = kv_core::codec::hex(&ring::digest::digest(&ring::digest::SHA256, text.as_bytes()).as_ref()[..8]);
    fs::remove_file(old).unwrap();
    fs::write(Path::new(url).join(format!("backups/{}_00.000Z-{id}.json", time.replace(':', "_"))), text).unwrap();
    id
}

#[test]
#[ignore = "slow"]
fn prune_keeps_by_hours_days_and_months_and_at_finds_by_date_minute_and_short_id() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let times = [
        "2020-01-30T10:00",
        "2020-01-31T10:00",
        "2020-02-01T10:00",
        "2020-02-02T09:00",
        "2020-02-02T10:00",
        "2020-02-02T10:30",
    ];
    let ids = times.map(|time| {
        cluster.ok(&format!("put taken {time}"));
        redate(&url, &cluster.back_up(&url), time)
    });
    for (at, taken) in [("2020-02-01", 2), ("2020-02-02T10:29", 4), (&ids[0][..6], 0), ("newest", 5)] {
        assert_eq!(cluster.ok(&format!("backup get {url} taken --at {at}")), times[taken]);
    }

    let prune = format!("backup prune {url} --keep-hourly 2 --keep-monthly 2");
    let dry_run = json(&cluster.ok(&format!("{prune} --dry-run -o json")));
    assert_eq!(cluster.ids(&url), ids);
    let pruned = json(&cluster.ok(&format!("{prune} -o json")));
    assert_eq!(cluster.ids(&url), [1, 3, 5].map(|at| ids[at].clone()));
    assert_eq!((&dry_run["removed"], &dry_run["freed_bytes"]), (&pruned["removed"], &pruned["freed_bytes"]));

    let newest = cluster.back_up(&format!("{url} --keep-daily 2"));
    assert_eq!(cluster.ids(&url), [ids[5].clone(), newest]);
    assert_eq!(cluster.ok(&format!("backup verify {url}")).lines().count(), 2);
}

#[test]
#[ignore = "slow"]
fn a_backup_with_a_date_in_the_future_is_older_than_those_that_are_taken_after_it() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    cluster.ok("put price first");
    cluster.back_up(&url);
    let misdated = redate(&url, &cluster.back_up(&url), "2999-01-01T00:00");
    cluster.kv(&format!("restore {url} --key price")).fails(2, "its date is in the future");

    cluster.ok("put price second");
    cluster.kv(&format!("backup {url} --keep 2")).fails(0, "in the future");
    assert_eq!(cluster.ids(&url)[0], misdated);
    cluster.ok("put price last");
    cluster.back_up(&format!("{url} --keep 2"));
    assert!(!cluster.ids(&url).contains(&misdated));
    assert!(files(&url, "order").is_empty(), "a backup of release 0.1.2 would stand behind those with a rank");

    cluster.ok("del price");
    cluster.ok(&format!("restore {url}"));
    assert_eq!(cluster.ok("get price"), "last");
}

#[test]
#[ignore = "slow"]
fn the_last_intact_backup_with_keys_is_kept() {
    let (cluster, url) = backed_up();
    let with_keys = cluster.ids(&url).remove(0);
    let earlier_files = files(&url, "files");
    let damaged = cluster.back_up(&format!("{url} --full"));
    flip_a_bit(&files(&url, "files").into_iter().rfind(|file| !earlier_files.contains(file)).unwrap());
    cluster.kv(&format!("backup verify {url}")).fails(1, &damaged);

    cluster.ok("del --all-keys --yes");
    cluster.kv(&format!("backup {url} --keep 1")).fails(0, &format!("backup {with_keys} stays"));
    assert_eq!(cluster.backups(&url), 2);
    assert_eq!(cluster.ids(&url)[0], with_keys);

    cluster.ok("put again 1");
    assert!(cluster.ok(&format!("backup {url} --keep 1")).contains("2 older removed"));
}

#[test]
fn remove_takes_a_backup_with_its_files_but_one_that_is_restored_only_by_force() {
    let (cluster, url) = backed_up();
    let first = cluster.ids(&url).remove(0);
    let first_files = files(&url, "files");
    let second = cluster.back_up(&format!("{url} --full"));
    let third = cluster.back_up(&url);
    cluster.ok(&format!("restore {url} --at {first} --only-missing"));

    cluster.kv(&format!("backup remove {url} {second} {first}")).fails(2, "--force");
    cluster.kv(&format!("backup remove {url} {second} 0000000000000000")).fails(2, "no such backup");
    assert_eq!(cluster.backups(&url), 3);

    let manifest = files(&url, "backups").into_iter().find(|file| file.to_str().unwrap().contains(&second)).unwrap();
    fs::write(manifest, "").unwrap();
    cluster.kv(&format!("backup prune {url}")).fails(1, &format!("kv backup remove URL {second}"));
    cluster.ok(&format!("backup remove {url} {} {first} --force", &second[..8]));
    assert_eq!(cluster.ids(&url), [third]);
    assert!(!first_files.iter().any(|file| file.exists()));
    cluster.ok(&format!("backup verify {url}"));
}

#[test]
#[ignore = "slow"]
fn a_store_that_takes_not_even_a_lock_is_pruned_by_hand_or_by_the_next_backup() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 1000);
    let fill_the_store = || {
        s3.configure(Bucket::default());
        (0..3).for_each(|_| drop(cluster.back_up(&format!("{URL} --full"))));
        s3.configure(Bucket { quota_bytes: Some(290_000), ..Bucket::default() });
        cluster.kv(&format!("backup {URL} --full")).fails(5, "kv backup prune");
    };

    fill_the_store();
    let writes = s3.requests("PUT");
    cluster.ok(&format!("backup prune {URL} --keep 1 --dry-run"));
    assert_eq!(s3.requests("PUT"), writes);
    assert!(cluster.ok(&format!("backup prune {URL} --keep 1")).contains("OK  2 backups and"));
    cluster.ok(&format!("backup {URL} --full"));

    fill_the_store();
    cluster.kv(&format!("backup {URL} --full --keep 1")).fails(0, "was full");
    assert_eq!(cluster.ok(&format!("backup verify {URL}")).lines().count(), 1);
}

#[test]
fn a_corrupt_backup_does_not_replace_the_intact_backup_of_its_day() {
    let (cluster, url) = backed_up();
    redate(&url, &cluster.ids(&url)[0], "2020-03-19T03:00");
    let whole = redate(&url, &cluster.back_up(&url), "2020-03-20T03:00");
    let earlier_files = files(&url, "files");
    let damaged = redate(&url, &cluster.back_up(&format!("{url} --full")), "2020-03-20T23:00");
    flip_a_bit(&files(&url, "files").into_iter().rfind(|file| !earlier_files.contains(file)).unwrap());
    cluster.kv(&format!("backup verify {url}")).fails(1, &damaged);

    let newest = cluster.back_up(&format!("{url} --keep-daily 2"));
    assert_eq!(cluster.ids(&url), [whole, damaged, newest]);
}

#[test]
fn the_first_backup_stays_until_all_rules_have_their_counts() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let [first, _, last] = ["2020-03-20T03:00", "2020-03-20T03:10", "2020-03-20T03:20"]
        .map(|time| redate(&url, &cluster.back_up(&url), time));

    cluster.ok(&format!("backup prune {url} --keep-hourly 1 --keep-daily 7"));
    assert_eq!(cluster.ids(&url), [first, last.clone()]);
    cluster.ok(&format!("backup prune {url} --keep-hourly 1"));
    assert_eq!(cluster.ids(&url), [last]);
}

#[test]
#[ignore = "slow"]
fn a_time_never_chooses_a_later_backup_that_a_wrong_clock_has_dated_back() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    let days = ["2020-03-20", "2020-03-22", "2010-01-01", "2020-03-21", "2020-03-24"];
    let ids = days.map(|day| {
        cluster.ok(&format!("put taken {day}"));
        redate(&url, &cluster.back_up(&url), &format!("{day}T03:00"))
    });
    // Simulate that the third and fourth backups found the one dated the 22nd, and recorded a rank that orders them
    // after it.
    fs::create_dir_all(format!("{url}/order")).unwrap();
    fs::write(format!("{url}/order/{}-1584846000001", ids[2]), "").unwrap();
    fs::write(format!("{url}/order/{}-1584846000002", ids[3]), "").unwrap();
    assert_eq!(cluster.ids(&url), ids);

    let get = |at: &str| cluster.kv(&format!("backup get {url} taken --at {at}"));
    assert_eq!(get("2020-03-20").ok(), "2020-03-20");
    assert_eq!(get("2020-03-24").ok(), "2020-03-24");
    for in_doubt in ["2015-01-01", "2020-03-21", "2020-03-23"] {
        get(in_doubt).fails(2, "a clock was wrong");
    }
    assert_eq!(get(&ids[2]).ok(), "2010-01-01");
}

#[test]
fn files_with_missing_manifests_survive_prunes_and_backups() {
    let (cluster, url) = backed_up();
    let manifest = files(&url, "backups").remove(0);
    let away = cluster.path("away");
    fs::rename(&manifest, &away).unwrap();
    cluster.kv(&format!("backup prune {url} --dry-run")).fails(5, "no manifest in backups/");
    fs::remove_dir(format!("{url}/backups")).unwrap();
    cluster.kv(&format!("backup prune {url}")).fails(5, "no manifest in backups/");
    for _ in 0..2 {
        cluster.kv(&format!("backup {url} --full --keep 1")).fails(0, "put the manifests back");
    }

    fs::rename(&away, &manifest).unwrap();
    assert_eq!(cluster.ok(&format!("backup verify {url}")).lines().count(), 2);

    fs::remove_dir_all(format!("{url}/backups")).unwrap();
    cluster.ok(&format!("backup prune {url} --orphans"));
    assert!(files(&url, "files").is_empty());
}

#[test]
#[ignore = "slow"]
fn files_of_a_failed_first_backup_are_removed_immediately_and_orphans_after_30_days() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    s3.inject_fault("PUT hashes/", 0, Fault::Reject);
    cluster.kv(&format!("backup {URL}")).fails(5, "AccessDenied");
    s3.heal();
    let left_over = s3.names("files/").remove(0);
    cluster.ok(&format!("backup prune {URL}"));
    assert_eq!(s3.count(&left_over), 0);

    cluster.back_up(URL);
    let orphan = s3.names("files/").remove(0);
    s3.write(&s3.names("backups/")[0], None);
    for (days, left) in [(0, 1), (29, 1), (1, 0)] {
        s3.advance_minutes(days * 24 * 60);
        cluster.back_up(&format!("{URL} --full --keep 1"));
        assert_eq!(s3.count(&orphan), left);
        assert_eq!(s3.count("orphans/"), left);
    }
}

#[test]
#[ignore = "slow"]
fn a_protected_backup_stays_beside_the_others_until_it_is_removed_by_its_id() {
    let (cluster, url) = backed_up();
    let first = cluster.ids(&url).remove(0);
    cluster.kv(&format!("backup protect {url} 0000000000000000")).fails(2, "no such backup");
    cluster.ok(&format!("backup protect {url} {first}"));
    cluster.back_up(&format!("{url} --full --keep 1"));
    let second = cluster.back_up(&format!("{url} --full --keep 1 --protect"));
    assert_eq!(cluster.backups(&url), 3);
    let last = cluster.back_up(&format!("{url} --full --keep 1"));
    assert_eq!(cluster.ids(&url), [&*first, &second, &last]);
    assert_eq!(json(&cluster.ok(&format!("backup list {url} -o json")))["backups"][1]["protected"], true);

    let manifest = files(&url, "backups").into_iter().min().unwrap();
    fs::rename(&manifest, cluster.path("away")).unwrap();
    cluster.kv(&format!("backup prune {url}")).fails(5, &format!("protected backup {first} is missing"));
    fs::rename(cluster.path("away"), &manifest).unwrap();
    cluster.ok(&format!("backup verify {url}"));

    cluster.ok(&format!("backup remove {url} {first} {second}"));
    assert_eq!(cluster.ids(&url), [last]);
    assert!(files(&url, "protected").is_empty());
}

#[test]
fn a_backup_that_could_not_be_protected_says_so() {
    let s3 = S3::start();
    s3.inject_fault("PUT protected/", 0, Fault::Reject);
    s3.serve(Cluster::start()).kv(&format!("backup {URL} --protect")).fails(9, "whole, but not protected");
}

#[test]
fn missing_manifests_are_noticed_although_the_timer_may_not_delete() {
    let s3 = S3::start();
    let cluster = s3.serve(Cluster::start());
    s3.inject_fault("DELETE", 0, Fault::Reject);
    cluster.back_up(URL);
    s3.heal();

    s3.write(&s3.names("backups/")[0], None);
    cluster.kv(&format!("backup prune {URL}")).fails(5, "no manifest in backups/");
}

#[test]
fn nothing_is_pruned_until_a_protected_backup_without_a_manifest_is_given_up() {
    let (cluster, url) = backed_up();
    cluster.back_up(&format!("{url} --protect"));
    fs::remove_file(files(&url, "backups").into_iter().max().unwrap()).unwrap();
    cluster.kv(&format!("backup {url} --keep 1")).fails(9, "--orphans");
    assert_eq!(cluster.backups(&url), 2);

    cluster.ok(&format!("backup prune {url} --orphans"));
    cluster.ok(&format!("backup {url} --keep 1"));
}

#[test]
fn selecting_by_time_skips_a_backup_whose_cut_ended_later() {
    let cluster = Cluster::start();
    let url = cluster.path("store");
    cluster.ok("put price good");
    let as_released = |manifest: &mut serde_json::Value| {
        manifest.as_object_mut().unwrap().remove("span_millis").unwrap();
    };
    rewrite(&url, &cluster.back_up(&url), "2020-01-30T10:00", as_released);
    cluster.ok("put price wrong");
    rewrite(&url, &cluster.back_up(&url), "2020-01-30T11:00", |manifest| manifest["span_millis"] = 2_500.into());

    for (second, price, warning) in
        [(0, "wrong", "name an earlier second"), (1, "good", "passed over"), (2, "wrong", "")]
    {
        let ran = cluster.kv(&format!("backup get {url} price --at 2020-01-30T11:00:0{second}Z"));
        ran.fails(0, warning);
        assert_eq!(ran.out, price);
    }
}

#[test]
fn nodes_that_a_recovery_has_left_behind_add_and_remove_nothing() {
    let (cluster, url) = backed_up();
    let leap = |manifest: &mut serde_json::Value| manifest["shards"][1]["revision"] = kv_core::leap::LEAP_MIN.into();
    let recovered = rewrite(&url, &cluster.ids(&url)[0], "2020-01-30T10:00", leap);
    let files_before = files(&url, "files").len();

    cluster.kv(&format!("backup {url} --keep 1")).fails(2, "recovered without them");
    assert_eq!(cluster.ids(&url), [recovered]);
    assert_eq!(files(&url, "files").len(), files_before);

    // Revisions aren't comparable across clusters, so another cluster can still use the store.
    Cluster::start().back_up(&url);
}
