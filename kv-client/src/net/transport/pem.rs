//! Parses PEM certificates and keys, tolerating the encodings, line endings and indentation that editors introduce.
//!
//! Invariant: errors and `Debug` output never include the PEM text, which may contain a private key.

use std::{fmt, fs::File, io::Read, path::Path, sync::Arc};

use kv_common::text::{self, shown_path};
use rustls::{
    RootCertStore,
    pki_types::{
        CertificateDer, PrivateKeyDer,
        pem::{Error, PemObject},
    },
    sign::CertifiedKey,
};

/// Maximum size of a PEM file. For comparison, a bundle of all public certificate authorities is about 200 KiB.
const FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// PEM data, together with a name that identifies it in error messages.
#[derive(Clone, PartialEq, Eq)]
pub struct Pem {
    name: String,
    bytes: Vec<u8>,
}

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl Pem {
    /// Wraps in-memory PEM data. `name` identifies it in error messages.
    #[must_use]
    pub fn new(name: &str, bytes: Vec<u8>) -> Self {
        Self { name: name.to_owned(), bytes }
    }

    /// Reads a PEM file.
    ///
    /// # Errors
    /// Fails if the file can't be read or is too large.
    pub fn read(path: &Path) -> Result<Self, String> {
        let name = shown_path(path);
        let mut bytes = Vec::new();
        // If a key's contents were passed instead of a path, the error must not quote them. The second pattern is the
        // first one in Base64, the form used by secret stores.
        if name.contains("-----BEGIN") || name.contains("LS0tLS1CRUdJT") {
            return Err("a certificate or a key is given as text; give the name of its file".to_owned());
        }
        text::pasted::check_path(path)?;
        match File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)) {
            Ok(length) if length as u64 > FILE_BYTES_MAX => {
                Err(format!("{name} is larger than {FILE_BYTES_MAX} bytes"))
            }
            Ok(_) => Ok(Self { name, bytes }),
            Err(error) => Err(format!("{name} can't be read: {error}")),
        }
    }

    /// Parses all certificates in the PEM data. The result is never empty.
    ///
    /// # Errors
    /// Fails if there are no certificates, or if one is corrupt.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        match CertificateDer::pem_slice_iter(self.text()?.as_bytes()).collect::<Result<Vec<_>, _>>() {
            Ok(all) if all.is_empty() => Err(format!("{self:?} has no line -----BEGIN CERTIFICATE-----")),
            Ok(all) => Ok(all),
            Err(_) => Err(self.corrupt_message()),
        }
    }

    /// Parses the certificates into a store of trusted certificate authorities.
    ///
    /// # Errors
    /// Fails if there are no certificates, or if one is corrupt.
    pub fn authorities(&self) -> Result<Arc<RootCertStore>, String> {
        let mut authorities = RootCertStore::empty();
        for certificate in self.certificates()? {
            authorities.add(certificate).map_err(|_| self.corrupt_message())?;
        }
        Ok(Arc::new(authorities))
    }

    /// Parses the first private key in the PEM data.
    ///
    /// # Errors
    /// Fails if there is no private key, or if it is corrupt or password-protected.
    pub fn key(&self) -> Result<PrivateKeyDer<'static>, String> {
        let text = self.text()?;
        PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| match error {
            _ if text.contains("ENCRYPTED") => format!("{self:?} needs a password; remove that with `openssl pkey`"),
            Error::NoItemsFound => format!("{self:?} has no line -----BEGIN PRIVATE KEY-----"),
            _ => self.corrupt_message(),
        })
    }

    /// Combines this certificate chain with `key`, the private key of the chain's first certificate.
    ///
    /// # Errors
    /// Fails if the chain or the key is unusable, or if they don't match.
    pub fn with_key(&self, key: &Self) -> Result<Arc<CertifiedKey>, String> {
        match CertifiedKey::from_der(self.certificates()?, key.key()?, &super::provider()) {
            Ok(certified) => Ok(Arc::new(certified)),
            Err(rustls::Error::InconsistentKeys(_)) => Err(format!("{key:?} is not the key of {self:?}")),
            Err(error @ rustls::Error::InvalidCertificate(_)) => Err(super::explain(&self.name, &error)),
            Err(_) => Err(format!(
                "{key:?} is not a supported key: ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits"
            )),
        }
    }

    /// Returns the normalized PEM text, with indentation removed. Also repairs concatenated files, which may have
    /// byte-order marks in the middle and no newline between the parts.
    fn text(&self) -> Result<String, String> {
        let text = text::decode(&self.bytes).map_err(|cause| {
            format!("{self:?} is not UTF-8 or UTF-16 text; convert DER or PKCS #12 to PEM with openssl ({cause})")
        })?;
        let text = text.replace('\u{feff}', "").replace("----------", "-----\n-----");
        Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect())
    }

    fn corrupt_message(&self) -> String {
        format!("{self:?} is truncated or corrupt; copy it again")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "-----BEGIN CERTIFICATE-----\nAQID\nBAUG\n-----END CERTIFICATE-----\n";

    fn pem(bytes: impl Into<Vec<u8>>) -> Pem {
        Pem::new("a.pem", bytes.into())
    }

    #[test]
    fn a_file_reads_the_same_however_it_was_saved() {
        let two = ONE.repeat(2);
        let windows = format!("\u{feff}{}", ONE.replace('\n', "\r\n")).repeat(2);
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let texts = [windows, two.replace('\n', " \n\n\t  "), ONE.trim().repeat(2), format!("# Zürich\n{two}"), two];
        for saved in texts.map(String::into_bytes).into_iter().chain([utf16]) {
            assert_eq!(pem(saved).certificates().unwrap(), vec![CertificateDer::from(vec![1, 2, 3, 4, 5, 6]); 2]);
        }
    }

    #[test]
    fn an_error_names_the_cause_and_quotes_nothing() {
        let key = ONE.replace("CERTIFICATE", "PRIVATE KEY");
        for (error, cause) in [
            (pem(&key[..35]).key().unwrap_err(), "truncated"),
            (pem(key.replace('\n', " ")).key().unwrap_err(), "truncated or corrupt"),
            (pem(key.replace("PRIVATE", "ENCRYPTED PRIVATE")).key().unwrap_err(), "password"),
            (pem(ONE).key().unwrap_err(), "BEGIN PRIVATE KEY"),
            (pem(&key[..]).certificates().unwrap_err(), "BEGIN CERTIFICATE"),
            (pem([0x30, 0x82, 0x01]).certificates().unwrap_err(), "DER"),
            (pem(ONE).authorities().unwrap_err(), "truncated or corrupt"),
            (Pem::read(Path::new(&key)).unwrap_err(), "name of its file"),
        ] {
            assert!(error.contains(cause), "{error}");
            assert!(!error.contains("AQID"), "{error}");
        }
    }
}
