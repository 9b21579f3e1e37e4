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
    /// The redis crate on a connection to the master. It combines concurrent requests.
    Redis {
        /// The connection.
        connection: MultiplexedConnection,
        /// Puts wait until this number of replicas has synced the write. `WAITAOF` is in the same message.
        replicas: u32,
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
            Self::Redis { connection, replicas, is_alone } => {
                let put = redis_put(connection.clone(), *replicas, *is_alone, key, value).await;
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
            Self::Redis { connection, .. } => {
                let value: Result<Option<Vec<u8>>, _> =
                    redis::cmd("GET").arg(key).query_async(&mut connection.clone()).await;
                value.map(|value| value.is_some()).map_err(|error| error.category().to_owned())
            }
        }
    }
}

/// Milliseconds that a put waits for replicas.
const WAIT_MS: u32 = 5_000;

async fn redis_put(
    mut connection: MultiplexedConnection,
    replicas: u32,
    is_alone: bool,
    key: &str,
    value: &Bytes,
) -> Result<(), redis::RedisError> {
    if replicas == 0 {
        return redis::cmd("SET").arg(key).arg(value.as_ref()).query_async(&mut connection).await;
    }
    let mut pipe = redis::pipe();
    pipe.cmd("SET").arg(key).arg(value.as_ref()).ignore();
    if is_alone {
        // A replica answers before it syncs, and then once a second. Without other callers, only a second question finds the sync.
        pipe.cmd("WAIT").arg(replicas).arg(WAIT_MS).ignore();
    }
    pipe.cmd("WAITAOF").arg(1).arg(replicas).arg(WAIT_MS);
    let ((_, reached),): ((u32, u32),) = pipe.query_async(&mut connection).await?;
    match reached >= replicas {
        true => Ok(()),
        false => Err(redis::RedisError::from((redis::ErrorKind::Io, "too few replicas in time"))),
    }
}
