//! The runbooks of `docs/members.md` that change the members, replicas and shards of a running cluster.

use super::site::{Site, Stop};

/// Returns the number of replicas of each data shard. The meta shard has its own rule.
async fn replica_counts(site: &Site) -> Vec<usize> {
    let shards = site.client().await.admin().shards().await.unwrap();
    shards.iter().filter(|shard| shard.arc.is_some()).map(|shard| shard.replicas.len()).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_node_is_added_and_another_is_drained_and_decommissioned() {
    let mut site = Site::aged("").await;
    site.start(4);
    site.settle().await;
    site.verify().await;

    // The new node's replicas began with Raft snapshots.
    site.age().await;
    site.restart(4, Stop::Terminate).await;
    site.run("kv node drain 2 --wait 5m");
    site.stop(&[2], Stop::Terminate).await;
    site.verify().await;
    site.start(2);
    site.run("kv node drain 2 --cancel");
    site.settle().await;
    site.verify().await;

    site.age().await;
    site.run("kv node remove 1 --wait 5m");
    assert_eq!(site.wait_for_exit(1).await.code(), Some(3));
    site.finish().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lost_node_is_replaced_at_its_address_by_a_new_node_and_automatically() {
    let mut site = Site::aged("--shards-per-node 0").await;
    site.lose(3).await;
    site.start(3);
    site.settle().await;
    site.verify().await;
    assert_eq!(site.node(3).await, 4);

    site.age().await;
    site.lose(2).await;
    let contact = site.machine(1).addresses.peer;
    let flags = &mut site.machine(4).flags;
    *flags = format!("--join {contact} {}", flags.splitn(3, ' ').last().unwrap());
    site.start(4);
    site.wait_until_ready().await;
    site.run("kv node remove 2 --wait 5m");
    site.verify().await;

    // With a spare node, the cluster repairs itself. `can-stop` only allows each node once that is complete.
    site.start(5);
    site.run("kv config set repair-minutes 1");
    site.settle().await;
    site.age().await;
    site.lose(1).await;
    site.run_until_success("kv status | grep 'can lose now: 1 node'").await;
    site.finish().await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_shard_is_split_and_moved_and_the_number_of_replicas_changes() {
    let mut site = Site::aged("--shards-per-node 0").await;
    site.run("kv shard split 12 --wait 5m");
    site.verify().await;
    assert_eq!(replica_counts(&site).await, [3; 13]);

    site.start(4);
    site.start(5);
    site.settle().await;
    site.age().await;
    site.run("kv config set replication 5");
    site.settle().await;
    site.verify().await;
    assert_eq!(replica_counts(&site).await, [5; 13]);

    site.age().await;
    site.run("kv config set replication 3");
    site.settle().await;
    site.verify().await;
    assert_eq!(replica_counts(&site).await, [3; 13]);

    let shard = site.client().await.admin().shards().await.unwrap().pop().unwrap();
    let holders: Vec<_> = shard.replicas.iter().map(|replica| replica.node.0).collect();
    let other = (1..=5).find(|node| !holders.contains(node)).unwrap();
    site.run(&format!("kv shard move {} --from {} --to {other} --wait 5m", shard.shard, holders[0]));
    site.finish().await;
}
