//! Tests behaviour on a full disk: which commands are still accepted, and retrying a state that temporarily can't be
//! loaded.

use super::*;

const SHARD: ShardId = ShardId(1);

fn delete(name: &str) -> Write {
    Write { action: Action::Delete, ..write(name, "") }
}

/// Reports `bytes` of free disk space to every node.
fn report_free_space(cluster: &mut Cluster, bytes: u64) {
    cluster.inputs.values_mut().for_each(|inputs| inputs.push(Input::DiskFree { bytes }));
    cluster.settle();
}

/// Sends an operation to the current leader, retrying on leader changes, because nodes with nearly full disks transfer
/// their leadership away.
fn ask(cluster: &mut Cluster, operation: &Operation) -> Result<Answer, Error> {
    for _ in 0..50 {
        let leader = cluster.leader(SHARD);
        match cluster.answer(leader, SHARD, operation.clone()) {
            Err(error) if [ErrorKind::NotLeader, ErrorKind::NoQuorum].contains(&error.kind()) => {}
            answer => return answer,
        }
    }
    panic!("nobody leads for long enough");
}

#[test]
fn a_disk_that_is_nearly_full_can_be_emptied() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let reserve = Settings::default().disk_reserve_bytes;
    let is_refused = |answer: Result<Answer, Error>| answer.is_err_and(|error| error.kind() == ErrorKind::DiskFull);
    let put = put(write("a", "1"), Durability::Sync);
    let delete = |session| Operation::Write { write: Write { session, ..delete("a") }, durability: None };
    ask(&mut cluster, &put).unwrap();

    report_free_space(&mut cluster, reserve - 1);
    assert!(is_refused(ask(&mut cluster, &put)));
    let Ok(Answer::SessionOpened(session)) = ask(&mut cluster, &Operation::OpenSession(UserId::NOBODY, None)) else {
        panic!("a delete may need a session")
    };
    let stamp = SessionStamp { session, sequence: Sequence(1), floor: Sequence(1), user: UserId::NOBODY };
    ask(&mut cluster, &delete(Some(stamp))).unwrap();
    ask(&mut cluster, &delete(None)).unwrap();

    report_free_space(&mut cluster, reserve / 2 - 1);
    assert!(is_refused(ask(&mut cluster, &delete(None))));
    assert!(is_refused(ask(&mut cluster, &Operation::OpenSession(UserId::NOBODY, None))));

    // The memtables' contents also need disk space, on top of the reserve.
    report_free_space(&mut cluster, reserve);
    assert!(is_refused(ask(&mut cluster, &put)));
    report_free_space(&mut cluster, reserve + 10_000_000);
    ask(&mut cluster, &put).unwrap();
}

#[test]
fn a_node_reports_half_of_its_free_space_as_usable_unless_a_compaction_needs_more() {
    const MIB: u64 = 1024 * 1024;
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let node = NodeId(1);
    cluster.push_input(node, Input::ReserveCompactionHeadroom);

    let mut usable_space_beside = |merge_bytes: u64| {
        cluster
            .push_input(node, Input::Checkpoint(Box::new(CheckpointEvent::CompactionHeadroom { bytes: merge_bytes })));
        report_free_space(&mut cluster, Settings::default().disk_reserve_bytes + 1_000 * MIB);
        cluster.nodes[&node].status().usable_free_bytes
    };
    assert_eq!(usable_space_beside(300 * MIB), 500 * MIB, "the other half has room for this merge");
    assert_eq!(usable_space_beside(800 * MIB), 200 * MIB, "puts end after so many bytes");
    assert_eq!(usable_space_beside(1_100 * MIB), 0, "puts have ended");
}

#[test]
fn a_state_that_can_not_be_loaded_for_now_is_loaded_later() {
    let mut cluster = Cluster::start(3, 1, &Settings::default());
    let leader = cluster.leader(SHARD);
    let node = *cluster.nodes.keys().find(|node| **node != leader).unwrap();
    let replica = cluster.nodes[&node].shard_status(SHARD).unwrap().replica;

    let mut event = CheckpointEvent::TreeFailed { shard: SHARD, replica, reason: "no room".to_owned() };
    let mut pauses = Vec::new();
    for _ in 0..6 {
        let mut inputs = vec![Input::Checkpoint(Box::new(event))];
        let mut ticks = 0;
        let job = loop {
            let mut outputs = Vec::new();
            cluster.now = cluster.now.plus_micros(50_000);
            cluster.nodes.get_mut(&node).unwrap().turn(cluster.now, &mut inputs, &mut outputs);
            let load = outputs.into_iter().find_map(|output| match output {
                Output::Checkpoint(job) if matches!(*job, CheckpointJob::Load { shard: SHARD, .. }) => Some(job),
                _ => None,
            });
            if let Some(job) = load {
                break job;
            }
            ticks += 1;
            assert!(ticks < 1_000, "it is never asked for again");
            inputs = vec![Input::Tick];
        };

        pauses.push(ticks);
        event = CheckpointEvent::LoadDeferred { shard: SHARD, replica, reason: "no room".to_owned() };
        if pauses.len() == 6 {
            cluster.checkpoint(node, *job);
        }
    }
    assert_eq!(pauses, [0, 20, 40, 80, 160, 160]);

    cluster.run_ticks(100);
    ask(&mut cluster, &put(write("a", "1"), Durability::Sync)).unwrap();
    let read = cluster.answer(node, SHARD, get("a", Consistency::Bounded { age_micros_max: 1_000_000 }));
    assert_eq!(value_of(&read), Some("1".to_owned()));
}
