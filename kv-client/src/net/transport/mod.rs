//! Connections with TLS, for the client and the server alike. Both speak TLS 1.3 only, by rustls with ring.
//!
//! Each configuration names its provider of cryptography, so an application's own choice for its process has no effect here.

mod explain;
mod observed;
pub mod pem;
mod resolver;

use std::{error::Error, fmt, io, sync::Arc};

use futures_util::future::BoxFuture;
use hyper_util::{
    client::legacy::connect::{HttpConnector, dns::Name},
    rt::TokioIo,
};
use kv_core::types::NodeId;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::{
    metadata::MetadataMap,
    transport::{Channel, Endpoint, Uri},
};
use tower::{ServiceExt, service_fn};

use self::observed::Observed;
pub use self::{explain::explain, observed::OnData, resolver::resolve};

/// Connects to nodes.
pub trait Dial: Send + Sync + 'static {
    /// Connects to the node that has this address for clients.
    fn dial<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, Result<Channel, NotConnected>>;

    /// The same for a single stream. If the connection takes long frames, it must call `on_data` while they arrive.
    fn dial_observed<'a>(
        &'a self,
        node: NodeId,
        address: &'a str,
        _on_data: OnData,
    ) -> BoxFuture<'a, Result<Channel, NotConnected>> {
        self.dial(node, address)
    }

    /// The metadata by which nodes know the caller.
    fn metadata(&self) -> MetadataMap {
        MetadataMap::new()
    }
}

/// Why there is no connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotConnected {
    /// The address does not serve at the moment.
    Unreachable(String),
    /// The other end closed the connection during the handshake. It may be busy, or speak no TLS.
    Closed,
    /// The other end answered, but not with TLS.
    Plain,
    /// One end does not accept the other. Another attempt ends in the same way.
    Denied(String),
}

impl fmt::Display for NotConnected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable(reason) | Self::Denied(reason) => reason,
            Self::Closed => "it closed the connection during the TLS handshake: it is busy, or runs without TLS",
            Self::Plain => "it answers without TLS: start it with --tls-cert, or connect without TLS",
        })
    }
}

/// The provider of cryptography.
#[must_use]
#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange, but it builds quickly and with a C compiler alone"
)]
pub fn provider() -> Arc<CryptoProvider> {
    use rustls::crypto::ring::{default_provider, kx_group};
    // With P-384, which rustls prefers, a handshake takes several times as long. TLS 1.3 requires P-256 of every client.
    Arc::new(CryptoProvider { kx_groups: vec![kx_group::X25519, kx_group::SECP256R1], ..default_provider() })
}

/// The settings of a caller that trusts these authorities, and may have a certificate of its own.
#[must_use]
pub fn client_config(authorities: Arc<RootCertStore>, own: Option<Arc<CertifiedKey>>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring has cipher suites for TLS 1.3")
        .with_root_certificates(authorities);
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    Arc::new(config)
}

/// The host of `host:port`, without the brackets of an IPv6 address.
#[must_use]
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// Whether a certificate has this DNS name or IP address. It says nothing about the certificate's validity.
#[must_use]
pub fn names(certificate: &CertificateDer<'_>, host: &str) -> bool {
    match (ParsedCertificate::try_from(certificate), ServerName::try_from(host)) {
        (Ok(certificate), Ok(name)) => rustls::client::verify_server_name(&certificate, &name).is_ok(),
        _ => false,
    }
}

/// The endpoint at `host:port`. Its scheme is `http` with TLS too: if an application enables tonic's own TLS, tonic
/// refuses `https` without its own settings.
///
/// # Errors
/// If the text is no address.
pub fn endpoint(address: &str) -> Result<Endpoint, NotConnected> {
    Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| NotConnected::Unreachable("not an address; write host:port".to_owned()))
}

/// Connects without TLS.
///
/// # Errors
/// If the address does not answer.
pub async fn connect_plain(endpoint: Endpoint) -> Result<Channel, NotConnected> {
    connect_plain_observed(endpoint, None, Reconnect::Yes).await
}

/// Whether a channel without TLS connects again by itself, to whoever has the address by then.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reconnect {
    Yes,
    #[cfg(any(feature = "backup", feature = "cli"))]
    No,
}

pub(crate) async fn connect_plain_observed(
    endpoint: Endpoint,
    on_data: Option<OnData>,
    reconnect: Reconnect,
) -> Result<Channel, NotConnected> {
    let own = endpoint.clone();
    let mut may_connect = true;
    let connector = service_fn(move |_: Uri| {
        let endpoint = own.clone();
        let on_data = on_data.clone();
        let connects = std::mem::replace(&mut may_connect, reconnect == Reconnect::Yes);
        async move {
            if !connects {
                return Err(io::Error::other("the connection was closed"));
            }
            let socket = open_tcp(&endpoint).await.map_err(|reason| io::Error::other(reason.to_string()))?;
            io::Result::Ok(TokioIo::new(Observed { socket, on_data }))
        }
    });
    endpoint.connect_with_connector(connector).await.map_err(|error| unreachable(&error))
}

/// Connects with TLS. The other end's certificate must name the endpoint's host, and `further_name` if there is one.
/// The channel has one connection, and does not connect again. The caller limits the time of the handshake.
///
/// # Errors
/// If the address does not answer, or the handshake fails.
pub async fn connect_tls(
    endpoint: Endpoint,
    config: Arc<ClientConfig>,
    further_name: Option<&str>,
) -> Result<Channel, NotConnected> {
    connect_tls_observed(endpoint, config, further_name, None).await
}

pub(crate) async fn connect_tls_observed(
    endpoint: Endpoint,
    config: Arc<ClientConfig>,
    further_name: Option<&str>,
    on_data: Option<OnData>,
) -> Result<Channel, NotConnected> {
    let socket = open_tls(&endpoint, config, further_name).await?;
    let address = address_of(&endpoint);
    let origin: Uri = format!("https://{address}").parse().map_err(|error| unreachable(&error))?;

    // The handshake is done already, so the connector hands out that one stream, and fails if tonic connects again.
    let mut stream = Some(TokioIo::new(Observed { socket, on_data }));
    let once = service_fn(move |_: Uri| {
        std::future::ready(stream.take().ok_or_else(|| io::Error::other("the connection was closed")))
    });
    endpoint.origin(origin).connect_with_connector(once).await.map_err(|error| unreachable(&error))
}

/// Opens the stream on which [`connect_tls`] speaks HTTP/2.
///
/// # Errors
/// If the address does not answer, or the handshake fails.
pub async fn open_tls(
    endpoint: &Endpoint,
    config: Arc<ClientConfig>,
    further_name: Option<&str>,
) -> Result<TlsStream<TcpStream>, NotConnected> {
    let name = ServerName::try_from(host_of(&address_of(endpoint)).to_owned())
        .map_err(|_| NotConnected::Denied("no certificate can name this host".to_owned()))?;
    let socket = open_tcp(endpoint).await?;
    let stream = TlsConnector::from(config).connect(name, socket).await.map_err(|error| match tls_error(&error) {
        Some(rustls::Error::InvalidMessage(_)) => NotConnected::Plain,
        Some(error) => NotConnected::Denied(explain("its certificate", error)),
        None => NotConnected::Closed,
    })?;

    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if let Some(name) = further_name.filter(|name| !shown.is_some_and(|shown| names(shown, name))) {
        return Err(NotConnected::Denied(format!("its certificate lacks the name {name}")));
    }
    Ok(stream)
}

/// Opens a socket to an endpoint. It tries all addresses of a name.
///
/// # Errors
/// If the address does not answer.
pub async fn open_tcp(endpoint: &Endpoint) -> Result<TcpStream, NotConnected> {
    let resolver = service_fn(|name: Name| async move { resolver::addresses(name.as_str()).await.map(Vec::into_iter) });
    let mut connector = HttpConnector::new_with_resolver(resolver);
    connector.set_nodelay(true);
    connector.set_connect_timeout(endpoint.get_connect_timeout());
    Ok(connector.oneshot(endpoint.uri().clone()).await.map_err(|error| unreachable(&error))?.into_inner())
}

fn address_of(endpoint: &Endpoint) -> String {
    endpoint.uri().authority().map(ToString::to_string).unwrap_or_default()
}

/// The error of TLS within that of a stream; `None` if the socket failed.
#[must_use]
pub fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// The innermost cause of an error: the operating system's message, without the layers around it.
fn unreachable(error: &dyn Error) -> NotConnected {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    NotConnected::Unreachable(cause.to_string())
}
