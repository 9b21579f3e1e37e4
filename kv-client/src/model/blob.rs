//! A blob's metadata and its stored form, the manifest, and the recognition of a bucket's keys.

use std::{
    fmt,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use kv_core::{
    codec::{Reader, put_u64, put_u128},
    range::BLOBS,
};

use super::types::Revision;

/// Maximum length of a blob's name, in bytes. Longer names are rejected with `Invalid`.
pub const NAME_BYTES_MAX: usize = 1_024;
/// Maximum length of a bucket's name, in bytes. Longer names are rejected with `Invalid`.
pub(crate) const BUCKET_BYTES_MAX: usize = 128;
/// The format version with which every manifest and registration begins.
pub(crate) const VERSION: u8 = 1;
/// Maximum modification time of a blob, in Unix milliseconds: the end of the year 9999. Date libraries panic on later
/// times.
const MODIFIED_MILLIS_MAX: u64 = 253_402_300_799_999;

/// The metadata of a stored blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blob {
    /// The blob's name within its bucket.
    pub name: String,
    /// The blob's size in bytes.
    pub size: u64,
    /// The SHA-256 hash of the blob's contents.
    pub sha256: [u8; 32],
    /// When the blob was committed, according to the writer's clock.
    pub modified: SystemTime,
    /// The revision at which the blob was committed, for use in conditional writes and deletes.
    pub revision: Revision,
    pub(crate) upload: UploadId,
}

/// The random id of a blob upload. It is part of the key of each of the upload's pieces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UploadId(pub(crate) u128);

impl UploadId {
    /// Parses an upload id as it appears in keys: exactly 32 lowercase hexadecimal digits.
    pub(crate) fn parse(digits: &str) -> Option<Self> {
        u128::from_str_radix(digits, 16).ok().map(Self).filter(|upload| upload.to_string() == digits)
    }
}

impl fmt::Display for UploadId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl Blob {
    pub(crate) fn manifest(&self) -> Vec<u8> {
        let millis = self.modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let mut manifest = vec![VERSION];
        put_u128(&mut manifest, self.upload.0);
        put_u64(&mut manifest, self.size);
        put_u64(&mut manifest, millis.min(MODIFIED_MILLIS_MAX.into()) as u64);
        manifest.extend(self.sha256);
        manifest
    }
}

/// Decodes a blob's metadata from its manifest. Returns `None` if the manifest is malformed or has an unknown version.
pub(crate) fn decode_manifest(name: &str, manifest: Bytes, revision: Revision) -> Option<Blob> {
    let mut reader = Reader::new(manifest);
    reader.u8().ok().filter(|version| *version == VERSION)?;
    let upload = UploadId(reader.u128().ok()?);
    let size = reader.u64().ok()?;
    let millis = reader.u64().ok().filter(|millis| *millis <= MODIFIED_MILLIS_MAX)?;
    let sha256 = reader.rest()[..].try_into().ok()?;

    let modified = UNIX_EPOCH + Duration::from_millis(millis);
    Some(Blob { name: name.to_owned(), size, sha256, modified, revision, upload })
}

/// The kind of record that a key in a blob bucket holds.
#[cfg_attr(not(feature = "backup"), expect(dead_code, reason = "only imports read the fields"))]
pub(crate) enum BlobKey {
    Manifest(Blob),
    Piece(UploadId, u64),
    Registration(UploadId),
    Timer(UploadId),
}

impl BlobKey {
    /// Classifies an entry as a blob record, and returns its bucket name and kind. Returns `None` for any other entry,
    /// since applications may store their own keys under `blobs/`.
    pub(crate) fn of<'a>(key: &'a [u8], value: &Bytes) -> Option<(&'a str, Self)> {
        let (bucket, rest) = str::from_utf8(key.strip_prefix(BLOBS.as_bytes())?).ok()?.split_once('/')?;
        let role = match rest.split_once('/').filter(|_| is_bucket_name(bucket))? {
            ("o", name) if is_blob_name(name) => Self::Manifest(decode_manifest(name, value.clone(), Revision(0))?),
            ("c", piece) => {
                let (upload, digits) = piece.split_once('/')?;
                // Accept only the canonical form, so that a key ending in `01` or `+1` can't overwrite piece 1.
                let number = digits.parse().ok().filter(|number: &u64| number.to_string() == digits)?;
                Self::Piece(UploadId::parse(upload)?, number)
            }
            ("u", upload) => Self::Registration(UploadId::parse(upload)?),
            ("t", upload) => Self::Timer(UploadId::parse(upload)?),
            _ => return None,
        };
        Some((bucket, role))
    }
}

pub(crate) fn is_blob_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
}

pub(crate) fn is_bucket_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=BUCKET_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_no_client_writes_have_no_role() {
        let manifest = Bytes::from([&[1][..], &[0; 64]].concat());
        let has_role = |rest: String| BlobKey::of(format!("blobs/b/{rest}").as_bytes(), &manifest).is_some();

        let names = [1_024, 1_025].map(|length| format!("o/{}", "n".repeat(length)));
        assert_eq!(names.map(has_role), [true, false]);

        let pieces = ["1", "01", "+1"].map(|number| format!("c/{}/{number}", UploadId(0)));
        assert_eq!(pieces.map(has_role), [true, false, false]);
    }
}
