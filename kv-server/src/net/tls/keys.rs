//! A validated version of a node's certificate files, ready for use in TLS handshakes.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    sync::Arc,
    time::{Duration, SystemTime},
};

use kv_client::transport::{self, explain, names, pem::Pem};
use kv_core::users::is_name;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
    client::{danger::HandshakeSignatureValid, verify_server_cert_signed_by_trust_anchor},
    pki_types::{CertificateDer, UnixTime},
    server::{
        NoClientAuth, ParsedCertificate, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::{CertifiedKey, SingleCertAndKey},
};
use x509_parser::{certificate::X509Certificate, error::X509Error, time::ASN1Time};

use super::settings::{ClientCertificates, TlsConfig};

/// The DNS name that identifies a certificate as belonging to a node.
pub const NODE_NAME: &str = "kv-node";
pub(super) const DAY: Duration = Duration::from_hours(24);

/// The credentials that the remote end of a connection presented during the TLS handshake.
#[derive(Clone, Debug)]
pub(crate) enum Credentials {
    /// The connection does not use TLS.
    Plain,
    /// The connection uses TLS, but no client certificate was presented.
    Anonymous,
    /// The presented certificate is invalid, for the given reason.
    Invalid(String),
    /// A valid certificate that is not a node certificate. Contains its common name if that is a valid user name.
    Client(Option<String>),
    /// A valid node certificate.
    Node(CertificateDer<'static>),
}

/// The contents of a node's certificate, key and CA files.
#[derive(PartialEq, Eq)]
pub(super) struct Files {
    certificate: Pem,
    key: Pem,
    authorities: Pem,
}

impl Files {
    pub(super) fn read(config: &TlsConfig) -> Result<Self, String> {
        let certificate = Pem::read(&config.certificate)?;
        let key = Pem::read(&config.key)?;
        Ok(Self { certificate, key, authorities: Pem::read(&config.authorities)? })
    }
}

/// The rustls configurations for each port and for outgoing peer connections, built from one version of the certificate
/// files.
pub(crate) struct TlsContext {
    pub(crate) for_clients: Arc<ServerConfig>,
    pub(crate) for_peers: Arc<ServerConfig>,
    pub(crate) for_http: Arc<ServerConfig>,
    pub(crate) to_peers: Arc<ClientConfig>,
    /// The node's own certificate.
    pub(crate) own: CertificateDer<'static>,
    /// The period during which all certificates in the node's chain are valid.
    pub(super) valid: RangeInclusive<SystemTime>,
    /// The expiry times of the certificate authorities in `--tls-ca`. rustls ignores CA expiry, but OpenSSL and Go
    /// enforce it.
    pub(super) authorities: Vec<AuthorityExpiry>,
    pub(super) files: Files,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// The name and expiry time of a certificate authority.
pub(super) struct AuthorityExpiry {
    pub(super) name: String,
    pub(super) expires: SystemTime,
    /// Whether this authority signed the node's own certificate chain.
    pub(super) is_own: bool,
}

impl TlsContext {
    /// Validates the node's certificate files and builds the rustls configurations. The files must pass the same checks
    /// that a peer would apply when it connects to this node at `host`.
    pub(super) fn new(files: Files, host: &str, clients: ClientCertificates) -> Result<Self, String> {
        let provider = transport::provider();
        let name = format!("{:?}", files.certificate);
        let certified = files.certificate.with_key(&files.key)?;
        let authorities = files.authorities.authorities()?;
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&authorities), Arc::clone(&provider));
        let verifier = verifier.build().map_err(|error| format!("{:?} can't be used: {error}", files.authorities))?;

        let (own, chain) = certified.cert.split_first().ok_or_else(|| format!("{name} has no certificate"))?;
        let now = UnixTime::now();
        let algorithms = provider.signature_verification_algorithms.all;
        verifier
            .verify_client_cert(own, chain, now)
            .and_then(|_| ParsedCertificate::try_from(own))
            .and_then(|own| verify_server_cert_signed_by_trust_anchor(&own, &authorities, chain, now, algorithms))
            .map_err(|error| explain(&name, &error))?;
        if let Some(missing) = [NODE_NAME, host].into_iter().find(|needed| !names(own, needed)) {
            return Err(format!(
                "{name} does not name {missing}, so peers would refuse it; create one with `kv-server certificates \
                 DIR --host {host}`"
            ));
        }

        let begins = certified.cert.iter().filter_map(not_before).max().unwrap_or(SystemTime::UNIX_EPOCH);
        let expires = certified.cert.iter().filter_map(expiry).min().ok_or_else(|| format!("{name} has no expiry"))?;
        let ends = authority_expiries(&files.authorities.certificates()?, &certified.cert);

        let asks: Arc<dyn ClientCertVerifier> = Arc::new(KeyPossessionVerifier(Arc::clone(&verifier)));
        let of_clients = if clients == ClientCertificates::Off { Arc::new(NoClientAuth) } else { Arc::clone(&asks) };
        Ok(Self {
            for_clients: server_config(&certified, &of_clients, &["h2"]),
            for_peers: server_config(&certified, &asks, &["h2"]),
            for_http: server_config(&certified, &of_clients, &["http/1.1", "http/1.0"]),
            own: own.clone(),
            valid: begins..=expires,
            authorities: ends,
            to_peers: transport::client_config(authorities, Some(certified)),
            files,
            verifier,
        })
    }

    /// Verifies the certificate chain that the remote end presented in a completed handshake, and returns the resulting
    /// credentials.
    pub(crate) fn verify_caller(&self, shown: &[CertificateDer<'static>]) -> Credentials {
        let Some((own, chain)) = shown.split_first() else { return Credentials::Anonymous };
        match self.verifier.verify_client_cert(own, chain, UnixTime::now()) {
            Ok(_) if names(own, NODE_NAME) => Credentials::Node(own.clone()),
            Ok(_) => Credentials::Client(user_name(own)),
            Err(error) => Credentials::Invalid(explain("the caller's certificate", &error)),
        }
    }
}

/// Returns a certificate's common name, if it has exactly one and that is a valid user name.
fn user_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parsed(certificate)?;
    let mut names = parsed.subject().iter_common_name();
    let name = names.next()?.as_str().ok()?;
    (names.next().is_none() && is_name(name)).then(|| name.to_owned())
}

/// Returns the time at which a certificate expires.
pub(super) fn expiry(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    time_of(parsed(certificate)?.validity().not_after)
}

fn not_before(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    time_of(parsed(certificate)?.validity().not_before)
}

fn time_of(time: ASN1Time) -> Option<SystemTime> {
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time.timestamp().try_into().ok()?))
}

fn parsed<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    x509_parser::parse_x509_certificate(certificate).ok().map(|(_, parsed)| parsed)
}

/// Returns the expiry time of each certificate authority. An authority that was renewed with the same name and key is
/// listed once, with the later expiry.
fn authority_expiries(authorities: &[CertificateDer<'_>], chain: &[CertificateDer<'_>]) -> Vec<AuthorityExpiry> {
    let chain: Vec<_> = chain.iter().filter_map(parsed).collect();
    let mut ends = BTreeMap::new();
    for authority in authorities.iter().filter_map(parsed) {
        let Some(expires) = time_of(authority.validity().not_after) else { continue };
        let name = authority.subject();
        let key = authority.public_key();
        let has_signed = |link: &X509Certificate<'_>| {
            // x509-parser supports fewer algorithms than rustls, so only a definite signature mismatch rules out this
            // authority.
            link.issuer().as_raw() == name.as_raw()
                && link.verify_signature(Some(key)) != Err(X509Error::SignatureVerificationError)
        };
        let end = AuthorityExpiry { name: name.to_string(), expires, is_own: chain.iter().any(has_signed) };
        let known = ends.entry((name.as_raw().to_vec(), key.raw.to_vec())).or_insert(end);
        known.expires = known.expires.max(expires);
    }
    ends.into_values().collect()
}

pub(super) fn server_config(
    own: &Arc<CertifiedKey>,
    verifier: &Arc<dyn ClientCertVerifier>,
    protocols: &[&str],
) -> Arc<ServerConfig> {
    let mut config = ServerConfig::builder_with_provider(transport::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("ring has cipher suites for TLS 1.3")
        .with_client_cert_verifier(Arc::clone(verifier))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(own))));
    config.alpn_protocols = protocols.iter().map(|name| name.as_bytes().to_vec()).collect();
    // Disable session resumption, so that every connection has to prove possession of its key.
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// A client certificate verifier that only checks that the client holds the certificate's private key.
/// [`TlsContext::verify_caller`] verifies the certificate itself right after the handshake, before any request bytes
/// are read.
///
/// This lets the node reject a bad certificate with a gRPC error that gives the reason. A TLS alert would not work: in
/// TLS 1.3, the client finishes its handshake before the server sees the certificate, so most gRPC libraries take the
/// alert for a broken connection and retry forever.
#[derive(Debug)]
struct KeyPossessionVerifier(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for KeyPossessionVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
