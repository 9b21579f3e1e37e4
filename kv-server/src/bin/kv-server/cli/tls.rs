//! The settings of TLS, from their keys.

use kv_server::{
    Failure,
    tls::{ClientCertificates, TlsConfig, TlsMode},
};

use super::{Keys, mistake};

impl Keys {
    /// `None` if no key asks for TLS. Keys that ask for a part of it are a mistake, so that no node runs unprotected by
    /// accident.
    pub(super) fn tls(&self) -> Result<Option<TlsConfig>, Failure> {
        let mode = match self.tls_mode.as_deref() {
            None => None,
            Some("off") => return Ok(None),
            Some("accept") => Some(TlsMode::Accept),
            Some("require") => Some(TlsMode::Require),
            Some(other) => return Err(mistake(format!("the TLS mode is `{other}`; it is off, accept or require"))),
        };
        let clients = match self.client_certificates.as_deref() {
            None => None,
            Some("required") => Some(ClientCertificates::Required),
            Some("optional") => Some(ClientCertificates::Optional),
            Some("off") => Some(ClientCertificates::Off),
            Some(other) => {
                return Err(mistake(format!("client certificates are `{other}`; they are required, optional or off")));
            }
        };
        match (&self.tls_cert, &self.tls_key, &self.tls_ca) {
            (Some(certificate), Some(key), Some(authorities)) => {
                let mut tls = TlsConfig::new(certificate, key, authorities);
                tls.mode = mode.unwrap_or(tls.mode);
                tls.client_certificates = clients.unwrap_or(tls.client_certificates);
                Ok(Some(tls))
            }
            (None, None, None) if mode.is_none() && matches!(clients, None | Some(ClientCertificates::Off)) => Ok(None),
            _ => Err(mistake(
                "TLS needs all of --tls-cert, --tls-key and --tls-ca; `kv-server certificates` makes these files",
            )),
        }
    }
}
