//! Tests a recovery whose only survivor has no replicas: the power is lost at each step, and the recovery is run again.

use kv_core::{
    bootstrap::BootstrapRecord,
    identity::ClusterIncarnation,
    log::{Log, LogSettings},
    recovery::{Disks, Recovery, RecoveryError, execute_recovery, read_surviving_node},
    testing::bootstrap_record,
    types::NodeId,
};
use kv_sim::disk::SimDisk;

fn settings() -> LogSettings {
    LogSettings { segment_bytes: 8 * 1024, ..LogSettings::default() }
}

fn recover(disk: &SimDisk, record: &BootstrapRecord, node: NodeId) -> Result<(), RecoveryError> {
    let mut disks = Disks { node, files: disk.files(), checkpoints: disk.files(), log: disk.log() };
    let survivor = read_surviving_node(&mut disks, record, None, &settings(), |_| {})?;
    let recovery = Recovery::plan(record, None, std::slice::from_ref(&survivor));
    let incarnation = ClusterIncarnation { number: 1, run: 1 };
    execute_recovery(&recovery, record.cluster_id(), incarnation, vec![(survivor, disks)], &settings())
}

#[test]
fn an_interrupted_recovery_of_a_member_without_replicas_can_be_run_again() {
    let record = bootstrap_record(9, 1, 1);
    let map = record.layout();
    let has_no_replica = |node: &NodeId| map.shards.iter().all(|row| row.replica_on(*node).is_none());
    let node = (1..=9).map(NodeId).find(has_no_replica).unwrap();

    for steps in 0.. {
        let disk = SimDisk::new();
        Log::create(disk.log(), settings()).unwrap();
        disk.power_off_after(steps);
        if recover(&disk, &record, node).is_ok() {
            assert!(steps > 10);
            break;
        }

        disk.crash(&mut fastrand::Rng::with_seed(steps));
        recover(&disk, &record, node).unwrap_or_else(|error| panic!("interrupted after {steps} steps: {error}"));
    }
}
