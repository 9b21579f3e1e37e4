//! The binary codec for all stored data: little-endian integers and length-prefixed byte strings.
//!
//! Encoding appends to a `Vec<u8>`. Decoding uses [`Reader`], which never panics. It also never allocates more than the
//! input can hold, because it checks each length against the remaining bytes first. Formats built on this codec start
//! with a version byte.

use std::{collections::BTreeMap, ops::Range};

use bytes::{Buf, Bytes};

/// The error returned when bytes can't be decoded. The string describes what the decoder expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("bytes do not decode: {0}")]
pub struct CodecError(pub &'static str);

/// The result of decoding a `T`.
pub(crate) type Decoded<T> = Result<T, CodecError>;

/// Appends a single byte.
pub fn put_u8(out: &mut Vec<u8>, value: u8) {
    out.push(value);
}

/// Appends a `u32` as 4 little-endian bytes.
pub fn put_u32(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends a `u64` as 8 little-endian bytes.
pub fn put_u64(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends a `u128` as 16 little-endian bytes.
pub fn put_u128(out: &mut Vec<u8>, value: u128) {
    out.extend_from_slice(&value.to_le_bytes());
}

/// Appends an integer as a LEB128 varint: 1 to 10 bytes with 7 bits each, least significant first.
pub fn put_varint(out: &mut impl Extend<u8>, mut value: u64) {
    while value >= 0x80 {
        out.extend([value as u8 | 0x80]);
        value >>= 7;
    }
    out.extend([value as u8]);
}

/// Appends a list as a varint count followed by the items, each encoded by `put`.
pub(crate) fn put_list<T>(out: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    put_varint(out, items.len() as u64);
    items.iter().for_each(|item| put(out, item));
}

/// Appends a map as a varint count followed by the entries in key order, each encoded by `put`.
pub(crate) fn put_map<K, V>(out: &mut Vec<u8>, map: &BTreeMap<K, V>, put: impl Fn(&mut Vec<u8>, &K, &V)) {
    put_varint(out, map.len() as u64);
    map.iter().for_each(|(key, value)| put(out, key, value));
}

/// Appends an optional value as a byte that is 0 for `None`, or 1 followed by the value as encoded by `put`.
pub(crate) fn put_option<T>(out: &mut Vec<u8>, value: Option<T>, put: impl FnOnce(&mut Vec<u8>, T)) {
    put_u8(out, u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

/// Appends a byte string, prefixed with its length as a varint.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Formats bytes as a lowercase hexadecimal string, with two digits per byte.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes values written by the `put_*` functions. Byte strings are returned as zero-copy slices of the input.
#[derive(Clone, Debug)]
pub struct Reader {
    bytes: Bytes,
    /// Number of input bytes consumed so far.
    read: usize,
}

impl Reader {
    /// Creates a reader positioned at the start of `bytes`.
    #[must_use]
    pub fn new(bytes: Bytes) -> Self {
        Self { bytes, read: 0 }
    }

    /// Creates a reader at offset `position` in `bytes`, or at the end if the offset is out of bounds.
    #[must_use]
    pub fn at(bytes: Bytes, position: usize) -> Self {
        Self { read: position.min(bytes.len()), bytes }
    }

    /// Returns the number of unread bytes.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.bytes.len() - self.read
    }

    /// Reads exactly `count` bytes.
    ///
    /// # Errors
    /// Fails if fewer than `count` bytes remain.
    #[inline]
    pub fn take(&mut self, count: usize) -> Result<Bytes, CodecError> {
        if count > self.remaining() {
            return Err(CodecError("more bytes"));
        }
        let from = self.read;
        self.read += count;
        Ok(self.bytes.slice(from..self.read))
    }

    /// Consumes the reader and returns the unread bytes, without incrementing the input buffer's reference count.
    #[must_use]
    pub fn rest(mut self) -> Bytes {
        self.bytes.advance(self.read);
        self.bytes
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], CodecError> {
        let bytes = *self.bytes[self.read..].first_chunk::<N>().ok_or(CodecError("more bytes"))?;
        self.read += N;
        Ok(bytes)
    }

    /// Reads a single byte.
    ///
    /// # Errors
    /// Fails if the input is exhausted.
    pub fn u8(&mut self) -> Result<u8, CodecError> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads a boolean, encoded as a byte that is 0 or 1.
    ///
    /// # Errors
    /// Fails if the input is exhausted, or the byte has any other value.
    pub fn bool(&mut self) -> Result<bool, CodecError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(CodecError("0 or 1")),
        }
    }

    /// Reads a little-endian `u32`.
    ///
    /// # Errors
    /// Fails if fewer than 4 bytes remain.
    pub fn u32(&mut self) -> Result<u32, CodecError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    /// Reads a little-endian `u64`.
    ///
    /// # Errors
    /// Fails if fewer than 8 bytes remain.
    pub fn u64(&mut self) -> Result<u64, CodecError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads a little-endian `u128`.
    ///
    /// # Errors
    /// Fails if fewer than 16 bytes remain.
    pub fn u128(&mut self) -> Result<u128, CodecError> {
        Ok(u128::from_le_bytes(self.array()?))
    }

    /// Reads a LEB128 varint. Only the shortest form is accepted, so that every value has a single encoding.
    ///
    /// # Errors
    /// Fails if the varint is truncated, exceeds 64 bits, or is not in its shortest form.
    pub fn varint(&mut self) -> Result<u64, CodecError> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(CodecError("a varint of at most 64 bits"));
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                if byte == 0 && shift > 0 {
                    return Err(CodecError("the shortest varint"));
                }
                return Ok(value);
            }
        }
        Err(CodecError("a varint of at most 10 bytes"))
    }

    /// Skips a length-prefixed byte string, and returns the range that its contents occupy in the input.
    ///
    /// # Errors
    /// Fails if the length is malformed, or exceeds the number of remaining bytes.
    #[inline]
    pub fn skip_bytes(&mut self) -> Result<Range<usize>, CodecError> {
        let count = usize::try_from(self.varint()?).ok().filter(|count| *count <= self.remaining());
        let from = self.read;
        self.read += count.ok_or(CodecError("more bytes"))?;
        Ok(from..self.read)
    }

    /// Reads a byte string that is prefixed with its length as a varint.
    ///
    /// # Errors
    /// Fails if the length is malformed, or exceeds the number of remaining bytes.
    pub fn bytes(&mut self) -> Result<Bytes, CodecError> {
        let count = self.varint()?;
        let count = usize::try_from(count).map_err(|_| CodecError("a length that fits"))?;
        self.take(count)
    }

    /// Reads a varint count of items that each take at least `item_bytes_min` bytes. The count is checked against the
    /// remaining input, so it is safe to use as an allocation size.
    ///
    /// # Errors
    /// Fails if the count is malformed, or the remaining bytes can't hold that many items.
    pub fn count(&mut self, item_bytes_min: usize) -> Result<usize, CodecError> {
        let count = self.varint()?;
        let most = self.remaining() / item_bytes_min.max(1);
        match usize::try_from(count) {
            Ok(count) if count <= most => Ok(count),
            _ => Err(CodecError("a count that the rest can hold")),
        }
    }

    /// Reads a count like [`Self::count`], and fails with `error` if it exceeds `count_max`.
    pub(crate) fn count_at_most(
        &mut self,
        item_bytes_min: usize,
        count_max: usize,
        error: CodecError,
    ) -> Decoded<usize> {
        let count = self.count(item_bytes_min)?;
        if count <= count_max { Ok(count) } else { Err(error) }
    }

    /// Reads an optional value written by [`put_option`], decoding the value with `item`.
    pub(crate) fn option<T>(&mut self, item: impl FnOnce(&mut Self) -> Decoded<T>) -> Decoded<Option<T>> {
        self.bool()?.then(|| item(self)).transpose()
    }

    /// Reads a list written by [`put_list`] whose length is limited only by the input, decoding each item with `item`.
    /// Each encoded item takes at least `item_bytes_min` bytes. The returned vector has no spare capacity.
    pub(crate) fn unbounded_list<T>(
        &mut self,
        item_bytes_min: usize,
        item: fn(&mut Self) -> Decoded<T>,
    ) -> Decoded<Vec<T>> {
        let count = self.count(item_bytes_min)?;
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Reads a list written by [`put_list`], decoding each item with `item`. Fails if the list has more than
    /// `count_max` items.
    pub(crate) fn list<T>(&mut self, count_max: usize, item: fn(&mut Self) -> Decoded<T>) -> Decoded<Vec<T>> {
        let count = self.varint()?;
        self.items(count, count_max, item)
    }

    /// Reads `count` list items, decoding each with `item`. The caller has already read the count from the input. Fails
    /// if `count` exceeds `count_max`.
    pub(crate) fn items<T>(
        &mut self,
        count: u64,
        count_max: usize,
        item: fn(&mut Self) -> Decoded<T>,
    ) -> Decoded<Vec<T>> {
        if count > count_max as u64 {
            return Err(CodecError("a list within bounds"));
        }

        // The count comes from the input, so also bound the allocation by the number of remaining bytes.
        let mut items = Vec::with_capacity((count as usize).min(self.remaining() / 2));
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Checks that the whole input was consumed.
    ///
    /// # Errors
    /// Fails if there are trailing bytes.
    pub fn finish(self) -> Result<(), CodecError> {
        if self.remaining() == 0 { Ok(()) } else { Err(CodecError("the end")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn written_values_are_read_back(a: u8, b: u32, c: u64, d: u128, e: u64, f: Vec<u8>) {
            let mut out = Vec::new();
            put_u8(&mut out, a);
            put_u32(&mut out, b);
            put_u64(&mut out, c);
            put_u128(&mut out, d);
            put_varint(&mut out, e);
            put_bytes(&mut out, &f);
            let mut reader = Reader::new(out.into());
            prop_assert_eq!(reader.u8(), Ok(a));
            prop_assert_eq!(reader.u32(), Ok(b));
            prop_assert_eq!(reader.u64(), Ok(c));
            prop_assert_eq!(reader.u128(), Ok(d));
            prop_assert_eq!(reader.varint(), Ok(e));
            prop_assert_eq!(&reader.bytes().unwrap()[..], &f[..]);
            prop_assert_eq!(reader.finish(), Ok(()));
        }

        #[test]
        fn any_bytes_are_read_without_a_panic(bytes: Vec<u8>) {
            let mut reader = Reader::new(bytes.into());
            let _ = reader.varint();
            let _ = reader.bytes();
            let _ = reader.count(3);
            let _ = reader.u128();
        }
    }

    #[test]
    fn a_longer_form_of_a_varint_is_refused() {
        assert!(Reader::new(Bytes::from_static(&[0x81, 0x00])).varint().is_err());
        assert!(Reader::new(Bytes::from_static(&[0xff; 10])).varint().is_err());
    }
}
