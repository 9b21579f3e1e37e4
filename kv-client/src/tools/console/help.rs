//! The layout of `--help` in `kv`, `kv-server` and `kv-test`: groups of commands and of options, and examples.
//!
//! clap wraps each line of a text by itself. So write a paragraph as one line, and keep a table within 80 columns.

use std::fmt::Write;

use clap::Command;

/// The width of help on a wide terminal.
pub const COLUMNS_MAX: usize = 100;

/// The width of the narrowest terminal on which examples and lists of commands stay whole.
const COLUMNS_MIN: usize = 80;

/// More options than this need headings.
const UNGROUPED_MAX: usize = 12;

/// Headings, each with the names that stand under it.
pub type Groups = &'static [(&'static str, &'static [&'static str])];

/// Where this trait is in scope, its methods also serve in `#[command(...)]`.
pub trait Layout {
    /// Lists the subcommands under these headings. clap itself has only one heading for all of them.
    #[must_use]
    fn command_groups(self, groups: Groups) -> Self;

    /// Lists options under these headings and in this order. Their names are those of their fields.
    #[must_use]
    fn option_groups(self, groups: Groups) -> Self;

    /// Puts these lines between the options and an `after_help` that is set already.
    #[must_use]
    fn examples(self, lines: &[&str]) -> Self;

    /// Puts these lines before the options, for a command with several screens of them.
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

        // The template leaves clap's own list out. Hidden subcommands would also be missing from the man pages.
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

/// The start of a template in which `before_help` follows the usage.
const OPENING: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}";

fn section_of_examples(command: &Command, lines: &[&str]) -> String {
    let header = command.get_styles().get_header();
    format!("{header}Examples:{header:#}\n  {}", lines.join("\n  "))
}

/// For the tests of a program: all that is wrong with its help, or with that of a subcommand.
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

/// The words up to the first redirection. Examples have only single quotes, and only around whole words.
fn shell_words(line: &str) -> impl Iterator<Item = &str> {
    let parts = line.split('\'').zip([false, true].into_iter().cycle());
    let words =
        parts.flat_map(|(part, is_quoted)| if is_quoted { vec![part] } else { part.split_whitespace().collect() });
    words.take_while(|word| !["<", ">"].contains(word))
}
