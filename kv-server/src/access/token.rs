//! Authentication tokens. A token is `kv_` followed by 256 random bits in hex. Nodes store only the SHA-256 hash of the
//! token's text.

use kv_core::{
    error::{Error, ErrorKind},
    types::UserId,
    users::{Rights, TokenHash, User},
};
use ring::digest::{SHA256, digest};

/// Generates a random token, and returns it with its hash.
pub(crate) fn generate() -> Result<(String, TokenHash), Error> {
    let token = format!("kv_{:032x}{:032x}", random()?, random()?);
    let hash = hash(token.as_bytes());
    Ok((token, hash))
}

/// Creates a user with a random id and token. Returns the token and the user.
pub(crate) fn new_user(name: &str, rights: Rights) -> Result<(String, User), Error> {
    let (token, hash) = generate()?;
    Ok((token, User::new(UserId((random()? as u64).clamp(1, UserId::NODE.0 - 1)), name, rights, hash)))
}

/// Returns the hash of the bearer token in an `authorization` header. Any other scheme yields a hash that matches no
/// user.
pub(super) fn hash_from_header(header: &[u8]) -> TokenHash {
    let bearer = header.split_at_checked(7).filter(|(scheme, _)| scheme.eq_ignore_ascii_case(b"bearer "));
    hash(bearer.map_or(&[], |(_, token)| token.trim_ascii()))
}

fn hash(token: &[u8]) -> TokenHash {
    TokenHash(digest(&SHA256, token).as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

fn random() -> Result<u128, Error> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|error| {
        Error::not_applied(ErrorKind::Internal, format!("can't get random numbers from the system: {error}"))
    })?;
    Ok(u128::from_le_bytes(bytes))
}
