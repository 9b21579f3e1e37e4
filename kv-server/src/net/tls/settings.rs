//! The settings of TLS.

use std::path::PathBuf;

/// The certificates of a node, and what it asks of callers. All files are in the PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsConfig {
    /// The node's certificate, followed by those of intermediate authorities. It names `kv-node` and the node's host.
    pub certificate: PathBuf,
    /// The private key of the certificate.
    pub key: PathBuf,
    /// The authorities that sign the certificates of nodes and clients.
    pub authorities: PathBuf,
    /// Whether the node also takes and opens connections without TLS.
    pub mode: TlsMode,
    /// Whether clients need a certificate.
    pub client_certificates: ClientCertificates,
}

impl TlsConfig {
    /// Requires TLS of everybody, and of clients a certificate or a token.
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

/// Whether a node with certificates also takes and opens connections without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsMode {
    /// It takes both kinds, and dials TLS first. This protects nothing: it is the step between no TLS and `Require`.
    Accept,
    /// It serves and dials TLS only.
    Require,
}

/// Whether clients need a certificate. Health checks never do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientCertificates {
    /// The node refuses a client without one, until authentication is on. Then a token is enough.
    OrToken,
    /// The node refuses a client without one, also if it has a token.
    Required,
    /// The node serves a client without one, and refuses a client with a wrong one.
    Optional,
    /// The node asks for none.
    Off,
}
