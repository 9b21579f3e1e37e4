//! Tests object stores that behave differently from a healthy S3.

use super::{
    Cluster, block_until,
    interrupted::{assert_exits_with, spawn_until_stalled},
    s3::{AZURE_URL, Bucket, Fault, S3, URL},
};

/// Starts a cluster and takes `backups` backups that share no files.
fn with_backups(s3: &S3, backups: usize) -> Cluster {
    let cluster = s3.serve(Cluster::start());
    cluster.fill(100, 10);
    for _ in 0..backups {
        cluster.back_up(&format!("{URL} --full"));
    }
    cluster
}

fn write_once() -> Bucket {
    Bucket { is_write_once: true, ..Bucket::default() }
}

#[test]
fn a_full_minio_or_b2_is_recognized_without_retries_and_can_be_pruned() {
    let s3 = S3::start();
    let cluster = with_backups(&s3, 1);
    for full in [
        Fault::Respond("507 Insufficient Storage", "XMinioStorageFull"),
        Fault::RejectWith("Cannot upload files, storage cap exceeded."),
    ] {
        s3.heal();
        let old_file = s3.names("files/").remove(0);
        let newest = cluster.back_up(&format!("{URL} --full"));

        s3.inject_fault("PUT", 0, full);
        let writes = s3.requests("PUT");
        cluster.kv(&format!("backup {URL} --store-timeout 10s")).fails(5, "free space there");
        assert_eq!(s3.requests("PUT"), writes + 1);

        cluster.ok(&format!("backup prune {URL} --keep 1"));
        assert_eq!(cluster.ids(URL), [newest]);
        assert_eq!(s3.count(&old_file), 0);
    }
}

#[test]
#[ignore = "slow"]
fn a_prune_continues_if_its_lock_fits_but_the_renewal_does_not() {
    let s3 = S3::start();
    let cluster = with_backups(&s3, 1);
    let old_file = s3.names("files/").remove(0);
    cluster.back_up(&format!("{URL} --full"));

    // The prune stays busy with one delete until it has tried to renew its lock.
    s3.inject_fault("DELETE backups/", 0, Fault::Hang);
    let prune = cluster.spawn(&format!("backup prune {URL} --keep 1"), None);
    block_until(|| s3.has_faulted());
    s3.configure(Bucket { quota_bytes: Some(0), ..Bucket::default() });
    let writes = s3.requests("PUT running/");
    block_until(|| s3.requests("PUT running/") > writes);

    s3.heal();
    assert_exits_with(prune, 0, "");
    assert_eq!(s3.count(&old_file), 0);
    assert_eq!(s3.count("running/"), 0);
}

#[test]
fn backups_need_no_permission_to_delete_or_replace() {
    let s3 = S3::start();
    s3.configure(write_once());
    let cluster = with_backups(&s3, 2);
    cluster.kv(&format!("backup {URL} --protect")).fails(0, "Nothing can be deleted");
    let protected = cluster.ids(URL).remove(2);
    cluster.ok(&format!("backup protect {URL} {protected}"));

    // Other credentials can prune immediately, and remove the markers of the released locks.
    s3.configure(Bucket::default());
    cluster.ok(&format!("backup prune {URL} --keep 1"));
    assert_eq!(s3.count("running/"), 0);
    assert_eq!(cluster.ok(&format!("backup verify {URL}")).lines().count(), 2);

    // The store doesn't look as if its first backup were still to come.
    s3.names("backups/").iter().for_each(|manifest| s3.write(manifest, None));
    cluster.kv(&format!("backup prune {URL}")).fails(5, "no manifest in backups/");
}

#[test]
fn a_write_whose_response_is_lost_succeeds_although_its_retry_may_not_replace_it() {
    let s3 = S3::start();
    s3.configure(write_once());
    let cluster = with_backups(&s3, 0);
    for request in ["PUT running/", "PUT files/", "PUT hashes/", "PUT backups/"] {
        s3.inject_fault(request, 0, Fault::LoseResponse(1));
        cluster.ok(&format!("backup {URL} --full --store-timeout 10s"));
        assert!(s3.has_faulted());
    }
    assert_eq!(cluster.ok(&format!("backup verify {URL}")).lines().count(), 4);
}

#[test]
#[ignore = "slow"]
fn a_backup_that_may_not_replace_objects_renews_its_lock_and_keeps_a_prune_out() {
    let s3 = S3::start();
    s3.configure(write_once());
    let cluster = with_backups(&s3, 1);
    let backup = spawn_until_stalled(&s3, &cluster, "backup --full", "PUT hashes/", 0);
    // Only a renewal can keep the lock from being stale now.
    s3.advance_minutes(1);
    let markers = s3.count("running/");
    block_until(|| s3.count("running/") > markers);
    cluster.kv(&format!("backup prune {URL} --keep 1")).fails(5, "another backup is writing");

    s3.heal();
    assert_exits_with(backup, 0, "");
    assert_eq!(cluster.ok(&format!("backup verify {URL}")).lines().count(), 2);
}

#[test]
fn a_delete_that_fails_inside_an_azure_batch_is_retried_unless_it_is_refused() {
    let s3 = S3::start();
    let cluster = s3.serve_as_azure(Cluster::start());
    let backup = format!("backup {AZURE_URL} --keep 1 --store-timeout 10s");
    cluster.ok(&backup);
    for fault in [Fault::Busy(2), Fault::RespondAtFirst(1, "500 Internal Server Error", "OperationTimedOut")] {
        s3.inject_fault("DELETE backups/", 0, fault);
        assert!(cluster.ok(&backup).contains("1 older removed"));
        assert!(s3.has_faulted());
    }

    s3.inject_fault("DELETE backups/", 0, Fault::Reject);
    let deletes = s3.requests("DELETE backups/");
    cluster.kv(&backup).fails(9, "it answers 403; check the credentials");
    assert_eq!(s3.requests("DELETE backups/"), deletes + 1);
}

#[test]
fn r2_is_not_taken_for_a_bucket_that_keeps_versions() {
    let s3 = S3::start();
    s3.configure(Bucket { reports_versions_of_writes: true, ..Bucket::default() });
    let ran = with_backups(&s3, 1).kv(&format!("backup {URL} --full --keep 1"));
    assert!(ran.out.contains("1 older removed"), "{ran:?}");
    assert!(!ran.err.contains("keeps versions"), "{ran:?}");
}

#[test]
fn a_full_bucket_that_keeps_versions_says_why_pruning_frees_no_space() {
    let s3 = S3::start();
    let cluster = with_backups(&s3, 2);
    s3.configure(Bucket { is_locked: true, ..Bucket::default() });
    s3.inject_fault("PUT", 0, Fault::Respond("403 Forbidden", "QuotaExceeded"));
    cluster.kv(&format!("backup prune {URL} --keep 1")).fails(0, "the bucket keeps versions");
}
