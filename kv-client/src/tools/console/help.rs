//! The `--help` layout shared by `kv`, `kv-server` and `kv-test`: grouped commands, grouped options and examples.
//!
//! clap wraps each line of help text separately, so write each paragraph as a single line, and keep tables within 80
//! columns.

use std::fmt::Write;

use clap::Command;

/// Maximum width of help output on a wide terminal, in columns.
pub const COLUMNS_MAX: usize = 100;

/// Minimum terminal width, in columns, at which examples and command lists must fit without wrapping.
const COLUMNS_MIN: usize = 80;

/// Maximum number of options that a command may list without grouping them under headings.
const UNGROUPED_MAX: usize = 12;

/// Help headings, each with the names of the commands or options listed under it.
pub type Groups = &'static [(&'static str, &'static [&'static str])];

/// Extension methods for laying out a clap command's help. When this trait is in scope, they can also be used in
/// `#[command(...)]` attributes.
pub trait Layout {
    /// Lists the subcommands under the given headings. clap itself only supports one heading for all subcommands.
    #[must_use]
    fn command_groups(self, groups: Groups) -> Self;

    /// Lists options under the given headings, in the given order. Options are identified by their field names.
    #[must_use]
    fn option_groups(self, groups: Groups) -> Self;

    /// Adds an "Examples" section after the options, ahead of any `after_help` text that is already set.
    #[must_use]
    fn examples(self, lines: &[&str]) -> Self;

    /// Adds an "Examples" section before the options, for commands whose options fill several screens.
    #[must_use]
    fn leading_examples(self, lines: &[&str]) -> Self;
}

impl Layout for Command {
    fn command_groups(self, groups: Groups) -> Self {
        let header = *self.get_styles().get_header();
        let literal = *self.get_styles().get_literal();
        let width = self.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);

        let mut list = String::new();
        for (heading, names) in groups {
            let _ = writeln!(list, "\n{header}{heading}:{header:#}");
            for name in *names {
                let about = self.find_subcommand(name).and_then(Self::get_about).expect("a group names subcommands");
                let _ = writeln!(list, "  {literal}{name:width$}{literal:#}  {about}");
            }
        }

        // Omit clap's own subcommand list through the template. Hiding the subcommands instead would also remove them
        // from the man pages.
        let template = format!("{OPENING}{header}Global options:{header:#}\n{{options}}{{after-help}}");
        self.before_help(list.trim().to_owned()).help_template(template)
    }

    fn option_groups(mut self, groups: Groups) -> Self {
        for (heading, names) in groups {
            for (order, name) in names.iter().enumerate() {
                self = self.mut_arg(name, |option| option.help_heading(*heading).display_order(order));
            }
        }
        self
    }

    fn examples(self, lines: &[&str]) -> Self {
        let mut text = section_of_examples(&self, lines);
        if let Some(rest) = self.get_after_help() {
            let _ = write!(text, "\n\n{rest}");
        }
        self.after_help(text)
    }

    fn leading_examples(self, lines: &[&str]) -> Self {
        let text = section_of_examples(&self, lines);
        self.before_help(text).help_template(format!("{OPENING}{{all-args}}{{after-help}}"))
    }
}

/// The start of a help template that places `before_help` after the usage line.
const OPENING: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}";

fn section_of_examples(command: &Command, lines: &[&str]) -> String {
    let header = command.get_styles().get_header();
    format!("{header}Examples:{header:#}\n  {}", lines.join("\n  "))
}

/// Lints the help of a program and all of its subcommands, and returns the problems found. Intended for tests.
#[must_use]
pub fn flaws(program: Command) -> Vec<String> {
    let mut program = program.term_width(COLUMNS_MIN).disable_help_subcommand(true);
    program.build();

    let mut flaws = Vec::new();
    let mut commands = vec![&program];
    while let Some(command) = commands.pop() {
        let name = command.get_bin_name().unwrap_or(command.get_name());
        let own = [flaws_of_layout(command), flaws_of_examples(&program, command)].concat();
        flaws.extend(own.iter().map(|flaw| format!("{name}: {flaw}")));
        commands.extend(command.get_subcommands());
    }
    flaws
}

fn flaws_of_layout(command: &Command) -> Vec<String> {
    let short = command.clone().render_help().to_string();
    let long = command.clone().render_long_help().to_string();
    let too_wide = short.lines().chain(long.lines()).filter(|line| line.chars().count() > COLUMNS_MIN);
    let mut flaws: Vec<_> = too_wide.map(|line| format!("too wide: {line}")).collect();

    for name in command.get_subcommands().map(Command::get_name) {
        if short.matches(&format!("\n  {name}  ")).count() != 1 {
            flaws.push(format!("the command {name} must be in one group"));
        }
    }

    let options = command.get_arguments().filter(|option| !option.is_positional() && !option.is_hide_set());
    if options.filter(|option| option.get_help_heading().is_none()).count() > UNGROUPED_MAX {
        flaws.push("its options need headings".to_owned());
    }
    flaws
}

fn flaws_of_examples(program: &Command, command: &Command) -> Vec<String> {
    let texts = command.get_before_help().into_iter().chain(command.get_after_help());
    let text = texts.map(ToString::to_string).collect::<Vec<_>>().join("\n");
    let broken = text.lines().filter(|line| line.starts_with("  ") && line.chars().count() > COLUMNS_MIN);
    let mut flaws: Vec<_> = broken.map(|line| format!("wrapping would break: {line}")).collect();

    let start = format!("  {} ", program.get_name());
    for example in text.replace("\\\n", "").lines().filter(|line| line.starts_with(&start)) {
        if let Err(error) = program.clone().try_get_matches_from(shell_words(example)) {
            flaws.push(format!("{example}: {error}"));
        }
    }
    flaws
}

/// Splits an example command line into words, stopping at the first redirection. Examples may only use single quotes,
/// and only around whole words.
fn shell_words(line: &str) -> impl Iterator<Item = &str> {
    let parts = line.split('\'').zip([false, true].into_iter().cycle());
    let words =
        parts.flat_map(|(part, is_quoted)| if is_quoted { vec![part] } else { part.split_whitespace().collect() });
    words.take_while(|word| !["<", ">"].contains(word))
}
