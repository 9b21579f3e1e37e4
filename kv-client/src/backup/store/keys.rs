//! Parsing of `age` encryption keys. Errors from this module never include the input, because it may be a secret key.

use std::{collections::BTreeMap, sync::Arc};

use crate::backup::error::{Error, Result};

pub(super) type Identities = Arc<[Box<dyn age::Identity + Send + Sync>]>;
/// Parsed `age` public keys, keyed by their string form.
pub(super) type Recipients = BTreeMap<String, Box<dyn age::Recipient + Send + Sync>>;

/// Parses the contents of an `age` identity file, ignoring any whitespace or byte-order mark around each line.
pub(super) fn identities(text: &str) -> Result<Identities> {
    let mut identities = Vec::new();
    for (number, line) in (1..).zip(text.lines().map(trimmed)) {
        let read = age::IdentityFile::from_buffer(line.as_bytes()).ok().and_then(|file| file.into_identities().ok());
        identities.extend(read.ok_or_else(|| {
            Error::Invalid(format!("line {number} of the identity file {}", invalid_identity_reason(line)))
        })?);
    }
    Ok(identities.into())
}

fn invalid_identity_reason(line: &str) -> &'static str {
    let begins = |start: &str| line.to_ascii_uppercase().starts_with(start);
    match () {
        () if begins("AGE1") || begins("PUBLIC KEY:") => {
            "has a public key; name the file that `age-keygen -o` wrote, which has the secret one"
        }
        () if begins("AGE-ENCRYPTION.ORG") || begins("-----BEGIN AGE") => {
            "shows that the file is encrypted itself; use `age -d FILE | kv ... --identity -`"
        }
        () if begins("AGE-SECRET-KEY-") => "has a secret key that is cut short or altered; copy it again, in one line",
        () => "has no secret key; a secret key begins with AGE-SECRET-KEY-, as age-keygen writes it",
    }
}

pub(super) fn recipients(texts: &[String]) -> Result<Recipients> {
    let wrong = || Error::Invalid("a recipient is a public key, age1..., as `age-keygen -y` prints it".to_owned());
    let read = |text: &String| Ok((trimmed(text).to_lowercase(), recipient(trimmed(text)).ok_or_else(wrong)?));
    texts.iter().map(read).collect()
}

#[expect(deprecated, reason = "`age-keygen` makes such keys unless it is told otherwise")]
fn recipient(text: &str) -> Option<Box<dyn age::Recipient + Send + Sync>> {
    let classic = text.parse::<age::x25519::Recipient>().map(|key| Box::new(key) as _);
    classic.or_else(|_| text.parse::<age::pq::Recipient>().map(|key| Box::new(key) as _)).ok()
}

fn trimmed(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || character == '\u{feff}')
}
