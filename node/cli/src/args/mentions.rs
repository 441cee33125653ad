//! Checks that the commands named in hints, errors and help texts exist.

use atoll_testkit::messages::{self, Mention};
use clap::error::{ContextKind, ErrorKind};

const PLACEHOLDER: &str = "1";

/// Replaces `{name}`, `${name}` and `NAME`. A placeholder at the end of an option stands for further options.
fn fill_in(word: &str) -> String {
    match word.split_once('{') {
        Some((option, _)) if option.starts_with('-') => option.trim_end_matches(['$', '=']).to_owned(),
        Some(_) => PLACEHOLDER.to_owned(),
        None if word.starts_with(|c: char| c.is_ascii_uppercase()) => PLACEHOLDER.to_owned(),
        None => word.to_owned(),
    }
}

/// Returns why the command is invalid. A message may name a command without its required arguments.
fn problem(parser: &mut clap::Command, command: &str) -> Option<String> {
    let Some(words) = shlex::split(command) else { return Some("unbalanced quotes".to_owned()) };
    let error = parser.try_get_matches_from_mut(words.iter().map(|word| fill_in(word))).err()?;
    let is_placeholder =
        error.get(ContextKind::InvalidValue).is_some_and(|value| value.to_string() == PLACEHOLDER);
    match error.kind() {
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        | ErrorKind::DisplayHelp
        | ErrorKind::DisplayVersion => None,
        ErrorKind::InvalidValue | ErrorKind::ValueValidation if is_placeholder => None,
        _ => Some(error.to_string()),
    }
}

#[test]
fn every_command_that_a_message_names_parses() {
    let (commands, mut parser) = (messages::commands(), super::command());
    let problems = commands.iter().filter_map(|Mention { file, text }| {
        Some(format!("{file}: {text}\n{}", problem(&mut parser, text)?))
    });
    let problems: Vec<String> = problems.collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    assert!(commands.len() > 80, "{}", commands.len());
}

#[test]
fn unknown_commands_and_options_are_detected() {
    let mut parser = super::command();
    for command in ["atoll sandbox nope", "atoll node drain {name} --nope", "atoll checkpoint list A B"] {
        assert!(problem(&mut parser, command).is_some(), "{command}");
    }
}
