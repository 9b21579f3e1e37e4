//! Signs certificates on behalf of a certificate authority, regardless of the structure of its distinguished name.
//!
//! A certificate's issuer must match the authority's name byte for byte. rcgen keeps only one value per attribute type,
//! so it would drop a second `DC=` or `OU=`, and it rejects multi-valued name components. rcgen is therefore given an
//! empty issuer name. The authority's original name bytes are then spliced into the resulting certificate, which is
//! signed again.

use base64::{Engine, engine::general_purpose::STANDARD};
use rcgen::{CertificateParams, DistinguishedName, Error, KeyIdMethod, KeyPair, SigningKey};
use x509_parser::{certificate::X509Certificate, extensions::ParsedExtension, parse_x509_certificate};

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// Number of Base64 characters per line in a PEM file.
const LINE_BYTES: usize = 64;

/// A certificate authority's signing key and distinguished name.
pub(super) struct Issuer {
    nameless: rcgen::Issuer<'static, KeyPair>,
    /// The authority's DER-encoded distinguished name.
    name: Vec<u8>,
}

impl Issuer {
    /// Creates an issuer from a certificate authority's DER-encoded certificate and its private key.
    pub(super) fn new(certificate: &[u8], key: KeyPair) -> Result<Self, Error> {
        let certificate = parsed(certificate)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        for extension in certificate.extensions() {
            if let ParsedExtension::SubjectKeyIdentifier(id) = extension.parsed_extension() {
                params.key_identifier_method = KeyIdMethod::PreSpecified(id.0.to_vec());
            }
        }
        Ok(Self { nameless: rcgen::Issuer::new(params, key), name: certificate.subject().as_raw().to_vec() })
    }

    /// Signs a certificate for `key` with the given parameters, and returns it in PEM format.
    pub(super) fn sign(&self, params: &CertificateParams, key: &KeyPair) -> Result<String, Error> {
        let draft = params.signed_by(key, &self.nameless)?;
        let parts = parts_of(draft.der())?;
        let [body, algorithm, _] = parts[..] else { return Err(Error::CouldNotParseCertificate) };
        let mut fields = parts_of(body)?;
        // The issuer is the fourth field, after the version, serial number and algorithm (RFC 5280, section 4.1).
        *fields.get_mut(3).ok_or(Error::CouldNotParseCertificate)? = &self.name;
        let body = element(SEQUENCE, &fields);
        // The first byte of a DER bit string is the number of unused bits.
        let signature = element(BIT_STRING, &[&[0], &self.nameless.key().sign(&body)?]);
        let text = STANDARD.encode(element(SEQUENCE, &[&body, algorithm, &signature]));
        let lines: Vec<_> = text.as_bytes().chunks(LINE_BYTES).map(String::from_utf8_lossy).collect();
        Ok(format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n")))
    }
}

fn parsed(certificate: &[u8]) -> Result<X509Certificate<'_>, Error> {
    parse_x509_certificate(certificate).map(|(_, parsed)| parsed).map_err(|_| Error::CouldNotParseCertificate)
}

/// Splits a DER sequence into its elements, each including its header.
fn parts_of(sequence: &[u8]) -> Result<Vec<&[u8]>, Error> {
    use x509_parser::asn1_rs::{Any, FromDer};
    let first = |bytes| Any::from_der(bytes).map_err(|_| Error::CouldNotParseCertificate);
    let mut left = first(sequence)?.1.data;
    let mut parts = Vec::new();
    while !left.is_empty() {
        let (after, _) = first(left)?;
        parts.push(&left[..left.len() - after.len()]);
        left = after;
    }
    Ok(parts)
}

/// Encodes a DER element with the given tag and the concatenation of `contents`.
fn element(tag: u8, contents: &[&[u8]]) -> Vec<u8> {
    let contents = contents.concat();
    let length: Vec<u8> = contents.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
    match length[..] {
        [short @ ..0x80] => [&[tag, short], &contents[..]].concat(),
        _ => [&[tag, 0x80 | length.len() as u8], &length[..], &contents].concat(),
    }
}
