//! Adds command groups, examples and the conventional aliases to the derived command tree.

use clap::{Command, CommandFactory, FromArgMatches};

use super::Cli;
use super::names::trim_names;

/// The sections of `atoll --help`. The remaining commands follow under "Other".
const GROUPS: [(&str, &[&str]); 4] = [
    ("Sandboxes", &["run", "sandbox", "service", "top", "mcp"]),
    ("Resources", &["snapshot", "checkpoint", "image", "volume", "secret", "rule-set", "domain"]),
    ("Access", &["login", "logout", "env", "whoami", "profiles", "key", "organization", "user"]),
    ("Clusters", &["dev", "status", "cluster", "node", "region", "doctor", "support-bundle", "runner"]),
];

const FIRST_STEPS: [&str; 4] = [
    "atoll login atoll.example.org",
    "atoll run -- echo hello",
    "atoll sandbox create web",
    "atoll sandbox ssh web",
];

/// Each example appears in the help of the command that it runs.
const EXAMPLES: &[&str] = &[
    "atoll dev --nodes 3",
    "atoll login atoll.example.org",
    "atoll login https://10.0.0.1:9101 --ca-cert ca.pem --profile staging",
    "atoll env --profile staging",
    "atoll run -- python3 -c 'print(6 * 7)'",
    "atoll run --image node:22 --memory 2G -- node --version",
    "atoll run -it bash",
    "atoll sandbox create web",
    "atoll sandbox create api --image python:3.12 --memory 2G --env-file .env",
    "atoll sandbox list --output json",
    "atoll sandbox list --label team=search --state started,paused",
    "atoll sandbox info web",
    "atoll sandbox exec web 'ls | wc -l'",
    "atoll sandbox exec -it web top",
    "atoll sandbox exec --env CI=1 --cwd /srv/app --timeout 600 web make test",
    "atoll sandbox ssh web",
    "atoll sandbox ssh-token create web --ttl-minutes 480",
    "atoll sandbox ssh-token revoke web --all",
    "atoll sandbox cp ./src web:/tmp/",
    "atoll sandbox logs web",
    "atoll sandbox ports web",
    "atoll sandbox open web 3000",
    "atoll sandbox forward web 3000 15432:5432",
    "atoll sandbox url web 3000 --ttl-s 600",
    "atoll sandbox start web",
    "atoll sandbox stop web api",
    "atoll sandbox resize web --cpu 4 --memory 8G",
    "atoll sandbox label web team=search --remove draft",
    "atoll sandbox snapshot web web-base",
    "atoll sandbox fork web --name experiment",
    "atoll sandbox fork web --count 20 --name attempt --label batch=7",
    "atoll checkpoint create web before-upgrade",
    "atoll checkpoint diff web --patch --path /srv/app",
    "atoll checkpoint diff web after-upgrade --from before-upgrade",
    "atoll checkpoint restore web before-upgrade --save",
    "atoll sandbox delete web api",
    "atoll sandbox delete --label batch=7 --state stopped",
    "atoll service set web app --port 8000 -- python3 -m http.server 8000",
    "atoll service logs web app --follow",
    "atoll snapshot create python --image python:3.12",
    "atoll snapshot create app --dockerfile Dockerfile",
    "atoll snapshot add desktop",
    "atoll snapshot logs app --follow",
    "atoll snapshot warm app tests",
    "atoll volume create data --size 20G",
    "atoll secret set github --host api.github.com",
    "atoll sandbox egress-policy web --add 'allow example.org'",
    "atoll sandbox egress-policy web --default deny --rule 'include pypi'",
    "atoll rule-set set pypi --rule-file pypi.rules",
    "atoll image import python.tar --name python:3.12",
    "atoll domain set app.example.org web 3000",
    "atoll key create ci --permission write:sandboxes --days 90",
    "atoll organization create research",
    "atoll user invite user@example.org --role Developer --role Auditor",
    "atoll user remove user@example.org",
    "atoll user create user@example.org",
    "atoll top --sort memory",
    "atoll status --output json",
    "atoll cluster init --region eu",
    "atoll cluster isolation gvisor --minimum shared-kernel",
    "atoll cluster token create --uses 3",
    "atoll cluster check --node n2 --output json",
    "atoll support-bundle --hours 2 bundle.tar.gz",
    "atoll cluster domain enable sandboxes.example.org --email admin@example.org",
    "atoll cluster backup cluster.backup --passphrase-file passphrase.txt",
    "atoll cluster backup-schedule set /var/backups/atoll --passphrase-file passphrase.txt",
    "atoll node drain n2 --dry-run",
    "atoll api sandbox --paginate -f states=started",
    "atoll api sandbox -f name=web -F cpu=2 -f 'labels[team]=search'",
    "atoll api -X PUT sandbox/web/egress-policy --input policy.json",
    "atoll completion bash",
];

/// Parses the process's arguments, or exits with a usage message.
pub fn parse() -> Cli {
    Cli::from_arg_matches(&command().get_matches()).unwrap_or_else(|error| error.exit())
}

pub fn command() -> Command {
    let root = Cli::command().mut_subcommands(|command| decorate(command, "atoll "));
    let (groups, options) = (grouped_commands(&root), heading(&root, "Options"));
    let template =
        format!("{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}{options}{{options}}{{after-help}}");
    with_examples(root.help_template(template), &FIRST_STEPS)
}

fn decorate(command: Command, parent: &str) -> Command {
    let prefix = format!("{parent}{} ", command.get_name());
    if command.has_subcommands() {
        return command.mut_subcommands(|command| decorate(command, &prefix));
    }
    let command = match command.get_name() {
        "list" => command.visible_alias("ls"),
        "delete" => command.visible_alias("rm").alias("remove"),
        "remove" => command.visible_alias("rm").alias("delete"),
        _ => command,
    };
    let examples: Vec<&str> = EXAMPLES.iter().copied().filter(|line| line.starts_with(&prefix)).collect();
    with_examples(command.mut_args(trim_names), &examples)
}

fn with_examples(command: Command, examples: &[&str]) -> Command {
    if examples.is_empty() {
        return command;
    }
    let text = format!("{}  {}", heading(&command, "Examples"), examples.join("\n  "));
    command.after_help(text)
}

fn grouped_commands(root: &Command) -> String {
    let visible = || root.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name);
    let width = visible().map(str::len).max().unwrap_or_default();
    let other: Vec<&str> =
        visible().filter(|name| GROUPS.iter().all(|(_, names)| !names.contains(name))).collect();
    let literal = root.get_styles().get_literal();
    let mut text = String::new();
    for (title, names) in GROUPS.into_iter().chain([("Other", other.as_slice())]) {
        text += &heading(root, title);
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            text += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
        text.push('\n');
    }
    text
}

fn heading(command: &Command, title: &str) -> String {
    let style = command.get_styles().get_header();
    format!("{style}{title}:{style:#}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_example_parses_and_appears_in_its_help() {
        for example in EXAMPLES {
            let mut command = &mut command();
            let mut matches =
                &command.try_get_matches_from_mut(shlex::split(example).unwrap()).expect(example);
            while let Some((name, inner)) = matches.subcommand() {
                (command, matches) = (command.find_subcommand_mut(name).unwrap(), inner);
            }
            assert!(command.render_help().to_string().contains(example), "{example}");
        }
    }

    #[test]
    fn help_lists_every_visible_command_once() {
        let help = command().render_help().to_string();
        for command in command().get_subcommands() {
            let count = help.matches(&format!("\n  {} ", command.get_name())).count();
            assert_eq!(count, usize::from(!command.is_hide_set()), "{}", command.get_name());
        }
    }
}
