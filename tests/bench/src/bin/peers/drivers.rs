//! The clients of each system: its own protocol, and the client library that its users have.

use bytes::Bytes;
use kv_client::load::{Kv, Target};
use redis::aio::MultiplexedConnection;
use tonic::transport::Channel;

use crate::etcd::wire::{PutRequest, RangeRequest, kv_client::KvClient};

/// A connection to a system, which several callers may share.
#[derive(Clone)]
pub(crate) enum Driver {
    /// kv-client, with one connection to each node.
    Kv(Kv),
    /// Single gRPC calls on a connection to one node.
    KvUnary(kv_proto::v1::kv_client::KvClient<Channel>),
    /// gRPC on a connection to one member.
    Etcd(KvClient<Channel>),
    /// The redis crate on connections to the master.
    Redis {
        /// The caller's own connection for puts, since `WAITAOF` blocks a connection.
        writer: MultiplexedConnection,
        /// A shared connection for gets. The crate pipelines concurrent requests.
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
            Self::Redis { reader, .. } => {
                let value: Result<Option<Vec<u8>>, _> =
                    redis::cmd("GET").arg(key).query_async(&mut reader.clone()).await;
                value.map(|value| value.is_some()).map_err(|error| error.category().to_owned())
            }
        }
    }
}

/// The replicas that must have synced a put. With the master they are a majority.
const REPLICAS: u32 = 1;
/// Milliseconds that a put waits for replicas.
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
        // A replica answers before it syncs, and then once a second. Without other callers, only a second question finds the sync.
        pipe.cmd("WAIT").arg(REPLICAS).arg(WAIT_MS).ignore();
    }
    pipe.cmd("WAITAOF").arg(1).arg(REPLICAS).arg(WAIT_MS);
    let ((_, reached),): ((u32, u32),) = pipe.query_async(&mut connection).await?;
    match reached >= REPLICAS {
        true => Ok(()),
        false => Err(redis::RedisError::from((redis::ErrorKind::Io, "too few replicas in time"))),
    }
}
