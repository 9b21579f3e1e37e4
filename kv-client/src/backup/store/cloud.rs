//! Opens a cloud object store, configured from environment variables and explicit settings.
//!
//! `object_store` panics when it signs a request with a malformed URL or header, and some of its errors include a
//! setting's value. So settings are validated here first. Errors from this module never include a value.

use std::{collections::BTreeMap, ffi::OsString, os::unix::ffi::OsStrExt, sync::Arc, time::Duration};

use kv_common::text;
use object_store::{
    BackoffConfig, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey},
    azure::{AzureConfigKey, MicrosoftAzureBuilder},
    gcp::{GoogleCloudStorageBuilder, GoogleConfigKey},
    path::Path,
    prefix::PrefixStore,
};
use reqwest::Url;

use super::transient::Connector;
use crate::{
    backup::error::{Error, Result},
    net::transport,
};

/// Maximum backoff between retries of an object store request.
const BACKOFF_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Vendor {
    S3,
    Google,
    Azure,
}

/// The configuration needed to open a cloud object store.
pub(super) struct Cloud {
    pub(super) vendor: Vendor,
    url: Url,
    /// `object_store` settings as pairs of lowercase name and value. Later entries override earlier ones.
    settings: Vec<(String, String)>,
    timeout: Duration,
}

impl Cloud {
    /// Collects and validates the store's settings from `environment` and from `given`, which takes precedence.
    pub(super) fn new(
        vendor: Vendor,
        url: Url,
        environment: Vec<(OsString, OsString)>,
        given: BTreeMap<String, String>,
        timeout: Duration,
    ) -> Result<Self> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
        if !url.host_str().unwrap_or_default().bytes().all(is_plain) {
            return Err(Error::Invalid("a bucket name may contain only letters, digits, '.', '-' and '_'".to_owned()));
        }

        // Override `object_store`'s default request timeout of 30 s.
        let mut settings = vec![("timeout".to_owned(), humantime::format_duration(timeout).to_string())];
        if vendor != Vendor::Azure {
            // Not all stores support bulk deletes, and `object_store` doesn't retry a delete that fails inside a batch.
            // Its client for Azure has no such setting.
            settings.push(("disable_bulk_delete".to_owned(), "true".to_owned()));
        }

        let variables = environment.into_iter().filter_map(|(name, value)| Some((name.into_string().ok()?, value)));
        let (own, others): (Vec<_>, Vec<_>) = variables.partition(|(name, _)| name.starts_with(vendor.variables()));
        // Azure's App Service and Container Apps set this variable to the address of the managed identity's tokens.
        let inherited = others.into_iter().filter(|(name, _)| name == "IDENTITY_ENDPOINT").chain(own);
        for (name, value) in inherited.chain(given.into_iter().map(|(name, value)| (name, OsString::from(value)))) {
            let checked = vendor.check(&name.to_ascii_lowercase(), &value);
            settings.extend(checked.map_err(|cause| Error::Invalid(format!("{name} {cause}")))?);
        }

        let cloud = Self { vendor, url, settings, timeout };
        cloud.check_plain_http()?;
        Ok(cloud)
    }

    /// Returns the maximum backoff between retries, given the store's request timeout.
    pub(super) fn backoff(timeout: Duration) -> Duration {
        BACKOFF_MAX.min(timeout / 30)
    }

    /// Opens the object store. If `sends_checksums` is set, each S3 upload includes its SHA-256, as Object Lock
    /// requires.
    pub(super) fn open(&self, sends_checksums: bool) -> Result<Arc<dyn ObjectStore>> {
        let _has_one_already = Arc::unwrap_or_clone(transport::provider()).install_default();
        let max_backoff = Self::backoff(self.timeout);
        let init_backoff = max_backoff.min(Duration::from_millis(100));
        let retry = RetryConfig {
            backoff: BackoffConfig { init_backoff, max_backoff, base: 3.0 },
            max_retries: usize::MAX,
            retry_timeout: self.timeout,
        };

        let checksum = sends_checksums.then_some(("checksum_algorithm", "sha256"));
        let settings = self.settings.iter().map(|(name, value)| (name.as_str(), value.as_str())).chain(checksum);
        // The three builders have the same methods but no common trait.
        macro_rules! build {
            ($builder:ty) => {{
                let mut builder = <$builder>::new().with_url(self.url.as_str()).with_retry(retry);
                for (name, value) in settings {
                    builder = builder.with_config(name.parse().expect("only known settings are kept"), value);
                }
                builder.with_http_connector(Connector).build().map(|store| Box::new(store) as Box<dyn ObjectStore>)
            }};
        }
        let built = match self.vendor {
            Vendor::S3 => build!(AmazonS3Builder),
            Vendor::Google => build!(GoogleCloudStorageBuilder),
            Vendor::Azure => build!(MicrosoftAzureBuilder),
        };

        let wrong = |error: &dyn std::error::Error| {
            Error::Invalid(format!("can't open {}: {}", self.url, text::shown(error.to_string().as_bytes())))
        };
        let prefix = Path::from_url_path(self.url.path()).map_err(|error| wrong(&error))?;
        Ok(Arc::new(PrefixStore::new(built.map_err(|error| wrong(&error))?, prefix)))
    }

    /// Rejects an `http://` endpoint unless plain HTTP is explicitly allowed. `object_store` would retry until the
    /// timeout and then report "builder error" or, for Google Cloud Storage, send the credentials unencrypted.
    fn check_plain_http(&self) -> Result<()> {
        let last = |names: &[&str]| {
            let prefix = self.vendor.variables().to_ascii_lowercase();
            self.settings.iter().rfind(|(name, _)| names.contains(&name.trim_start_matches(&prefix)))
        };
        // `object_store` rejects a value that is neither true nor false.
        let is_false = |value: &str| ["0", "false", "off", "no", "n"].contains(&&*value.to_ascii_lowercase());
        let is_on = |names: &[&str]| last(names).is_some_and(|(_, value)| !is_false(value));
        let allows_http = is_on(&["allow_http"]) || is_on(&["use_emulator", "storage_use_emulator"]);

        let endpoint =
            last(&["endpoint_url_s3"]).or(last(&["endpoint", "endpoint_url", "storage_endpoint", "base_url"]));
        match endpoint.filter(|(_, url)| url.to_ascii_lowercase().starts_with("http://")) {
            Some((name, _)) if !allows_http => Err(Error::Invalid(format!(
                "{} does not use TLS; use https://, or set {}ALLOW_HTTP=true",
                name.to_ascii_uppercase(),
                self.vendor.variables()
            ))),
            _ => Ok(()),
        }
    }
}

impl Vendor {
    /// Returns the prefix of this vendor's environment variables.
    fn variables(self) -> &'static str {
        match self {
            Self::S3 => "AWS_",
            Self::Google => "GOOGLE_",
            Self::Azure => "AZURE_",
        }
    }

    /// Validates a variable and converts it into an `object_store` setting. Returns `None` if the variable is unknown
    /// or empty. An error message is phrased to follow the variable's name.
    fn check(self, name: &str, value: &OsString) -> std::result::Result<Option<(String, String)>, String> {
        let is_known = match self {
            Self::S3 => name.parse::<AmazonS3ConfigKey>().is_ok(),
            Self::Google => name.parse::<GoogleConfigKey>().is_ok(),
            Self::Azure => name.parse::<AzureConfigKey>().is_ok(),
        };
        if !is_known {
            return Ok(None);
        }

        // A secret created from a file has that file's trailing newline, and possibly a byte-order mark.
        let value = str::from_utf8(value.as_bytes()).map_err(|_| "is not valid UTF-8; set it again".to_owned())?;
        let value = value.trim_start_matches('\u{feff}').trim();
        let is = |ends: &[&str]| ends.iter().any(|end| name.ends_with(end));
        match () {
            () if value.is_empty() => return Ok(None),
            () if is(&["service_account", "service_account_path"]) => {
                return Ok(Some(("service_account_key".to_owned(), google_key(&read_text(value)?)?)));
            }
            () if is(&["service_account_key"]) => _ = google_key(value)?,
            () if is(&["application_credentials", "_file"]) => check_path(value)?,
            () if is(&["endpoint", "_url", "_url_s3", "_url_sts", "_full_uri", "authority_host"]) => {
                if !is(&["proxy_url"]) {
                    check_url(value)?;
                }
            }
            () if is(&["region", "account_name"]) => {
                check_characters(value, |byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))?
            }
            () if is(&["ca_certificate"]) => {}
            () if is(&["key_id", "token"]) => check_characters(value, |byte| byte.is_ascii_graphic())?,
            () => check_characters(value, |byte| !byte.is_ascii_control())?,
        }
        Ok(Some((name.to_owned(), value.to_owned())))
    }
}

type Checked<T = ()> = std::result::Result<T, String>;

fn check_characters(value: &str, is_allowed: impl Fn(u8) -> bool) -> Checked {
    match value.bytes().position(|byte| !is_allowed(byte)) {
        Some(at) => Err(format!("has an invalid character at byte {}; set it again", at + 1)),
        None => Ok(()),
    }
}

fn check_url(value: &str) -> Checked {
    let has_scheme = ["http://", "https://"].iter().any(|scheme| value.to_ascii_lowercase().starts_with(scheme));
    if !has_scheme {
        return Err("must begin with https:// or http://, without quotes".to_owned());
    }
    // The URL must pass both parsers: requests are built with the first and signed with the second.
    if value.parse::<tonic::transport::Uri>().is_err() || Url::parse(value).is_err() {
        return Err("is no URL; write it as https://HOST:PORT".to_owned());
    }
    Ok(())
}

const NOT_A_PATH_MESSAGE: &str = "must be the path of a file, and not its content";

/// Checks that a setting looks like a file path rather than a file's contents. The file isn't read here: `object_store`
/// reads it when it is needed.
fn check_path(value: &str) -> Checked {
    let is_like_a_path = value.starts_with(['/', '.']) && !value.contains(char::is_control);
    (is_like_a_path || std::path::Path::new(value).exists())
        .ok_or_else(|| format!("names no file; it {NOT_A_PATH_MESSAGE}"))
}

fn read_text(path: &str) -> Checked<String> {
    if path.contains("private_key") && path.contains('{') {
        return Err(format!("{NOT_A_PATH_MESSAGE}; the key itself belongs in GOOGLE_SERVICE_ACCOUNT_KEY"));
    }
    let bytes = std::fs::read(path)
        .map_err(|error| format!("names a file that can't be read: {error}; it {NOT_A_PATH_MESSAGE}"))?;
    text::decode(&bytes).map_err(|error| format!("names a file that is not text: {error}"))
}

fn google_key(text: &str) -> Checked<String> {
    match serde_json::from_str::<serde_json::Value>(text) {
        Ok(key) if key["private_key"].is_string() => Ok(text.to_owned()),
        _ => Err("gives no key of a service account; expected a JSON object with a \"private_key\"".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Configures a store from `variables`, given as `NAME=VALUE` words. It sends no request.
    fn configure(vendor: Vendor, variables: &str) -> Result<Cloud> {
        let pairs = variables.split(' ').map(|variable| variable.split_once('=').unwrap());
        let environment = pairs.map(|(name, value)| (name.into(), value.into())).collect();
        Cloud::new(vendor, Url::parse("s3://bucket").unwrap(), environment, BTreeMap::new(), BACKOFF_MAX)
    }

    #[test]
    fn every_name_of_a_plain_endpoint_needs_allow_http() {
        for (vendor, name) in [
            (Vendor::S3, "AWS_ENDPOINT"),
            (Vendor::S3, "AWS_ENDPOINT_URL"),
            (Vendor::S3, "AWS_ENDPOINT_URL_S3"),
            (Vendor::Azure, "AZURE_ENDPOINT"),
            (Vendor::Azure, "AZURE_STORAGE_ENDPOINT"),
            (Vendor::Google, "GOOGLE_BASE_URL"),
        ] {
            let switch = format!("{}ALLOW_HTTP", vendor.variables());
            for value in ["", "false", "0", "No"] {
                let error = configure(vendor, &format!("{name}=HTTP://127.0.0.1 {switch}={value}")).err().unwrap();
                assert!(error.to_string().contains(&format!("{name} does not use TLS")), "{error}");
            }
            assert!(configure(vendor, &format!("{name}=http://127.0.0.1 {switch}=true")).is_ok());
            assert!(configure(vendor, &format!("{name}=https://127.0.0.1")).is_ok());
        }

        // The endpoint for S3 overrides the one for all services.
        assert!(configure(Vendor::S3, "AWS_ENDPOINT_URL_S3=https://127.0.0.1 AWS_ENDPOINT=http://127.0.0.1").is_ok());
        assert!(configure(Vendor::S3, "AWS_ENDPOINT_URL_S3=http://127.0.0.1 AWS_ENDPOINT=https://127.0.0.1").is_err());
    }

    #[test]
    fn google_deletes_are_not_batched() {
        let settings = configure(Vendor::Google, "GOOGLE_BASE_URL=https://127.0.0.1").unwrap().settings;
        let is_switch = |name: &str| name.parse().ok() == Some(GoogleConfigKey::DisableBulkDelete);
        assert!(settings.iter().any(|(name, value)| is_switch(name) && value == "true"));
    }

    #[test]
    fn azure_takes_the_endpoint_of_its_managed_identity_from_the_platform() {
        let endpoint = |variables: &str| {
            let settings = configure(Vendor::Azure, variables).unwrap().settings;
            let last = settings.into_iter().rfind(|(name, _)| name.parse().ok() == Some(AzureConfigKey::MsiEndpoint));
            last.unwrap().1
        };
        let platform = "IDENTITY_ENDPOINT=http://127.0.0.1/platform";
        assert_eq!(endpoint(platform), "http://127.0.0.1/platform");
        assert_eq!(endpoint(&format!("AZURE_MSI_ENDPOINT=http://127.0.0.1/own {platform}")), "http://127.0.0.1/own");
        assert!(configure(Vendor::S3, "IDENTITY_ENDPOINT=ignored").is_ok());
    }
}
