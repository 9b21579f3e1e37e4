//! Turns TLS errors into actionable messages.

use rustls::{AlertDescription, CertificateError, Error, pki_types::UnixTime};

/// Returns an actionable explanation of a TLS error. `certificate` is the phrase used to refer to the peer's
/// certificate in the message, for example "its certificate".
#[must_use]
pub fn explain(certificate: &str, error: &Error) -> String {
    match error {
        Error::InvalidCertificate(error) => format!("{certificate} {}", fault(error)),
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::DecryptError) => {
            "the other end does not trust the authority that signed our certificate; give it that authority's \
             certificate"
                .to_owned()
        }
        Error::AlertReceived(AlertDescription::CertificateExpired) => {
            "our certificate is not valid by the other end's clock; renew it, or check both clocks".to_owned()
        }
        Error::AlertReceived(AlertDescription::BadCertificate | AlertDescription::CertificateUnknown) => {
            "the other end refuses our certificate; check that it names the host that was dialed".to_owned()
        }
        Error::AlertReceived(AlertDescription::NoApplicationProtocol) | Error::NoApplicationProtocol => {
            "the port serves another protocol: gRPC and HTTP use separate ports".to_owned()
        }
        Error::AlertReceived(AlertDescription::ProtocolVersion) | Error::PeerIncompatible(_) => {
            format!("the two ends share no version or cipher; kv needs TLS 1.3 ({error})")
        }
        error => format!("the TLS handshake failed: {error}"),
    }
}

fn fault(error: &CertificateError) -> String {
    match error {
        CertificateError::ExpiredContext { time, not_after } => {
            format!("expired {} ago; renew it", between(*not_after, *time))
        }
        CertificateError::NotValidYetContext { time, not_before } => {
            format!("is not valid for another {}; check the clocks", between(*time, *not_before))
        }
        // A bad signature can mean that an untrusted authority has the same name as a trusted one.
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is not signed by a trusted authority; check that both ends use the same one".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, .. } => {
            format!("does not name {}; use one of its names, or issue a certificate for this name", expected.to_str())
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "is for another purpose; a client certificate needs the usage clientAuth, and a node certificate also \
             serverAuth"
                .to_owned()
        }
        // rustls has no variant for this error. `openssl req -x509` generates such certificates.
        CertificateError::Other(other) if other.to_string() == "CaUsedAsEndEntity" => {
            "is self-signed or a CA certificate; use one that a trusted authority has signed".to_owned()
        }
        error => format!("can't be used: {error}"),
    }
}

fn between(earlier: UnixTime, later: UnixTime) -> String {
    match later.as_secs().saturating_sub(earlier.as_secs()) {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} minutes", seconds / 60),
        seconds @ ..172_800 => format!("{} hours", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
