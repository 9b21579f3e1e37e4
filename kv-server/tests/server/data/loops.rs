//! Nodes with several event loops.

use std::time::Duration;

use futures_util::future::join_all;
use kv_proto::v1;
use kv_server::{Ending, testing::until};
use tokio::time::timeout;
use tonic::transport::Endpoint;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use crate::data::support::{PATIENCE, Watches, cluster, fill, node, patient, watch};

#[tokio::test]
async fn callers_on_all_loops_see_each_other_and_the_nodes_end() {
    let (mut cluster, client) = cluster(3, 4, |config| config.loops = 4).await;
    let mut watches = Watches::open(node(&cluster, 1).await).await;
    watches.start(watch(1, "k/")).await;
    let callers = (0..6).map(async |caller| {
        let mut node = node(&cluster, 1).await;
        for round in 0..20 {
            let (key, value) = (format!("k/{caller}"), round.to_string());
            let put = v1::PutRequest { key: key.clone().into(), value: value.clone().into(), ..Default::default() };
            node.put(patient(put)).await.unwrap();
            assert_eq!(client.get(key).await.unwrap().unwrap().value, value);
        }
    });
    join_all(callers).await;
    assert_eq!(watches.events(120).await.0.len(), 120);

    let server = cluster.server(2).unwrap();
    server.shutdown();
    assert_eq!(timeout(PATIENCE, server.ended()).await.unwrap(), Ending::Shutdown);
    cluster.kill(1).unwrap();
    until(async || !matches!(watches.responses.message().await, Ok(Some(_)))).await;
    cluster.restart(1).unwrap();
    fill(&client, "later", 10, 1).await;
}

#[tokio::test]
async fn no_loop_answers_while_the_first_one_hangs() {
    let (mut cluster, _client) = cluster(1, 1, |config| config.loops = 2).await;
    let address = format!("http://{}", cluster.addresses(1).unwrap().client);
    let mut health = HealthClient::new(Endpoint::from_shared(address).unwrap().connect().await.unwrap());
    for is_resumed in [true, false] {
        health.check(HealthCheckRequest::default()).await.unwrap();
        cluster.faults(1).unwrap().pause();
        until(async || timeout(Duration::from_secs(1), health.check(HealthCheckRequest::default())).await.is_err())
            .await;
        if is_resumed {
            cluster.faults(1).unwrap().resume();
        }
    }
    // This waits for all threads.
    cluster.kill(1).unwrap();
}
