//! A certificate authority (CA) stored in a directory. It signs ECDSA P-256 certificates for nodes and clients.

use std::{
    fmt,
    fs::{DirBuilder, File, Permissions},
    io::{self, Write},
    net::IpAddr,
    os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
    time::SystemTime,
};

use kv_client::transport::pem::Pem;
use kv_common::text::{pasted::check_path, shown_path};
use kv_core::users::{NAME_BYTES_MAX, is_name};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PublicKeyData,
};
use rustls::pki_types::{CertificateDer, ServerName};
use tempfile::NamedTempFile;

use super::{
    issuer::Issuer,
    keys::{DAY, NODE_NAME, expiry},
};
use crate::{
    disk::exists,
    support::stop::{Failure, Trouble, config_error},
};

const AUTHORITY_DAYS: u32 = 3_650;
const CERTIFICATE_DAYS: u32 = 365;
/// Names added to every node certificate, so that programs on the node's own machine can connect.
const LOOPBACK_NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A certificate authority with its private key, which can issue node and client certificates.
pub struct Authority {
    directory: PathBuf,
    issuer: Issuer,
    expires: SystemTime,
    is_new: bool,
}

/// The file paths and expiry time of an issued certificate.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Issued {
    /// Path of the certificate file.
    pub certificate: PathBuf,
    /// Path of the private key file, which only its owner may read.
    pub key: PathBuf,
    /// The time at which the certificate expires.
    pub expires: SystemTime,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("directory", &self.directory).finish_non_exhaustive()
    }
}

impl Authority {
    /// Opens the certificate authority stored as `ca.pem` and `ca.key` in `directory`, or creates a new one if neither
    /// file exists.
    ///
    /// # Errors
    /// Fails if the files are invalid or can't be read or written, or if `directory` is inside a node's data directory.
    pub fn open(directory: impl Into<PathBuf>) -> Result<Self, Failure> {
        let directory = directory.into();
        check_path(&directory).map_err(config_error)?;
        let whole = std::path::absolute(&directory).map_err(config_error)?;
        if let Some(data) =
            whole.ancestors().find(|above| ["log", "checkpoints"].iter().all(|part| above.join(part).is_dir()))
        {
            let data = shown_path(data);
            return Err(config_error(format!(
                "{data} is a node's data directory; keep the authority's key somewhere else"
            )));
        }

        let certificate = directory.join("ca.pem");
        let key = directory.join("ca.key");
        let is_new = !exists(&certificate).map_err(config_error)? && !exists(&key).map_err(config_error)?;
        if is_new {
            create(&directory)?;
        }

        let certificates = Pem::read(&certificate).map_err(config_error)?;
        let key = Pem::read(&key).map_err(config_error)?;
        let pair = KeyPair::try_from(&key.key().map_err(config_error)?)
            .map_err(|_| config_error(format!("{key:?} can't sign; convert it to PKCS #8 with `openssl pkey`")))?;

        // During a CA rotation, the file contains several certificates.
        let is_own = |certificate: &CertificateDer<'_>| {
            x509_parser::parse_x509_certificate(certificate)
                .is_ok_and(|(_, parsed)| parsed.public_key().raw == pair.subject_public_key_info())
        };
        let own = certificates.certificates().map_err(config_error)?.into_iter().filter(is_own).max_by_key(expiry);
        let own = own.ok_or_else(|| {
            config_error(format!(
                "{key:?} is not the key of {certificates:?}; a new authority needs both of its files here"
            ))
        })?;

        let expires = expiry(&own).filter(|expires| *expires > SystemTime::now());
        let expires =
            expires.ok_or_else(|| config_error(format!("{certificates:?} has expired; use a new directory")))?;
        Ok(Self { issuer: Issuer::new(&own, pair).map_err(config_error)?, directory, expires, is_new })
    }

    /// Returns whether [`Authority::open`] created this certificate authority rather than loading an existing one.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Returns the certificate authority's own files. Nodes and clients need its certificate, but never its key.
    #[must_use]
    pub fn files(&self) -> Issued {
        files(&self.directory, "ca", self.expires)
    }

    /// Issues or renews a node certificate for the given DNS names or IP addresses. The files are named after the first
    /// host.
    ///
    /// # Errors
    /// Fails if `hosts` is empty or contains an invalid host, or if the files can't be written.
    pub fn node(&self, hosts: &[&str]) -> Result<Issued, Failure> {
        let mut names = hosts.iter().map(|host| Self::hosts(host)).collect::<Result<Vec<_>, _>>()?;
        let first =
            names.first().ok_or_else(|| config_error("a node's certificate needs a host"))?.replace([':', '*'], "_");
        names.extend(LOOPBACK_NAMES.into_iter().chain([NODE_NAME]).map(str::to_owned));
        names.sort();
        names.dedup();
        let mut params = params(NODE_NAME, names, CERTIFICATE_DAYS)?;
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        self.issue(&format!("node-{first}"), params)
    }

    /// Issues or renews a client certificate for the user `name`.
    ///
    /// # Errors
    /// Fails if `name` is not a valid user name, or if the files can't be written.
    pub fn user(&self, name: &str) -> Result<Issued, Failure> {
        self.issue(&format!("user-{}", Self::user_name(name)?), params(name, Vec::new(), CERTIFICATE_DAYS)?)
    }

    /// Normalizes a DNS name or IP address to the form used in certificates.
    ///
    /// # Errors
    /// Fails if `text` is neither a DNS name nor an IP address.
    pub fn host(text: &str) -> Result<String, Failure> {
        match ServerName::try_from(text.trim().trim_matches(['[', ']']).trim_end_matches('.')) {
            Ok(name) => Ok(name.to_str().to_ascii_lowercase()),
            Err(_) => {
                let text: String = text.chars().take(255).collect();
                Err(config_error(format!(
                    "{text:?} is not a valid host; write a DNS name or an IP address, without a port"
                )))
            }
        }
    }

    /// Normalizes a DNS name, an IP address or a wildcard such as `*.kv.example` to the form used in certificates.
    ///
    /// # Errors
    /// Fails if `text` is none of these.
    pub fn hosts(text: &str) -> Result<String, Failure> {
        let Some(domain) = text.trim().strip_prefix("*.") else { return Self::host(text) };
        // webpki only matches a wildcard that is followed by at least two labels.
        match Self::host(domain)? {
            domain if domain.contains('.') && domain.parse::<IpAddr>().is_err() => Ok(format!("*.{domain}")),
            _ => Err(config_error("a wildcard needs a domain of at least two labels, as in *.kv.example")),
        }
    }

    /// Validates a user name for a client certificate, and returns it unchanged.
    ///
    /// # Errors
    /// Fails if the name is empty, too long or reserved for nodes, or if it contains characters that are not allowed.
    /// The name becomes part of a file name.
    pub fn user_name(name: &str) -> Result<&str, Failure> {
        if is_name(name) && name != NODE_NAME {
            return Ok(name);
        }
        Err(config_error(format!(
            "{name:?} is not a valid user name; write 1 to {NAME_BYTES_MAX} of a-z A-Z 0-9 - _ . @, a letter or \
             digit first, and not {NODE_NAME}"
        )))
    }

    fn issue(&self, stem: &str, mut params: CertificateParams) -> Result<Issued, Failure> {
        params.not_after = params.not_after.min(self.expires.into());
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth);
        // OpenSSL's strict verification requires this extension, and Python enables strict verification from 3.13 on.
        params.use_authority_key_identifier_extension = true;
        let key = new_key().map_err(config_error)?;
        let certificate = self.issuer.sign(&params, &key).map_err(config_error)?;
        store(&self.directory, stem, &params, &certificate, &key)
    }
}

fn create(directory: &Path) -> Result<Issued, Failure> {
    // Use a unique name, because clients distinguish certificate authorities by name.
    let mut params = params(&format!("kv authority {:016x}", fastrand::u64(..)), Vec::new(), AUTHORITY_DAYS)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = new_key().map_err(config_error)?;
    store(directory, "ca", &params, &params.self_signed(&key).map_err(config_error)?.pem(), &key)
}

/// Generates a P-256 key pair. With P-384, a handshake takes several times longer in ring.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn params(common_name: &str, hosts: Vec<String>, days: u32) -> Result<CertificateParams, Failure> {
    let mut params = CertificateParams::new(hosts).map_err(config_error)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    // Backdate the certificate by a day, to tolerate clocks that are behind.
    let now = SystemTime::now();
    (params.not_before, params.not_after) = ((now - DAY).into(), (now + days * DAY).into());
    Ok(params)
}

fn files(directory: &Path, stem: &str, expires: SystemTime) -> Issued {
    Issued { certificate: directory.join(format!("{stem}.pem")), key: directory.join(format!("{stem}.key")), expires }
}

/// Stores a certificate and its key. Both files are written before either is replaced, so a full disk leaves the old
/// pair intact.
fn store(
    directory: &Path,
    stem: &str,
    params: &CertificateParams,
    certificate: &str,
    key: &KeyPair,
) -> Result<Issued, Failure> {
    let issued = files(directory, stem, params.not_after.into());
    let written = |text: &str, mode: u32, path: &Path| -> io::Result<NamedTempFile> {
        let mut file = NamedTempFile::new_in(directory)?;
        file.write_all(text.as_bytes())?;
        // Keep the old owner, so that the node can still read a key that root renewed.
        if let Ok(old) = path.metadata()
            && rustix::process::geteuid().is_root()
        {
            fchown(&file, Some(old.uid()), Some(old.gid()))?;
        }
        file.as_file().set_permissions(Permissions::from_mode(mode))?;
        file.as_file().sync_all().map(|()| file)
    };

    let stored = DirBuilder::new().recursive(true).mode(0o700).create(directory).and_then(|()| {
        let key = written(&key.serialize_pem(), 0o600, &issued.key)?;
        let certificate = written(certificate, 0o644, &issued.certificate)?;
        key.persist(&issued.key)?;
        certificate.persist(&issued.certificate)?;
        File::open(directory)?.sync_all()
    });

    match stored {
        Ok(()) => Ok(issued),
        Err(error) => {
            Err(Failure::new(Trouble::Disk, format!("{} can't be written: {error}", shown_path(&issued.certificate))))
        }
    }
}
