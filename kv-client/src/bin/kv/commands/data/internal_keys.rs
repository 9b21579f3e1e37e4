//! Keeps the key commands from changing part of a topic or blob, which would damage it without an error.
//!
//! The checks look at what is stored, so an application's own keys under the same prefixes, and blob manifests that
//! can't be decoded, can still be changed. So can a whole topic or bucket, by its prefix.

use kv_client::{Bytes, Client, Keys, import};

use crate::output::{exit::Exit, shown};

/// Fails if `key` holds a record of a topic or blob.
pub(super) async fn check_key(client: &Client, key: &[u8]) -> Result<(), Exit> {
    let entry = if is_inside(key) { client.get(key).await? } else { None };
    entry.map_or(Ok(()), |entry| check_entry(key, &entry.value))
}

/// Fails if `prefix` selects some records of a topic or bucket, rather than the whole topic or bucket.
pub(crate) async fn check_prefix(client: &Client, prefix: &[u8]) -> Result<(), Exit> {
    if is_inside(prefix) {
        let mut entries = client.scan(Keys::prefix(prefix)).stream();
        while let Some(entry) = entries.next().await.transpose()? {
            check_entry(&entry.key, &entry.value)?;
        }
    }
    Ok(())
}

/// Returns whether `key` continues after `topics/NAME/` or `blobs/BUCKET/`.
fn is_inside(key: &[u8]) -> bool {
    import::may_have_parts(key) && key.splitn(3, |byte| *byte == b'/').nth(2).is_some_and(|rest| !rest.is_empty())
}

fn check_entry(key: &[u8], value: &Bytes) -> Result<(), Exit> {
    if import::is_part(key, value) {
        let advice = "to delete one, use `kv topic delete` or `kv blob rm`";
        return Err(Exit::Usage(format!("nothing was changed: {} is part of a topic or blob; {advice}", shown(key))));
    }
    Ok(())
}
