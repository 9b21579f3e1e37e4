//! The runbooks that stop and start nodes, mostly from `docs/running.md`.

use kv_tests::harness::AGING_FLAGS;

use super::site::{Site, Stop};

/// Restarts each node in turn. A new leader writes an entry, so the leader of the meta shard goes last: the other two
/// nodes then start with that shard's log as aging left it.
async fn restart_each_node(site: &mut Site, stop: Stop) {
    let status = site.client().await.status().await.unwrap();
    let leader = status.shards[0].leader.map(|node| node.0 as usize);
    let mut machines = site.running();
    machines.sort_by_key(|machine| Some(*machine) == leader);
    for machine in machines {
        site.restart(machine, stop).await;
    }
}

#[tokio::test]
async fn each_node_becomes_ready_without_a_write_after_a_graceful_stop_and_after_a_kill() {
    let mut site = Site::aged("").await;
    restart_each_node(&mut site, Stop::Terminate).await;
    site.verify().await;

    site.age().await;
    restart_each_node(&mut site, Stop::Kill).await;
    site.finish().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn all_nodes_stop_and_start_together_and_change_their_memory_budget() {
    let mut site = Site::aged("").await;
    site.stop(&[1, 2, 3], Stop::Terminate).await;
    (1..=3).for_each(|machine| site.start(machine));
    site.verify().await;

    site.age().await;
    site.stop(&[1, 2, 3], Stop::Kill).await;
    (1..=3).for_each(|machine| site.start(machine));
    site.verify().await;

    // Raise the budget while the level is held, as in an upgrade, and then lower it again.
    site.run("kv upgrade hold");
    site.age().await;
    let (small, large) = (AGING_FLAGS.join(" "), "--memory-bytes 1GiB");
    site.rolling_restart(|flags| flags.replace(&small, large)).await;
    site.run("kv upgrade finish");
    site.rolling_restart(|flags| flags.replace(large, &small)).await;
    site.finish().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_changes_its_directory_and_its_address_and_repairs_deleted_files() {
    let mut site = Site::aged("").await;
    for (machine, command) in [(1, "mv data/1 moved/1"), (2, "cp -al data/2 moved/2; rm -r moved/2/index")] {
        site.run(&format!("kv node can-stop {machine} --wait 2m"));
        site.stop(&[machine], Stop::Terminate).await;
        site.run(&format!("mkdir -p moved; {command}"));
        site.machine(machine).data = format!("moved/{machine}");
        site.start(machine);
        site.verify().await;
    }

    // A cleanup job deletes the WAL and the checkpoints of a running node, which must restart from its repaired files.
    site.age().await;
    site.run("rm data/3/log/*.log; find data/3/checkpoints -name 'base-*' ! -name '*.new' -delete");
    site.run_until_success("kv doctor | grep files-lost").await;
    site.verify().await;
    site.restart(3, Stop::Kill).await;
    site.verify().await;

    site.change_peer_address(2);
    site.restart(2, Stop::Terminate).await;
    site.finish().await;
}
