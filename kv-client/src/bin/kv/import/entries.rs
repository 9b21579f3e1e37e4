//! The entries of an input, each with the number of its line.

use std::{io::Read, time::Duration};

use bytes::Bytes;
use kv_core::types::{Key, Value};

use super::lines::Lines;
use crate::record::{self, NO_VALUE, Record};

/// One line of the input.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) line: u64,
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) ttl: Option<Duration>,
}

/// A line that can't be read.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mistake {
    pub(super) line: u64,
    pub(super) cause: String,
}

/// Hands the entries from a line on to `take`, until that returns false. Blank lines count, and have no entry.
pub(super) fn read(input: impl Read, from_line: u64, mut take: impl FnMut(Entry) -> bool) -> Result<(), Mistake> {
    let mut lines = Lines::new(input).map_err(|cause| Mistake { line: 1, cause })?;
    for line in 1.. {
        let mistake = |cause| Mistake { line, cause };
        if !lines.advance().map_err(mistake)? {
            // An import that was interrupted behind its last line goes on at the line after it.
            if line < from_line {
                return Err(mistake(format!("the input ends here, before --from-line {from_line}")));
            }
            break;
        }
        if line >= from_line
            && let Some(entry) = lines.text().and_then(|text| parse(line, &text)).map_err(mistake)?
            && !take(entry)
        {
            break;
        }
    }
    Ok(())
}

fn parse(line: u64, text: &str) -> Result<Option<Entry>, String> {
    match text.trim_start().chars().next() {
        None => return Ok(None),
        Some('{') if text.trim() != "{" => {}
        Some('{') => return Err("the object spans lines; write one a line, as `jq -c .` does".to_owned()),
        Some('[') => return Err("this is an array; write one object a line, as `jq -c '.[]'` does".to_owned()),
        Some(_) => return Err(r#"this is no JSON object; write lines such as {"key":"a","value":"1"}"#.to_owned()),
    }
    let mut record: Record = serde_json::from_str(text).map_err(|error| record::cause(&error))?;
    if record.op.is_some() {
        return Err("\"op\" belongs to a transaction; run the file with `kv txn`".to_owned());
    }
    let refused = |error: kv_core::error::Error| error.message().to_owned();
    let key = Key::new(record.key()?).map_err(refused)?.as_bytes().clone();
    let value = Value::new(record.value()?.ok_or(NO_VALUE)?).map_err(refused)?.as_bytes().clone();
    Ok(Some(Entry { line, key, value, ttl: record.ttl()? }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutation;

    const GOOD: &str = r#"{"key":"a","value":"1"}"#;

    fn lines(text: &str, from_line: u64) -> Result<Vec<u64>, Mistake> {
        let mut lines = Vec::new();
        let take = |entry: Entry| {
            lines.push(entry.line);
            true
        };
        read(text.as_bytes(), from_line, take).map(|()| lines)
    }

    #[test]
    fn blank_lines_count_and_skipped_lines_are_not_judged() {
        let text = format!("wrong\n \t\n{GOOD}\r\n\r\n {GOOD} ");
        assert_eq!([lines(&text, 2), lines(&text, 4), lines(&text, 6)], [Ok(vec![3, 5]), Ok(vec![5]), Ok(vec![])]);
        assert!(lines(&text, 7).unwrap_err().cause.contains("before --from-line 7"));
    }

    #[test]
    fn a_mistake_gets_its_line_and_its_cause() {
        for (wrong, cause) in [
            ("a,1", "no JSON object"),
            ("[", "an array"),
            ("{", "spans lines"),
            (r#"{"key":"a","val"#, "ends too early"),
            (r#"{"key":"a","value":"1"},"#, "column 24: trailing characters"),
            (r#"{"key":"a","value":"1","ttl":5}"#, "unknown field `ttl`"),
            (r#"{"key":"a","value":"1","\u001b":5}"#, "unknown field `\\x1b`"),
            (r#"{"key":"a","key":"b","value":"1"}"#, "duplicate field `key`"),
            (r#"{"key":"a","value":1}"#, "put it in quotes"),
            (r#"{"key":"a","value":null}"#, "the value is missing"),
            (r#"{"value":"1"}"#, "the key is missing"),
            (r#"{"key":"","value":"1"}"#, "key"),
            (r#"{"op":"del","key":"a","value":"1"}"#, "kv txn"),
        ] {
            let mistake = lines(&format!("{GOOD}\n\n{wrong}\n{GOOD}"), 1).unwrap_err();
            assert!(mistake.line == 3 && mistake.cause.contains(cause), "{wrong}: {mistake:?}");
        }
    }

    #[test]
    fn damaged_input_is_read_up_to_the_line_that_it_names() {
        let others =
            [r#"{"key64":"/wA=","ttl_ms":30000,"value":"ü\n"}"#, r#"{"key_hex":"00ff","value64":"","revision":7}"#];
        let text = [GOOD, others[0], others[1], GOOD].join("\n");
        let mut refused = 0;
        for (bytes, line) in mutation::in_one_line(&text) {
            let mut taken = 0;
            let take = |_| {
                taken += 1;
                true
            };
            let Err(Mistake { line: told, cause }) = read(&bytes[..], 1, take) else { continue };
            assert_eq!((told, taken + 1), (line as u64, line), "{}: {cause}", bytes.escape_ascii());
            refused += 1;
        }
        assert!(refused > 500, "{refused}");
        for (bytes, lines) in mutation::anywhere(&text) {
            let Err(Mistake { line, cause }) = read(&bytes[..], 1, |_| true) else { continue };
            let is_plain = !cause.is_empty() && !cause.contains(['\x1b', '\0']);
            assert!((1..=lines as u64).contains(&line) && is_plain, "{}: {line}: {cause:?}", bytes.escape_ascii());
        }
    }
}
