//! The certificates of a client.

use std::{path::PathBuf, sync::Arc};

use rustls::ClientConfig;

use crate::net::transport::{self, pem::Pem};

/// The authorities that a client trusts, and its own certificate. All are in the PEM format.
///
/// The client reads files again for each new connection, so they can be replaced while it runs. While they can't be
/// used, it goes on with those that it read last.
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
    /// The certificate and its key.
    own: Option<(Source, Source)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Source {
    File(PathBuf),
    Memory(Pem),
}

impl Tls {
    /// Trusts the authorities in this file, and no others.
    pub fn new(authorities: impl Into<PathBuf>) -> Self {
        Self { authorities: Source::File(authorities.into()), own: None }
    }

    /// Trusts the authorities in this text, and no others.
    pub fn from_pem(authorities: impl Into<Vec<u8>>) -> Self {
        Self { authorities: Source::Memory(Pem::new("the authority", authorities.into())), own: None }
    }

    /// Shows the certificate in this file to the nodes. Both files may be the same.
    pub fn certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.own = Some((Source::File(certificate.into()), Source::File(key.into())));
        self
    }

    /// Shows the certificate in this text to the nodes.
    pub fn certificate_pem(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        let certificate = Pem::new("the certificate", certificate.into());
        let key = Pem::new("the key", key.into());
        self.own = Some((Source::Memory(certificate), Source::Memory(key)));
        self
    }

    /// Reads the files.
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
