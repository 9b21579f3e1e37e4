//! Extracts the invocation and completion entries from a Jepsen history or log, without interpreting them.

use super::syntax::{Parser, Value, unclosed};
use crate::history::ReadError;

/// One entry of a Jepsen history: the invocation or the completion of an operation.
pub(super) struct Entry<'a> {
    pub(super) line: usize,
    pub(super) process: &'a str,
    /// The entry's `:type` field, such as `invoke` or `ok`.
    pub(super) kind: &'a str,
    /// The entry's `:f` field, which names the operation, such as `read` or `cas`.
    pub(super) function: &'a str,
    pub(super) value: Value<'a>,
    /// Whether the entry is a map that has no `:value` field.
    pub(super) is_missing_value: bool,
    /// The entry's `:key` field, which some tests use to identify the register.
    pub(super) key: Option<Value<'a>>,
    /// The entry's `:time` field, if it is numeric. Jepsen uses nanoseconds, but other programs may use another unit.
    pub(super) time: Option<f64>,
    /// Whether the entry has a `:time` field that is neither a number nor `nil`.
    pub(super) has_unreadable_time: bool,
}

type EntryCallback<'t, 'a> = &'t mut dyn FnMut(Entry<'a>) -> Result<(), ReadError>;

/// Parses `text` and passes each entry to `take`. Returns the number of log lines that contain no entry.
pub(super) fn for_each<'a>(text: &'a str, take: EntryCallback<'_, 'a>) -> Result<usize, ReadError> {
    let parser = Parser::new(text, 1);
    if begins_with_map(parser.clone())? { read_maps(parser, take).map(|()| 0) } else { read_log(text, take) }
}

/// Returns whether the text is a sequence of maps, as opposed to a log. A leading bracket is not enough to tell,
/// because a log line can start with one too, as in `[main] INFO`.
fn begins_with_map(mut parser: Parser<'_>) -> Result<bool, ReadError> {
    if matches!(parser.peek()?, Some(b'[' | b'(')) {
        parser.skip_bracket();
    }
    Ok(matches!(parser.peek()?, Some(b'{' | b'[' | b'(')))
}

fn read_maps<'a>(mut parser: Parser<'a>, take: EntryCallback<'_, 'a>) -> Result<(), ReadError> {
    let mut enclosing = None;
    while let Some(byte) = parser.peek()? {
        let line = parser.line;
        enclosing = match (byte, enclosing) {
            (b'[', None) => Some((line, b']')),
            (b'(', None) => Some((line, b')')),
            (_, Some((_, closing))) if byte == closing => None,
            _ => {
                take(entry_of_map(parser.value()?, line).map_err(|what| ReadError { line, what })?)?;
                continue;
            }
        };
        parser.skip_bracket();
    }
    enclosing.map_or(Ok(()), |(line, closing)| Err(unclosed(line, closing)))
}

fn entry_of_map(map: Value<'_>, line: usize) -> Result<Entry<'_>, String> {
    const NAMES: [&str; 6] = ["process", "type", "f", "value", "key", "time"];
    let Value::Map(items) = map else {
        return Err("expected a map such as {:process 0, :type :invoke, :f :read, :value nil}".into());
    };

    let mut fields = [const { None }; NAMES.len()];
    let mut items = items.into_iter();
    while let Some((name, value)) = items.next().zip(items.next()) {
        let name = name.word();
        if let Some(place) = NAMES.iter().position(|known| name == Some(known))
            && fields[place].replace(value).is_some()
        {
            return Err(format!("expected :{} only once", NAMES[place]));
        }
    }

    let [process, kind, function, value, key, time] = fields;
    let number = time.as_ref().and_then(|time| time.word()?.parse().ok()).filter(|time: &f64| time.is_finite());
    Ok(Entry {
        line,
        process: process.as_ref().and_then(Value::word).ok_or("expected a :process")?,
        kind: kind.as_ref().and_then(Value::word).ok_or("expected a :type")?,
        // Elle doesn't require `:f`.
        function: function.as_ref().and_then(Value::word).unwrap_or("txn"),
        is_missing_value: value.is_none(),
        value: value.unwrap_or(Value::Nil),
        key,
        time: number,
        has_unreadable_time: number.is_none() && time.is_some_and(|time| time != Value::Nil),
    })
}

fn read_log<'a>(text: &'a str, take: EntryCallback<'_, 'a>) -> Result<usize, ReadError> {
    let mut others = 0;
    let mut has_logged_entries = false;
    for (line, text) in (1..).zip(text.lines().map(str::trim)).filter(|(_, text)| !text.is_empty()) {
        let is_part_of_map = text.contains(":process ") || text.contains("\"process\"");
        let is_map = text.starts_with('{') && text.ends_with('}') && text.contains(":process");

        if let Some(entry) = entry_of_line(text, line)? {
            has_logged_entries = true;
            take(entry)?;
        } else if is_map || (is_part_of_map && !has_logged_entries) {
            // Map fragments that follow logged entries are not operations, but quotes from Jepsen's analysis.
            read_maps(Parser::new(text, line), take)?;
        } else {
            others += 1;
        }
    }
    Ok(others)
}

/// Parses a log line that contains `PROCESS :TYPE :F VALUE`, possibly surrounded by other text. Returns `None` if the
/// line has no entry.
fn entry_of_line(text: &str, line: usize) -> Result<Option<Entry<'_>>, ReadError> {
    let mut rest = text;
    while !rest.is_empty() && !rest.starts_with([';', '{']) {
        let (process, after_process) = first_word(rest);
        let (kind, after_kind) = first_word(after_process);
        let (function, value) = first_word(after_kind);
        rest = after_process;

        // Two of the three fields are enough, so that a malformed entry is rejected instead of being skipped as other
        // text.
        let signs = [
            process.parse::<u64>().is_ok(),
            [":invoke", ":ok", ":fail", ":info"].contains(&kind),
            [":read", ":write", ":cas", ":txn"].contains(&function) && kind != ":f",
        ];
        if signs.into_iter().filter(|sign| *sign).count() < 2 {
            continue;
        }

        let [process, kind, function] = [process, kind, function].map(|word| word.trim_start_matches(':'));
        if value.is_empty() && matches!((kind, function), ("ok", "read") | ("invoke", "write")) {
            return Err(ReadError { line, what: format!("expected a value after :{function}") });
        }
        let has_value = matches!(kind, "invoke" | "ok") && !value.is_empty();
        let value = if has_value { Parser::new(value, line).value()? } else { Value::Nil };
        return Ok(Some(Entry {
            line,
            process,
            kind,
            function,
            value,
            is_missing_value: false,
            key: None,
            time: None,
            has_unreadable_time: false,
        }));
    }
    Ok(None)
}

fn first_word(text: &str) -> (&str, &str) {
    let is_blank = |letter: char| letter.is_whitespace() || letter == ',';
    text.split_once(is_blank).map_or((text, ""), |(word, rest)| (word, rest.trim_start_matches(is_blank)))
}
