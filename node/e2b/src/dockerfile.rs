//! Converts a template's steps to a Dockerfile.

use atoll_api_rest::CreateBuildInfo;
use atoll_ops::BuildSpec;
use atoll_rest::adapter::{ApiError, build_spec};
use serde::Deserialize;
use serde_json::json;
use uuid::Uuid;

/// The service that runs a template's start and ready commands.
pub(crate) const START_SERVICE: &str = "e2b-start";
const DEFAULT_USER: &str = "user";

// These scripts run as root and receive user input only as arguments.
const ADD_USER: &str = r#"id "$1" >/dev/null 2>&1 || useradd -m -s /bin/bash "$1" || adduser -D "$1""#;
const ALLOW_SUDO: &str =
    r#"mkdir -p /etc/sudoers.d && echo "$1 ALL=(ALL) NOPASSWD: ALL" >/etc/sudoers.d/e2b"#;
const MAKE_DIRECTORY: &str = r#"[ -d "$1" ] || { mkdir -p -- "$1" && chown -- "$2" "$1"; }"#;
const ADD_SERVICE: &str = r#"mkdir -p /etc/atoll/services && printf %s "$2" >"/etc/atoll/services/$1.json""#;

pub(crate) enum Base {
    Image(String),
    Snapshot { name: String, user: String },
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Recipe {
    force: bool,
    steps: Vec<Step>,
    start_cmd: Option<String>,
    ready_cmd: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Step {
    #[serde(rename = "type")]
    kind: String,
    args: Vec<String>,
    files_hash: Option<String>,
    force: bool,
}

impl Recipe {
    pub(crate) fn to_build(&self, base: &Base, build: Uuid) -> Result<BuildSpec, ApiError> {
        let mut dockerfile = Dockerfile::new(base).map_err(ApiError::Invalid)?;
        let first_forced = self.steps.iter().position(|step| self.force || step.force);
        for (index, step) in self.steps.iter().enumerate() {
            if Some(index) == first_forced {
                // A unique step invalidates the cache for all later ones.
                dockerfile.run_as_root(":", &[&build.to_string()]);
            }
            dockerfile
                .add(step)
                .map_err(|error| ApiError::Invalid(format!("step {}: {error}", index + 1)))?;
        }
        if let Some(service) = self.service() {
            dockerfile.run_as_root(ADD_SERVICE, &[START_SERVICE, &service]);
        }
        build_spec(CreateBuildInfo {
            dockerfile_content: dockerfile.lines.join("\n"),
            context_hashes: Some(self.steps.iter().filter_map(|step| step.files_hash.clone()).collect()),
        })
    }

    fn service(&self) -> Option<String> {
        self.start_cmd.as_ref().or(self.ready_cmd.as_ref())?;
        let in_bash = |command: &Option<String>| {
            format!("/bin/bash -c '{}'", command.as_deref().unwrap_or("true").replace('\'', r"'\''"))
        };
        // The supervisor kills a service's processes when its command exits, but a start command may daemonize.
        let command = format!("{} && exec sleep infinity", in_bash(&self.start_cmd));
        Some(
            json!({ "command": command, "readyCommand": in_bash(&self.ready_cmd), "restart": "never" })
                .to_string(),
        )
    }
}

struct Dockerfile {
    lines: Vec<String>,
    user: String,
}

impl Dockerfile {
    fn new(base: &Base) -> Result<Dockerfile, String> {
        let (image, user) = match base {
            Base::Image(image) => (image, DEFAULT_USER),
            Base::Snapshot { name, user } => (name, word(user)?),
        };
        let lines = vec![format!("FROM {}", word(image)?)];
        let mut dockerfile = Dockerfile { lines, user: user.to_owned() };
        if let Base::Image(_) = base {
            // E2B does not run an image's own command.
            dockerfile.lines.push(r#"ENTRYPOINT ["sleep", "infinity"]"#.to_owned());
            dockerfile.run_as_root(&format!("{ADD_USER} && {ALLOW_SUDO}"), &[user]);
            dockerfile.lines.push(format!("WORKDIR /home/{user}"));
        } else {
            dockerfile.lines.push(format!("USER {user}"));
        }
        Ok(dockerfile)
    }

    fn add(&mut self, step: &Step) -> Result<(), String> {
        let args: Vec<&str> = step.args.iter().map(String::as_str).collect();
        let optional =
            |index: usize| args.get(index).filter(|text| !text.is_empty()).map(|text| word(text)).transpose();
        let user = self.user.clone();
        match (step.kind.as_str(), args.as_slice()) {
            ("RUN", [command, ..]) => self.run(optional(1)?.unwrap_or(&user), &["/bin/bash", "-c", command]),
            ("COPY", [source, destination, ..]) => {
                let owner = optional(2)?.unwrap_or(&user);
                let mode = optional(3)?.map(|mode| format!(" --chmod={mode}")).unwrap_or_default();
                let paths = json!([quoted(source)?, quoted(destination)?]);
                self.lines.push(format!("COPY --chown={owner}{mode} {paths}"));
            }
            ("ENV", pairs) if pairs.len() % 2 == 0 => {
                for pair in pairs.chunks(2) {
                    self.lines.push(format!("ENV {}={}", word(pair[0])?, quoted(pair[1])?));
                }
            }
            ("WORKDIR", [path]) => {
                self.run_as_root(MAKE_DIRECTORY, &[path, &user]);
                self.lines.push(format!("WORKDIR {}", quoted(path)?));
            }
            ("USER", [name, ..]) => {
                self.user = word(name)?.to_owned();
                self.lines.push(format!("USER {name}"));
                // A numeric ID or a `user:group` pair is not the name of a new account.
                if !name.contains(':') && name.parse::<u32>().is_err() {
                    self.run_as_root(ADD_USER, &[name]);
                }
            }
            (kind, _) => {
                return Err(format!("{kind:?} with {} arguments is not a supported step", args.len()));
            }
        }
        Ok(())
    }

    fn run(&mut self, user: &str, argv: &[&str]) {
        let run = format!("RUN {}", json!(argv));
        match user == self.user {
            true => self.lines.push(run),
            false => self.lines.extend([format!("USER {user}"), run, format!("USER {}", self.user)]),
        }
    }

    fn run_as_root(&mut self, script: &str, args: &[&str]) {
        self.run("root", &[&["/bin/sh", "-c", script, "sh"], args].concat());
    }
}

/// Accepts text that needs no quoting in a Dockerfile.
fn word(text: &str) -> Result<&str, String> {
    let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || "-_./:@".contains(c));
    match is_plain && !text.is_empty() && !text.starts_with('-') {
        true => Ok(text),
        false => Err(format!("{text:?} must consist of letters, digits and the characters -_./:@")),
    }
}

/// Quotes text for a Dockerfile. Variables are still expanded, as they are at E2B.
fn quoted(text: &str) -> Result<String, String> {
    match text.contains(['\n', '\r', '\0']) {
        true => Err("a path or a variable's value must not contain a line break or NUL".to_owned()),
        false => Ok(format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\""))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dockerfile(kind: &str, args: &[&str]) -> Result<String, ApiError> {
        let recipe: Recipe =
            serde_json::from_value(json!({ "steps": [{ "type": kind, "args": args }] })).unwrap();
        recipe.to_build(&Base::Image("debian:12".into()), Uuid::nil()).map(|build| build.dockerfile)
    }

    #[test]
    fn arguments_cannot_add_instructions() {
        let text = "a\nFROM other";
        assert!(dockerfile("RUN", &[text]).unwrap().ends_with(r#"RUN ["/bin/bash","-c","a\nFROM other"]"#));
        for (kind, args) in [
            ("RUN", &["true", text][..]),
            ("ENV", &["A", text]),
            ("ENV", &[text, "a"]),
            ("USER", &[text]),
            ("WORKDIR", &[text]),
            ("COPY", &["a", "b", text]),
            ("FROM", &["other"]),
        ] {
            assert!(
                dockerfile(kind, args).unwrap_err().to_string().starts_with("step 1: "),
                "{kind} {args:?}"
            );
        }
    }
}
