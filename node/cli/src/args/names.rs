//! Cleans up names that come from a file, as in `xargs atoll sandbox stop < names.txt`. Shells and `xargs` pass the
//! byte order mark and the carriage returns of a file saved on Windows as parts of the names.

use std::any::TypeId;
use std::convert::Infallible;

use clap::Arg;

/// The IDs of the positional arguments that name resources.
const NAME_ARGUMENTS: [&str; 6] = ["sandbox", "sandboxes", "name", "names", "checkpoint", "checkpoints"];

/// Makes the argument drop a byte order mark and a carriage return, if it takes names.
pub(super) fn trim_names(argument: Arg) -> Arg {
    let takes_names = argument.is_positional()
        && NAME_ARGUMENTS.contains(&argument.get_id().as_str())
        && argument.get_value_parser().type_id() == TypeId::of::<String>();
    if takes_names { argument.value_parser(parse_name) } else { argument }
}

/// A blank line stays as it is, because an empty name would address the parent resource.
fn parse_name(text: &str) -> Result<String, Infallible> {
    Ok(if is_blank_line(text) { text } else { trim(text) }.to_owned())
}

/// Returns whether the argument is what remains of an empty line in a list of names.
pub fn is_blank_line(text: &str) -> bool {
    !text.is_empty() && trim(text).is_empty()
}

fn trim(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim_end_matches('\r')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_lose_the_byte_order_mark_and_carriage_returns() {
        for (resource, id) in [("sandbox", "sandboxes"), ("volume", "names"), ("rule-set", "names")] {
            let arguments = ["atoll", resource, "delete", "\u{feff}a\r", "\r", "b c\r"];
            let matches = crate::args::command().try_get_matches_from(arguments).unwrap();
            let delete = matches.subcommand_matches(resource).unwrap().subcommand_matches("delete").unwrap();
            let names: Vec<&String> =
                delete.get_many::<String>(id).unwrap().filter(|name| !is_blank_line(name)).collect();
            assert_eq!(names, ["a", "b c"], "{resource}");
        }
    }
}
