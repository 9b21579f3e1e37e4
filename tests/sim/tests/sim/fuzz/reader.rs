//! Fuzzes the byte reader that underlies all of kv's formats, by comparing it with a minimal reference implementation.
//!
//! Fuzzing the formats would miss many reader bugs. For example, an oversized count would just cause an error slightly
//! later, after memory was allocated for it. This target checks every result against the input: whether there is a
//! value, the exact value, and the number of remaining bytes. A count must never exceed what the remaining bytes can
//! hold.
//!
//! An input is the number of steps, one byte per step, and the bytes to read.

use bytes::Bytes;
use kv_core::codec::{Reader, put_varint};
use kv_judge::fuzz::Target;

use crate::fuzz::{bounded, mode, sized};

const BYTES_MAX: usize = 512;
const STEPS_MAX: usize = 16;

/// The value returned by one read operation: a number, a boolean or a byte string.
#[derive(Debug, PartialEq, Eq)]
enum ReadValue {
    Number(u128),
    Flag(bool),
    Bytes(Vec<u8>),
}

/// Performs one read operation on the real reader, selected by the bits of `what`.
fn step(reader: &mut Reader, what: u8) -> Option<ReadValue> {
    let number = |number: u128| Some(ReadValue::Number(number));
    let few = usize::from(what >> 4);
    match what & 15 {
        0 => number(reader.u8().ok()?.into()),
        1 => reader.bool().ok().map(ReadValue::Flag),
        2 => number(reader.u32().ok()?.into()),
        3 => number(reader.u64().ok()?.into()),
        4 => number(reader.u128().ok()?),
        5 => reader.take(few).ok().map(|bytes| ReadValue::Bytes(bytes.to_vec())),
        6 => reader.take(usize::MAX - few).ok().map(|bytes| ReadValue::Bytes(bytes.to_vec())),
        7..10 => reader.bytes().ok().map(|bytes| ReadValue::Bytes(bytes.to_vec())),
        10..13 => number(reader.count(few).ok()? as u128),
        _ => number(reader.varint().ok()?.into()),
    }
}

/// Performs the read operation selected by `what` on a byte slice. This is the reference implementation that the real
/// `Reader` is compared with.
fn plain_step(rest: &mut &[u8], what: u8) -> Option<ReadValue> {
    let few = usize::from(what >> 4);
    match what & 15 {
        0 => plain_number(rest, 1),
        1 => match plain_take(rest, 1)? {
            [0] => Some(ReadValue::Flag(false)),
            [1] => Some(ReadValue::Flag(true)),
            _ => None,
        },
        2 => plain_number(rest, 4),
        3 => plain_number(rest, 8),
        4 => plain_number(rest, 16),
        5 => plain_take(rest, few as u128).map(|bytes| ReadValue::Bytes(bytes.to_vec())),
        6 => plain_take(rest, (usize::MAX - few) as u128).map(|bytes| ReadValue::Bytes(bytes.to_vec())),
        7..10 => {
            let count = plain_varint(rest)?;
            plain_take(rest, count.into()).map(|bytes| ReadValue::Bytes(bytes.to_vec()))
        }
        10..13 => {
            let count = u128::from(plain_varint(rest)?);
            (count * few.max(1) as u128 <= rest.len() as u128).then_some(ReadValue::Number(count))
        }
        _ => plain_varint(rest).map(|number| ReadValue::Number(number.into())),
    }
}

fn plain_take<'a>(rest: &mut &'a [u8], count: u128) -> Option<&'a [u8]> {
    let count = usize::try_from(count).ok().filter(|count| *count <= rest.len())?;
    let (taken, left) = rest.split_at(count);
    *rest = left;
    Some(taken)
}

fn plain_number(rest: &mut &[u8], bytes: u128) -> Option<ReadValue> {
    let bytes = plain_take(rest, bytes)?;
    Some(ReadValue::Number(bytes.iter().rev().fold(0, |number, byte| number << 8 | u128::from(*byte))))
}

/// Reads a varint, accepting only its shortest encoding.
fn plain_varint(rest: &mut &[u8]) -> Option<u64> {
    let bytes = 1 + rest.iter().take(10).position(|byte| *byte < 0x80)?;
    let number = rest[..bytes].iter().rev().fold(0_u128, |number, byte| number << 7 | u128::from(byte & 0x7f));
    let number = u64::try_from(number).ok()?;
    let mut written = Vec::new();
    put_varint(&mut written, number);
    (written == plain_take(rest, bytes as u128)?).then_some(number)
}

#[test]
fn reader() {
    let numbers = [0, 1, 127, 128, 300, 16_384, u64::from(u32::MAX), u64::MAX];
    let mut varints = vec![8, 13, 13, 13, 13, 13, 13, 13, 13];
    numbers.iter().for_each(|number| put_varint(&mut varints, *number));
    let fixed = [&[5, 0, 1, 2, 3, 4][..], &[1; 30]].concat();
    let lengths = [&[6, 7, 5, 0x35, 10, 0x1a, 0x4a][..], &[3, 9, 9, 9, 1, 2, 3, 8, 4, 2], &[7; 9]].concat();
    let seeds = vec![varints, fixed, lengths];

    let target = Target { name: "reader", runs: sized(200_000), bytes_max: BYTES_MAX, seeds };
    target.run(|input| {
        let (count, rest) = mode(input);
        let (steps, mut rest) = rest.split_at((usize::from(count) % (STEPS_MAX + 1)).min(rest.len()));
        let mut reader = Reader::new(Bytes::copy_from_slice(rest));
        let mut last = 'z';
        for what in steps {
            let got = bounded(2, input.len(), || step(&mut reader, *what));
            let due = plain_step(&mut rest, *what);
            assert_eq!(got, due, "step {what} of {steps:?}");
            last = char::from(b'a' + (what & 15));
            if got.is_none() {
                // No caller keeps reading after an error.
                return format!("{last} finds nothing");
            }
            assert_eq!(reader.remaining(), rest.len(), "step {what} of {steps:?}");
        }

        let is_done = reader.finish().is_ok();
        let due = rest.is_empty();
        assert_eq!(is_done, due, "the end behind {steps:?}");
        format!("{last} is last, {is_done}")
    });
}
