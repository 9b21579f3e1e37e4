//! Lets `put` take values that begin with a dash: `kv put balance -5` writes -5.
//!
//! clap takes such a word for an option. In the case of `-h` it would print help and exit with 0, and a script would
//! believe that its value was written. So the arguments of a `put` are reordered before clap sees them: first the
//! options of `put`, then `--`, then the key and all other words. After the key only the options of `put` count as
//! options. Before the key nothing changes: `kv put -h` prints help, and a key that begins with a dash must follow
//! `--`.
//!
//! The same holds for the number of `incr`, and the message of `publish`.
//! Other commands on keys only take such a word as the argument of an option,
//! as in `kv del --prefix -x`, unless it is an option itself.

use std::ffi::{OsStr, OsString};

use clap::{Arg, ArgAction, Command};

use crate::options::typed;

/// The arguments of the process: reordered if they are those of a command on keys; with ids in one word if they are those of `node`
/// or `shard`.
pub(crate) fn normalize_arguments(kv: &Command, arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut kv = kv.clone();
    // This copies the global options to the subcommands.
    kv.build();

    let arguments: Vec<_> = arguments.into_iter().collect();
    let Some(at) = subcommand(&kv, &arguments) else { return arguments };
    let has_value = ["put", "incr", "publish"].iter().any(|name| arguments[at] == *name);
    let is_on_keys = has_value || ["del", "scan", "count", "watch", "export"].iter().any(|name| arguments[at] == *name);
    let Some(command) = kv.find_subcommand(&arguments[at]).filter(|_| is_on_keys) else {
        return typed::joined(arguments, at);
    };

    let (before, words) = arguments.split_at(at + 1);
    let mut options = before.to_vec();
    let mut positional = Vec::new();
    let mut words = words.iter().cloned();
    while let Some(word) = words.next() {
        if word == "--" {
            positional.extend(words.by_ref());
            break;
        }
        match option(command, &word) {
            Some(false) => options.push(word),
            Some(true) => match words.next() {
                // Joined to one word, or clap would take the argument for an option.
                Some(argument) if is_dashed(&argument) && argument != "--" && option(command, &argument).is_none() => {
                    options.push([word, argument].join(OsStr::new("=")));
                }
                argument => {
                    options.push(word);
                    options.extend(argument);
                }
            },
            None if (positional.is_empty() || !has_value) && is_dashed(&word) => options.push(word),
            None => positional.push(word),
        }
    }

    if !positional.is_empty() {
        options.push("--".into());
    }
    options.extend(positional);
    options
}

/// The index of the subcommand: the first word that is neither an option of `kv` nor the argument of one.
fn subcommand(kv: &Command, arguments: &[OsString]) -> Option<usize> {
    let mut at = 1;
    loop {
        let word = arguments.get(at)?;
        match option(kv, word) {
            Some(takes_next) => at += 1 + usize::from(takes_next),
            None => return Some(at),
        }
    }
}

/// `None` if the word is not an option of this command; otherwise whether its argument is the next word.
fn option(command: &Command, word: &OsStr) -> Option<bool> {
    let word = word.to_str()?;
    let mut options = command.get_arguments().filter(|option| !matches!(option.get_action(), ArgAction::Help));
    if let Some(long) = word.strip_prefix("--") {
        let (name, argument) = long.split_once('=').map_or((long, None), |(name, argument)| (name, Some(argument)));
        let option = options.find(|option| option.get_long() == Some(name))?;
        return Some(takes_argument(option) && argument.is_none());
    }
    let mut letters = word.strip_prefix('-')?.chars();
    let letter = letters.next()?;
    let option = options.find(|option| option.get_short() == Some(letter))?;
    match letters.as_str() {
        "" => Some(takes_argument(option)),
        // As in -ojson. If the rest can't be the option's argument, as in -only, the word is not an option.
        rest => {
            let argument = rest.strip_prefix('=').unwrap_or(rest);
            let possible = option.get_possible_values();
            possible.iter().any(|value| value.matches(argument, false)).then_some(false)
        }
    }
}

fn takes_argument(option: &Arg) -> bool {
    option.get_action().takes_values()
}

fn is_dashed(word: &OsStr) -> bool {
    word.as_encoded_bytes().starts_with(b"-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        args::{Args, Command as Wanted},
        commands::data::keys::Put,
        output::Format,
    };
    use clap::{CommandFactory, Parser, error::ErrorKind};

    fn parsed(words: &[&str]) -> Result<Args, ErrorKind> {
        let words = ["kv"].iter().chain(words).map(OsString::from);
        Args::try_parse_from(normalize_arguments(&Args::command(), words)).map_err(|error| error.kind())
    }

    fn put(words: &[&str]) -> Put {
        match parsed(words).map(|args| args.command) {
            Ok(Wanted::Put(put)) => put,
            other => panic!("{words:?}: {other:?}"),
        }
    }

    #[test]
    fn the_word_after_the_key_is_the_value_unless_it_is_an_option() {
        let dashed = [
            "-5",
            "-0.5",
            "- item",
            "-n",
            "-h",
            "--help",
            "-V",
            "-----BEGIN CERTIFICATE-----",
            "-",
            "-only",
            "--file-s",
        ];

        for value in dashed {
            for words in [
                &["put", "k", value][..],
                &["--timeout", "2s", "-ojson", "put", "k", value],
                &["put", "k", "--if-absent", value],
                &["put", "--if-absent", "k", value, "--timeout", "2s"],
                &["put", "k", "--", value],
            ] {
                let put = put(words);
                assert_eq!((put.key.to_str(), put.value.as_deref()), (Some("k"), Some(OsStr::new(value))), "{words:?}");
                assert_eq!(put.if_absent, words.contains(&"--if-absent"), "{words:?}");
            }
        }
    }

    #[test]
    fn options_stay_options_wherever_they_stand() {
        let args = parsed(&["put", "k", "v", "--timeout", "2s", "-o", "json", "--if-revision=7"]).unwrap();
        assert_eq!((args.common.timeout.as_secs(), args.common.output), (2, Some(Format::Json)));
        assert!(matches!(args.command, Wanted::Put(Put { if_revision: Some(7), .. })));
        assert_eq!(put(&["put", "k", "--file", "-h"]).file.as_deref(), Some(std::path::Path::new("-h")));
        assert_eq!(put(&["put", "k", "--", "--if-absent"]).value.as_deref(), Some(OsStr::new("--if-absent")));
        let dashed = put(&["put", "--", "-k", "-5"]);
        assert_eq!((dashed.key.to_str(), dashed.value.as_deref()), (Some("-k"), Some(OsStr::new("-5"))));
    }

    #[test]
    fn a_prefix_or_a_number_may_begin_with_a_dash() {
        let command = |line: &str| parsed(&line.split(' ').collect::<Vec<_>>()).map(|args| args.command);
        let Ok(Wanted::Scan(scan)) = command("scan --from -x1 --reverse -- -x") else { panic!("no scan") };
        assert_eq!((scan.options.range.prefix, scan.options.range.from), (Some("-x".into()), Some("-x1".into())));
        assert!(matches!(command("del --prefix -x --yes"), Ok(Wanted::Del(del)) if del.prefix == Some("-x".into())));
        assert!(matches!(command("incr k -5 --ttl 1m"), Ok(Wanted::Incr(incr)) if incr.by == -5));
        assert!(matches!(command("lock -x --wait 0 -- ls -l --ttl"), Ok(Wanted::Lock(_))));
        assert_eq!(command("scan a -h").unwrap_err(), ErrorKind::DisplayHelp);
        // The first is `--prefix $UNSET --yes`.
        for wrong in
            ["del --prefix --yes", "del --yes", "del", "del k --prefix p", "del --prefix p --all-keys", "scan -x"]
        {
            assert!(command(wrong).is_err(), "{wrong}");
        }
        assert_eq!(command("incr k -h").unwrap_err(), ErrorKind::ValueValidation);
    }

    #[test]
    fn help_is_given_before_the_key_and_a_second_value_is_refused() {
        for help in
            [&["put", "-h"][..], &["put", "--help"], &["put", "--if-absent", "-h"], &["-h"], &["get", "k", "-h"]]
        {
            assert_eq!(parsed(help).unwrap_err(), ErrorKind::DisplayHelp, "{help:?}");
        }
        for two in [&["put", "k", "a", "-h"][..], &["put", "k", "a", "--if-absnt"], &["put", "-k", "v"]] {
            assert_eq!(parsed(two).unwrap_err(), ErrorKind::UnknownArgument, "{two:?}");
        }
        for none in [&["put", "k"][..], &["put", "k", "--if-absent"], &["put"]] {
            assert_eq!(parsed(none).unwrap_err(), ErrorKind::MissingRequiredArgument, "{none:?}");
        }
    }
}
