//! Tests `kv config` and `kv doctor`.

use super::*;

#[test]
fn a_setting_is_set_listed_and_unset_and_a_mistake_changes_nothing() {
    let cluster = Cluster::start();
    let listed = || json(&cluster.ok("config list -o json"));
    block_until(|| cluster.kv("config set split-bytes 1073741824").code == 0);
    let before = listed();
    assert_eq!(before["split-bytes"], json(r#"{"value": "1GiB", "nodes": {"1": "1GiB"}}"#));
    cluster.kv("config set split-size 1GiB").fails(2, "the nearest is `split-bytes`");
    cluster.kv("config set split-bytes 2GB").fails(2, "the nearest value is `2GiB`");
    cluster.kv("config set Replication 01").fails(2, "--yes");
    assert_eq!(listed(), before);
    cluster.ok("config unset split-bytes");
    assert_eq!(listed()["split-bytes"], json(r#"{"value": null, "nodes": {"1": "4GiB"}}"#));
    let help = cluster.ok("config set --help");
    let table = cluster.ok("config list");
    for name in before.as_object().unwrap().keys() {
        assert!(help.contains(name), "{name}");
        assert!(table.contains(name), "{name}");
    }
}

#[test]
fn the_doctors_exit_code_reflects_its_worst_finding() {
    let cluster = Cluster::start();
    let store = tempfile::tempdir().unwrap();
    let doctor = || cluster.kv("doctor --ignore no-failure-tolerated,file-limit,slow-syncs -o json");
    block_until(|| doctor().code == 0);
    assert!(cluster.kv("doctor").out.contains("Add 2 nodes"));
    cluster.kv("doctor --ignore backups").fails(2, "similar value exists: 'backup'");
    cluster.ok("upgrade hold");
    assert!(doctor().out.contains("An upgrade is held"));
    cluster.ok("upgrade finish");
    cluster.ok(&format!("backup {}", store.path().display()));
    let faults = cluster.nodes.faults(1).unwrap();
    faults.advance_clock(Duration::from_mins(30 * 60 + 1));
    let ran = doctor();
    assert_eq!(
        (ran.code, json(&ran.out)["findings"][0]["what"].as_str()),
        (10, Some("The last backup is 30 hours old"))
    );
    faults.fill_disk(true);
    block_until(|| doctor().code == 11);
}
