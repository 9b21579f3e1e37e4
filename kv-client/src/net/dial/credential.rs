//! The token of a client.
//!
//! Invariant: it is sent only over TLS or to a loopback address, and no error or `Debug` shows it.

use std::net::IpAddr;

use kv_proto::{AUTHORIZATION, USER};
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::settings::Settings;
use crate::{
    model::error::{Error, ErrorKind, Result},
    net::transport::host_of,
    text::pasted,
};

/// The variable with the token of a client that has TLS and is given no token.
pub const TOKEN_VARIABLE: &str = "KV_TOKEN";
/// Far longer than any token. A longer text is refused.
const TOKEN_BYTES_MAX: usize = 256;

/// The metadata of each call of a client; empty if it has no token.
pub(crate) fn metadata(settings: &Settings) -> Result<MetadataMap> {
    let invalid = |message| Error::not_applied(ErrorKind::Invalid, message);
    let token = match (&settings.token, &settings.tls) {
        (Some(token), _) => token.0.clone(),
        // The variable is read only with TLS, so a token in the environment never goes out in plain text by accident.
        (None, Some(_)) => std::env::var_os(TOKEN_VARIABLE).unwrap_or_default().to_string_lossy().into_owned(),
        (None, None) => String::new(),
    };
    let token = pasted::bare(&token);
    let mut metadata = MetadataMap::new();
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
