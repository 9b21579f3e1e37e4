//! Client drivers for the benchmarked systems. Each uses the system's native protocol and the client library that its
//! users would use.

use std::sync::Arc;

use bytes::Bytes;
use kv_client::load::{Kv, Target};
use redis::aio::MultiplexedConnection;
use tonic::transport::Channel;

use crate::etcd::wire::{PutRequest, RangeRequest, kv_client::KvClient};

/// A client connection to one of the benchmarked systems. It can be shared by concurrent tasks.
#[derive(Clone)]
pub(crate) enum Driver {
    /// A kv-client instance, which has one connection to each node.
    Kv(Kv),
    /// Unary gRPC calls over a connection to a single kv node.
    KvUnary(kv_proto::v1::kv_client::KvClient<Channel>),
    /// Unary gRPC calls over a connection to a single etcd member.
    Etcd(KvClient<Channel>),
    /// A key-value bucket, accessed with the `async-nats` crate over a connection to a single NATS server.
    Nats(Arc<async_nats::jetstream::kv::Store>),
    /// Connections to the Valkey master, made with the `redis` crate.
    Redis {
        /// A dedicated connection for this task's puts, because `WAITAOF` blocks the whole connection.
        writer: MultiplexedConnection,
        /// A shared connection for gets, on which the `redis` crate pipelines concurrent requests.
        reader: MultiplexedConnection,
        is_alone: bool,
    },
}

impl Target for Driver {
    async fn put(&self, key: &str, value: &Bytes) -> Result<(), String> {
        match self {
            Self::Kv(kv) => kv.put(key, value).await,
            Self::KvUnary(client) => {
                let key = Bytes::copy_from_slice(key.as_bytes());
                let request = kv_proto::v1::PutRequest { key, value: value.clone(), ..Default::default() };
                let answer = client.clone().put(request).await;
                answer.map(|_| ()).map_err(|status| format!("{:?}", status.code()))
            }
            Self::Etcd(client) => {
                let request =
                    PutRequest { key: Bytes::copy_from_slice(key.as_bytes()), value: value.clone(), lease: 0 };
                let answer = client.clone().put(request).await;
                answer.map(|_| ()).map_err(|status| format!("{:?}", status.code()))
            }
            Self::Nats(bucket) => bucket.put(key, value.clone()).await.map(drop).map_err(|error| error.to_string()),
            Self::Redis { writer, is_alone, .. } => {
                let put = redis_put(writer.clone(), *is_alone, key, value).await;
                put.map_err(|error| error.category().to_owned())
            }
        }
    }

    async fn get(&self, key: &str) -> Result<bool, String> {
        match self {
            Self::Kv(kv) => kv.get(key).await,
            Self::KvUnary(client) => {
                let key = Bytes::copy_from_slice(key.as_bytes());
                let request = kv_proto::v1::GetRequest { key, ..Default::default() };
                let answer = client.clone().get(request).await.map_err(|status| format!("{:?}", status.code()))?;
                Ok(answer.into_inner().entry.is_some())
            }
            Self::Etcd(client) => {
                let request = RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() };
                let answer = client.clone().range(request).await.map_err(|status| format!("{:?}", status.code()))?;
                Ok(!answer.into_inner().kvs.is_empty())
            }
            Self::Nats(bucket) => Ok(bucket.get(key).await.map_err(|error| error.to_string())?.is_some()),
            Self::Redis { reader, .. } => {
                let value: Result<Option<Vec<u8>>, _> =
                    redis::cmd("GET").arg(key).query_async(&mut reader.clone()).await;
                value.map(|value| value.is_some()).map_err(|error| error.category().to_owned())
            }
        }
    }
}

/// Number of Valkey replicas that must fsync a put before it counts as complete. Together with the master, they form a
/// majority.
const REPLICAS: u32 = 1;
/// Timeout for Valkey's replicas to acknowledge a put, in milliseconds.
const WAIT_MS: u32 = 5_000;

async fn redis_put(
    mut connection: MultiplexedConnection,
    is_alone: bool,
    key: &str,
    value: &Bytes,
) -> Result<(), redis::RedisError> {
    let mut pipe = redis::pipe();
    pipe.cmd("SET").arg(key).arg(value.as_ref()).ignore();
    if is_alone {
        // A replica reports its progress before it fsyncs, and after that only once per second. With no other clients,
        // it takes a second request to learn of the fsync promptly.
        pipe.cmd("WAIT").arg(REPLICAS).arg(WAIT_MS).ignore();
    }
    pipe.cmd("WAITAOF").arg(1).arg(REPLICAS).arg(WAIT_MS);
    let ((_, reached),): ((u32, u32),) = pipe.query_async(&mut connection).await?;
    match reached >= REPLICAS {
        true => Ok(()),
        false => Err(redis::RedisError::from((redis::ErrorKind::Io, "too few replicas in time"))),
    }
}
