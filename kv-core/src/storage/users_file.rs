//! The file `users`, a node's copy of the table: its encoding, then the xxh3 of that (8 bytes).
//!
//! Invariant: the file exists only once authentication is on. So a node with a damaged file still knows that much, and
//! admits nobody until it has the table again.

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    model::{
        codec::put_u64,
        users::{TABLE_BYTES_MAX, Users},
    },
    storage::disk::{DiskError, FileDisk, replace_file},
};

/// The path of the file in a data directory.
pub const USERS_PATH: &str = "users";

/// Reads the stored table; `None` if there is none.
///
/// # Errors
/// If the disk fails.
pub fn load_users(disk: &mut impl FileDisk) -> Result<Option<Users>, DiskError> {
    let Some(size) = disk.size(USERS_PATH)? else { return Ok(None) };
    let bytes = disk.read(USERS_PATH, 0, usize::try_from(size).unwrap_or(usize::MAX).min(2 * TABLE_BYTES_MAX))?;
    let whole = bytes.split_last_chunk().filter(|(table, hash)| xxh3_64(table).to_le_bytes() == **hash);
    let users = whole.and_then(|(table, _)| Users::decode(bytes.slice(..table.len())).ok());
    Ok(Some(users.filter(Users::is_on).unwrap_or_else(Users::locked)))
}

/// Writes and syncs a table in which authentication is on.
///
/// # Errors
/// `Full` if there is no room; then the previous table stays. After any other error the process must stop.
pub fn store_users(disk: &mut impl FileDisk, users: &Users) -> Result<(), DiskError> {
    let mut bytes = users.encode();
    let hash = xxh3_64(&bytes);
    put_u64(&mut bytes, hash);
    replace_file(disk, USERS_PATH, &bytes)
}
