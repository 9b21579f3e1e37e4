//! The certificates of a node, and an authority that makes them.
//!
//! Invariant: a node takes only files that pass the checks of its peers. If new files fail them, it keeps the old ones.
//! A change of files concerns new connections only.

mod authority;
mod issuer;
mod keys;
mod settings;
pub(crate) mod site;

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::{Duration, Instant, SystemTime},
};

use kv_client::{text::shown_path, transport::names};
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

/// Pause between two looks at the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// With fewer days left, the node warns once a day.
const WARNING_DAYS: f64 = 14.0;

/// The certificates of a running node.
pub(crate) struct NodeTls {
    pub(crate) config: TlsConfig,
    /// The host at which peers reach the node.
    host: String,
    /// The host that clients are told, if the first certificate has named it.
    client_host: OnceLock<String>,
    keys: Mutex<Arc<TlsContext>>,
    /// Held during a reload, so that older files never replace newer ones. The event loop never takes it.
    reloading: Mutex<()>,
}

impl NodeTls {
    /// Reads and checks the files.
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

    /// The version for new connections.
    pub(crate) fn keys(&self) -> Arc<TlsContext> {
        Arc::clone(&lock(&self.keys))
    }

    /// Notes the host that clients are told. If the certificate names it, later ones must too.
    pub(crate) fn serve_clients_at(&self, host: &str) {
        if names(&self.keys().own, host) {
            self.client_host.get_or_init(|| host.to_owned());
        } else {
            tracing::warn!(host, "the certificate does not name the host advertised to clients; set --client-address");
        }
    }

    /// Why callers refuse the node's certificate now; `None` if it is valid.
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

    /// Days until the node's certificate, or an authority that has signed it, expires.
    pub(crate) fn days_left(&self) -> f64 {
        let keys = self.keys();
        let signers = keys.authorities.iter().filter(|authority| authority.is_own);
        days_until(signers.map(|authority| authority.expires).fold(*keys.valid.end(), Ord::min))
    }

    /// Publishes the days that the certificate and the authorities have left. Returns whether any has few, and warns of
    /// those if `warns`.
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

    /// Reads the files again, and returns whether they have changed. It waits for the disk.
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

    /// Follows the files, and watches the ends of the certificates. It compares contents, so it also sees a
    /// link that is pointed elsewhere.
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
            // A single failure is expected, because a certificate and its key are replaced one after the other.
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

/// Negative for the past.
fn days_until(time: SystemTime) -> f64 {
    match time.duration_since(SystemTime::now()) {
        Ok(left) => left.div_duration_f64(DAY),
        Err(past) => -past.duration().div_duration_f64(DAY),
    }
}
