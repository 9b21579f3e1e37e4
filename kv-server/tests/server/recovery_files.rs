//! Tests that a recovery reports and preserves the files that it skips, and leaves a data directory that the node can
//! use.

use std::{
    fs::{self, File, Permissions},
    os::unix::{
        fs::{MetadataExt, PermissionsExt, chown, symlink},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Command, Output},
    time::{Duration, SystemTime},
};

use kv_server::testing::{TestCluster, until};

use crate::{
    lost_files::{expose, exposed_files},
    recovery::{SERVER, assert_output, recover},
    support::{data_files, files, random_value, start_cluster},
};

const FROM_CHECKPOINTS: &[&str] = &["--from-checkpoints"];
const NOBODY: u32 = 65_534;

fn name(path: &Path) -> &str {
    path.file_name().unwrap().to_str().unwrap()
}

/// Writes the keys `0`, `1` and `2` to a single node so that each ends up in its own checkpoint file, and then kills
/// the node. After each write, waits until the node has confirmed the new checkpoint's digest. Returns the cluster and
/// the three files, oldest first.
async fn node_with_chain() -> (TestCluster, [PathBuf; 3]) {
    let mut cluster = start_cluster(1, 1, |config| config.settings.checkpoint_ticks = 4).await;
    let client = cluster.client().await.unwrap();
    let index = |path: &PathBuf| name(path).split('-').nth(1).unwrap().parse::<u64>().unwrap();
    let is_confirmed = |path: &PathBuf| {
        let note = format!("confirmed-{}-", index(path));
        files(path.parent().unwrap()).iter().any(|file| name(file).starts_with(&note))
    };

    for key in 0..3_usize {
        client.put(key.to_string(), random_value(key.to_string(), 20_000)).await.unwrap();
        until(async || {
            let chain = data_files(&cluster, 1);
            chain.len() == key + 1 && chain.iter().all(is_confirmed)
        })
        .await;
    }
    cluster.kill(1).unwrap();

    let mut chain = data_files(&cluster, 1);
    chain.sort_by_key(index);
    (cluster, chain.try_into().unwrap())
}

/// Returns the arguments of the `recover` command that is suggested on the last line of a recovery report.
fn suggested_arguments(report: &Output) -> Vec<&str> {
    str::from_utf8(&report.stdout).unwrap().lines().last().unwrap().split_whitespace().skip(2).collect()
}

fn run_suggested_command(report: &Output) -> Output {
    recover(&[], &suggested_arguments(report))
}

async fn keys_after_a_start(cluster: &mut TestCluster) -> usize {
    cluster.restart(1).unwrap();
    cluster.ready().await.unwrap();
    cluster.client().await.unwrap().scan_prefix("").await.unwrap().len()
}

fn is_set_aside(data: &Path, content: &[u8]) -> bool {
    files(&data.join("set-aside")).iter().any(|file| fs::read(file).unwrap() == content)
}

#[tokio::test]
async fn a_missing_delta_is_reported_and_the_later_one_survives_a_restart() {
    let (mut cluster, [first, missing, later]) = node_with_chain().await;
    let data = cluster.data(1);
    let contents = [&first, &later].map(|file| fs::read(file).unwrap());
    fs::remove_dir_all(data.join("log")).unwrap();
    let intact = recover(&[&data], FROM_CHECKPOINTS);
    assert!(!String::from_utf8_lossy(&intact.stdout).contains("set-aside"));

    fs::remove_file(&missing).unwrap();
    fs::create_dir_all(data.join("set-aside/recovery-1")).unwrap();
    for file in files(first.parent().unwrap()).iter().filter(|file| **file != later && !name(file).starts_with("conf"))
    {
        File::open(file).unwrap().set_modified(SystemTime::UNIX_EPOCH + Duration::from_hours(24)).unwrap();
    }
    let report = recover(&[&data], FROM_CHECKPOINTS);
    assert_output(
        &report,
        0,
        &[name(&missing), "which is missing", name(&later), "from 1970-01-02", "set-aside/recovery-2"],
    );

    assert_output(&run_suggested_command(&report), 0, &["The cluster continues"]);
    assert_eq!(keys_after_a_start(&mut cluster).await, 1);
    assert!(contents.iter().all(|content| is_set_aside(&data, content)));
}

#[tokio::test]
async fn the_copies_of_skipped_files_are_private() {
    let (cluster, [_, missing, _]) = node_with_chain().await;
    let data = cluster.data(1);
    fs::remove_file(missing).unwrap();
    fs::create_dir_all(data.join("set-aside")).unwrap();
    expose(&data);

    assert_output(&run_suggested_command(&recover(&[&data], &[])), 0, &["The cluster continues"]);
    assert!(!files(&data.join("set-aside")).is_empty());
    assert_eq!(exposed_files(&data.join("set-aside")), Vec::<PathBuf>::new());
}

#[tokio::test]
async fn each_kind_of_corruption_is_reported_with_and_without_a_wal() {
    let (mut cluster, [first, middle, newest]) = node_with_chain().await;
    let data = cluster.data(1);
    let are_named = |parts: &[&str]| {
        assert_output(&recover(&[&data], &[]), 0, parts);
        fs::rename(data.join("log"), data.join("away")).unwrap();
        assert_output(&recover(&[&data], FROM_CHECKPOINTS), 0, parts);
        fs::rename(data.join("away"), data.join("log")).unwrap();
    };

    fs::remove_file(&newest).unwrap();
    are_named(&[name(&newest), "is missing"]);

    let mut corrupt = fs::read(&middle).unwrap();
    corrupt[10_000] ^= 1;
    fs::write(&middle, &corrupt).unwrap();
    are_named(&[&format!("{} can't be used", name(&middle))]);

    fs::write(&first, "no footer").unwrap();
    are_named(&[name(&first), "the file is damaged", "that chain is broken"]);

    fs::create_dir_all(data.join("checkpoints/r99/set-1")).unwrap();
    are_named(&["r99 is a replica that the"]);

    // Without a base file the replica is abandoned, so the next start deletes its directory.
    for base in files(first.parent().unwrap()).iter().filter(|file| name(file).starts_with("base-")) {
        fs::remove_file(base).unwrap();
    }
    fs::remove_dir_all(data.join("log")).unwrap();
    assert_output(&run_suggested_command(&recover(&[&data], FROM_CHECKPOINTS)), 0, &["lost everything"]);
    assert_eq!(keys_after_a_start(&mut cluster).await, 0);
    assert!(is_set_aside(&data, &corrupt));
}

#[tokio::test]
async fn a_log_that_links_to_nowhere_is_refused_until_the_link_is_removed() {
    let (mut cluster, _) = node_with_chain().await;
    let data = cluster.data(1);
    fs::remove_dir_all(data.join("log")).unwrap();
    symlink(data.join("unmounted/log"), data.join("log")).unwrap();
    for flags in [&[], FROM_CHECKPOINTS, &["--from-checkpoints", "--apply"]] {
        assert_output(&recover(&[&data], flags), 3, &["unmounted/log, which does not exist", "remove the link"]);
    }

    fs::remove_file(data.join("log")).unwrap();
    assert_output(&run_suggested_command(&recover(&[&data], FROM_CHECKPOINTS)), 0, &["The cluster continues"]);
    assert_eq!(keys_after_a_start(&mut cluster).await, 3);
}

#[test]
fn a_member_behind_a_dangling_link_is_not_left_out() {
    let host = tempfile::tempdir().unwrap();
    symlink("unmounted/member", host.path().join("member-2")).unwrap();
    assert_output(&recover(&[host.path()], &[]), 6, &["member-2 is a link to", "Mount that disk"]);
}

#[tokio::test]
async fn a_checkpoint_that_cannot_be_read_is_not_skipped_as_corrupt() {
    let (mut cluster, [.., newest]) = node_with_chain().await;
    let data = cluster.data(1);
    let saved = cluster.directory().join("saved");

    // Reading a directory fails for every user, including root.
    fs::rename(&newest, &saved).unwrap();
    fs::create_dir(&newest).unwrap();
    fs::write(newest.join("a-long-name-gives-the-directory-a-size".repeat(5)), "").unwrap();
    assert_output(&recover(&[&data], &[]), 6, &[name(&newest), "Nothing was changed", "run this command again"]);

    fs::remove_dir_all(&newest).unwrap();
    fs::rename(&saved, &newest).unwrap();
    assert_output(&run_suggested_command(&recover(&[&data], &[])), 0, &["The cluster continues"]);
    assert_eq!(keys_after_a_start(&mut cluster).await, 3);
}

/// Recursively lists the files and directories under `path`, including `path` itself, that are owned by root.
fn owned_by_root(path: &Path) -> Vec<PathBuf> {
    let below = fs::read_dir(path).into_iter().flatten().flat_map(|entry| owned_by_root(&entry.unwrap().path()));
    below.chain((path.metadata().unwrap().uid() == 0).then(|| path.to_owned())).collect()
}

#[tokio::test]
async fn only_the_directories_of_replicas_must_be_readable() {
    let (mut cluster, [oldest, ..]) = node_with_chain().await;
    let data = cluster.data(1);
    let foreign = ["", "log", "checkpoints"].map(|part| data.join(part).join("lost+found"));
    foreign.iter().for_each(|path| fs::create_dir(path).unwrap());
    let set_mode = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();

    // Root can read any directory, so it runs the command as another user, who may have no access to the build
    // directory.
    let is_root = rustix::process::geteuid().is_root();
    let mut server = PathBuf::from(SERVER);
    if is_root {
        server = cluster.directory().join("kv-server");
        assert!(Command::new("install").arg(SERVER).arg(&server).status().unwrap().success());
        owned_by_root(cluster.directory()).iter().for_each(|path| chown(path, Some(NOBODY), Some(NOBODY)).unwrap());
    }
    let recover = |arguments: &[&str]| {
        let mut command = Command::new(&server);
        if is_root {
            command.uid(NOBODY).gid(NOBODY);
        }
        command.arg("recover").args(arguments).output().unwrap()
    };

    let checkpoints = oldest.parent().unwrap();
    set_mode(checkpoints, 0o000);
    let refused = recover(&[data.to_str().unwrap()]);
    set_mode(checkpoints, 0o700);
    assert_output(&refused, 6, &[&format!("{}: Permission denied", checkpoints.display())]);

    foreign.iter().for_each(|path| set_mode(path, 0o000));
    let report = recover(&[data.to_str().unwrap()]);
    assert_output(&report, 0, &[]);
    assert_output(&recover(&suggested_arguments(&report)), 0, &["The cluster continues"]);
    assert_eq!(keys_after_a_start(&mut cluster).await, 3);
    foreign.iter().for_each(|path| set_mode(path, 0o700));
}

#[tokio::test]
async fn root_leaves_its_new_files_to_the_user_of_the_node() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: only root can give files to another user");
    }
    let (cluster, [_, missing, _]) = node_with_chain().await;
    let data = cluster.data(1);
    let certificates = tempfile::tempdir().unwrap();
    let issue =
        || Command::new(SERVER).arg("certificates").arg(certificates.path()).args(["--host", "a"]).output().unwrap();
    assert_output(&issue(), 0, &[]);
    for path in [owned_by_root(&data), owned_by_root(certificates.path())].concat() {
        chown(path, Some(NOBODY), Some(NOBODY)).unwrap();
    }

    assert_output(&issue(), 0, &[]);
    assert_eq!(owned_by_root(certificates.path()), Vec::<PathBuf>::new());

    let foreign = [data.join("notes")];
    fs::write(&foreign[0], "root's own").unwrap();
    fs::remove_dir_all(data.join("log")).unwrap();
    fs::remove_file(data.join("lock")).unwrap();
    fs::remove_file(missing).unwrap();
    let report = recover(&[&data], FROM_CHECKPOINTS);
    assert_eq!(owned_by_root(&data), foreign);

    // Make the recovery fail midway: it reads this file only after it has created others.
    fs::create_dir(data.join("users")).unwrap();
    assert_output(&run_suggested_command(&report), 6, &["did not finish"]);
    assert_eq!(owned_by_root(&data), foreign);

    fs::remove_dir(data.join("users")).unwrap();
    assert_output(&run_suggested_command(&report), 0, &["The cluster continues"]);
    assert_eq!(owned_by_root(&data), foreign);
}
