//! Builds the TLS and audit log configuration from a node's settings.

use kv_server::{
    AuditLog, Audited, Failure,
    tls::{ClientCertificates, TlsConfig, TlsMode},
};

use super::{Keys, config_error};

impl Keys {
    pub(super) fn audit_log(&self) -> Result<Option<AuditLog>, Failure> {
        let audited = match self.audit.as_deref() {
            Some(_) if self.audit_log.is_none() => return Err(config_error("--audit needs --audit-log")),
            None | Some("acts") => Audited::Acts,
            Some("writes") => Audited::Writes,
            Some("reads") => Audited::Reads,
            Some(other) => {
                return Err(config_error(format!("--audit is `{other}`; it must be acts, writes or reads")));
            }
        };
        let log = self.audit_log.clone();
        Ok(log.map(|file| AuditLog::new(Some(file).filter(|file| file.as_os_str() != "stdout"), audited)))
    }

    /// Returns the TLS configuration, or `None` if TLS is off or not configured. Incomplete TLS settings are an error,
    /// so that a node never runs unprotected by accident.
    pub(in crate::cli) fn tls(&self) -> Result<Option<TlsConfig>, Failure> {
        let mode = match self.tls_mode.as_deref() {
            None => None,
            Some("off") => return Ok(None),
            Some("accept") => Some(TlsMode::Accept),
            Some("require") => Some(TlsMode::Require),
            Some(other) => {
                return Err(config_error(format!("the TLS mode is `{other}`; it must be off, accept or require")));
            }
        };

        let clients = match self.client_certificates.as_deref() {
            None => None,
            Some("or-token") => Some(ClientCertificates::OrToken),
            Some("required") => Some(ClientCertificates::Required),
            Some("optional") => Some(ClientCertificates::Optional),
            Some("off") => Some(ClientCertificates::Off),
            Some(other) => {
                return Err(config_error(format!(
                    "client certificates are `{other}`; they must be or-token, required, optional or off"
                )));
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
            _ => Err(config_error(
                "TLS needs all of --tls-cert, --tls-key and --tls-ca; `kv-server certificates` creates these files",
            )),
        }
    }
}
