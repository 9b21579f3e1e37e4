//! A node's TLS certificates, and a certificate authority that issues them.
//!
//! Invariant: a node only uses certificate files that its peers would accept. If new files fail validation, it keeps
//! using the old ones. Changed files only affect new connections.

mod authority;
mod issuer;
mod keys;
mod settings;
pub(crate) mod site;

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use kv_client::transport::names;
use kv_common::text::shown_path;
use prometheus::Gauge;
use tokio::{task::spawn_blocking, time::sleep};

use self::keys::{DAY, Files, TlsContext};
use crate::{support::locks::lock, telemetry::metrics::Metrics};

pub(crate) use self::keys::Credentials;
pub use self::{
    authority::{Authority, Issued},
    keys::NODE_NAME,
    settings::{ClientCertificates, TlsConfig, TlsMode},
};

/// Interval between checks for changed certificate files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The node logs a daily warning once a certificate expires in fewer than this many days.
const WARNING_DAYS: f64 = 14.0;

/// The TLS certificates of a running node, which are reloaded when their files change.
pub(crate) struct NodeTls {
    pub(crate) config: TlsConfig,
    /// The host name or IP address at which peers reach the node.
    host: String,
    /// The host advertised to clients. Only set if the initial certificate covered it, in which case renewed
    /// certificates must too.
    client_host: OnceLock<String>,
    keys: Mutex<Arc<TlsContext>>,
    /// Held during a reload, so that older files never replace newer ones. The event loop never takes this lock.
    reloading: Mutex<()>,
}

impl NodeTls {
    /// Reads and validates the node's certificate files.
    pub(crate) fn open(config: &TlsConfig, host: &str) -> Result<Arc<Self>, String> {
        let keys = Mutex::new(Arc::new(TlsContext::new(Files::read(config)?, host, config.client_certificates)?));
        Ok(Arc::new(Self {
            config: config.clone(),
            host: host.to_owned(),
            client_host: OnceLock::new(),
            keys,
            reloading: Mutex::default(),
        }))
    }

    /// Returns the current TLS configuration, for use by new connections.
    pub(crate) fn keys(&self) -> Arc<TlsContext> {
        Arc::clone(&lock(&self.keys))
    }

    /// Records the host name or address that is advertised to clients. If the current certificate covers it, renewed
    /// certificates are required to cover it too. If the current certificate doesn't, this only logs a warning.
    pub(crate) fn serve_clients_at(&self, host: &str) {
        if names(&self.keys().own, host) {
            self.client_host.get_or_init(|| host.to_owned());
        } else {
            tracing::warn!(host, "the certificate does not name the host advertised to clients; set --client-address");
        }
    }

    /// Returns why clients and peers would currently reject the node's certificate, or `None` if it is within its
    /// validity period.
    pub(crate) fn invalid_reason(&self) -> Option<String> {
        let valid = self.keys().valid.clone();
        let now = SystemTime::now();
        let (what, time, advice) = match now {
            _ if valid.contains(&now) => return None,
            _ if now < *valid.start() => ("is not valid before", valid.start(), "check this machine's clock"),
            _ => ("expired at", valid.end(), "renew it, which needs no restart"),
        };
        let time = humantime::format_rfc3339_seconds(*time);
        Some(format!("the node's certificate {what} {time}, so nobody can connect; {advice}"))
    }

    /// Returns the number of days until the node's certificate, or an authority that signed it, expires.
    pub(crate) fn days_left(&self) -> f64 {
        let keys = self.keys();
        let signers = keys.authorities.iter().filter(|authority| authority.is_own);
        days_until(signers.map(|authority| authority.expires).fold(*keys.valid.end(), Ord::min))
    }

    /// Updates the metrics for the number of days until the node's certificate and the CA certificates expire. Returns
    /// whether any of these certificates expires soon. If `warns` is set, also logs a warning for each one that does.
    fn check_expiry(&self, [own_days, authority_days]: &[Gauge; 2], warns: bool) -> bool {
        let keys = self.keys();
        let own = days_until(*keys.valid.end());
        let authorities = || keys.authorities.iter().map(|authority| (authority, days_until(authority.expires)));
        let first = authorities().map(|(_, days)| days).fold(f64::INFINITY, f64::min);
        own_days.set(self.days_left());
        authority_days.set(first);
        if warns && own < WARNING_DAYS {
            let file = shown_path(&self.config.certificate);
            tracing::warn!(days_left = own.floor(), %file, "the node's certificate expires soon; renew it");
        }
        for (authority, days) in authorities().filter(|(_, days)| warns && *days < WARNING_DAYS) {
            let authority = &authority.name;
            let file = shown_path(&self.config.authorities);
            tracing::warn!(
                days_left = days.floor(), ?authority, %file,
                "an authority's certificate expires soon; replace the authority, or drop it if it is no longer used"
            );
        }
        own.min(first) < WARNING_DAYS
    }

    /// Reloads the certificate files, and returns whether they changed. Performs blocking I/O.
    pub(crate) fn reload(&self) -> Result<bool, String> {
        let _alone = lock(&self.reloading);
        let files = Files::read(&self.config)?;
        if files == self.keys().files {
            return Ok(false);
        }
        let keys = Arc::new(TlsContext::new(files, &self.host, self.config.client_certificates)?);
        if let Some(host) = self.client_host.get().filter(|host| !names(&keys.own, host)) {
            return Err(format!(
                "{} does not name {host}, so clients would refuse it",
                shown_path(&self.config.certificate)
            ));
        }
        *lock(&self.keys) = keys;
        Ok(true)
    }

    /// Reloads the certificate files whenever they change, and monitors certificate expiry. Changes are detected by
    /// comparing contents, so repointing a symbolic link is detected too.
    pub(crate) async fn watch_files(self: Arc<Self>, metrics: &Metrics) {
        let days = [
            metrics.custom_gauge(
                "kv_certificate_days_left",
                "Days until the node's certificate, or an authority that has signed it, expires.",
            ),
            metrics
                .custom_gauge("kv_authority_days_left", "Days until the first of the authorities in --tls-ca expires."),
        ];
        let unusable =
            metrics.custom_gauge("kv_certificate_files_unusable", "1 while the certificate files can't be used.");

        let mut warned = None::<Instant>;
        let mut was_refused = false;
        let mut failures = 0_u64;
        loop {
            let warns = warned.is_none_or(|warned| warned.elapsed() >= DAY);
            if self.check_expiry(&days, warns) && warns {
                warned = Some(Instant::now());
            }

            let refused = self.invalid_reason();
            let is_first = !std::mem::replace(&mut was_refused, refused.is_some());
            if is_first && let Some(reason) = refused {
                tracing::error!(reason, "the node is not ready, and is transferring its leaderships");
            }

            sleep(RELOAD_INTERVAL).await;
            let tls = Arc::clone(&self);
            let reloaded = spawn_blocking(move || tls.reload()).await.unwrap_or_else(|error| Err(error.to_string()));
            failures = if reloaded.is_ok() { 0 } else { failures + 1 };
            // A single failure is expected, because a certificate and its key are not replaced atomically.
            unusable.set(u8::from(failures > 1).into());
            match reloaded {
                Ok(true) => {
                    warned = None;
                    tracing::info!("reloaded the certificate files");
                }
                Err(reason) if failures % 60 == 2 => {
                    tracing::warn!(%reason, "the certificate files can't be used; keeping the previous ones");
                }
                _ => {}
            }
        }
    }
}

/// Returns the number of days until `time`, which is negative if it is in the past.
fn days_until(time: SystemTime) -> f64 {
    match time.duration_since(SystemTime::now()) {
        Ok(left) => left.div_duration_f64(DAY),
        Err(past) => -past.duration().div_duration_f64(DAY),
    }
}
