//! Converts a template's steps to a Dockerfile.

mod steps;

use atoll_api::e2b::{ALLOW_ROOT_FILE, LOGIN_SCRIPT, ROOT_WORK_DIR_FILE};
use atoll_api::ids::SnapshotId;
use atoll_ops::BuildSpec;
use atoll_rest::adapter::{ApiError, validate};
use serde::Deserialize;
use serde_json::json;
pub(crate) use steps::Steps;
use steps::{BASE_STEP, FINAL_STEP, marker};
use uuid::Uuid;

/// The service that runs a template's start and ready commands.
pub(crate) const START_SERVICE: &str = "e2b-start";
const DEFAULT_USER: &str = "user";

const LOGIN_FILE: &str = "/etc/atoll/e2b/login.sh";
/// The variables that the daemon sets for commands, but not for build steps.
const COMMAND_VARIABLES: &str = "USER=${USER:-$(id -un 2>/dev/null)}\nexport USER LOGNAME=${LOGNAME:-$USER} SHELL LANG=${LANG:-C.UTF-8}\n";
const PROBES_FILE: &str = "/etc/atoll/e2b/probes.sh";
const PROBES: &str = include_str!("dockerfile/probes.sh");
/// Limits a ready command that only sleeps, so that it ends before a create times out.
const SLEEP_SECONDS_MAX: f64 = 40.0;

// These scripts run as root.
const ADD_BASH: &str = r#"[ -x /bin/bash ] || { command -v apk >/dev/null && apk add --no-cache bash; } ||
echo "The image has no /bin/bash, which E2B's commands need.""#;
const ADD_USER: &str = r#"id "$1" >/dev/null 2>&1 || useradd -m -s /bin/bash "$1" || adduser -D "$1""#;
const ALLOW_SUDO: &str =
    r#"mkdir -p /etc/sudoers.d && echo "$1 ALL=(ALL) NOPASSWD: ALL" >"/etc/sudoers.d/$3""#;
/// What `deploy/base/e2b.sh` adds to the default snapshot besides the account.
const SHARE_DIRECTORIES: &str = r#"set -e
usermod -aG sudo "$1" || true
install -d -o "$1" -g "$1" "/home/$1/.local" "/home/$1/.local/bin"
install -d -m 0777 /code
[ ! -f /usr/etc/npmrc ] || echo prefix=/usr/local >/usr/etc/npmrc
find /usr/local -type d -exec chmod 0777 {} +"#;
const MAKE_DIRECTORY: &str = r#"[ -d "$1" ] || { mkdir -p -- "$1" && chown -- "$2" "$1"; }"#;
const ADD_SERVICE: &str = r#"mkdir -p /etc/atoll/services && printf %s "$2" >"/etc/atoll/services/$1.json""#;

pub(crate) enum Base {
    Image(String),
    Snapshot {
        name: String,
        user: String,
    },
    /// The default snapshot, which the build turns into the template `base`.
    Default {
        name: String,
        id: SnapshotId,
    },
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

/// Returns the build that derives the template `base` from the default snapshot.
pub(crate) fn base_template(name: String, id: SnapshotId) -> Result<BuildSpec, ApiError> {
    Recipe::default().to_build(&Base::Default { name, id }, Uuid::nil())
}

/// Returns the build that lets E2B's clients use an image.
pub(crate) fn image_template(image: String) -> Result<BuildSpec, ApiError> {
    Recipe::default().to_build(&Base::Image(image), Uuid::nil())
}

impl Recipe {
    pub(crate) fn to_build(&self, base: &Base, build: Uuid) -> Result<BuildSpec, ApiError> {
        let mut dockerfile = Dockerfile::new(base).map_err(ApiError::Invalid)?;
        let first_forced = self.steps.iter().position(|step| self.force || step.force);
        for (index, step) in self.steps.iter().enumerate() {
            let number = (index + 1).to_string();
            dockerfile.lines.push(marker(&number, &format!("{} {}", step.kind, step.args.join(" "))));
            if Some(index) == first_forced {
                // A unique step invalidates the cache for all later ones.
                dockerfile.run_as_root(":", &[&build.to_string()]);
            }
            dockerfile.add(step).map_err(|error| ApiError::Invalid(format!("step {number}: {error}")))?;
        }
        if let Some(service) = self.service() {
            dockerfile.lines.push(marker(FINAL_STEP, "save the start and ready commands"));
            let script = format!(r#"printf %s "$3" >{PROBES_FILE} && {ADD_SERVICE}"#);
            dockerfile.run_as_root(&script, &[START_SERVICE, &service, PROBES]);
        }
        let text = dockerfile.lines.join("\n");
        let explain =
            |error: ApiError| ApiError::Invalid(Steps::of(&text).explain(&error.public_message()).1);
        Ok(BuildSpec {
            dockerfile: validate::dockerfile("steps", text.clone()).map_err(explain)?,
            context_hashes: validate::context_hashes("filesHash", dockerfile.archives)?,
        })
    }

    fn service(&self) -> Option<String> {
        self.start_cmd.as_ref().or(self.ready_cmd.as_ref())?;
        let in_bash = |script: &str| format!("/bin/bash -c '{}'", after_login(script).replace('\'', r"'\''"));
        // The supervisor kills a service's processes when its command exits, but a start command may daemonize.
        let command =
            format!("{} && exec sleep infinity", in_bash(self.start_cmd.as_deref().unwrap_or("true")));
        let ready = ready_script(self.ready_cmd.as_deref().unwrap_or("true"));
        let ready = in_bash(&format!(". {PROBES_FILE}; {ready}"));
        Some(json!({ "command": command, "readyCommand": ready, "restart": "never" }).to_string())
    }
}

/// Replaces the `sleep N` that the SDKs send for `wait_for_timeout` and for a Dockerfile's `CMD`. E2B sleeps once, during
/// the build, but here every create would.
fn ready_script(command: &str) -> String {
    let is_decimal = |text: &&str| text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    match command.strip_prefix("sleep ").filter(is_decimal).and_then(|text| text.parse::<f64>().ok()) {
        Some(seconds) => format!("wait_until_idle {}", seconds.min(SLEEP_SECONDS_MAX)),
        None => command.to_owned(),
    }
}

/// Gives a script the environment of a command, without changing its line numbers.
fn after_login(script: &str) -> String {
    format!(". {LOGIN_FILE}; {script}")
}

struct Dockerfile {
    lines: Vec<String>,
    user: String,
    /// The hashes of the uploads that the copy steps read.
    archives: Vec<String>,
}

impl Dockerfile {
    fn new(base: &Base) -> Result<Dockerfile, String> {
        let (image, user, summary) = match base {
            Base::Image(image) => (image, DEFAULT_USER, format!("FROM {image}")),
            Base::Snapshot { name, user } => (name, word(user)?, format!("FROM {name}")),
            // With the ID and the version in the text, a new default snapshot or release causes a new build.
            Base::Default { name, id } => {
                (name, DEFAULT_USER, format!("FROM {name} ({id}, Atoll {})", env!("CARGO_PKG_VERSION")))
            }
        };
        let lines = vec![marker(BASE_STEP, &summary), format!("FROM {}", word(image)?)];
        let mut dockerfile = Dockerfile { lines, user: user.to_owned(), archives: Vec::new() };
        dockerfile.lines.push(format!("USER {user}"));
        let add_files = |may_grant_root: &str| {
            // A base that is a template itself has already decided whether it allows root.
            let grant = format!(
                r#"[ -e {LOGIN_FILE} ] || ! {may_grant_root} || grep -ls "^$1 .*NOPASSWD: *ALL" /etc/sudoers.d/* >/etc/{ALLOW_ROOT_FILE}"#
            );
            format!(r#"mkdir -p /etc/atoll/e2b && {{ {grant}; printf %s "$2" >{LOGIN_FILE}; }}"#)
        };
        let add_account = format!("{{ {ADD_USER}; }} && {ALLOW_SUDO} && {}", add_files("true"));
        // The second name is the one that `deploy/base/e2b.sh` uses.
        let sudoers_file = if matches!(base, Base::Image(_)) { "e2b" } else { DEFAULT_USER };
        let args = [user, &[COMMAND_VARIABLES, LOGIN_SCRIPT].concat(), sudoers_file];
        match base {
            Base::Image(_) => {
                // E2B does not run an image's own command.
                dockerfile.lines.push(r#"ENTRYPOINT ["sleep", "infinity"]"#.to_owned());
                dockerfile.run_as_root(&format!("{ADD_BASH}\n{add_account}"), &args);
                dockerfile.lines.push(format!("WORKDIR /home/{user}"));
            }
            Base::Snapshot { .. } => dockerfile.run_as_root(&add_files("[ -x /usr/bin/sudo ]"), &args),
            Base::Default { .. } => {
                dockerfile.run_as_root(&format!("{add_account} || exit\n{SHARE_DIRECTORIES}"), &args);
                dockerfile
                    .lines
                    .push(format!("ENV PATH=/home/{user}/.local/bin:${{PATH#/home/daytona/.local/bin:}}"));
                dockerfile.lines.push(format!("WORKDIR /home/{user}"));
            }
        }
        Ok(dockerfile)
    }

    fn add(&mut self, step: &Step) -> Result<(), String> {
        let args: Vec<&str> = step.args.iter().map(String::as_str).collect();
        let optional =
            |index: usize| args.get(index).filter(|text| !text.is_empty()).map(|text| word(text)).transpose();
        let user = self.user.clone();
        match (step.kind.as_str(), args.as_slice()) {
            ("RUN", [command, ..]) => {
                self.run(optional(1)?.unwrap_or(&user), &["/bin/bash", "-c", &after_login(command)]);
            }
            ("COPY", [source, destination, ..]) => {
                let owner = optional(2)?.unwrap_or(&user);
                let mode = optional(3)?.map(|mode| format!(" --chmod={mode}")).unwrap_or_default();
                // The client took the source literally, without expanding variables.
                let paths = json!([quoted(source)?.replace('$', r"\$"), quoted(destination)?]);
                let archive = self.archives.len();
                self.archives.push(step.files_hash.clone().ok_or("a COPY step needs filesHash")?);
                self.lines.push(format!("COPY --atoll-archive={archive} --chown={owner}{mode} {paths}"));
            }
            ("ENV", pairs) if pairs.len() % 2 == 0 => {
                for pair in pairs.chunks(2) {
                    self.lines.push(format!("ENV {}={}", word(pair[0])?, quoted(pair[1])?));
                }
            }
            ("WORKDIR", [path]) => {
                let path = quoted(path)?;
                // The shell expands the same variables as the builder, but must not substitute commands.
                let expanded = path.replace('`', r"\`").replace("$(", r"\$(");
                let note_root = format!(r#"[ "$1" != / ] || : >/etc/{ROOT_WORK_DIR_FILE}"#);
                self.run_as_root(
                    &format!(r#"set -- {expanded} "$1"; {note_root}; {MAKE_DIRECTORY}"#),
                    &[&user],
                );
                self.lines.push(format!("WORKDIR {path}"));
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
        let recipe: Recipe = serde_json::from_value(
            json!({ "steps": [{ "type": kind, "args": args, "filesHash": "0".repeat(64) }] }),
        )
        .unwrap();
        recipe.to_build(&Base::Image("debian:12".into()), Uuid::nil()).map(|build| build.dockerfile)
    }

    #[test]
    fn arguments_cannot_add_instructions() {
        let text = "a\nFROM other";
        assert!(dockerfile("RUN", &[text]).unwrap().ends_with(r#"; a\nFROM other"]"#));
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

    #[test]
    fn invalid_instruction_is_reported_as_its_step() {
        let error = dockerfile("ENV", &["A", "${B"]).unwrap_err().public_message();
        assert!(error.starts_with("step 1 (ENV A ${B) failed: "), "{error}");
    }

    #[test]
    fn base_template_is_one_build_for_each_default_snapshot() {
        let build = |id| base_template("atoll-base".to_owned(), id).unwrap();
        assert_eq!(build(SnapshotId(Uuid::nil())), build(SnapshotId(Uuid::nil())));
        assert_ne!(build(SnapshotId(Uuid::nil())), build(SnapshotId(Uuid::max())));
        assert!(atoll_store::replication::mirror::derives_template(
            &build(SnapshotId(Uuid::max())).dockerfile,
            SnapshotId(Uuid::max())
        ));
    }

    #[test]
    fn only_a_plain_sleep_becomes_the_idle_probe() {
        for (sleep, seconds) in [("sleep 20", "20"), ("sleep 1.5", "1.5"), ("sleep 45", "40")] {
            assert_eq!(ready_script(sleep), format!("wait_until_idle {seconds}"));
        }
        for command in ["sleep 5 && test -e up", "sleep 1m", "sleep inf", "sleep -1", "sleep 1.2.3", "sleep "]
        {
            assert_eq!(ready_script(command), command);
        }
    }

    /// Runs a start command and the idle probe in a new PID namespace, and returns the output until the probe ends.
    fn output_until_idle(start: &str, seconds: &str) -> String {
        let output = std::process::Command::new("unshare")
            .args(["--map-root-user", "--pid", "--fork", "--mount-proc", "sh", "-c"])
            .arg(r#"{ sh -c "$1" && exec sleep infinity; } & timeout 30 sh -c "$2" || exit"#)
            .args(["sh", start, &format!("{PROBES}\nwait_until_idle {seconds}")])
            .output()
            .unwrap();
        assert!(output.status.success(), "{start}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    #[ignore = "needs root"]
    fn idle_probe_waits_only_while_the_start_command_is_busy() {
        std::thread::scope(|scope| {
            for (start, seconds, expected) in [
                ("bash", "40", ""),
                ("sleep 3600", "40", ""),
                ("sleep 1.5; echo up; tail -f /dev/null", "40", "up\n"),
                ("setsid sh -c 'sleep 1.5; echo up' &", "40", "up\n"),
                ("timeout 1.5 sh -c 'while :; do :; done'; echo up", "40", "up\n"),
                ("sleep 60; echo up", "0.5", ""),
            ] {
                scope.spawn(move || assert_eq!(output_until_idle(start, seconds), expected, "{start}"));
            }
        });
    }

    /// Runs a ready command of the SDKs where `PATH` has no programs.
    fn probe(command: &str) -> bool {
        let mut bash = std::process::Command::new("/bin/bash");
        bash.env_clear().env("PATH", "/nonexistent").args(["-c", &format!("{PROBES}\n{command}")]);
        bash.status().unwrap().success()
    }

    #[test]
    fn ready_commands_work_without_ss_pgrep_and_curl() {
        use std::io::{BufRead, BufReader, Write};

        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let lines = BufReader::new(&stream).lines().map(Result::unwrap);
            let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
            request
        });

        assert!(probe(&format!(r#"[ -n "$(ss -Htuln sport = :{port})" ]"#)));
        assert!(!probe(r#"[ -n "$(ss -Htuln sport = :65536)" ]"#));
        assert!(probe("pgrep bash >/dev/null") && !probe("pgrep no-such-name"));
        assert!(probe(&format!(
            r#"[ "$(curl -s -o /dev/null -w "%{{http_code}}" http://127.0.0.1:{port}/a)" = 204 ]"#
        )));
        assert_eq!(server.join().unwrap()[0], "GET /a HTTP/1.1");
    }
}
