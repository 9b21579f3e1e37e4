//! TLS settings.

use std::path::PathBuf;

/// A node's TLS configuration: its certificate files, and what it requires of clients. All files are in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsConfig {
    /// Path of the node's certificate, followed by any intermediate CA certificates. The certificate must cover the
    /// name `kv-node` and the node's host.
    pub certificate: PathBuf,
    /// Path of the certificate's private key.
    pub key: PathBuf,
    /// Path of the CA certificates that sign node and client certificates.
    pub authorities: PathBuf,
    /// Whether the node also accepts and opens connections without TLS.
    pub mode: TlsMode,
    /// Whether clients must present a certificate.
    pub client_certificates: ClientCertificates,
}

impl TlsConfig {
    /// Creates a configuration that requires TLS on all connections, and requires clients to present a certificate or a
    /// token.
    pub fn new(certificate: impl Into<PathBuf>, key: impl Into<PathBuf>, authorities: impl Into<PathBuf>) -> Self {
        Self {
            certificate: certificate.into(),
            key: key.into(),
            authorities: authorities.into(),
            mode: TlsMode::Require,
            client_certificates: ClientCertificates::OrToken,
        }
    }
}

/// Whether a node that has certificates also accepts and opens connections without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsMode {
    /// The node accepts both TLS and plaintext connections, and tries TLS first when it connects to others. This
    /// provides no protection, and is only an intermediate step when migrating from no TLS to `Require`.
    Accept,
    /// The node only serves and opens TLS connections.
    Require,
}

/// Whether clients must present a TLS certificate. Health checks never need one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    /// Clients need a certificate or a user token. A token is only sufficient once authentication is enabled, so until
    /// then, clients without a certificate are rejected.
    OrToken,
    /// Clients without a certificate are rejected, even if they have a token.
    Required,
    /// Clients without a certificate are served, but clients with an invalid certificate are rejected.
    Optional,
    /// The node does not request client certificates.
    Off,
}
