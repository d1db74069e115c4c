//! Lists a program's subcommands under headings in its help.
//!
//! clap can only print subcommands as one flat list. So this module formats the list itself, from clap's own names,
//! descriptions and styles, and uses a help template that leaves out clap's list. Parsing and shell completion are
//! unaffected.

use clap::Command;

/// A heading, and the names of the subcommands to list under it.
pub type Group = (&'static str, &'static [&'static str]);

/// Makes the help of `command` list its subcommands in `groups`. The command must have no positional arguments.
///
/// # Panics
///
/// In a debug build, if the groups do not name each visible subcommand exactly once.
pub fn with_groups(command: Command, groups: &[Group]) -> Command {
    let mut grouped = Vec::from_iter(groups.iter().flat_map(|(_, names)| names.iter().copied()));
    let mut visible = Vec::from_iter(
        command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()).map(Command::get_name),
    );
    grouped.sort_unstable();
    visible.sort_unstable();
    debug_assert_eq!(grouped, visible, "each visible subcommand must be in exactly one group");

    // `{style}` turns a style on, and `{style:#}` turns it off. clap removes both unless it writes to a terminal.
    let header = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let width = visible.iter().map(|name| name.len()).max().unwrap_or(0);
    let mut list = String::new();
    for (heading, names) in groups {
        list += &format!("{header}{heading}:{header:#}\n");
        for subcommand in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let name = subcommand.get_name();
            let about = subcommand.get_about().unwrap_or_default();
            list += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
        list.push('\n');
    }
    list += &format!("Run `{} help COMMAND` for a command's options.", command.get_name());

    // The list is passed as `before_help` because inside the template, any braces in it would be parsed as tags.
    let options = format!("{header}Options:{header:#}");
    let template = [
        "{about-with-newline}\n{usage-heading} {usage}\n\n{before-help}",
        &options,
        "\n{options}{after-help}",
    ];
    command.before_help(list).help_template(template.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program() -> Command {
        Command::new("store").about("Stores rows").after_help("Example: store get").subcommands([
            Command::new("get").about("Reads a row"),
            Command::new("serve").about("Runs a {server"),
            Command::new("internal").hide(true),
            Command::new("put").about("Writes a row"),
        ])
    }

    #[test]
    fn visible_subcommands_are_listed_under_their_headings() {
        let mut command = with_groups(program(), &[("Servers", &["serve"]), ("Rows", &["put", "get"])]);
        let expected = "\
Stores rows

Usage: store [COMMAND]

Servers:
  serve  Runs a {server

Rows:
  put    Writes a row
  get    Reads a row

Run `store help COMMAND` for a command's options.

Options:
  -h, --help  Print help

Example: store get
";
        assert_eq!(command.render_help().to_string(), expected);
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "exactly one group")]
    fn a_subcommand_without_a_group_is_rejected() {
        let _ = with_groups(program(), &[("Rows", &["put", "get"])]);
    }
}
