//! Lets `put` accept values that start with a dash, so that `kv put balance -5` writes -5.
//!
//! clap parses such an argument as an option. For `-h` it would print the help and exit with 0, and a script would
//! assume that its value was written. So the arguments of `put` are reordered before clap parses them: first the
//! options of `put`, then `--`, then the key and all remaining arguments. After the key, only options that `put`
//! defines are treated as options. Before the key, parsing is unchanged: `kv put -h` prints the help, and a key that
//! starts with a dash must follow `--`.
//!
//! The increment of `incr` and the message of `publish` are handled the same way. Other key commands accept a leading
//! dash only in an option's value, as in `kv del --prefix -x`, and only if the value is not itself an option.

use std::{
    ffi::{OsStr, OsString},
    iter::successors,
};

use clap::{Arg, ArgAction, ArgMatches, Command};

const AMBIGUOUS_DASH: &str = "\
nothing was done: after --, a - could be data or stand for standard input or output
    For the stream, leave out the --, or give /dev/stdin or /dev/stdout as the file. For a file named -, write ./-
    To store a dash, pipe it in: printf - | kv put --file - -- KEY";

/// Preprocesses the command-line arguments for clap. For commands such as `kv put`, reorders the arguments so that
/// values can start with a dash.
pub(crate) fn normalize_arguments(kv: &Command, arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let arguments: Vec<_> = arguments.into_iter().collect();
    let Some(at) = subcommand(kv, &arguments) else { return arguments };
    let has_value = ["put", "incr", "publish"].iter().any(|name| arguments[at] == *name);
    let is_on_keys = has_value || ["del", "scan", "count", "watch", "export"].iter().any(|name| arguments[at] == *name);
    let Some(command) = kv.find_subcommand(&arguments[at]).filter(|_| is_on_keys) else {
        return arguments;
    };

    // `Command::build` would propagate the global options too, but to every subcommand, which takes milliseconds.
    let command = &command.clone().args(kv.get_arguments().filter(|option| option.is_global_set()));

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
                // Pass it as `--option=value`, or clap would parse the value as another option.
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

/// Rejects a `-` after `--` where `-` would stand for standard input or output. Scripts write `--` so that any value is
/// taken as data, but also to protect a key while they pipe in its value. Either guess would store the wrong value for
/// one of these uses.
pub(crate) fn check_dash(matches: &ArgMatches, arguments: &[OsString]) -> Result<(), String> {
    let command = successors(Some(matches), |outer| Some(outer.subcommand()?.1)).last().unwrap_or(matches);
    // The command's last positional argument. The option `--file -` is never ambiguous.
    let positional = match matches.subcommand_name() {
        Some("put" | "publish") => "value",
        Some("ticket") => "ticket",
        _ => "file",
    };
    let follows_separator = arguments.contains(&"--".into()) && arguments.last().is_some_and(|last| last == "-");
    if follows_separator
        && command.try_get_raw(positional).ok().flatten().is_some_and(|mut words| words.any(|word| word == "-"))
    {
        return Err(AMBIGUOUS_DASH.to_owned());
    }
    Ok(())
}

/// Returns the index of the subcommand: the first argument that is neither a top-level option nor an option's value.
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

/// Checks whether `word` is an option of `command`. Returns `Some(true)` for an option that takes the next argument as
/// its value, `Some(false)` for any other option, and `None` if `word` is not an option.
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
        // A short option with its value attached, as in -ojson. If the rest is not a valid value, as in -only, the
        // argument is not an option.
        rest => {
            let argument = rest.trim_prefix('=');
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
    use std::assert_matches;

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
    fn options_are_recognized_in_any_position() {
        let args = parsed(&["put", "k", "v", "--timeout", "2s", "-o", "json", "--if-revision=7"]).unwrap();
        assert_eq!((args.common.timeout.as_secs(), args.common.output), (2, Some(Format::Json)));
        assert_matches!(args.command, Wanted::Put(Put { if_revision: Some(7), .. }));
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
        assert_matches!(command("del --prefix -x --yes"), Ok(Wanted::Del(del)) if del.prefix == Some("-x".into()));
        assert_matches!(command("incr k -5 --ttl 1m"), Ok(Wanted::Incr(incr)) if incr.by == -5);
        assert_matches!(command("lock -x --wait 0 -- ls -l --ttl"), Ok(Wanted::Lock(_)));
        assert_eq!(command("scan a -h").unwrap_err(), ErrorKind::DisplayHelp);
        // The first case is what `--prefix $UNSET --yes` expands to.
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
