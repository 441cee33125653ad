//! Generates the CLI reference, and checks the commands that the manual shows.

use std::collections::HashMap;
use std::fmt::Write as _;

use atoll_testkit::manual;
use clap::{Arg, Args, Command};

use super::{ApiArgs, command};

const INTRODUCTION: &str = "# CLI reference

<!-- Generated from node/cli/src/args.rs: ATOLL_UPDATE_DOCS=1 ATOLL_TEST_FILTER=cli_reference deploy/test.sh -->

[Use the command line](../guides/commands.md) has examples. An argument that commands share is described once. If it is positional, it comes first.

Commands that call the API also accept these options:
";

fn page() -> String {
    let mut shared = ApiArgs::augment_args(Command::new("atoll"));
    shared.build();
    let mut page = INTRODUCTION.to_owned();
    write_arguments(&mut page, shared.get_arguments());
    let mut cli = command().disable_help_subcommand(true);
    cli.build();
    write_subcommands(&mut page, &cli, &shared, "##", &mut HashMap::new());
    page
}

/// Describes an argument under the first command that has it, and links later commands to that description.
/// `anchors` maps the list item of each argument that was described to its command's section.
fn write_subcommands(
    page: &mut String,
    parent: &Command,
    shared: &Command,
    heading: &str,
    anchors: &mut HashMap<String, String>,
) {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_bin_name().unwrap();
        let about = command.get_about().unwrap_or_else(|| panic!("{name} has no help"));
        writeln!(page, "\n{heading} {name}\n\n{about}.").unwrap();
        for alias in command.get_visible_aliases() {
            writeln!(page, "Alias: `{alias}`.").unwrap();
        }
        let is_specific =
            |argument: &&Arg| shared.get_arguments().all(|other| other.get_help() != argument.get_help());
        let options = command.get_arguments().filter(|argument| !argument.is_positional());
        let mut described: Vec<&Arg> = Vec::new();
        let mut links: Vec<String> = Vec::new();
        for argument in command.get_positionals().chain(options).filter(is_specific).filter(is_documented) {
            let label = match argument.get_long() {
                Some(long) => (!argument.is_required_set()).then(|| format!("--{long}")),
                None => (argument.get_index() == Some(1)).then(|| argument.to_string()),
            };
            if let Some(label) = label {
                if let Some(anchor) = anchors.get(&item(argument)) {
                    links.push(format!("[`{label}`](#{anchor})"));
                    continue;
                }
                anchors.insert(item(argument), name.replace(' ', "-"));
            }
            described.push(argument);
        }
        write_arguments(page, described.into_iter());
        if !links.is_empty() {
            writeln!(page, "\nShared: {}.", links.join(", ")).unwrap();
        }
        write_subcommands(page, command, shared, "###", anchors);
    }
}

fn is_documented(argument: &&Arg) -> bool {
    !argument.is_hide_set() && argument.get_id() != "help"
}

fn write_arguments<'a>(page: &mut String, arguments: impl Iterator<Item = &'a Arg>) {
    let items: String = arguments.filter(is_documented).map(item).collect();
    if !items.is_empty() {
        write!(page, "\n{items}").unwrap();
    }
}

fn item(argument: &Arg) -> String {
    let mut help = format!("{}.", argument.get_help().unwrap_or_else(|| panic!("{argument} has no help")));
    if argument.is_required_set() && !argument.is_positional() {
        help += " Required.";
    }
    let values: Vec<String> =
        argument.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
    if !values.is_empty() {
        write!(help, " Values: {}.", values.join(", ")).unwrap();
    }
    if let Some(default) =
        argument.get_default_values().first().filter(|_| argument.get_action().takes_values())
    {
        write!(help, " Default: `{}`.", default.display()).unwrap();
    }
    if let Some(variable) = argument.get_env() {
        write!(help, " Environment: `{}`.", variable.display()).unwrap();
    }
    for alias in argument.get_visible_aliases().unwrap_or_default() {
        write!(help, " Alias: `--{alias}`.").unwrap();
    }
    let short = argument.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    format!("- `{short}{argument}`: {help}\n")
}

#[test]
fn the_cli_reference_is_up_to_date() {
    const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
    if std::env::var_os("ATOLL_UPDATE_DOCS").is_some() {
        std::fs::write(PATH, page()).unwrap();
    }
    assert!(std::fs::read_to_string(PATH).unwrap() == page(), "run this test with ATOLL_UPDATE_DOCS=1");
}

/// This also covers the examples that no test can run, because they need another machine or destroy the cluster.
#[test]
fn every_command_in_the_manual_parses() {
    let mut parsed = 0;
    for page in manual::pages() {
        let lines = page.examples().into_iter().flat_map(|example| example.code.lines());
        for line in lines.filter(|line| line.starts_with("atoll ")) {
            let words = shlex::split(&line.replace("$(date +%F)", "DATE")).expect(line);
            let arguments = words.iter().take_while(|word| !word.starts_with(['|', '>', '<', '&']));
            if let Err(error) = command().try_get_matches_from(arguments) {
                panic!("{}: {line}\n{error}", page.path.display());
            }
            parsed += 1;
        }
    }
    assert!(parsed > 80, "{parsed}");
}
