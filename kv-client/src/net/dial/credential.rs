//! The token of a client.
//!
//! Invariant: it is sent only over TLS or to a loopback address, and no error or `Debug` shows it.

use std::{fmt, net::IpAddr};

use kv_proto::{AUTHORIZATION, USER};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::{
    api::builder::ClientBuilder,
    model::error::{Error, ErrorKind, Result},
    net::transport::host_of,
};

/// The variable with the token of a client that has TLS and is given no token.
pub const TOKEN_VARIABLE: &str = "KV_TOKEN";
/// Far longer than any token. A longer text is refused.
const TOKEN_BYTES_MAX: usize = 256;

/// A user's token. `Debug` does not show it.
#[derive(Clone)]
pub struct Secret(pub(crate) String);

impl Secret {
    /// The token itself.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// The metadata of each call of a client; empty if it has no token.
pub(crate) fn metadata(settings: &ClientBuilder) -> Result<MetadataMap> {
    let invalid = |message| Error::not_applied(ErrorKind::Invalid, message);
    let token = match (&settings.token, &settings.tls) {
        (Some(token), _) => token.0.clone(),
        (None, Some(_)) => std::env::var_os(TOKEN_VARIABLE).unwrap_or_default().to_string_lossy().into_owned(),
        (None, None) => String::new(),
    };
    let (token, mut metadata) = (token.trim_start_matches('\u{feff}').trim(), MetadataMap::new());
    if token.is_empty() {
        return Ok(metadata);
    }
    if settings.tls.is_none() && !settings.endpoints.iter().all(|address| is_loopback(address)) {
        return Err(invalid(NEEDS_TLS));
    }
    let is_word = token.len() <= TOKEN_BYTES_MAX && token.bytes().all(|byte| byte.is_ascii_graphic());
    let bearer = format!("Bearer {token}").parse::<AsciiMetadataValue>().ok().filter(|_| is_word);
    let mut bearer = bearer.ok_or_else(|| invalid("this is no token; a token is one word that begins with kv_"))?;
    bearer.set_sensitive(true);
    metadata.insert(AUTHORIZATION, bearer);
    if let Some(user) = &settings.user {
        metadata.insert(USER, user.parse().map_err(|_| invalid("the address has no valid name of a user"))?);
    }
    Ok(metadata)
}

/// The reason for which a token is not sent.
pub(crate) const NEEDS_TLS: &str = "a token goes to another machine only over TLS; add ?tls=ca.pem to the address";

/// Whether an address is certainly one of this machine.
pub(crate) fn is_loopback(address: &str) -> bool {
    let host = host_of(address);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::client::Client;

    #[test]
    fn a_token_is_sent_only_where_it_is_safe_and_shown_nowhere() {
        let sent = |url| Client::builder().url(url).and_then(|builder| Ok((metadata(&builder)?, builder)));
        for url in ["kv://a@b.c:kv_hidden@h:1?tls=x@y", "a%40b.c:kv_hidden@127.0.0.1:1,[::1]:2"] {
            let (metadata, builder) = sent(url).unwrap();
            assert_eq!([AUTHORIZATION, USER].map(|key| metadata.get(key).unwrap()), ["Bearer kv_hidden", "a@b.c"]);
            assert!(!format!("{metadata:?} {builder:?}").contains("hidden"));
        }
        for url in [
            "app:kv_hidden@h:1",
            "app:kv_hidden@127.0.0.1:1,h:1",
            "kv_hidden@h:1?tls=t",
            "app:@h:1?tls=t",
            "app:kv_hidden",
            "app:kv_hidden x@h:1?tls=t",
            "https://app:kv_hidden@h:1?tls=t",
            "app:kv_hidden@h:1,app:kv_hidden@i:1?tls=t",
        ] {
            let error = sent(url).unwrap_err();
            assert!(error.kind() == ErrorKind::Invalid && !format!("{error:?}").contains("hidden"), "{url}: {error}");
        }
    }
}
