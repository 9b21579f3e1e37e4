//! The certificate that a socket server shows to browsers. Any authority may have signed it, and no caller is asked for one.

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

/// A certificate and its key, which follow their files.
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
    /// Reads and checks the files of the certificate and the key.
    pub(crate) fn open(certificate_path: PathBuf, key_path: PathBuf) -> Result<Self, String> {
        let (certificate, key) = read(&certificate_path, &key_path)?;
        let version = LoadedCertificate::new(certificate, key)?;
        Ok(Self { paths: (certificate_path, key_path), current: RefCell::new(version) })
    }

    /// The acceptor for a new connection.
    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        self.current.borrow().acceptor.clone()
    }

    /// Negative once the certificate has expired.
    pub(crate) fn days_left(&self) -> f64 {
        days_until(self.current.borrow().expires)
    }

    /// Takes the files whenever they have changed, unless they can't be used.
    pub(crate) async fn watch_files(&self) -> Infallible {
        let mut failures = 0_u64;
        loop {
            sleep(RELOAD_INTERVAL).await;
            let Err(reason) = self.reload().await else {
                failures = 0;
                continue;
            };

            // The first failure may lie between the replacements of the two files.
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
