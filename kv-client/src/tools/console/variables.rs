//! Gives the environment variables of `kv` and `kv-server` the same checks as their flags.

use std::{env, ffi::OsString};

use clap::{
    Arg, ArgMatches, Command, Error,
    error::{ContextKind, ContextValue, ErrorKind},
    parser::ValueSource,
};
use kv_common::text::{pasted::bare, shown};

/// Parses a command line together with the variables of its options. An empty variable counts as unset.
///
/// # Errors
/// Fails like clap, but names the variable if an invalid value came from one. Also rejects a
/// [path that no shell has expanded](super::check_paths), and a misspelt variable that would have had an effect.
/// `is_ignored` returns whether a command line ignores a variable even though it doesn't have that variable's flag.
pub fn parse(
    command: &Command,
    arguments: impl IntoIterator<Item = OsString>,
    is_ignored: fn(&ArgMatches, &str) -> bool,
) -> Result<ArgMatches, Error> {
    let mut parser = without_empty_variables(command.clone());
    let matches = parser.try_get_matches_from_mut(arguments).map_err(|mut error| {
        // An option can only be displayed once its command is built.
        parser.build();
        name_variable(&parser, &mut error);
        error
    })?;

    super::check_paths(&matches).map_err(|cause| Error::raw(ErrorKind::ValueValidation, cause + "\n"))?;

    // If the flag or the correct variable is given, a similar name probably belongs to another program.
    let mut settings = variables(command, &matches, |source| source <= Some(ValueSource::DefaultValue));
    settings.retain(|setting| !is_ignored(&matches, setting));
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if let Some(meant) = settings.iter().find(|setting| is_misspelt(&name, setting)) {
            let name = shown(name.as_bytes());
            let message = format!("the variable {name} is not a setting; rename it to {meant}, or unset it\n");
            return Err(Error::raw(ErrorKind::UnknownArgument, message));
        }
    }
    Ok(matches)
}

/// Adapts an error `message` about settings to those that came from variables. In the first line, it replaces their
/// flags with the variables, and lists the variables, since many messages name no flag. Advised commands stay as they
/// are: they are in backticks, or on later lines.
#[must_use]
pub fn explain(message: &str, command: &Command, matches: &ArgMatches) -> String {
    let used = variables(command, matches, |source| source == Some(ValueSource::EnvVariable));
    // A variable's name is its flag with a prefix.
    let prefix = if matches.subcommand_name() == Some("sockets") { "KV_SOCKETS_" } else { "KV_" };
    let rename = |word: &str| {
        let name = word.replacen("--", prefix, 1).replace('-', "_").to_uppercase();
        if word.starts_with("--") && used.contains(&&*name) { name } else { word.to_owned() }
    };
    if used.is_empty() {
        return message.to_owned();
    }

    let (first, rest) = message.split_at(message.find('\n').unwrap_or(message.len()));
    let mut parts = Vec::from_iter(first.split('`').map(str::to_owned));
    for prose in parts.iter_mut().step_by(2) {
        *prose = Vec::from_iter(prose.split(' ').map(rename)).join(" ");
    }
    format!("{} (settings from the environment: {}){rest}", parts.join("`"), used.join(", "))
}

/// Returns the variables of the options of `command` and its chosen subcommands, for those options whose value has a
/// `wanted` source.
fn variables<'a>(command: &'a Command, matches: &ArgMatches, wanted: fn(Option<ValueSource>) -> bool) -> Vec<&'a str> {
    let is_wanted = |option: &&Arg| wanted(matches.value_source(option.get_id().as_str()));
    let own = command.get_arguments().filter(is_wanted).filter_map(variable);
    let inner = matches.subcommand().and_then(|(name, inner)| command.find_subcommand(name).zip(Some(inner)));
    own.chain(inner.into_iter().flat_map(|(command, matches)| variables(command, matches, wanted))).collect()
}

/// Checks whether `name` is probably a misspelling of `variable`.
///
/// Other `KV_*` names are allowed, because scripts and Kubernetes set some. So a one-letter difference doesn't count
/// for a short word (`KV_URI` and `KV_UI`) or a numbered name (`KV_CLUSTER2`). `KV_CONTEXTS` is a setting that has
/// no flag.
fn is_misspelt(name: &str, variable: &str) -> bool {
    let is_distinctive = variable.matches('_').count() > 1 || variable.len() >= "KV_CLUSTER".len();
    let is_typo = is_distinctive && !name.ends_with(char::is_numeric) && strsim::osa_distance(name, variable) == 1;
    let has_same_letters = name.replace('_', "").eq_ignore_ascii_case(&variable.replace('_', ""));
    name.starts_with("KV_") && ![variable, "KV_CONTEXTS"].contains(&name) && (is_typo || has_same_letters)
}

/// Detaches each option from its variable if that holds only whitespace or a pair of quotes.
fn without_empty_variables(command: Command) -> Command {
    let is_empty = |option: &Arg| value(option).is_some_and(|value| bare(&value).is_empty());
    let command = command.mut_args(|option| if is_empty(&option) { option.env(None) } else { option });
    command.mut_subcommands(without_empty_variables)
}

/// If `error` is about a value that came from a variable, makes it name that variable instead of the flag.
fn name_variable(command: &Command, error: &mut Error) {
    let context = |kind| error.get(kind).map(ToString::to_string);
    let rejected = context(ContextKind::InvalidArg).zip(context(ContextKind::InvalidValue));
    let is_rejected = |option: &&Arg| value(option).is_some_and(|value| rejected == Some((option.to_string(), value)));
    match command.get_arguments().find(is_rejected).and_then(variable) {
        Some(name) => _ = error.insert(ContextKind::InvalidArg, ContextValue::String(name.to_owned())),
        None => command.get_subcommands().for_each(|inner| name_variable(inner, error)),
    }
}

fn variable(option: &Arg) -> Option<&str> {
    option.get_env()?.to_str()
}

fn value(option: &Arg) -> Option<String> {
    env::var(option.get_env()?).ok()
}
