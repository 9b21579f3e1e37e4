//! `kv blob`.

use std::{fs, io::Write, os::unix::fs::PermissionsExt};

use super::{Cluster, json, until, words};

#[test]
fn files_and_pipes_go_in_and_out() {
    let cluster = Cluster::start();
    let [source, copy] = ["source", "copy"].map(|name| cluster.nodes.directory().join(name).display().to_string());
    let bytes: Vec<u8> = (0..251).cycle().take(1_200_000).collect();
    fs::write(&source, &bytes).unwrap();
    let stored = json(&cluster.ok(&format!("blob put b/dir/x {source} --if-absent -o json")));
    assert_eq!(json(&cluster.ok("blob ls b/dir -o json")), stored);
    fs::write(&copy, "private").unwrap();
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o600)).unwrap();
    cluster.ok(&format!("blob get b/dir/x {copy}"));
    assert!(fs::read(&copy).unwrap() == bytes && cluster.kv("blob get b/dir/x").bytes == bytes);
    assert_eq!(fs::metadata(&copy).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(cluster.kv("blob get b/dir/x --range 524287-524289").bytes, bytes[524_287..=524_289]);
    assert_eq!(cluster.kv("blob get b/dir/x --range 1KiB-2KiB").bytes, bytes[1_024..=2_048]);
    cluster.run(&words("blob put b/\x1b[2J -"), b"piped").ok();
    assert_eq!(cluster.ok("blob get b/\x1b[2J --range 1-"), "iped");
    assert_eq!(cluster.ok("blob ls b"), "\x1b[2J\t5\ndir/x\t1200000\n");
    assert!(cluster.ok("blob ls b -o table").contains("\\x1b[2J"));

    cluster.kv("blob put b/dir/x - --if-absent").fails(4, "unchanged");
    cluster.kv("blob rm b/dir/x --if-revision 999999").fails(4, "did not hold");
    cluster.kv("blob get b/none").fails(3, "absent");
    cluster.kv("blob get b").fails(2, "the bucket and the name");
    cluster.kv("blob get b/x --range 5-1").fails(2, "0-99");
    cluster.kv("blob ls {b}").fails(2, "no name of a bucket");
    cluster.kv(&format!("blob put b/x {source}.none")).fails(2, "can't be read");
    let pieces = cluster.ok("scan blobs/b/c/ --keys-only");
    cluster.ok(&format!("del {}", pieces.lines().find(|key| key.ends_with("/2")).unwrap()));
    cluster.kv(&format!("blob get b/dir/x {copy}")).fails(1, "damaged");
    assert!(fs::read(&copy).unwrap() == bytes);

    cluster.ok("blob rm b/dir/x --grace 0");
    cluster.ok("blob rm b/\x1b[2J");
    assert_eq!(json(&cluster.ok("blob gc b -o json")), json(r#"{"pieces":2,"uploads":1,"waiting":1}"#));
}

#[test]
fn a_killed_put_leaves_the_old_blob() {
    let cluster = Cluster::start();
    cluster.run(&words("blob put b/x -"), b"old").ok();
    let before = cluster.ok("scan blobs/ --keys-only");
    let mut put = cluster.spawn("blob put b/x -", None);
    put.child.stdin.as_mut().unwrap().write_all(&vec![1; 600_000]).unwrap();
    until(|| cluster.ok("scan blobs/b/c/ --keys-only").lines().count() == 2);
    drop(put);
    assert_eq!(cluster.ok("blob get b/x"), "old");
    until(|| {
        // This ends the lease without a wait.
        cluster.ok("del --prefix blobs/b/t/ --yes");
        cluster.ok("blob gc b --grace 0") == "1\n"
    });
    assert_eq!(cluster.ok("scan blobs/ --keys-only"), before);
}

#[test]
fn a_blob_that_a_restore_brings_back_from_the_garbage_survives_the_collector() {
    let cluster = Cluster::start();
    cluster.run(&words("blob put b/x -"), b"old").ok();
    let before = cluster.ok("scan blobs/ --keys-only");
    let manifest = cluster.kv("get blobs/b/o/x").bytes;
    cluster.run(&words("blob put b/x -"), b"new").ok();
    // The restore of release 0.1.2 writes key by key.
    cluster.run(&words("put blobs/b/o/x -"), &manifest).ok();
    cluster.ok("del --prefix blobs/b/t/ --yes");
    assert_eq!([cluster.ok("blob gc b"), cluster.ok("blob gc b --deep --grace 0")], ["0\n", "1\n"]);
    assert_eq!((cluster.ok("blob get b/x"), cluster.ok("scan blobs/ --keys-only")), ("old".to_owned(), before));
}
