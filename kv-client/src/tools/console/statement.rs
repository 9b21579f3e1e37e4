//! The transaction language. Each line holds one statement, and is split into [words](super::words).
//!
//! ```text
//! require KEY REVISION
//! require-absent KEY
//! get KEY
//! put KEY VALUE [--ttl DURATION | --keep-ttl]
//! del KEY
//! incr KEY BY [--at-least N] [--at-most N] [--ttl DURATION]
//! ```

use kv_core::command::Mutation;

use super::{
    options::summand,
    shown,
    words::{self, Word},
};
use crate::{
    api::operations::transaction::{Committed, Transaction},
    model::{
        step::Step,
        types::{Entry, Revision},
    },
};

/// The syntax of each transaction statement, as shown to users.
pub const FORMS: [&str; 6] = [
    "require KEY REVISION",
    "require-absent KEY",
    "get KEY",
    "put KEY VALUE [--ttl DURATION | --keep-ttl]",
    "del KEY",
    "incr KEY BY [--at-least N] [--at-most N] [--ttl DURATION]",
];

/// Parses one line into a step. Returns `None` if the line is blank or a comment.
///
/// # Errors
/// Returns a message that explains what is wrong and how to fix it.
pub fn parse(line: &str) -> Result<Option<Step>, String> {
    let mut words = words::split(line)?;
    if words.last().and_then(Word::bare).is_some_and(|last| last.ends_with(';')) {
        return Err("the line ends with ; so remove that, or put the last word in quotes".to_owned());
    }

    let Some(first) = words.first() else { return Ok(None) };
    let name = shown(&first.bytes[..first.bytes.len().min(32)]);
    let form = form(&name)?;

    let ttl = if form.contains("--ttl") { take_option(&mut words, "--ttl", "30s", super::ttl)? } else { None };
    let mut take_bound = |name, example| {
        if form.starts_with("incr") { take_option(&mut words, name, example, summand) } else { Ok(None) }
    };
    let (at_least, at_most) = (take_bound("--at-least", "0")?, take_bound("--at-most", "100")?);
    let is_keep = |word: &mut Word| form.starts_with("put") && word.bare() == Some("--keep-ttl");
    let keeps = words.extract_if(.., is_keep).count() > 0;

    let wanted = form.split(' ').take_while(|word| !word.starts_with('[')).count();
    if let Some(option) = words.iter().filter_map(Word::bare).find(|word| word.starts_with("--")) {
        return Err(format!("{option} is not an option here; write `{form}`, or put the word in quotes"));
    }
    if words.len() < wanted {
        let comment = if line.contains('#') { "; a word that begins with # needs quotes" } else { "" };
        return Err(format!("a word is missing; write `{form}`{comment}"));
    }
    if words.len() > wanted {
        return Err(format!("there are too many words; write `{form}`, and put text with spaces in quotes"));
    }
    if !form.ends_with("REVISION") {
        words.last().map_or(Ok(()), Word::check_end)?;
    }

    let mut words = words.into_iter().skip(1).map(|word| word.bytes);
    let key = words.next().unwrap_or_default();
    let last = words.next().unwrap_or_default();
    let step = match form.split(' ').next() {
        Some("require") => Step::require(&key, revision(&last)?),
        Some("require-absent") => Step::require(&key, Revision(0)),
        Some("get") => Step::get(&key),
        Some("put") => Step::put(&key, last, ttl, keeps),
        Some("incr") => Step::increment(&key, summand(&shown(&last))?, at_least, at_most, ttl),
        _ => Step::delete(&key),
    };
    step.map(Some).map_err(|error| error.message().to_owned())
}

/// Returns the syntax of the statement called `name`, which is matched case-insensitively.
///
/// # Errors
/// Fails if there is no such statement.
pub fn form(name: &str) -> Result<&'static str, String> {
    let plain = name.to_ascii_lowercase().replace('_', "-");
    let plain = if plain == "delete" { "del" } else { &plain };
    FORMS.into_iter().find(|form| form.split(' ').next() == Some(plain)).ok_or_else(|| match plain {
        "set" => "`set` is not a statement; write put".to_owned(),
        "begin" | "commit" | "txn" => {
            format!("`{name}` is not a statement; all lines are one transaction, so leave it out")
        }
        _ => format!("`{name}` is not a statement; write require, require-absent, get, put, del or incr"),
    })
}

/// Removes the option `name` from `words`, and parses its value. The value follows the name after a space or an `=`.
/// `example` is a valid value, for error messages.
fn take_option<T>(
    words: &mut Vec<Word>,
    name: &str,
    example: &str,
    parse: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, String> {
    let is_option = |word: &Word| word.bare().is_some_and(|word| word.split('=').next() == Some(name));
    let Some(at) = words.iter().position(is_option) else { return Ok(None) };
    let value = match words.remove(at).bytes.get(name.len() + 1..) {
        Some(value) => shown(value),
        None if at < words.len() => shown(&words.remove(at).bytes),
        None => return Err(format!("a value must follow {name}, as in {name} {example}")),
    };
    if words.iter().any(is_option) {
        return Err(format!("{name} is given twice; remove one"));
    }
    parse(&value).map(Some).map_err(|why| format!("{name} {value}: {why}"))
}

fn revision(word: &[u8]) -> Result<Revision, String> {
    let number = std::str::from_utf8(word).ok().and_then(|text| text.parse().ok());
    number.map(Revision).ok_or_else(|| {
        format!(
            "`{}` is not a revision; require compares the key's revision, a whole number, and not its value",
            shown(word)
        )
    })
}

/// Builds a transaction from the given statements.
pub fn transaction(statements: &[Step]) -> Transaction {
    statements.iter().cloned().map(Ok).fold(Transaction::new(), Transaction::step)
}

/// The result of one `get`, `put`, `del` or `incr` statement.
#[derive(Debug, PartialEq, Eq)]
pub struct Done<'a> {
    /// The statement's name, such as "get" or "put".
    pub name: &'static str,
    /// The key that the statement operated on.
    pub key: &'a [u8],
    /// The revision that the statement read or wrote, or 0 if the key was absent. `None` if the statement is a read
    /// whose result is lost, because the transaction was retried and the shard no longer had the original result.
    pub revision: Option<Revision>,
    /// The value that a `get` read, if the key was present.
    pub value: Option<&'a [u8]>,
}

impl Done<'_> {
    /// Formats the result as a human-readable line.
    #[must_use]
    pub fn line(&self) -> String {
        let result = match (self.revision, self.value) {
            (None, _) => "no longer remembered".to_owned(),
            (Some(Revision(0)), _) => "absent".to_owned(),
            (Some(revision), None) => format!("revision {revision}"),
            (Some(revision), Some(value)) => format!("revision {revision}  {}", shown(value)),
        };
        format!("{}  {}  {result}", self.name, shown(self.key))
    }
}

/// Returns the results of a committed transaction in statement order. `require` statements have no result.
#[must_use]
pub fn results<'a>(statements: &'a [Step], committed: &'a Committed) -> Vec<Done<'a>> {
    let mut revisions = committed.revisions.iter().copied();
    let mut reads = committed.reads.iter().flatten();
    let is_increment = |statement: &&Step| matches!(statement, Step::Increment(_));
    // The revisions of increments come last in `committed.revisions`.
    let mut counted = revisions.clone().rev().take(statements.iter().filter(is_increment).count()).rev();
    let done = |statement: &'a Step| {
        let (name, revision, value) = match statement {
            Step::Require(..) | Step::RequireRange(..) => return None,
            Step::Write(Mutation { put: Some(_), .. }) => ("put", revisions.next(), None),
            Step::Write(_) => ("del", revisions.next(), None),
            Step::Increment(_) => ("incr", counted.next(), None),
            Step::Get(_) => match reads.next() {
                Some(Some(Entry { revision, value })) => ("get", Some(*revision), Some(&value[..])),
                Some(None) => ("get", Some(Revision(0)), None),
                None => ("get", None, None),
            },
        };
        Some(Done { name, key: statement.key(), revision, value })
    };
    statements.iter().filter_map(done).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn statements_are_read_as_people_type_them() {
        let put = |value: &[u8], seconds: Option<u64>| {
            Step::put(b"k", value.to_vec(), seconds.map(Duration::from_secs), false)
        };
        for (line, step) in [
            ("require k 7", Step::require(b"k", Revision(7))),
            ("Require_Absent 'k'", Step::require(b"k", Revision(0))),
            ("\tGET k # why", Step::get(b"k")),
            ("delete k", Step::delete(b"k")),
            ("put k v ## why", put(b"v", None)),
            ("put k 'Issue #12' #why", put(b"Issue #12", None)),
            ("put k v --ttl 5 #why", put(b"v", Some(5))),
            ("require k 7 #why", Step::require(b"k", Revision(7))),
            ("put k v --keep-ttl", Step::put(b"k", "v", None, true)),
            ("put k '--keep-ttl'", put(b"--keep-ttl", None)),
            ("put k -5", put(b"-5", None)),
            ("incr k -5", Step::increment(b"k", -5, None, None, None)),
            ("incr k 1 --ttl 1m", Step::increment(b"k", 1, None, None, Some(Duration::from_mins(1)))),
            ("incr k -5 --at-least -9 --at-most=9", Step::increment(b"k", -5, Some(-9), Some(9), None)),
            ("put k '--ttl'", put(b"--ttl", None)),
            ("put k \"a \\xff;\" --ttl 1m30s", put(b"a \xff;", Some(90))),
            ("put --ttl=90 k ''", put(b"", Some(90))),
        ] {
            assert_eq!(parse(line), Ok(Some(step.unwrap())), "{line}");
        }
        assert_eq!([parse(" "), parse("# put a b")], [Ok(None), Ok(None)]);
    }

    #[test]
    fn a_malformed_statement_reports_its_cause() {
        for (line, cause) in [
            ("putt k v", "`putt` is not a statement"),
            ("set k v", "write put"),
            ("COMMIT", "leave it out"),
            ("put k", "a word is missing"),
            ("put color #fff", "begins with # needs quotes"),
            ("put k two words", "in quotes"),
            ("put title Issue #12", "the # after `Issue` may be text"),
            ("put --ttl 5 sign press #", "the # after `press`"),
            ("del issue #12", "the # after `issue`"),
            ("put k v;", "ends with ;"),
            ("put k v --tll 5", "--tll is not an option"),
            ("put k --ttl 5", "a word is missing"),
            ("put k v --ttl", "a value must follow --ttl, as in --ttl 30s"),
            ("put k v --ttl 0", "--ttl 0: "),
            ("put k v --ttl 1 --ttl 2", "twice"),
            ("put k v --ttl 1 --keep-ttl", "both"),
            ("del k --keep-ttl", "--keep-ttl is not an option"),
            ("del k --ttl 5", "--ttl is not an option"),
            ("incr k 1 --at-most", "a value must follow --at-most"),
            ("incr k 1 --at-most many", "--at-most many: "),
            ("incr k --at-most 1", "a word is missing"),
            ("incr k 1 --at-least 2 --at-most 1", "lower bound"),
            ("put k 1 --at-least 0", "--at-least is not an option"),
            ("require k paid", "not its value"),
            ("require k -1", "not a revision"),
            ("get ''", "key"),
        ] {
            let why = parse(line).unwrap_err();
            assert!(why.contains(cause), "{line}: {why}");
        }
    }
}
