//! The `users` file, which holds a node's local copy of the user table: the encoded table, followed by its xxh3 hash (8
//! bytes).
//!
//! Invariant: the file only exists once authentication is enabled. A node with a corrupt file therefore still knows
//! that authentication is required, and rejects all clients until it receives the table again.

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    model::{
        codec::put_u64,
        users::{TABLE_BYTES_MAX, Users},
    },
    storage::disk::{DiskError, FileDisk, replace_file},
};

/// The path of the user table file, relative to the data directory.
pub const USERS_PATH: &str = "users";

/// Loads the user table from disk, or returns `None` if there is no such file. A corrupt file yields a locked table,
/// which rejects all users.
///
/// # Errors
/// Fails if a disk operation fails.
pub fn load_users(disk: &mut impl FileDisk) -> Result<Option<Users>, DiskError> {
    let Some(size) = disk.size(USERS_PATH)? else { return Ok(None) };
    let bytes = disk.read(USERS_PATH, 0, usize::try_from(size).unwrap_or(usize::MAX).min(2 * TABLE_BYTES_MAX))?;
    let whole = bytes.split_last_chunk().filter(|(table, hash)| xxh3_64(table).to_le_bytes() == **hash);
    let users = whole.and_then(|(table, _)| Users::decode(bytes.slice(..table.len())).ok());
    Ok(Some(users.filter(Users::is_on).unwrap_or_else(Users::locked)))
}

/// Atomically writes and fsyncs the user table. The table must have authentication enabled.
///
/// # Errors
/// Returns `Full` if the disk is out of space, in which case the previous table is kept. After any other error, the
/// process must exit.
pub fn store_users(disk: &mut impl FileDisk, users: &Users) -> Result<(), DiskError> {
    let mut bytes = users.encode();
    let hash = xxh3_64(&bytes);
    put_u64(&mut bytes, hash);
    replace_file(disk, USERS_PATH, &bytes)
}
