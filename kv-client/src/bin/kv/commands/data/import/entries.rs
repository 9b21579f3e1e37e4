//! Parses the input of an import into entries, each with its line number.

use std::{io::Read, ops::Range, time::Duration};

use bytes::Bytes;
use kv_core::types::{Key, Value};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Deserializer;

use super::{
    etcd::{Dump, DumpOptions, Report},
    objects::{self, InputError, Object, Part, Quotes},
};
use crate::commands::data::record::{self, NO_VALUE, Record};

/// A key-value pair parsed from the input of an import.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// The line on which the entry starts.
    pub(super) line: u64,
    /// The earliest input line on which the next entry can start. Once this entry is written, an interrupted import can
    /// resume from that line.
    pub(super) next_line: u64,
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) ttl: Option<Duration>,
    pub(super) is_from_etcd: bool,
}

/// Parses `input` starting at `from_line`, and calls `take` for each entry until the input ends or `take` returns
/// `false`.
pub(super) fn read(
    input: impl Read,
    from_line: u64,
    options: DumpOptions,
    mut take: impl FnMut(Entry) -> bool,
) -> Result<Report, InputError> {
    let mut objects = objects::open(input, from_line)?;
    let mut dump = Dump::new(options);
    while let Some(object) = objects.next()? {
        let resume = match recognize(&object).map_err(|cause| InputError { line: object.line, cause })? {
            ParsedObject::Etcd(part) => dump.take(part, &object)?.all(&mut take),
            ParsedObject::Entry(entry) => {
                dump.inspect_native_entry(&entry)?;
                take(entry)
            }
        };
        if !resume {
            break;
        }
    }

    dump.check_values()?;
    Ok(dump.report())
}

enum ParsedObject {
    Entry(Entry),
    Etcd(Part),
}

fn recognize(object: &Object) -> Result<ParsedObject, String> {
    if let Some(part) = object.part {
        return Ok(ParsedObject::Etcd(part));
    }
    parse(object).map(ParsedObject::Entry).or_else(|cause| Part::of(object).map(ParsedObject::Etcd).ok_or(cause))
}

fn parse(object: &Object) -> Result<Entry, String> {
    let mut record: Record = serde_json::from_str(&object.text).map_err(|error| cause(object, &error))?;
    if record.op.is_some() {
        return Err("\"op\" belongs to a transaction; run the file with `kv txn`".to_owned());
    }
    let refused = |error: kv_core::error::Error| error.message().to_owned();
    let key = Key::new(record.key()?).map_err(refused)?.as_bytes().clone();
    let value = record.value().or_else(|cause| json_value(&object.text).map(Some).ok_or(cause))?;
    let value = Value::new(value.ok_or(NO_VALUE)?).map_err(refused)?.as_bytes().clone();
    Ok(Entry { line: object.line, next_line: object.next_line, key, value, ttl: record.ttl()?, is_from_etcd: false })
}

/// Formats a JSON parse error, translating its position within the object to a position in the whole input.
fn cause(object: &Object, error: &serde_json::Error) -> String {
    let cause = record::cause(error);
    match (error.line().saturating_sub(1) as u64, cause.split_once(": ")) {
        (0, Some((_, what))) => format!("column {}: {what}", object.offset + error.column()),
        (below, _) => format!("in line {}, {cause}", object.line + below),
    }
}

/// Extracts the raw JSON text of an object's `value` field, for values that are not strings. Returns `None` if the
/// field is missing or `null`, or if the object also has `value64` or `value_hex`. The text is copied verbatim apart
/// from insignificant whitespace, because parsing it would round numbers and reorder fields.
fn json_value(object: &str) -> Option<Vec<u8>> {
    let mut at = 0;
    let mut found = None;
    while let Some((name, place)) = next_part::<String>(object, at) {
        let (IgnoredAny, place) = next_part(object, place.end)?;
        at = place.end;
        match (name.as_str(), &object[place]) {
            (_, "null") => {}
            ("value64" | "value_hex", _) => return None,
            ("value", text) => found = Some(text),
            _ => {}
        }
    }
    let mut quotes = Quotes::default();
    Some(found?.bytes().filter(|byte| quotes.advance(*byte) || !byte.is_ascii_whitespace()).collect())
}

/// Parses the field name or value that follows the `{`, `:` or `,` at offset `at` of a valid JSON object, and returns
/// it with its byte range.
fn next_part<T: DeserializeOwned>(object: &str, at: usize) -> Option<(T, Range<usize>)> {
    let rest = object[at..].trim_start().strip_prefix(['{', ':', ','])?.trim_start();
    let mut parts = Deserializer::from_str(rest).into_iter();
    let part = parts.next()?.ok()?;
    let begin = object.len() - rest.len();
    Some((part, begin..begin + parts.byte_offset()))
}

#[cfg(test)]
mod tests {
    use kv_client::{Revision, admin::backup_calls::key_entry};
    use kv_judge::fuzz::{Target, mode, unquoted, with_mode};

    use super::*;
    use crate::commands::data::corrupt;

    const GOOD: &str = r#"{"key":"a","value":"1"}"#;
    const DUMP: &str = r#"{"header":{"revision":2},"kvs" : [{"key":"YQ==","mod_revision":1},
        {"key":"Yg==","mod_revision":2,"value":"MQ=="}],"count":2}"#;

    fn read(input: impl Read, from_line: u64, take: impl FnMut(Entry) -> bool) -> Result<(), InputError> {
        super::read(input, from_line, DumpOptions::default(), take).map(drop)
    }

    fn lines(text: &str, from_line: u64) -> Result<Vec<u64>, InputError> {
        let mut lines = Vec::new();
        let take = |entry: Entry| {
            lines.push(entry.line);
            true
        };
        read(text.as_bytes(), from_line, take).map(|()| lines)
    }

    #[test]
    fn blank_lines_count_and_skipped_lines_are_not_validated() {
        let text = format!("wrong\n \t\n{GOOD}\r\n\r\n {GOOD} ");
        assert_eq!([lines(&text, 2), lines(&text, 4), lines(&text, 6)], [Ok(vec![3, 5]), Ok(vec![5]), Ok(vec![])]);
        assert!(lines(&text, 7).unwrap_err().cause.contains("before --from-line 7"));
    }

    #[test]
    fn a_truncated_skipped_line_hides_no_entry() {
        for cut in 1..GOOD.len() {
            let read = lines(&format!("{}\n{GOOD}\n{GOOD}", &GOOD[..cut]), 2);
            let is_open_for_a_value = GOOD[..cut].ends_with(':');
            assert!(if is_open_for_a_value { read.is_err() } else { read == Ok(vec![2, 3]) }, "{cut}: {read:?}");
        }
    }

    #[test]
    fn objects_may_be_in_arrays_or_span_lines_and_an_import_can_resume_after_each() {
        let spread = "{\n \"key\": \"}\\\"\",\n \"value\": [{},\n{}]\n}";
        for (text, begins, resume) in [
            (format!("\u{feff}[{GOOD},{GOOD}]"), [1, 1], [1, 2]),
            (format!("[\n{GOOD},\n{GOOD}\n]\n"), [2, 3], [3, 4]),
            (format!("[{spread}, {spread}]"), [1, 5], [5, 10]),
            (format!("{spread}\n \n\u{feff}{spread}"), [1, 7], [6, 12]),
        ] {
            let mut entries = Vec::new();
            let take = |entry: Entry| {
                entries.push((entry.line, entry.next_line));
                true
            };
            read(text.as_bytes(), 1, take).unwrap();
            assert_eq!(entries, [(begins[0], resume[0]), (begins[1], resume[1])], "{text}");
            assert_eq!(lines(&text, resume[0]).unwrap().last(), Some(&begins[1]), "{text}");
            assert_eq!(lines(&text, resume[1]), Ok(vec![]), "{text}");
        }
        assert!(lines(&format!("[{GOOD},\n{GOOD}"), 1).unwrap_err().cause.contains("cut short"));
        let endless = b"{\"key\":\"".chain(std::io::repeat(b'a'));
        assert!(read(endless, 1, |_| true).unwrap_err().cause.contains("larger than 16 MiB"));
    }

    #[test]
    fn a_non_string_value_is_stored_verbatim() {
        for (written, stored) in [
            ("1.10", "1.10"),
            ("123456789012345678901234567890", "123456789012345678901234567890"),
            ("false", "false"),
            ("{ \"z\": [1e3, null],\n \"value\": \"a \\\" b\" }", r#"{"z":[1e3,null],"value":"a \" b"}"#),
        ] {
            for text in
                [format!(r#"{{"key":"value","value":{written}}}"#), format!(r#"{{ "value" : {written} , "key":"a"}}"#)]
            {
                let object = Object { line: 1, offset: 0, next_line: 2, text, part: None };
                assert_eq!(parse(&object).unwrap().value, stored);
            }
        }
    }

    #[test]
    fn an_error_reports_its_line_and_cause() {
        for (wrong, cause) in [
            ("a,1", "not a JSON object"),
            ("[1]", "not a JSON object"),
            ("{", "ends too early"),
            (r#"{"key":"a","val"#, "ends too early"),
            (r#"{"key":"a","value":"1"}x"#, "column 24: trailing characters"),
            (r#"{"key":"a","value":"1","ttl":5}"#, "unknown field `ttl`"),
            (r#"{"key":"a","value":"1","\u001b":5}"#, "unknown field `\\x1b`"),
            (r#"{"key":"a","key":"b","value":"1"}"#, "duplicate field `key`"),
            (r#"{"key":1,"value":1}"#, "put it in quotes"),
            (r#"{"key":"a","value":1,"value64":""}"#, "both"),
            (r#"  {"key":"a","value":01}"#, "column 23: invalid number"),
            ("{\n\"key\": a}", "in line 4, column 8"),
            (r#"{"key":"a","value":null}"#, "the value is missing"),
            (r#"{"value":"1"}"#, "the key is missing"),
            (r#"{"key":"","value":"1"}"#, "key"),
            (r#"{"header":{},"kvs":[],}"#, "trailing comma"),
            (r#"{"op":"del","key":"a","value":"1"}"#, "kv txn"),
        ] {
            let mistake = lines(&format!("{GOOD}\n\n{wrong}\n{GOOD}"), 1).unwrap_err();
            assert_eq!(mistake.line, 3, "{wrong}: {mistake:?}");
            assert!(mistake.cause.contains(cause), "{wrong}: {mistake:?}");
        }
    }

    #[test]
    fn corrupt_input_is_read_up_to_the_reported_line() {
        let others =
            [r#"{"key64":"/wA=","ttl_ms":30000,"value":"ü\n"}"#, r#"{"key_hex":"00ff","value64":"","revision":7}"#];
        let text = [GOOD, others[0], others[1], GOOD].join("\n");
        let mut refused = 0;
        for (bytes, line) in corrupt::in_one_line(&text) {
            let mut taken = 0;
            let take = |_| {
                taken += 1;
                true
            };
            let Err(InputError { line: reported_line, cause }) = read(&bytes[..], 1, take) else { continue };
            assert_eq!((reported_line, taken + 1), (line as u64, line), "{}: {cause}", bytes.escape_ascii());
            refused += 1;
        }
        assert!(refused > 500, "{refused}");
    }

    /// Parses `input` starting at `from_line`. Returns the entries that were read, and the error that stopped the
    /// parser, if any.
    fn outcome(input: impl Read, from_line: u64) -> (Vec<Entry>, Result<(), InputError>) {
        let mut entries = Vec::new();
        let end = read(input, from_line, |entry| {
            entries.push(entry);
            true
        });
        (entries, end)
    }

    /// Returns `text` in every combination of line ending (LF, CR LF) and encoding (UTF-8, UTF-16LE, UTF-16BE).
    fn all_encodings(text: &str) -> Vec<Vec<u8>> {
        let mut files = Vec::new();
        for end in ["\n", "\r\n"] {
            let text = text.replace('\n', end);
            let marked = format!("\u{feff}{}", text.trim_start_matches('\u{feff}'));
            files.push(marked.encode_utf16().flat_map(u16::to_le_bytes).collect());
            files.push(marked.encode_utf16().flat_map(u16::to_be_bytes).collect());
            files.push(text.into_bytes());
        }
        files
    }

    #[test]
    fn entries_and_errors_do_not_depend_on_read_boundaries() {
        let escapes = r#"{"key":"\\","value":"ü\"}🏔\\\"{"}"#;
        let spread = "{\n \"key\": \"b\",\n \"value\": [{}, \"]\"]\n}";
        for (text, entries, mistake) in [
            (format!("\u{feff}[{escapes},\n\n{spread}]\n\u{feff}{GOOD}\n"), 3, None),
            (format!("{spread} {GOOD}x"), 1, Some((4, "column 26: trailing characters"))),
            (format!("{spread} {{\"key\":01}}"), 1, Some((4, "column 11: invalid number"))),
            (format!("{escapes}\n{{\"key\":\"a\\\n{GOOD}"), 1, Some((2, "within quotes"))),
            (format!("{GOOD}\n{{\"key\":\"a\"\n{GOOD}"), 1, Some((2, "ends too early"))),
            (format!("[{GOOD},\n"), 1, Some((2, "cut short"))),
        ] {
            let (found, end) = outcome(text.as_bytes(), 1);
            assert_eq!(found.len(), entries, "{text}");
            assert_eq!(end.as_ref().err().map(|found| found.line), mistake.map(|(line, _)| line), "{text}");
            if let (Err(found), Some((_, cause))) = (&end, mistake) {
                assert!(found.cause.contains(cause), "{text}: {found:?}");
            }

            for from_line in [1, 2] {
                let expected = outcome(text.as_bytes(), from_line);
                for file in all_encodings(&text) {
                    for cut in 0..=file.len() {
                        let (before, behind) = file.split_at(cut);
                        let found = outcome(before.chain(behind), from_line);
                        assert_eq!(found, expected, "{} cut at {cut}", file.escape_ascii());
                    }
                }
            }
        }
    }

    #[test]
    fn a_dump_parses_across_any_read_boundary_and_is_rejected_if_truncated() {
        let whole = outcome(DUMP.as_bytes(), 1);
        assert_eq!(whole.0.iter().map(|entry| &entry.key).collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!(whole.1, Ok(()));

        for file in all_encodings(DUMP) {
            for cut in 1..file.len() {
                let (before, behind) = file.split_at(cut);
                assert_eq!(outcome(before.chain(behind), 1), whole, "{}", before.escape_ascii());
                // An input that ends within the first character after a byte-order mark is empty.
                assert!(cut < 4 || outcome(before, 1).1.is_err(), "{}", before.escape_ascii());
            }
        }
    }

    /// Fuzzes the import parser: any input must either parse or be rejected with a valid line number. The first byte of
    /// each fuzz input selects two parameters: the line at which the import starts, and the offset at which the input
    /// is split into two reads.
    #[test]
    fn any_file_is_read_or_refused_at_a_line() {
        let exported = r#"{"key64":"/wA=","ttl_ms":30000,"value":"ü\n"}{"key_hex":"00ff","value64":"","revision":7}"#;
        let array = format!("[{GOOD},\n{{\"key\":\"b\",\n\"value\":[1.5, {{\"c\":\"]\"}}]}}]");
        let leased = r#"[{"key":"YQ==","mod_revision":1,"lease":"7","value":"MQ=="}]"#;
        let files = [exported, &array, DUMP, leased].into_iter().flat_map(all_encodings);
        let seeds = files.map(|file| with_mode(40, &file)).collect();

        Target { name: "import", runs: 3_000, bytes_max: 2_048, seeds }.run_on_text(|input| {
            let (mode, file) = mode(input);
            let from_line = 1 + u64::from(mode % 4);
            let whole = outcome(file, from_line);
            let (before, behind) = file.split_at(usize::from(mode / 4) * file.len() / 64);
            assert_eq!(outcome(before.chain(behind), from_line), whole, "it matters where a read ends");

            let (entries, end) = whole;
            assert!(entries.is_sorted_by(|one, next| one.next_line <= next.line), "a resumed import skips an entry");
            entries.iter().for_each(check_export);

            let Err(InputError { line, cause }) = end else { return format!("{} entries", entries.len()) };
            let lines = 1 + file.iter().filter(|byte| b"\r\n".contains(byte)).count() as u64;
            // A file that ends before `from_line` is rejected at the line after its last.
            assert!((1..=lines.max(from_line - 1)).contains(&line), "line {line}: {cause}");
            assert_eq!(cause.lines().count(), 1, "{cause:?}");
            unquoted(&cause)
        });
    }

    /// Asserts that exporting `entry` and importing the result yields the same key, value and time to live.
    fn check_export(entry: &Entry) {
        let stored = key_entry(entry.key.clone(), entry.value.clone(), Revision(1), entry.ttl);
        let (again, _) = outcome(record::of_entry(&stored).to_string().as_bytes(), 1);
        assert_eq!((&again[0].key, &again[0].value, again[0].ttl), (&entry.key, &entry.value, entry.ttl));
    }

    #[test]
    fn the_keys_of_a_dump_are_yielded_before_its_end() {
        let open = DUMP.strip_suffix('}').unwrap();
        assert_eq!(outcome(open.as_bytes().chain(Stalled), 1).0.len(), 2);
    }

    #[test]
    fn buffering_of_keys_without_values_is_bounded() {
        let keys = format!(r#"{{"key":"{}","mod_revision":1}},"#, "YWFh".repeat(1_300)).repeat(2_200);
        let (entries, end) = outcome(br#"{"kvs":["#.chain(keys.as_bytes()).chain(Stalled), 1);
        assert_eq!(entries, []);
        assert!(end.unwrap_err().cause.contains("--keys-only"));
    }

    #[test]
    fn a_dump_as_a_value_stays_a_value() {
        let (entries, _) =
            outcome(format!(r#"{{"key":"kvs","value":[{DUMP}]}}{{"key":"a","value":{DUMP}}}"#).as_bytes(), 1);
        assert_eq!(entries.iter().map(|entry| &entry.key).collect::<Vec<_>>(), ["kvs", "a"]);
    }

    #[test]
    fn an_entry_may_be_longer_than_the_buffer() {
        let value = "ü\"\\ and so on ".repeat(10_000);
        let text = format!("{}\n{GOOD}x", serde_json::json!({ "key": "long", "value": value }));
        for file in all_encodings(&text) {
            let (entries, end) = outcome(&file[..], 1);
            assert_eq!(entries.len(), 1);
            assert_eq!(entries[0].value, value);
            assert_eq!(end, Err(InputError { line: 2, cause: "column 24: trailing characters".to_owned() }));
        }
    }

    /// Simulates a pipe with no data available yet: any read, which would block on a real pipe, fails.
    struct Stalled;

    impl Read for Stalled {
        fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
            Err(std::io::Error::other("it would wait"))
        }
    }

    #[test]
    fn a_complete_line_is_yielded_before_the_next_read() {
        for file in all_encodings(&format!("{GOOD}\n{GOOD}\n")) {
            let (entries, end) = outcome(file.as_slice().chain(Stalled), 1);
            assert_eq!(entries.len(), 2, "{}", file.escape_ascii());
            assert_eq!(end, Err(InputError { line: 3, cause: "it can't be read: it would wait".to_owned() }));
        }
    }
}
