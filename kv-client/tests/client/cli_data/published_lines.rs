//! Tests how `kv publish` splits its input into lines, with various encodings and line endings.

use std::io::Write;

use super::{Cluster, json, topics::with_topic, words};

fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes).collect()
}

/// Publishes `input` with `kv publish`, then consumes the resulting messages and returns them, each followed by a
/// newline.
#[track_caller]
fn published(cluster: &Cluster, options: &str, input: &[u8]) -> Vec<u8> {
    let count = cluster.run(&words(format!("publish t {options}").trim_end()), input).ok();
    let messages = cluster.kv("consume t --group g --batch 128 --wait 0").bytes;
    assert_eq!(messages.iter().filter(|byte| **byte == b'\n').count().to_string(), count.trim());
    messages
}

#[test]
#[ignore = "slow"]
fn all_ways_to_save_a_text_give_the_same_messages() {
    let cluster = with_topic("--queue --group g");

    // The UTF-16 code unit for U+010A contains the byte 0x0A (LF).
    let text = "one \u{10a}\n\nZürich 🏔\n";
    let joined = "\u{feff}one \u{10a}\r\n\r\n\u{feff}Zürich 🏔\r\n\u{feff}";
    let wide = [u16::to_le_bytes, u16::to_be_bytes].map(|bytes| utf16(joined, bytes));
    for input in [joined.into(), text.trim_end().into()].into_iter().chain(wide) {
        assert_eq!(published(&cluster, "", &input), text.as_bytes(), "{input:?}");
    }

    let with_heading = utf16("\u{feff}job\r\na\r\nb\r\n", u16::to_le_bytes);
    assert_eq!(published(&cluster, "--from-line 2", &with_heading), b"a\nb\n");
}

#[test]
fn a_line_with_a_lone_carriage_return_or_a_nul_is_rejected() {
    let cluster = with_topic("--queue --group g");
    let unmarked = [u16::to_le_bytes, u16::to_be_bytes].map(|bytes| utf16("a\r\nb\r\n", bytes));
    for input in unmarked {
        cluster.run(&words("publish t"), &input).fails(2, "UTF-16 without a byte-order mark");
    }
    for line in ["publish t", "publish t --from-line 2"] {
        cluster.run(&words(line), b"a\rb\r").fails(2, "line 1: it has a lone carriage return");
    }
    cluster.run(&words("txn"), b"put a 1 # comment\rrequire a 7\r").fails(2, "lone carriage return");
    assert_eq!(cluster.ok("consume t --group g --wait 0"), "");

    let input = b"a\nb\0\n\xff\x01\r";
    cluster.run(&words("publish t"), input).fails(2, "line 2: it has a NUL byte");
    cluster.run(&words("publish t --from-line 3"), input).ok();
    cluster.run(&words("publish t --file -"), b"\0\r\0").ok();
    assert_eq!(cluster.kv("consume t --group g --wait 0").bytes, b"a\n\xff\x01\n\0\r\0\n");
}

#[test]
fn the_lines_before_a_broken_one_are_published() {
    let cluster = with_topic("--queue --group g");
    let input = [&b"\xff\xfea\0\n\0\x00\xd8"[..], &utf16("\nand more lines\n", u16::to_le_bytes)].concat();

    cluster.run(&words("publish t"), &input).fails(2, "--from-line 2 ");
    assert_eq!(cluster.ok("consume t --group g --wait 0"), "a\n");
}

#[test]
fn no_line_waits_for_later_input() {
    let cluster = with_topic("");
    let subscriber = cluster.spawn("subscribe t -o json", None);
    assert_eq!(json(&subscriber.line())["event"], "started");

    let wide = |text| utf16(text, u16::to_le_bytes);
    for parts in
        [["a\n", "b\n"].map(Vec::from), ["a\r\n", "b\r\n"].map(Vec::from), ["\u{feff}a\r\n", "b\r\nc"].map(wide)]
    {
        let mut publisher = cluster.spawn("publish t", None);
        for (part, value) in parts.iter().zip(["a", "b"]) {
            publisher.child.stdin.as_mut().unwrap().write_all(part).unwrap();
            assert_eq!(json(&subscriber.line())["value"], value);
        }
    }
}
