//! Points out a `*` in a prefix, which users of Redis and of shells expect to be a wildcard.

use std::{ffi::OsStr, iter::successors};

use clap::ArgMatches;
use kv_client::Keys;

use crate::{options::Common, output::exit::Exit};

const NOT_A_PATTERN: &str = "a prefix is not a pattern, so * is not a wildcard; give only the text before the *";

/// Warns if any prefix on the command line contains a `*`. `del` and `export` fail instead, unless a key has that
/// prefix, since a script would take their empty result for success.
pub(crate) async fn check(common: &Common, matches: &ArgMatches) -> Result<(), Exit> {
    let command = successors(Some(matches), |outer| Some(outer.subcommand()?.1)).last().unwrap_or(matches);
    let prefixes = ["prefix", "read", "write"].into_iter().filter_map(|id| command.try_get_raw(id).ok()?).flatten();
    let Some(prefix) = prefixes.map(OsStr::as_encoded_bytes).find(|prefix| prefix.contains(&b'*')) else {
        return Ok(());
    };

    if !matches!(matches.subcommand_name(), Some("del" | "export")) {
        eprintln!("kv: {NOT_A_PATTERN}");
    } else if common.connect().await?.count(Keys::prefix(prefix)).await?.keys == 0 {
        return Err(Exit::Usage(format!("no key has this prefix: {NOT_A_PATTERN}")));
    }
    Ok(())
}
