//! TLS configuration for the client.

use std::{path::PathBuf, sync::Arc};

use rustls::ClientConfig;

use crate::net::transport::{self, pem::Pem};

/// A client's TLS configuration: the certificate authorities that it trusts, and optionally its own certificate. All
/// are in PEM format.
///
/// Files are reloaded for each new connection, so they can be rotated while the client is running. If they can't be
/// loaded, the client keeps using the last version that it loaded successfully.
///
/// ```no_run
/// # async fn example() -> kv_client::Result<()> {
/// use kv_client::{Client, Tls};
///
/// let tls = Tls::new("ca.pem").certificate("user-app.pem", "user-app.key");
/// let client = Client::builder().endpoints(["host1:7101"]).tls(tls).connect().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Tls {
    authorities: Source,
    /// The client certificate and its private key, if any.
    own: Option<(Source, Source)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    File(PathBuf),
    Memory(Pem),
}

impl Tls {
    /// Creates a configuration that trusts only the certificate authorities in the given PEM file.
    pub fn new(authorities: impl Into<PathBuf>) -> Self {
        Self { authorities: Source::File(authorities.into()), own: None }
    }

    /// Creates a configuration that trusts only the certificate authorities in the given PEM data.
    pub fn from_pem(authorities: impl Into<Vec<u8>>) -> Self {
        Self { authorities: Source::Memory(Pem::new("the authority", authorities.into())), own: None }
    }

    /// Sets the files of the client certificate to present to nodes and of its private key. Both paths may refer to the
    /// same file.
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.own = Some((Source::File(certificate.into()), Source::File(key.into())));
        self
    }

    /// Sets the client certificate to present to nodes, and its private key, from PEM data.
    pub fn certificate_pem(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        let certificate = Pem::new("the certificate", certificate.into());
        let key = Pem::new("the key", key.into());
        self.own = Some((Source::Memory(certificate), Source::Memory(key)));
        self
    }

    /// Reads the certificates and builds a rustls client configuration from them.
    pub(crate) fn load(&self) -> Result<Arc<ClientConfig>, String> {
        let own = self.own.as_ref().map(|(certificate, key)| certificate.read()?.with_key(&key.read()?));
        Ok(transport::client_config(self.authorities.read()?.authorities()?, own.transpose()?))
    }
}

impl Source {
    fn read(&self) -> Result<Pem, String> {
        match self {
            Self::File(path) => Pem::read(path),
            Self::Memory(pem) => Ok(pem.clone()),
        }
    }
}
