//! `txn`: runs one transaction read from a file or standard input.
//!
//! The input is either one [statement] per line, or JSON objects with an `op` and the
//! fields of a [`Record`], concatenated or in an array. The entire input is read before anything is sent to the
//! cluster.

use std::{
    io::{self, IsTerminal, Read},
    path::Path,
};

use kv_client::{
    Client, Error, ErrorKind, Revision, Step,
    console::{
        options::summand,
        statement::{self, Done, FORMS},
    },
};
use kv_common::text;
use kv_core::command::{Lifetime, Mutation};
use serde_json::{Deserializer, json};

use super::{
    keys::print_violated_bound,
    record::{self, NO_VALUE, Record},
};
use crate::{
    input,
    output::{Format, Output, exit::Exit, json_bytes, json_line, shown},
};

/// The description of the statement syntax shown by `kv txn --help`.
pub(crate) const STATEMENTS: &str = r#"Write one statement per line. Each get sees the state before the writes:
  require KEY REVISION
  require-absent KEY
  get KEY
  put KEY VALUE [--ttl DURATION | --keep-ttl]
  del KEY
  incr KEY BY [--at-least N] [--at-most N] [--ttl DURATION]

The keys may be in different shards. # and a space begin a comment.
'Single quotes' keep text as it is.
"Double quotes" allow \n \r \t \0 \\ \" \xff \u{20ac}.

The same in JSON, one object after the other or in an array:
  {"op":"require","key":"a","revision":7}
  {"op":"put","key":"a","value":"1","ttl_ms":30000}
  {"op":"incr","key":"n","by":-1,"at_least":0}"#;

/// Maximum size of the input to `kv txn`, in bytes. This fits a 2 MiB transaction with every byte escaped. Larger
/// inputs are rejected.
const INPUT_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// A parsed transaction: its statements, and their positions in the input.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Script {
    statements: Vec<Step>,
    /// Each statement's position in the input, for error messages: "line 3", or "element 2" in a JSON array.
    positions: Vec<String>,
}

/// Reads and parses a transaction from `path`, or from standard input if `path` is `None` or `-`.
pub(crate) fn read(path: Option<&Path>) -> Result<Script, Exit> {
    let path = path.unwrap_or(Path::new("-"));
    if path == Path::new("-") && io::stdin().is_terminal() {
        eprintln!("Type one statement a line. Ctrl-D runs them, and Ctrl-C runs none.\n  {}", FORMS.join("\n  "));
    }
    let (file, name) = input::open(path)?;
    let mut bytes = Vec::new();
    file.take(INPUT_BYTES_MAX + 1)
        .read_to_end(&mut bytes)
        .map_err(|error| Exit::Failure(format!("{name}: {error}")))?;
    if bytes.len() as u64 > INPUT_BYTES_MAX {
        return Err(Exit::Usage(format!(
            "{name} is larger than 32 MiB; a transaction can have at most 2 MiB, so split it"
        )));
    }
    parse(&bytes).map_err(|why| Exit::Usage(format!("{name}: {why}\n    Nothing was changed.")))
}

fn parse(bytes: &[u8]) -> Result<Script, String> {
    let text = text::decode(bytes)?;
    let mut script = Script::default();
    let mut add = |place: String, statement: Result<Option<Step>, String>| {
        if let Some(statement) = statement.map_err(|why| format!("{place}: {why}"))? {
            script.statements.push(statement);
            script.positions.push(place);
        }
        Ok::<_, String>(())
    };
    let no_json = |error: serde_json::Error| format!("line {}: {}", error.line(), record::cause(&error));

    match text.trim_start().chars().next() {
        Some('[') => {
            for (number, record) in (1..).zip(serde_json::from_str::<Vec<Record>>(&text).map_err(no_json)?) {
                add(format!("element {number}"), of_record(record).map(Some))?;
            }
        }
        Some('{') => {
            let mut records = Deserializer::from_str(&text).into_iter();
            let mut line = 1;
            let mut counted = 0;
            loop {
                let begin = text.len() - text[records.byte_offset()..].trim_start().len();
                line += text[counted..begin].matches('\n').count();
                counted = begin;
                let Some(record) = records.next() else { break };
                add(format!("line {line}"), of_record(record.map_err(no_json)?).map(Some))?;
            }
        }
        _ => {
            for (number, line) in (1..).zip(text.lines()) {
                // Concatenated files can have a byte order mark at the start of any line.
                add(format!("line {number}"), statement::parse(line.trim_start_matches('\u{feff}')))?;
            }
        }
    }

    if script.statements.is_empty() {
        return Err(format!("there is no statement; write lines such as `{}`", FORMS[3]));
    }
    Ok(script)
}

fn of_record(mut record: Record) -> Result<Step, String> {
    let op = record.op.take().ok_or("\"op\" is missing; write require, require-absent, get, put, del or incr")?;
    let name = statement::form(&shown(op.as_bytes()))?.split(' ').next().unwrap_or_default();
    let keeps = record.keep_ttl.take() == Some(true);
    let take_number = |field: &mut Option<serde_json::Value>| {
        field.take_if(|_| name == "incr").map(|number| summand(number.to_string().trim_matches('"'))).transpose()
    };
    let by = take_number(&mut record.by)?;
    let (at_least, at_most) = (take_number(&mut record.at_least)?, take_number(&mut record.at_most)?);

    let step = match (name, record.value()?, record.ttl()?, record.revision()?) {
        ("put", Some(value), ttl, None) => Step::put(&record.key()?, value, ttl, keeps),
        ("put", None, ..) => return Err(NO_VALUE.to_owned()),
        _ if keeps => return Err("\"keep_ttl\" is only for a put without a revision".to_owned()),
        ("require", None, None, Some(revision)) => Step::require(&record.key()?, Revision(revision)),
        ("require", .., None) => return Err("\"revision\" is missing; require compares the key's revision".to_owned()),
        ("require-absent", None, None, None) => Step::require(&record.key()?, Revision(0)),
        ("get", None, None, None) => Step::get(&record.key()?),
        ("del", None, None, None) => Step::delete(&record.key()?),
        ("incr", None, ttl, None) => {
            let by = by.ok_or("\"by\" is missing; write the number to add")?;
            Step::increment(&record.key()?, by, at_least, at_most, ttl)
        }
        _ => {
            return Err(format!(
                "{name} has an extra field; only put has a value, put and incr a ttl_ms, require a revision"
            ));
        }
    };
    step.map_err(|error| error.message().to_owned())
}

/// Runs the transaction, and prints the result of each `get`, `put`, `del` and `incr`.
pub(crate) async fn run(client: Client, script: Script, output: &Output) -> Result<(), Exit> {
    let transaction = statement::transaction(&script.statements);
    let committed = client.transact(transaction).await;
    let committed =
        committed.inspect_err(|error| print_violated_bound(error, output)).map_err(|error| script.failed(error))?;
    let results = statement::results(&script.statements, &committed);
    if results.iter().any(|done| done.revision.is_none()) {
        eprintln!(
            "kv: the transaction is committed, but its answer was lost, and the shard no longer has the values it read"
        );
    }
    let mut text = Vec::new();
    match output.format {
        Format::Json => json_line(&mut text, &json!({ "results": results.iter().map(as_json).collect::<Vec<_>>() })),
        Format::Table => {
            text.extend(b"OK  committed\n");
            results.iter().for_each(|done| text.extend((done.line() + "\n").bytes()));
        }
        Format::Raw => {
            for done in &results {
                let revision = done.revision.map_or("unknown".to_owned(), |revision| revision.to_string());
                output.raw_line(&mut text, &[done.name.as_bytes(), done.key, revision.as_bytes()], done.value);
            }
        }
    }
    output.bytes(&text)
}

impl Script {
    /// Converts a transaction error to an `Exit`. If one statement caused the error, the message points to its position
    /// in the input.
    fn failed(&self, error: Error) -> Exit {
        let is_of_counter = error.counter().is_some() || error.kind() == ErrorKind::Invalid;
        let cause = self.statements.iter().zip(&self.positions).find_map(|(statement, place)| {
            let noun = match statement {
                _ if error.key() != Some(statement.key()) => return None,
                Step::Increment(_) if is_of_counter => "write",
                Step::Write(_) if error.kind() == ErrorKind::Invalid => "write",
                Step::Write(Mutation { put: Some((_, Lifetime::Kept)), .. }) if error.current().is_none() => "write",
                Step::Require(_, wanted) if !is_of_counter && *wanted != error.current().unwrap_or_default() => {
                    "requirement"
                }
                _ => return None,
            };
            Some(format!("The {noun} is in {place}. Nothing was changed."))
        });
        match cause {
            Some(cause) => Exit::stopped(error, cause),
            None => error.into(),
        }
    }
}

fn as_json(done: &Done) -> serde_json::Value {
    let mut object = json!({ "op": done.name, "revision": done.revision.map(|revision| revision.0) });
    json_bytes(&mut object, "key", done.key);
    if let Some(value) = done.value {
        json_bytes(&mut object, "value", value);
    }
    object
}

#[cfg(test)]
mod tests {
    use kv_judge::fuzz::{Target, unquoted};

    use super::*;
    use crate::commands::data::corrupt;

    const LINES: &str =
        "# a move\nrequire {a}x 7\nrequire-absent {a}y\n\nget {a}x\nput {a}y \"ü\\n\" --ttl 1.5s\ndel {a}x";
    const OBJECTS: [&str; 5] = [
        r#"{"op":"require","key":"{a}x","revision":7}"#,
        r#"{"op":"require-absent","key":"{a}y"}"#,
        r#"{"op":"get","key64":"e2F9eA=="}"#,
        r#"{"op":"put","key":"{a}y","value":"ü\n","ttl_ms":1500}"#,
        r#"{"op":"del","key":"{a}x"}"#,
    ];

    #[test]
    fn lines_and_json_parse_the_same_in_any_encoding() {
        let expected = parse(LINES.as_bytes()).unwrap();
        assert_eq!(expected.positions, ["line 2", "line 3", "line 5", "line 6", "line 7"]);
        let put = Step::put(b"{a}y", "ü\n", Some(std::time::Duration::from_millis(1_500)), false);
        assert_eq!(expected.statements[3], put.unwrap());
        for text in [LINES.to_owned(), OBJECTS.join("\n\n"), format!("\n[{}]\n", OBJECTS.join(",\n"))] {
            let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let wide: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.as_bytes(), windows.as_bytes(), &wide] {
                assert_eq!(parse(bytes).unwrap().statements, expected.statements, "{text}");
            }
        }
    }

    #[test]
    fn an_error_reports_its_position_and_cause() {
        let second = |object: &str| format!("{}\n\n{object}\n", OBJECTS[0]).into_bytes();
        for (bytes, expected) in [
            (b"get a\r\n\r\nput a".to_vec(), "line 3: a word is missing"),
            (b"get a\nget \xfc".to_vec(), "line 2: the byte 0xfc"),
            (b"# nothing\n".to_vec(), "there is no statement"),
            (second(r#"{"key":"a"}"#), "line 3: \"op\" is missing"),
            (second(r#"{"op":"put","key":"a","value":"b","revision":1}"#), "line 3: put has an extra field"),
            (second(r#"{"op":"put","key":"a","value":"b","ttl":1}"#), "line 3: column 39: unknown field `ttl`"),
            (second(r#"{"op":"put","key":"a","value":"b","ttl_ms":1,"keep_ttl":true}"#), "line 3: the put both sets"),
            (second(r#"{"op":"require","key":"a","value":"b"}"#), "line 3: \"revision\" is missing"),
            (br#"[{"op":"get","key":"a"},{"op":"put","key":"a"}]"#.to_vec(), "element 2: the value is missing"),
        ] {
            let why = parse(&bytes).unwrap_err();
            assert!(why.starts_with(expected), "{why}");
        }
    }

    /// Parses `bytes` as a transaction script, and returns the line number or JSON array position reported in the parse
    /// error. Returns `None` if no statement is invalid.
    fn place(bytes: &[u8]) -> Option<usize> {
        let why = parse(bytes).err().filter(|why| !why.starts_with("there is no statement"))?;
        let rest = why.strip_prefix("line ").or_else(|| why.strip_prefix("element "));
        let number = rest.and_then(|rest| rest.split_once(": ")?.0.parse().ok());
        assert!(number > Some(0), "{}: {why:?}", bytes.escape_ascii());
        assert!(!why.contains(['\x1b', '\0']), "{}: {why:?}", bytes.escape_ascii());
        number
    }

    #[test]
    fn corrupt_input_parses_or_reports_its_position() {
        let objects = OBJECTS.join("\n");
        let array = format!("[{}]", OBJECTS.join(",\n"));
        // JSON can continue on the next line, so its error may be reported on a later line.
        for (text, later) in [(LINES, 0), (&objects, OBJECTS.len()), (&array, OBJECTS.len())] {
            let mut refused = 0;
            for (bytes, line) in corrupt::in_one_line(text) {
                let Some(reported) = place(&bytes) else { continue };
                assert!((line..=line + later).contains(&reported), "{reported} for {line}: {}", bytes.escape_ascii());
                refused += 1;
            }
            assert!(refused > 500, "{refused}");
        }
    }

    #[test]
    fn any_file_is_read_or_gets_a_place_in_it() {
        let more = "incr n -7 --at-least 0 --ttl 1h\nput 'a b' \"\\u{20ac}\\xff\" --keep-ttl".to_owned();
        let counted =
            r#"{"op":"incr","key":"n","by":-1,"ttl_ms":9}{"op":"put","key":"a","value":"","keep_ttl":true}"#.to_owned();
        let texts = [LINES.to_owned(), more, counted, OBJECTS.join("\n"), format!("[{}]", OBJECTS.join(",\n"))];
        let mut seeds = texts.map(String::into_bytes).to_vec();
        seeds.push(format!("\u{feff}{LINES}").encode_utf16().flat_map(u16::to_le_bytes).collect());

        Target { name: "txn", runs: 4_000, bytes_max: 1_024, seeds }.run_on_text(|input| {
            let why = match parse(input) {
                Ok(script) => {
                    let _transaction = statement::transaction(&script.statements);
                    return format!("{} statements", script.statements.len());
                }
                Err(why) => why,
            };

            let separators = if why.starts_with("element ") { "," } else { "\r\n" };
            let places = 1 + input.iter().filter(|byte| separators.as_bytes().contains(byte)).count();
            assert!(place(input) <= Some(places), "{why}");
            unquoted(&why)
        });
    }
}
