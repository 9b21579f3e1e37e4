//! Tests backups against SeaweedFS, a real S3-compatible object store, running on loopback.

use std::{
    fs,
    net::TcpListener,
    process::{Command, Stdio},
    sync::mpsc,
};

use kv_server::testing::TestCluster;

use super::{
    s3::{URL, variables},
    undo::Mistake,
};
use crate::cli_data::{Cluster, Running, block_until, json};

#[test]
#[ignore = "needs `weed` of SeaweedFS on the PATH"]
fn a_backup_goes_to_seaweedfs_in_parts_and_comes_back() {
    let mut old = Cluster::of(TestCluster::start_with(1, None, |config| config.shards = 1));
    let mut new = Cluster::start();
    let directory = old.path("weed");
    fs::create_dir(&directory).unwrap();
    let ports =
        [(); 8].map(|()| TcpListener::bind("127.0.0.1:0").unwrap()).map(|port| port.local_addr().unwrap().port());
    let flags = ["s3", "master", "volume", "filer"].map(|part| [format!("-{part}.port"), format!("-{part}.port.grpc")]);
    let mut weed = Command::new("weed");
    weed.args(["server", "-s3", "-dir=.", "-ip=127.0.0.1", "-master.telemetry=false", "-s3.port.iceberg=0"])
        .args([
            "-master.volumeSizeLimitMB=64",
            "-volume.max=32",
            "-filer.localSocket=filer.sock",
            "-s3.localSocket=s3.sock",
        ])
        .args(flags.concat().iter().zip(ports).map(|(flag, port)| format!("{flag}={port}")));
    // SeaweedFS reads its admin credentials from the same environment variables, and creates the bucket on the first
    // write.
    let child = weed.envs(variables(ports[0])).current_dir(directory).stderr(Stdio::null()).spawn().unwrap();
    let _weed = Running { child, lines: mpsc::channel().1 };
    old.variables = variables(ports[0]);
    new.variables = variables(ports[0]);
    block_until(|| old.kv(&format!("backup {URL}")).code == 0);

    old.fill(24, 1 << 20);
    old.ok(&format!("backup {URL}"));
    old.ok("put key-1 changed");
    assert_eq!(json(&old.ok(&format!("backup {URL} --keep 1 -o json")))["removed"], 2);
    new.ok(&format!("restore {URL}"));
    assert!(new.content() == old.content());

    let (identity, recipient) = old.identity("identity");
    let Mistake { content, undo, .. } = Mistake::make(&old, URL, &format!("--encrypt-to {recipient}"));
    old.ok(&format!("{undo} --yes --identity {identity}"));
    assert!(old.content() == content);

    old.variables.push(("AWS_SECRET_ACCESS_KEY", "wrong".to_owned()));
    old.kv(&format!("backup {URL}")).fails(5, "SignatureDoesNotMatch");
}
