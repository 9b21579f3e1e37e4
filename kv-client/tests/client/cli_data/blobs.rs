//! Tests `kv blob`.

use std::{
    fs,
    io::Write,
    os::unix::{
        fs::{MetadataExt, PermissionsExt, chown},
        process::CommandExt,
    },
    path::Path,
    process::{Command, Stdio},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{Cluster, block_until, json, words};
use crate::fake;

/// Returns a file's mode, uid and gid.
fn mode_and_owner(path: &Path) -> [u32; 3] {
    let metadata = fs::metadata(path).unwrap();
    [metadata.mode(), metadata.uid(), metadata.gid()]
}

#[test]
#[ignore = "slow"]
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
    assert!(fs::read(&copy).unwrap() == bytes);
    assert!(cluster.kv("blob get b/dir/x").bytes == bytes);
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
    cluster.delete_unchecked(pieces.lines().find(|key| key.ends_with("/2")).unwrap());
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
    block_until(|| cluster.ok("scan blobs/b/c/ --keys-only").lines().count() == 2);
    drop(put);
    assert_eq!(cluster.ok("blob get b/x"), "old");
    block_until(|| {
        // Expire the upload's lease immediately instead of waiting for it.
        cluster.delete_unchecked("blobs/b/t/");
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
    // Simulate a restore by release 0.1.2, which writes keys individually.
    cluster
        .runtime
        .block_on(async { cluster.nodes.client().await?.with_record_access().put("blobs/b/o/x", manifest).await })
        .unwrap();
    cluster.delete_unchecked("blobs/b/t/");
    assert_eq!([cluster.ok("blob gc b"), cluster.ok("blob gc b --deep --grace 0")], ["0\n", "1\n"]);
    assert_eq!((cluster.ok("blob get b/x"), cluster.ok("scan blobs/ --keys-only")), ("old".to_owned(), before));
}

#[test]
fn a_replaced_file_keeps_its_mode_and_owner() {
    let cluster = Cluster::start();
    cluster.run(&words("blob put b/x -"), b"new").ok();
    let path = cluster.nodes.directory().join("copy");
    fs::write(&path, "the old bytes").unwrap();
    let _only_root_may = chown(&path, Some(1234), Some(1234));

    for mode in [0o666, 0o440, 0o1750] {
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        let before = mode_and_owner(&path);
        cluster.ok(&format!("blob get b/x {}", path.display()));
        assert_eq!(mode_and_owner(&path), before);
        assert_eq!(fs::read(&path).unwrap(), b"new");
    }
}

#[test]
fn another_users_file_is_only_replaced_if_it_is_writable() {
    let cluster = Cluster::start();
    cluster.run(&words("blob put b/x -"), b"new").ok();
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o777)).unwrap();
    let path = directory.path().join("copy");
    fs::write(&path, "old").unwrap();
    // Only root can act as two users.
    if chown(&path, Some(1234), Some(1234)).is_err() {
        return;
    }
    // The other user may have no access to the build directory.
    let kv = directory.path().join("kv");
    assert!(Command::new("install").arg(env!("CARGO_BIN_EXE_kv")).arg(&kv).status().unwrap().success());

    for (mode, code, content) in [(0o644, 1, "old"), (0o666, 0, "new")] {
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        let before = mode_and_owner(&path);
        let mut get = Command::new(&kv);
        get.env_clear().env("KV_ENDPOINTS", cluster.nodes.url()).env("KV_TIMEOUT", "60s").uid(4321).gid(4321);
        let ended = get.args(["blob", "get", "b/x"]).arg(&path).output().unwrap();
        assert_eq!(ended.status.code(), Some(code), "{ended:?}");
        assert_eq!(fs::read_to_string(&path).unwrap(), content);
        assert_eq!(mode_and_owner(&path), before);
    }
}

#[test]
fn a_signal_leaves_no_temporary_file() {
    // The manifest references a single 3-byte piece, and the fake node never responds to reads of that piece.
    let nodes = fake::Cluster::start(1);
    let manifest = format!("\x01\x07{}\x03{}", "\0".repeat(15), "\0".repeat(7 + 8 + 32));
    nodes.store.lock().write("blobs/b/o/x", manifest.leak());
    nodes.store.lock().silent_key = Some(format!("blobs/b/c/{:032x}/0", 7).into());

    let directory = tempfile::tempdir().unwrap();
    let files = || fs::read_dir(directory.path()).unwrap().count();
    for signal in [Signal::SIGTERM, Signal::SIGUSR1] {
        let mut get = Command::new(env!("CARGO_BIN_EXE_kv"));
        get.env_clear().env("KV_ENDPOINTS", nodes.url()).env("KV_TIMEOUT", "60s").stderr(Stdio::piped());
        let get = get.args(["blob", "get", "b/x"]).arg(directory.path().join("copy")).spawn().unwrap();
        block_until(|| files() == 1);

        kill(Pid::from_raw(get.id().try_into().unwrap()), signal).unwrap();
        let ended = get.wait_with_output().unwrap();
        assert_eq!(files(), 0);
        assert!(String::from_utf8_lossy(&ended.stderr).contains("The file is unchanged."), "{ended:?}");
    }
}

#[test]
fn the_file_of_contexts_keeps_its_owner() {
    let mut cluster = Cluster::start();
    let path = cluster.nodes.directory().join("contexts.toml");
    cluster.variables.push(("KV_CONTEXTS", path.display().to_string()));
    cluster.ok(&format!("context add one {}", cluster.nodes.url()));
    let _only_root_may = chown(&path, Some(1234), Some(1234));
    let before = mode_and_owner(&path);

    cluster.ok("context use one");
    assert_eq!(mode_and_owner(&path), before);
    assert_eq!(mode_and_owner(&path.with_extension("toml.clusters")), before);
}

#[test]
fn files_that_are_put_into_a_folder_keep_their_names() {
    let cluster = Cluster::start();
    let directory = cluster.nodes.directory().display();
    for name in ["cat", "dog"] {
        fs::write(format!("{directory}/{name}"), name).unwrap();
        cluster.ok(&format!("blob put b/photos/ {directory}/{name}"));
    }
    assert_eq!(cluster.ok("blob ls b"), "photos/cat\t3\nphotos/dog\t3\n");

    assert!(cluster.ok(&format!("blob put c/ {directory}/cat -o table")).ends_with(" as c/cat\n"));
    cluster.kv("blob put c/ -").fails(2, "name the blob");
}

#[test]
fn a_blob_whose_name_ends_with_a_slash_can_be_read_and_removed_but_not_overwritten() {
    let cluster = Cluster::start();
    let file = cluster.nodes.directory().join("cat");
    fs::write(&file, "file").unwrap();

    cluster.runtime.block_on(async { cluster.nodes.client().await?.blobs("b").put("photos/", "old").await }).unwrap();

    cluster.run(&words("blob put b/photos/ -"), b"piped").fails(2, "name the blob");
    cluster.ok(&format!("blob put b/photos/ {}", file.display()));
    assert_eq!(cluster.ok("blob get b/photos/"), "old");
    cluster.ok("blob rm b/photos/");
    assert_eq!(cluster.ok("blob ls b"), "photos/cat\t4\n");
}
