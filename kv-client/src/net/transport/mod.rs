//! TCP and TLS connection setup, shared by the client and the server. Both support only TLS 1.3, using rustls with
//! ring.
//!
//! Every configuration specifies its crypto provider explicitly, so an application's process-wide default provider has
//! no effect here.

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

use self::observed::observed;
pub use self::{explain::explain, observed::OnData, resolver::resolve};

/// Opens gRPC connections to nodes.
pub trait Dial: Send + Sync + 'static {
    /// Connects to `node` at its client address.
    fn dial<'a>(&'a self, node: NodeId, address: &'a str) -> BoxFuture<'a, Result<Channel, NotConnected>>;

    /// Connects like `dial`, but for a connection that will carry a single stream and whose progress the caller
    /// monitors. An implementation that enables large HTTP/2 frames must call `on_data` as bytes arrive, because a
    /// whole frame may take a long time.
    fn dial_observed<'a>(
        &'a self,
        node: NodeId,
        address: &'a str,
        _on_data: OnData,
    ) -> BoxFuture<'a, Result<Channel, NotConnected>> {
        self.dial(node, address)
    }

    /// Returns the gRPC metadata that identifies the caller to nodes.
    fn metadata(&self) -> MetadataMap {
        MetadataMap::new()
    }
}

/// The reason why a connection could not be established.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotConnected {
    /// The address is currently unreachable, or isn't serving requests.
    Unreachable(String),
    /// The remote end closed the connection during the TLS handshake. It may be overloaded, or not configured for TLS.
    Closed,
    /// The remote end responded with something other than TLS.
    Plain,
    /// One side rejected the other's certificate or credentials. A retry would fail in the same way.
    Denied(String),
    /// A different node responds at a member's address.
    AddressTaken,
}

impl fmt::Display for NotConnected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable(reason) | Self::Denied(reason) => reason,
            Self::Closed => "it closed the connection during the TLS handshake: it is busy, or runs without TLS",
            Self::Plain => "it answers without TLS: start it with --tls-cert, or connect without TLS",
            Self::AddressTaken => "another node has its address",
        })
    }
}

/// Returns the rustls crypto provider used for all of kv's TLS connections.
#[must_use]
#[allow(
    deprecated,
    reason = "ring has no post-quantum key exchange, but it builds quickly and with a C compiler alone"
)]
pub fn provider() -> Arc<CryptoProvider> {
    use rustls::crypto::ring::{default_provider, kx_group};
    // rustls prefers P-384, which makes a handshake several times slower. TLS 1.3 requires every client to support
    // P-256.
    Arc::new(CryptoProvider { kx_groups: vec![kx_group::X25519, kx_group::SECP256R1], ..default_provider() })
}

/// Builds a TLS client configuration that trusts `authorities`, and presents the client certificate `own` if given.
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

/// Returns the host part of `host:port`, without the brackets around an IPv6 address.
#[must_use]
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']'])
}

/// Returns whether the certificate was issued for `host`, which is a DNS name or an IP address. Does not check whether
/// the certificate is otherwise valid.
#[must_use]
pub fn names(certificate: &CertificateDer<'_>, host: &str) -> bool {
    match (ParsedCertificate::try_from(certificate), ServerName::try_from(host)) {
        (Ok(certificate), Ok(name)) => rustls::client::verify_server_name(&certificate, &name).is_ok(),
        _ => false,
    }
}

/// Creates a tonic endpoint for `host:port`.
///
/// The scheme is `http` even when TLS is used. If an application enables tonic's own TLS feature, tonic rejects `https`
/// endpoints that don't have a tonic TLS configuration.
///
/// # Errors
/// Fails if `address` is malformed.
pub fn endpoint(address: &str) -> Result<Endpoint, NotConnected> {
    Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| NotConnected::Unreachable("not an address; write host:port".to_owned()))
}

/// Connects to an endpoint without TLS.
///
/// # Errors
/// Fails if the endpoint is unreachable.
pub async fn connect_plain(endpoint: Endpoint) -> Result<Channel, NotConnected> {
    connect_plain_observed(endpoint, None, Reconnect::Yes).await
}

/// Whether a plaintext channel reconnects automatically, to whichever process is listening on the address at that
/// point.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reconnect {
    Yes,
    #[cfg(feature = "backup")]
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
            io::Result::Ok(TokioIo::new(observed(socket, on_data)))
        }
    });
    endpoint.connect_with_connector(connector).await.map_err(|error| unreachable(&error))
}

/// Connects to an endpoint over TLS. The server's certificate must be valid for the endpoint's host, and also for
/// `further_name` if given.
///
/// The channel uses a single connection and never reconnects. The caller is responsible for applying a handshake
/// timeout.
///
/// # Errors
/// Fails if the endpoint is unreachable or the handshake fails.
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

    // The handshake is already complete, so the connector returns that one stream, and fails if tonic tries to
    // reconnect.
    let mut stream = Some(TokioIo::new(observed(socket, on_data)));
    let once = service_fn(move |_: Uri| {
        std::future::ready(stream.take().ok_or_else(|| io::Error::other("the connection was closed")))
    });
    endpoint.origin(origin).connect_with_connector(once).await.map_err(|error| unreachable(&error))
}

/// Opens the TLS stream over which [`connect_tls`] runs HTTP/2.
///
/// # Errors
/// Fails if the endpoint is unreachable or the handshake fails.
pub async fn open_tls(
    endpoint: &Endpoint,
    config: Arc<ClientConfig>,
    further_name: Option<&str>,
) -> Result<TlsStream<TcpStream>, NotConnected> {
    let name = ServerName::try_from(host_of(&address_of(endpoint)).to_owned())
        .map_err(|_| NotConnected::Denied("this host name is not valid in a certificate".to_owned()))?;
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

/// Opens a TCP connection to an endpoint, trying all addresses that its host name resolves to.
///
/// # Errors
/// Fails if the endpoint is unreachable.
pub async fn open_tcp(endpoint: &Endpoint) -> Result<TcpStream, NotConnected> {
    let resolver = service_fn(|name: Name| async move { resolver::addresses(name.as_str()).await.map(Vec::into_iter) });
    let mut connector = HttpConnector::new_with_resolver(resolver);
    connector.set_nodelay(true);
    connector.set_connect_timeout(endpoint.get_connect_timeout());
    Ok(connector.oneshot(endpoint.uri().clone()).await.map_err(|error| unreachable(&error))?.into_inner())
}

fn address_of(endpoint: &Endpoint) -> String {
    endpoint.uri().authority().map_or_default(ToString::to_string)
}

/// Extracts the TLS error from a stream's IO error. Returns `None` if the error came from the socket itself.
#[must_use]
pub fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Creates an `Unreachable` error from the root cause of `error`, so that it shows the operating system's message
/// without the wrapping layers.
fn unreachable(error: &dyn Error) -> NotConnected {
    let mut cause = error;
    while let Some(next) = cause.source() {
        cause = next;
    }
    NotConnected::Unreachable(cause.to_string())
}
