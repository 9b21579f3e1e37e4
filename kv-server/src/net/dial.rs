//! Opens connections to other nodes.
//!
//! With TLS all of them go to the port for peers, because a node's certificate has no rights at the port for clients.
//! Without TLS, calls that are passed on go to the port for clients, where every version takes them.

use std::{sync::Arc, time::Duration};

use kv_client::transport::{self, NotConnected};
use kv_proto::limits::{PEER_KEEPALIVE_INTERVAL, PEER_KEEPALIVE_WAIT};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use crate::{
    net::{
        accept::socket::Stream,
        http2,
        tls::{NODE_NAME, NodeTls, TlsMode},
    },
    support::log_rate_limit::LogRateLimit,
};

/// Time limit to connect, once the name is resolved.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a connection is probed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PingFrequency {
    /// Often enough to notice a partition as soon as an election would.
    Frequent,
    /// Seldom. For connections with long messages, behind which the answer to a ping may wait.
    Rare,
}

/// Opens a node's connections, with its certificates if it has any.
pub(crate) struct Dialer {
    tls: Option<Arc<NodeTls>>,
    /// Limits the log messages about failed TLS handshakes.
    failures: LogRateLimit,
    /// The connections on which traced calls are passed on.
    #[cfg(feature = "traces")]
    pub(crate) for_traces: std::sync::Mutex<std::collections::BTreeMap<kv_core::types::NodeId, Channel>>,
}

impl Dialer {
    pub(crate) fn new(tls: Option<Arc<NodeTls>>) -> Self {
        Self {
            tls,
            failures: LogRateLimit::default(),
            #[cfg(feature = "traces")]
            for_traces: Default::default(),
        }
    }

    /// Connects to a node: at `peer` with TLS, or at `plain` without it.
    pub(crate) async fn connect(&self, peer: &str, plain: &str, pings: PingFrequency) -> Result<Channel, NotConnected> {
        if let Some(tls) = &self.tls {
            transport::resolve(peer).await?;
            let connecting =
                transport::connect_tls(endpoint(peer, pings)?, Arc::clone(&tls.keys().to_peers), Some(NODE_NAME));
            let late = |_| Err(NotConnected::Unreachable("no answer in time".to_owned()));
            match (timeout(CONNECT_TIMEOUT, Box::pin(connecting)).await.unwrap_or_else(late), tls.config.mode) {
                (Err(NotConnected::Plain | NotConnected::Closed), TlsMode::Accept) => {}
                // Others log only that the peer is missing, or the first reason for it.
                (Err(reason @ (NotConnected::Denied(_) | NotConnected::Plain)), mode) => {
                    let tries_plain = mode == TlsMode::Accept;
                    if let Some(unsaid) = self.failures.check() {
                        tracing::warn!(peer, %reason, tries_plain, unsaid, "TLS connection to a peer failed");
                    }
                    if !tries_plain {
                        return Err(reason);
                    }
                }
                (connected, _) => return connected,
            }
        }
        transport::resolve(plain).await?;
        transport::connect_plain(endpoint(plain, pings)?).await
    }

    /// Connects to a port for peers without HTTP/2. A node with TLS opens no such connection without it. The caller limits the time.
    pub(crate) async fn connect_raw(&self, peer: &str) -> Result<Box<dyn Stream>, NotConnected> {
        let endpoint = transport::endpoint(peer)?.connect_timeout(CONNECT_TIMEOUT);
        Ok(match &self.tls {
            Some(tls) => {
                let opening = transport::open_tls(&endpoint, Arc::clone(&tls.keys().to_peers), Some(NODE_NAME));
                Box::new(Box::pin(opening).await?)
            }
            None => Box::new(transport::open_tcp(&endpoint).await?),
        })
    }

    /// Connects to a member, to pass calls on. `peers` has its configured address for peers, then the one on the map.
    /// With TLS it tries the last of these first.
    pub(crate) async fn connect_member(
        &self,
        mut peers: Vec<String>,
        for_clients: &str,
        pings: PingFrequency,
    ) -> Result<Channel, NotConnected> {
        match (self.connect(&peers.pop().unwrap_or_default(), for_clients, pings).await, peers.pop()) {
            (Err(_), Some(configured)) if self.tls.is_some() => self.connect(&configured, for_clients, pings).await,
            (connected, _) => connected,
        }
    }
}

fn endpoint(address: &str, pings: PingFrequency) -> Result<Endpoint, NotConnected> {
    let endpoint = http2::peer_endpoint(transport::endpoint(address)?).connect_timeout(CONNECT_TIMEOUT);
    Ok(match pings {
        PingFrequency::Frequent => {
            endpoint.http2_keep_alive_interval(PEER_KEEPALIVE_INTERVAL).keep_alive_timeout(PEER_KEEPALIVE_WAIT)
        }
        PingFrequency::Rare => endpoint,
    })
}
