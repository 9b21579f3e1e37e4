//! Tests how a restart changes a node's zone and weight.

use kv_server::testing::until;

use super::*;

#[tokio::test]
async fn a_restart_changes_the_zone_and_the_weight_only_if_they_are_given() {
    let mut cluster = start(1, |config| {
        config.zone = "a".to_owned();
        config.weight = 3;
    })
    .await;
    let client = client(&cluster).await;
    let steps = [(("", 1, false), ("a", 3)), (("b", 1, false), ("b", 3)), (("", 1, true), ("b", 1))];
    for (step, ((zone, weight, sets_weight), expected)) in steps.into_iter().enumerate() {
        // Change the client address too, so that the test can tell when the cluster has recorded the node's new
        // description.
        let port = cluster.addresses(1).unwrap().client.port();
        let address = format!("{}:{port}", ["localhost", "127.0.0.1"][step % 2]);
        let change = |config: &mut Config| {
            config.zone = zone.to_owned();
            config.weight = weight;
            config.sets_weight = sets_weight;
            config.client_address = Some(address.clone());
        };
        cluster.configure(1, change).unwrap();
        restart(&mut cluster, 1).await;
        until(async || member(&client, 1).await.is_some_and(|node| node.client_address == address)).await;
        let node = member(&client, 1).await.unwrap();
        assert_eq!((node.zone.as_str(), node.weight), expected);
    }
}
