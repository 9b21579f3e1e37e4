//! Applies a batch of find-and-replace edits to Rust sources.
//!
//! Text is matched token by token, so changes to formatting and comments don't break an edit. Only the tokens that
//! differ between the search text and its replacement are replaced, so several mutants can insert into the same
//! condition.

use std::{collections::BTreeMap, ops::Range, path::PathBuf};

/// A find-and-replace edit on Rust source code.
#[derive(Clone, Debug)]
pub(super) struct Edit {
    /// The name of the mutant that this edit belongs to, for error messages.
    pub(super) bug: String,
    pub(super) find: String,
    pub(super) replace: String,
}

/// Source text split into words and single punctuation characters. Whitespace and line comments are skipped.
struct Tokens<'a> {
    text: &'a str,
    tokens: Vec<&'a str>,
    starts: Vec<usize>,
}

impl<'a> Tokens<'a> {
    fn of(text: &'a str) -> Self {
        let is_word = |sign: char| sign.is_alphanumeric() || sign == '_';
        let mut tokens = Vec::new();
        let mut starts = Vec::new();
        let mut rest = text.trim_start();
        while let Some(first) = rest.chars().next() {
            let length = if rest.starts_with("//") {
                rest.find('\n').unwrap_or(rest.len())
            } else {
                let length = rest.find(|sign| !is_word(sign)).unwrap_or(rest.len()).max(first.len_utf8());
                tokens.push(&rest[..length]);
                starts.push(text.len() - rest.len());
                length
            };
            rest = rest[length..].trim_start();
        }
        Self { text, tokens, starts }
    }

    /// Returns the byte range that the given tokens cover, including the whitespace on both sides.
    fn span(&self, tokens: &Range<usize>) -> Range<usize> {
        let start = tokens.start.checked_sub(1).map_or(0, |before| self.starts[before] + self.tokens[before].len());
        start..self.starts.get(tokens.end).copied().unwrap_or(self.text.len())
    }
}

/// A minimal edit at a specific position in a file: the range of tokens that actually changes, and its replacement
/// text.
struct Change<'a> {
    bug: &'a str,
    tokens: Range<usize>,
    text: String,
}

impl<'a> Change<'a> {
    fn of(edit: &'a Edit, find: &[&str], at: usize) -> Self {
        let replace = Tokens::of(&edit.replace);
        let front = find.iter().zip(&replace.tokens).take_while(|(old, new)| old == new).count();
        let ends = find[front..].iter().rev().zip(replace.tokens[front..].iter().rev());
        let back = ends.take_while(|(old, new)| old == new).count();
        // The replacement has no leading or trailing whitespace of its own, so add some to separate it from the
        // neighbouring tokens.
        let (before, after) = (if front == 0 { " " } else { "" }, if back == 0 { "\n" } else { "" });
        let text = &edit.replace[replace.span(&(front..replace.tokens.len() - back))];
        Self { bug: &edit.bug, tokens: at + front..at + find.len() - back, text: format!("{before}{text}{after}") }
    }
}

/// Applies all edits to `sources` and returns the changed files. The error lists every edit that doesn't match exactly
/// once or that overlaps another edit.
pub(super) fn apply<'a>(
    sources: &BTreeMap<PathBuf, String>,
    edits: impl Iterator<Item = &'a Edit>,
) -> Result<BTreeMap<PathBuf, String>, String> {
    let files: BTreeMap<_, _> = sources.iter().map(|(path, text)| (path, Tokens::of(text))).collect();
    let mut changes = BTreeMap::<_, Vec<_>>::new();
    let mut errors = Vec::new();
    for edit in edits {
        let find = Tokens::of(&edit.find).tokens;
        let mut places = Vec::new();
        for (path, file) in &files {
            let windows = file.tokens.windows(find.len().max(1)).enumerate();
            places.extend(windows.filter(|(_, window)| *window == find).map(|(at, _)| (*path, at)));
        }
        match places[..] {
            [(path, at)] => changes.entry(path).or_default().push(Change::of(edit, &find, at)),
            _ => errors.push(format!(
                "{}: its text occurs {} times; make it match the code once:\n{}",
                edit.bug,
                places.len(),
                edit.find
            )),
        }
    }

    let mut changed = BTreeMap::new();
    for (path, mut changes) in changes {
        changes.sort_by_key(|change| (change.tokens.start, change.tokens.end));
        for pair in changes.windows(2).filter(|pair| pair[0].tokens.end > pair[1].tokens.start) {
            errors.push(format!("{} and {} replace the same code; make one an insertion", pair[0].bug, pair[1].bug));
        }

        let file = &files[path];
        let mut text = String::new();
        let mut done = 0;
        for change in changes {
            let span = file.span(&change.tokens);
            text.push_str(&file.text[done..span.start.max(done)]);
            text.push_str(&change.text);
            done = span.end.max(done);
        }
        changed.insert(path.clone(), text + &file.text[done..]);
    }

    if errors.is_empty() { Ok(changed) } else { Err(errors.join("\n")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edited(source: &str, edits: &[(&str, &str)]) -> Result<String, String> {
        let edit =
            |&(find, replace): &(&str, &str)| Edit { bug: "b".into(), find: find.into(), replace: replace.into() };
        let edits: Vec<_> = edits.iter().map(edit).collect();
        let changed = apply(&[(PathBuf::new(), source.to_owned())].into(), edits.iter())?;
        Ok(changed.into_values().collect::<String>().split_whitespace().collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn formatting_and_comments_do_not_count() {
        assert_eq!(edited("if a // why\n    > b { c }", &[("a > b", "a >= b")]).unwrap(), "if a // why >= b { c }");
    }

    #[test]
    fn several_edits_insert_into_one_condition() {
        let edits = [("if a {", "if x && a {"), ("if a {", "if y && a {"), ("a { c }", "a { d }")];
        assert_eq!(edited("if a { c }", &edits).unwrap(), "if x && y && a { d }");
    }

    #[test]
    fn an_edit_that_does_not_apply_is_rejected() {
        assert!(edited("abc", &[("ab", "x")]).unwrap_err().contains("0 times"));
        assert!(edited("a; a;", &[("a;", "x;")]).unwrap_err().contains("2 times"));
        assert!(edited("a b c", &[("a b", "x y"), ("b c", "y z")]).unwrap_err().contains("the same code"));
    }
}
