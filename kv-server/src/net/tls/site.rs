//! The TLS certificate that a socket server presents to browsers. It may be signed by any certificate authority, and no
//! client certificates are requested.

use std::{
    cell::RefCell,
    convert::Infallible,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use kv_client::transport::pem::Pem;
use rustls::server::{NoClientAuth, danger::ClientCertVerifier};
use tokio::{task::spawn_blocking, time::sleep};
use tokio_rustls::TlsAcceptor;

use super::{
    RELOAD_INTERVAL, days_until,
    keys::{expiry, server_config},
};

/// A socket server's TLS certificate and key, which are reloaded when their files change.
pub(crate) struct SiteTls {
    paths: (PathBuf, PathBuf),
    current: RefCell<LoadedCertificate>,
}

struct LoadedCertificate {
    files: (Pem, Pem),
    acceptor: TlsAcceptor,
    expires: SystemTime,
}

impl SiteTls {
    /// Reads and validates the certificate and key files.
    pub(crate) fn open(certificate_path: PathBuf, key_path: PathBuf) -> Result<Self, String> {
        let (certificate, key) = read(&certificate_path, &key_path)?;
        let version = LoadedCertificate::new(certificate, key)?;
        Ok(Self { paths: (certificate_path, key_path), current: RefCell::new(version) })
    }

    /// Returns a TLS acceptor with the current certificate, for a new connection.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        self.current.borrow().acceptor.clone()
    }

    /// Returns the number of days until the certificate expires, which is negative once it has expired.
    pub(crate) fn days_left(&self) -> f64 {
        days_until(self.current.borrow().expires)
    }

    /// Reloads the certificate and key whenever their files change. If the new files are unusable, the old ones stay in
    /// use.
    pub(crate) async fn watch_files(&self) -> Infallible {
        let mut failures = 0_u64;
        loop {
            sleep(RELOAD_INTERVAL).await;
            let Err(reason) = self.reload().await else {
                failures = 0;
                continue;
            };

            // Don't warn about the first failure, which may occur when only one of the two files has been replaced.
            failures += 1;
            if failures % 60 == 2 {
                tracing::warn!(%reason, "the certificate files can't be used; keeping the previous ones");
            }
        }
    }

    async fn reload(&self) -> Result<(), String> {
        let (certificate, key) = self.paths.clone();
        let files = spawn_blocking(move || read(&certificate, &key)).await.map_err(|error| error.to_string())??;
        if files != self.current.borrow().files {
            let (certificate, key) = files;
            self.current.replace(LoadedCertificate::new(certificate, key)?);
            tracing::info!("reloaded the certificate files");
        }
        Ok(())
    }
}

impl LoadedCertificate {
    fn new(certificate: Pem, key: Pem) -> Result<Self, String> {
        let certified = certificate.with_key(&key)?;
        let expires = certified.cert.first().and_then(expiry).filter(|expires| *expires > SystemTime::now());
        let expires = expires.ok_or_else(|| format!("{certificate:?} has expired; renew it"))?;

        let verifier: Arc<dyn ClientCertVerifier> = Arc::new(NoClientAuth);
        let acceptor = server_config(&certified, &verifier, &["http/1.1"]).into();
        Ok(Self { files: (certificate, key), acceptor, expires })
    }
}

fn read(certificate: &Path, key: &Path) -> Result<(Pem, Pem), String> {
    Ok((Pem::read(certificate)?, Pem::read(key)?))
}
