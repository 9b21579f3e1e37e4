//! Loads a data set into a new cluster, using the fastest form of batching for each system.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, future::try_join_all, stream};
use kv_client::load::{Keys, Target};
use tokio::time::timeout;

use crate::{
    drivers::Driver,
    etcd::wire::{PutRequest, RequestOp, TxnRequest},
    systems::{NODES, System},
    values::new_value,
};

/// Maximum number of puts per batch, equal to etcd's limit on operations in one transaction. The total size of a
/// batch's values is limited separately, by `BATCH_BYTES`.
const BATCH_PUTS: usize = 128;
const BATCH_BYTES: usize = 128 << 10;
/// Maximum number of batches in flight.
const BATCHES_OUT: usize = 8;
/// Maximum number of attempts to write a batch. Each attempt times out after `ATTEMPT_WAIT`.
const ATTEMPTS: u32 = 3;
const ATTEMPT_WAIT: Duration = Duration::from_secs(20);

/// Preloads the cluster by writing each key once, with a random value of `value_bytes` bytes.
pub(super) async fn fill(system: &System, keys: &Keys, value_bytes: usize) -> Result<(), String> {
    let drivers = system.drivers(system.kind, BATCHES_OUT as u32).await?;
    let puts = BATCH_PUTS.min(BATCH_BYTES / value_bytes);

    let write_from = async |(first, driver): (u64, &Driver)| {
        let numbers = (first..keys.count).take(puts);
        let batch: Vec<_> = numbers.map(|number| (keys.key(number), new_value(value_bytes))).collect();
        write_with_retries(driver, &batch).await
    };
    let batches = (0..keys.count).step_by(puts).zip(drivers.iter().cycle());
    stream::iter(batches).map(write_from).buffer_unordered(BATCHES_OUT).try_collect().await
}

async fn write_with_retries(driver: &Driver, batch: &[(String, Bytes)]) -> Result<(), String> {
    for _ in 0..ATTEMPTS {
        match timeout(ATTEMPT_WAIT, write(driver, batch)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => eprintln!("a batch of keys has failed: {error}"),
            Err(_) => eprintln!("a batch of keys got no answer"),
        }
    }
    Err("the keys could not be written".to_owned())
}

async fn write(driver: &Driver, batch: &[(String, Bytes)]) -> Result<(), String> {
    match driver {
        Driver::Kv(_) | Driver::KvUnary(_) | Driver::Nats(_) => {
            try_join_all(batch.iter().map(|(key, value)| driver.put(key, value))).await.map(drop)
        }
        Driver::Etcd(client) => {
            let puts = batch.iter().cloned().map(|(key, value)| PutRequest { key: key.into(), value, lease: 0 });
            let success = puts.map(|put| RequestOp { request_put: Some(put) }).collect();
            let answer = client.clone().txn(TxnRequest { success, ..Default::default() }).await;
            answer.map(drop).map_err(|status| status.to_string())
        }
        Driver::Redis { writer, .. } => {
            let mut pipe = redis::pipe();
            for (key, value) in batch {
                pipe.cmd("SET").arg(key).arg(value.as_ref());
            }

            // Wait for all replicas. A replica that fell far behind would be disconnected, and would then do a full
            // resync during the measurement.
            pipe.cmd("WAIT").arg(NODES - 1).arg(0);
            pipe.exec_async(&mut writer.clone()).await.map_err(|error| error.to_string())
        }
    }
}
