//! The language of transactions: one statement a line, in the [words](super::words) of that line.
//!
//! ```text
//! require KEY REVISION
//! require-absent KEY
//! get KEY
//! put KEY VALUE [--ttl DURATION | --keep-ttl]
//! del KEY
//! incr KEY BY
//! ```

use std::time::Duration;

use kv_core::types::{Key, Value};

use super::{
    shown,
    words::{self, Word},
};
use crate::{
    api::operations::transaction::{Committed, Transaction},
    model::types::{Entry, Revision},
};

/// The forms of all statements.
pub const FORMS: [&str; 6] = [
    "require KEY REVISION",
    "require-absent KEY",
    "get KEY",
    "put KEY VALUE [--ttl DURATION | --keep-ttl]",
    "del KEY",
    "incr KEY BY",
];

/// One part of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement {
    key: Key,
    verb: Verb,
}

/// The thing that a statement does with its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verb {
    /// The key must be at this revision; 0 stands for an absent key.
    Require(Revision),
    /// Reads the key.
    Get,
    /// Writes a value, with a time to live.
    Put(Vec<u8>, Option<Duration>),
    /// Writes a value, and keeps the key's deadline.
    PutKeepingTtl(Vec<u8>),
    /// Deletes the key.
    Delete,
    /// Adds to a counter.
    Increment(i64),
}

impl Statement {
    /// A statement.
    ///
    /// # Errors
    /// If the key or the value is out of bounds.
    pub fn new(key: Vec<u8>, verb: Verb) -> Result<Self, String> {
        let refused = |error: kv_core::error::Error| error.message().to_owned();
        if let Verb::Put(value, _) | Verb::PutKeepingTtl(value) = &verb {
            Value::new(value.clone()).map_err(refused)?;
        }
        Ok(Self { key: Key::new(key).map_err(refused)?, verb })
    }

    /// Reads a line; `None` if it is blank or a comment.
    ///
    /// # Errors
    /// The cause and the remedy.
    pub fn parse(line: &str) -> Result<Option<Self>, String> {
        let mut words = words::split(line)?;
        if words.last().and_then(Word::bare).is_some_and(|last| last.ends_with(';')) {
            return Err("the line ends with ; so remove that, or put the last word in quotes".to_owned());
        }

        let Some(first) = words.first() else { return Ok(None) };
        let name = shown(&first.bytes[..first.bytes.len().min(32)]);
        let form = form(&name)?;

        let ttl = if form.starts_with("put") { take_ttl(&mut words)? } else { None };
        let is_keep = |word: &mut Word| form.starts_with("put") && word.bare() == Some("--keep-ttl");
        let keeps = words.extract_if(.., is_keep).count() > 0;
        if keeps && ttl.is_some() {
            return Err("there are both --ttl and --keep-ttl; remove one".to_owned());
        }

        let wanted = form.split(' ').take_while(|word| !word.starts_with('[')).count();
        if let Some(option) = words.iter().filter_map(Word::bare).find(|word| word.starts_with("--")) {
            return Err(format!("{option} is no option here; write `{form}`, or put the word in quotes"));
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
        let verb = match form.split(' ').next() {
            Some("require") => Verb::Require(revision(&last)?),
            Some("require-absent") => Verb::Require(Revision(0)),
            Some("get") => Verb::Get,
            Some("put") if keeps => Verb::PutKeepingTtl(last),
            Some("put") => Verb::Put(last, ttl),
            Some("incr") => Verb::Increment(super::options::summand(&shown(&last))?),
            _ => Verb::Delete,
        };
        Self::new(key, verb).map(Some)
    }

    /// Its key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.key.as_bytes()
    }

    /// Its verb.
    #[must_use]
    pub fn verb(&self) -> &Verb {
        &self.verb
    }
}

/// The form of the statement with this name, in any case.
///
/// # Errors
/// If there is none.
pub fn form(name: &str) -> Result<&'static str, String> {
    let plain = name.to_ascii_lowercase().replace('_', "-");
    let plain = if plain == "delete" { "del" } else { &plain };
    FORMS.into_iter().find(|form| form.split(' ').next() == Some(plain)).ok_or_else(|| match plain {
        "set" => "`set` is no statement; write put".to_owned(),
        "begin" | "commit" | "txn" => {
            format!("`{name}` is no statement; all lines are one transaction, so leave it out")
        }
        _ => format!("`{name}` is no statement; write require, require-absent, get, put, del or incr"),
    })
}

/// Takes `--ttl D` or `--ttl=D` out of the words.
fn take_ttl(words: &mut Vec<Word>) -> Result<Option<Duration>, String> {
    let is_ttl = |word: &Word| word.bare().is_some_and(|word| word == "--ttl" || word.starts_with("--ttl="));
    let Some(at) = words.iter().position(is_ttl) else { return Ok(None) };
    let time = match words.remove(at).bytes.strip_prefix(b"--ttl=") {
        Some(time) => shown(time),
        None if at < words.len() => shown(&words.remove(at).bytes),
        None => return Err("a time must follow --ttl, as in --ttl 30s".to_owned()),
    };
    if words.iter().any(is_ttl) {
        return Err("--ttl comes twice; remove one".to_owned());
    }
    super::ttl(&time).map(Some).map_err(|why| format!("--ttl {time}: {why}"))
}

fn revision(word: &[u8]) -> Result<Revision, String> {
    let number = std::str::from_utf8(word).ok().and_then(|text| text.parse().ok());
    number.map(Revision).ok_or_else(|| {
        format!(
            "`{}` is no revision; require compares the key's revision, a whole number, and not its value",
            shown(word)
        )
    })
}

/// The transaction that these statements make.
pub fn transaction(statements: &[Statement]) -> Transaction {
    statements.iter().fold(Transaction::new(), |transaction, statement| {
        let key = statement.key();
        match &statement.verb {
            Verb::Require(Revision(0)) => transaction.require_absent(key),
            Verb::Require(revision) => transaction.require(key, *revision),
            Verb::Get => transaction.get(key),
            Verb::Put(value, None) => transaction.put(key, value.clone()),
            Verb::Put(value, Some(ttl)) => transaction.put_with_ttl(key, value.clone(), *ttl),
            Verb::PutKeepingTtl(value) => transaction.put_keeping_ttl(key, value.clone()),
            Verb::Delete => transaction.delete(key),
            Verb::Increment(by) => transaction.increment(key, *by),
        }
    })
}

/// The result of one `get`, `put`, `del` or `incr`.
#[derive(Debug, PartialEq, Eq)]
pub struct Done<'a> {
    /// The name of the statement.
    pub name: &'static str,
    /// Its key.
    pub key: &'a [u8],
    /// The revision that was read or written; 0 if the key was absent. `None` for a read that the shard has forgotten.
    pub revision: Option<Revision>,
    /// The value that was read.
    pub value: Option<&'a [u8]>,
}

impl Done<'_> {
    /// The line for people.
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

/// The results of a transaction, in the order of its statements.
#[must_use]
pub fn results<'a>(statements: &'a [Statement], committed: &'a Committed) -> Vec<Done<'a>> {
    let mut revisions = committed.revisions.iter().copied();
    let mut reads = committed.reads.iter().flatten();
    let is_increment = |statement: &&Statement| matches!(statement.verb, Verb::Increment(_));
    // The revisions of increments come last.
    let mut counted = revisions.clone().rev().take(statements.iter().filter(is_increment).count()).rev();
    let done = |statement: &'a Statement| {
        let (name, revision, value) = match statement.verb {
            Verb::Require(_) => return None,
            Verb::Put(..) | Verb::PutKeepingTtl(_) => ("put", revisions.next(), None),
            Verb::Delete => ("del", revisions.next(), None),
            Verb::Increment(_) => ("incr", counted.next(), None),
            Verb::Get => match reads.next() {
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
    use super::*;

    #[test]
    fn statements_are_read_as_people_type_them() {
        let put = |value: &[u8], seconds: Option<u64>| Verb::Put(value.to_vec(), seconds.map(Duration::from_secs));
        for (line, verb) in [
            ("require k 7", Verb::Require(Revision(7))),
            ("Require_Absent 'k'", Verb::Require(Revision(0))),
            ("\tGET k # why", Verb::Get),
            ("delete k", Verb::Delete),
            ("put k v ## why", put(b"v", None)),
            ("put k 'Issue #12' #why", put(b"Issue #12", None)),
            ("put k v --ttl 5 #why", put(b"v", Some(5))),
            ("require k 7 #why", Verb::Require(Revision(7))),
            ("put k v --keep-ttl", Verb::PutKeepingTtl(b"v".to_vec())),
            ("put k '--keep-ttl'", put(b"--keep-ttl", None)),
            ("put k -5", put(b"-5", None)),
            ("put k '--ttl'", put(b"--ttl", None)),
            ("put k \"a \\xff;\" --ttl 1m30s", put(b"a \xff;", Some(90))),
            ("put --ttl=90 k ''", put(b"", Some(90))),
        ] {
            assert_eq!(Statement::parse(line), Statement::new(b"k".to_vec(), verb).map(Some), "{line}");
        }
        assert_eq!([Statement::parse(" "), Statement::parse("# put a b")], [Ok(None), Ok(None)]);
    }

    #[test]
    fn a_near_miss_gets_its_cause() {
        for (line, cause) in [
            ("putt k v", "`putt` is no statement"),
            ("set k v", "write put"),
            ("COMMIT", "leave it out"),
            ("put k", "a word is missing"),
            ("put color #fff", "begins with # needs quotes"),
            ("put k two words", "in quotes"),
            ("put title Issue #12", "the # behind `Issue` may be text"),
            ("put --ttl 5 sign press #", "the # behind `press`"),
            ("del issue #12", "the # behind `issue`"),
            ("put k v;", "ends with ;"),
            ("put k v --tll 5", "--tll is no option"),
            ("put k --ttl 5", "a word is missing"),
            ("put k v --ttl", "a time must follow"),
            ("put k v --ttl 0", "--ttl 0: "),
            ("put k v --ttl 1 --ttl 2", "twice"),
            ("put k v --ttl 1 --keep-ttl", "both"),
            ("del k --keep-ttl", "--keep-ttl is no option"),
            ("del k --ttl 5", "--ttl is no option"),
            ("require k paid", "not its value"),
            ("require k -1", "no revision"),
            ("get ''", "key"),
        ] {
            let why = Statement::parse(line).unwrap_err();
            assert!(why.contains(cause), "{line}: {why}");
        }
    }
}
