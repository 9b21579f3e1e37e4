//! Parses the commands of the playground's prompt.
//!
//! Commands that share their options with `kv` are split into words and parsed by clap, as [`DataCommand`]. That
//! doesn't work for `put`, `get` and `del KEY`, which take the rest of the line verbatim, including spaces, dashes,
//! backslashes and `#`. This module parses those by hand, along with the cluster commands, which have no options.

use std::time::Duration;

use kv_client::console::{self, shown};

use super::data::DataCommand;

/// A parsed command from the playground's prompt.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Command {
    Put(String, String, Option<Duration>),
    PutKeepingTtl(String, String),
    Get(String),
    Delete(String),
    Data(Box<DataCommand>),
    Status,
    Kill(u64),
    Restart(u64),
    Partition(Vec<u64>, Vec<u64>),
    Heal,
    Join,
    Drain(u64),
    Remove(u64),
    Help,
    Quit,
}

/// The help text that lists all playground commands.
pub(super) const HELP: &str = "\
put KEY VALUE          write a key; the value is the rest of the line, without quotes around it
put KEY VALUE --ttl 5s the same, and the key is deleted after that time; --keep-ttl keeps its deadline
get KEY                read a key
del KEY                delete a key; `del --prefix P --yes` deletes all that begin with P
scan [PREFIX]          list keys; with --from A, --to B, --reverse, --limit N, --keys-only
ttl KEY                show a key's time to live; --set 1m changes it, --remove removes it
incr KEY [BY]          add to a counter; --ttl 1m applies if the counter is new
txn                    begin a transaction: lines of require KEY REVISION, require-absent KEY, get, put,
                       del and incr; then `commit` or `abort`
watch [PREFIX]         show changes until `unwatch`; with --key K, --initial, --keys-only
lock NAME              hold a lock until `unlock NAME`; with --ttl 15s, --wait 1m
topic create T         create a topic; with --queue, --partitions N. Also topic list, show T, delete T --yes
publish T VALUE        publish a message; with --key K
subscribe T            show messages until `unwatch`; with --from start
consume T --group G    take the group's next message, and acknowledge it
status                 nodes, shards, leaders
\\kill 2                kill a node
\\restart 2             start it again
\\partition 1 2,3       cut node 1 off from nodes 2 and 3
\\heal                  restore all links
\\join                  add a node
\\drain 2               move all replicas of node 2 to other nodes; it stays a member
\\remove 2              the same, and then remove node 2 permanently; it may be dead
\\sleep 2s              wait
\\help                  this text
\\quit                  stop the cluster (or Ctrl-D)";

impl Command {
    /// Parses a line of playground input.
    ///
    /// # Errors
    /// Returns a message that says what was expected.
    pub(super) fn parse(line: &str) -> Result<Self, String> {
        kv_common::text::line(line.as_bytes())?;
        let (word, rest) = match line.split_once(char::is_whitespace) {
            Some((word, rest)) => (word, rest.trim()),
            None => (line, ""),
        };

        let key = || match rest {
            "" => Err(format!("{word} what? Give a key: {word} hello")),
            rest => unquote(rest),
        };
        let node = || rest.parse().map_err(|_| format!("which node? Give its number: {word} 2"));
        let data = || DataCommand::of_line(line).map(|data| Self::Data(Box::new(data)));

        match word {
            "put" => match split_first_word(rest)? {
                (key, value) if !value.is_empty() => {
                    let (value, ttl) = without_ttl(value)?;
                    match option_in(value, "--keep-ttl")? {
                        None => Ok(Self::Put(key.to_owned(), unquote(value)?, ttl)),
                        Some((value, "")) if ttl.is_none() => Ok(Self::PutKeepingTtl(key.to_owned(), unquote(value)?)),
                        Some(_) => {
                            Err("--keep-ttl must come last, and can't be used with --ttl: put hello world --keep-ttl"
                                .to_owned())
                        }
                    }
                }
                _ => Err("put what? Give a key and a value: put hello world".to_owned()),
            },
            "get" => Ok(Self::Get(key()?)),
            "del" | "delete"
                if rest.split([' ', '=']).any(|word| ["--prefix", "--all-keys"].contains(&word))
                    && rest.starts_with('-') =>
            {
                data()
            }
            "scan" | "ttl" | "incr" | "txn" | "watch" | "unwatch" | "lock" | "unlock" | "\\sleep" => data(),
            "topic" | "publish" | "subscribe" | "consume" => data(),
            "commit" | "abort" => Err("no transaction is open; `txn` begins one".to_owned()),
            "del" | "delete" => Ok(Self::Delete(key()?)),

            "status" => Ok(Self::Status),
            "\\kill" => Ok(Self::Kill(node()?)),
            "\\restart" => Ok(Self::Restart(node()?)),
            "\\partition" => {
                let sides = rest.split_once(char::is_whitespace);
                let sides = sides.and_then(|(one, other)| Some((nodes(one)?, nodes(other)?)));
                let (one, other) = sides.ok_or("which nodes? Give two sides: \\partition 1 2,3")?;
                Ok(Self::Partition(one, other))
            }
            "\\heal" => Ok(Self::Heal),
            "\\join" => Ok(Self::Join),
            "\\drain" => Ok(Self::Drain(node()?)),
            "\\remove" => Ok(Self::Remove(node()?)),

            "\\help" | "help" | "?" => Ok(Self::Help),
            "\\quit" | "quit" | "exit" => Ok(Self::Quit),
            _ => Err(format!("`{}` is not a command; \\help lists them", shown(word.as_bytes()))),
        }
    }
}

/// Splits a script into commands at each unquoted `;`. An apostrophe inside a word, as in `it's`, doesn't open a quote.
pub(super) fn split_script(script: &str) -> impl Iterator<Item = &str> {
    let mut quote = None;
    let mut before = ' ';
    let parts = script.split(move |character| {
        let is_in_word = std::mem::replace(&mut before, character).is_alphanumeric();
        match (quote, character) {
            (None, '\'') if is_in_word => {}
            (None, '"' | '\'') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            _ => {}
        }
        quote.is_none() && character == ';'
    });
    parts.map(str::trim).filter(|line| !line.is_empty())
}

/// Splits a trailing `--ttl DURATION` off a value, and parses the duration.
fn without_ttl(text: &str) -> Result<(&str, Option<Duration>), String> {
    let Some((value, time)) = option_in(text, "--ttl")? else { return Ok((text, None)) };
    let time = time.trim_start_matches('=').trim();
    Ok((value, Some(console::ttl(time).map_err(|why| format!("--ttl: {why}"))?)))
}

/// Splits `text` at the flag `option`, such as `--ttl`, and returns the text before and after the flag. Returns `None`
/// if the flag is absent, or only appears inside a quoted value.
fn option_in<'a>(text: &'a str, option: &str) -> Result<Option<(&'a str, &'a str)>, String> {
    let quoted = if text.starts_with(['"', '\'']) { text.len() - split_first_word(text)?.1.len() } else { 0 };
    let is_option = |at: &usize| {
        *at >= quoted
            && text[..*at].chars().next_back().is_none_or(char::is_whitespace)
            && text[at + option.len()..].chars().next().is_none_or(|next| next == '=' || next.is_whitespace())
    };
    let Some(at) = text.match_indices(option).map(|(at, _)| at).find(is_option) else { return Ok(None) };
    if at == 0 {
        return Err("the value comes first: put hello world --ttl 30s".to_owned());
    }
    Ok(Some((text[..at].trim_end(), &text[at + option.len()..])))
}

/// Splits `text` into its first word or leading quoted string, and the rest.
fn split_first_word(text: &str) -> Result<(&str, &str), String> {
    let Some(quote) = text.chars().next().filter(|character| matches!(character, '"' | '\'')) else {
        let (word, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
        return Ok((word, rest.trim()));
    };
    let (inside, rest) = text[1..].split_once(quote).ok_or_else(|| format!("a quote is not closed: {text}"))?;
    if !rest.is_empty() && !rest.starts_with(char::is_whitespace) {
        return Err(format!("a closing quote must be followed by a space: {text}"));
    }
    Ok((inside, rest.trim()))
}

/// Strips the quotes from `text` if it is quoted. Fails if anything follows the closing quote.
fn unquote(text: &str) -> Result<String, String> {
    if !text.starts_with(['"', '\'']) {
        return Ok(text.to_owned());
    }
    match split_first_word(text)? {
        (inside, "") => Ok(inside.to_owned()),
        _ => Err(format!("quote all of it or none of it: {text}")),
    }
}

fn nodes(text: &str) -> Option<Vec<u64>> {
    text.trim().split(',').map(|node| node.trim().parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use kv_judge::fuzz::Target;

    use super::*;

    #[test]
    fn any_script_is_read_or_refused() {
        let scripts = [
            "put 'a b' \"c; d\" --ttl 30s; put a it's --keep-ttl; get a; del a; ttl a 1h; incr n -2",
            "scan --prefix a --limit 5 --reverse; del --prefix a; watch --prefix a; lock l --ttl 3s; txn",
            "topic create t --queue --max-bytes 1MiB --backoff 1s..2s; publish t m; subscribe t --from last:5; consume t g",
            "\\partition 1 2,3; \\kill 2; \\sleep 10ms; status",
        ];
        let seeds = scripts.map(|script| script.as_bytes().to_vec()).to_vec();

        Target { name: "playground", runs: 500, bytes_max: 256, seeds }.run_on_text(|input| {
            let script = String::from_utf8_lossy(input);
            let refusals = split_script(&script).filter_map(|line| Command::parse(line).err());
            refusals.map(|refusal| refusal.chars().take(12).chain(['\n']).collect::<String>()).collect()
        });
    }

    #[test]
    fn quotes_are_removed_as_in_a_shell() {
        let put = |key: &str, value: &str| Ok(Command::Put(key.into(), value.into(), None));
        assert_eq!(Command::parse("put hello \"from the majority\""), put("hello", "from the majority"));
        assert_eq!(Command::parse("put 'a b'  it's"), put("a b", "it's"));
        assert_eq!(Command::parse("put a \"\""), put("a", ""));
        assert_eq!(Command::parse("get 'a b'"), Ok(Command::Get("a b".into())));
        let script = "put a \"x; y\"; get a ;; del 'b;'";
        assert_eq!(split_script(script).collect::<Vec<_>>(), ["put a \"x; y\"", "get a", "del 'b;'"]);
        assert_eq!(split_script("put a it's; get a").collect::<Vec<_>>(), ["put a it's", "get a"]);
    }

    #[test]
    fn text_after_a_hash_sign_is_kept_or_rejected() {
        assert_eq!(Command::parse("put title Issue #12"), Ok(Command::Put("title".into(), "Issue #12".into(), None)));
        for line in ["incr issue #12", "del --yes --prefix issue #12", "lock job #1"] {
            assert!(Command::parse(line).unwrap_err().contains("may be text or a comment"), "{line}");
        }
        assert_matches!(Command::parse("incr issue # a comment"), Ok(Command::Data(_)));
    }

    #[test]
    fn a_time_to_live_follows_the_value() {
        let put = |value: &str, seconds: Option<u64>| {
            Ok(Command::Put("k".into(), value.into(), seconds.map(Duration::from_secs)))
        };
        assert_eq!(Command::parse("put k two words --ttl 1m30s"), put("two words", Some(90)));
        assert_eq!(Command::parse("put k 'a --ttl 5' --ttl=7"), put("a --ttl 5", Some(7)));
        assert_eq!(Command::parse("put k \"a --ttl 5\""), put("a --ttl 5", None));
        assert_eq!(Command::parse("put k a--ttl --ttls"), put("a--ttl --ttls", None));
        assert_eq!(Command::parse("put k a b --keep-ttl"), Ok(Command::PutKeepingTtl("k".into(), "a b".into())));
        assert_eq!(Command::parse("put k 'a --keep-ttl'"), put("a --keep-ttl", None));
        for bad in [
            "put k --keep-ttl",
            "put k v --keep-ttl --ttl 5",
            "put k v --ttl 5 --keep-ttl",
            "put k --ttl 5",
            "put k v --ttl",
            "put k v --ttl soon",
            "put k v --ttl 0",
        ] {
            assert!(Command::parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn options_match_the_kv_cli() {
        <DataCommand as clap::CommandFactory>::command().debug_assert();
        for line in ["scan 'a b' --reverse --limit 2", "incr k -5", "del --prefix a -y", "lock -x", "\\sleep 1.5s"] {
            assert_matches!(Command::parse(line), Ok(Command::Data(_)), "{line}");
        }
        assert!(Command::parse("scan --revers").unwrap_err().contains("--reverse"));
        assert_eq!(Command::parse("del '--prefix'"), Ok(Command::Delete("--prefix".into())));
    }

    #[test]
    fn command_lines_are_parsed() {
        assert_eq!(Command::parse("put a b c"), Ok(Command::Put("a".into(), "b c".into(), None)));
        assert_eq!(Command::parse("get a"), Ok(Command::Get("a".into())));
        assert_eq!(Command::parse("\\partition 1 2,3"), Ok(Command::Partition(vec![1], vec![2, 3])));
        assert_eq!(Command::parse("\\kill 2"), Ok(Command::Kill(2)));
        assert_eq!(Command::parse("\\join"), Ok(Command::Join));
        assert_eq!(Command::parse("\\drain 2"), Ok(Command::Drain(2)));
        assert_eq!(Command::parse("\\remove 2"), Ok(Command::Remove(2)));
        for bad in [
            "put a",
            "put a \"b",
            "put a \"b\" c",
            "put 'a'b c",
            "get",
            "\\kill x",
            "\\remove",
            "\\partition 1",
            "frobnicate",
        ] {
            assert!(Command::parse(bad).is_err(), "{bad}");
        }
    }
}
