//! Tests the CLI as a user would run it: one login, then commands without a URL or key.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use serde_json::Value;

use crate::world::{EU, US, World};
use crate::{Rule, toolbox};

pub const RULES: &[Rule] = &[
    ("cli_manages_the_sandbox_lifecycle", sandboxes),
    ("cli_shows_entrypoint_logs", logs),
    ("concurrent_cli_commands_keep_their_ssh_sessions", at_once),
    ("cli_manages_volumes_secrets_and_snapshots", resources),
    ("cli_builds_a_snapshot_with_a_build_context", context),
    ("cli_supports_table_json_and_yaml_output", outputs),
    ("cli_profiles_select_a_cluster", profiles),
    ("cli_escapes_untrusted_terminal_output", terminal),
    ("cli_errors_include_hints", missing),
];

const SOON: Duration = Duration::from_secs(60);

/// A CLI user with a private home directory.
pub struct User {
    home: tempfile::TempDir,
}

impl User {
    pub fn new() -> User {
        User { home: tempfile::tempdir().unwrap() }
    }

    fn logged_in(world: &World) -> User {
        let user = User::new();
        let said = user.says(&[
            "login",
            "--api-url",
            &world.cluster.api(US),
            "--api-key",
            &world.cluster.ready.api_key,
        ]);
        assert!(said.contains("logged in"), "{said}");
        user
    }

    /// Builds a command that runs in the user's home directory with `atoll` on `PATH`.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        for name in ["DAYTONA_API_URL", "DAYTONA_API_KEY", "XDG_CONFIG_HOME"] {
            command.env_remove(name);
        }
        let folder = Path::new(env!("CARGO_BIN_EXE_atoll")).parent().unwrap();
        let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
        command.env("PATH", path).env("HOME", self.home.path()).current_dir(self.home.path());
        command
    }

    fn run(&self, words: &[&str], input: &str) -> Output {
        let mut command = self.command(env!("CARGO_BIN_EXE_atoll"));
        command.args(words);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // A command that ignores stdin may already have exited.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        child.wait_with_output().unwrap()
    }

    /// Runs a command that must succeed, and returns its stdout.
    fn says(&self, words: &[&str]) -> String {
        self.told(words, "")
    }

    fn told(&self, words: &[&str], input: &str) -> String {
        let output = self.run(words, input);
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn refuses(&self, words: &[&str]) -> String {
        let output = self.run(words, "");
        assert!(!output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stdout));
        String::from_utf8(output.stderr).unwrap()
    }
}

fn sandboxes(world: &World) {
    let user = User::logged_in(world);
    let made = user.says(&[
        "sandbox",
        "create",
        "--name",
        "by-cli",
        "--env",
        "WHO=me",
        "--auto-stop",
        "0",
        "--target",
        "eu",
    ]);
    let sandbox = world.made(&world.get(EU[0], &format!("/sandbox/{}", made.trim())).expect(200).json());
    assert!(
        user.says(&["sandbox", "list"])
            .lines()
            .any(|line| line.contains(&sandbox.id) && line.ends_with("by-cli"))
    );
    let all: Vec<Value> = serde_json::from_str(&user.says(&["sandbox", "list", "--json"])).unwrap();
    assert!(all.iter().any(|one| one["name"] == "by-cli"));
    let info: Value = serde_json::from_str(&user.says(&["sandbox", "info", "by-cli"])).unwrap();
    assert_eq!((&info["env"]["WHO"], &info["autoStopInterval"]), (&"me".into(), &0.into()));

    assert_eq!(user.says(&["sandbox", "exec", "by-cli", "echo $WHO"]), "me\n");
    assert_eq!(user.run(&["sandbox", "exec", "by-cli", "sh", "-c", "exit 7"], "").status.code(), Some(7));
    assert_eq!(user.told(&["sandbox", "exec", "-i", "by-cli", "tr a-z A-Z"], "loud"), "LOUD");
    assert!(
        user.says(&["sandbox", "exec", "-t", "by-cli", "test -t 1 && echo terminal"]).contains("terminal")
    );
    let folder = user.home.path().join("there and back");
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("file"), "kept").unwrap();
    user.says(&["sandbox", "cp", "there and back", "by-cli:/tmp/folder"]);
    user.says(&["sandbox", "cp", "by-cli:/tmp/folder/file", "again"]);
    assert_eq!(std::fs::read_to_string(user.home.path().join("again")).unwrap(), "kept");

    world.serve(&sandbox, 8000, "python3 -m http.server 8000 --directory /tmp/folder");
    let url = user.says(&["sandbox", "url", "by-cli", "8000"]);
    let host = url.trim().split_once("://").unwrap().1.split(['/', ':']).next().unwrap().to_owned();
    let page =
        world.send(world.http.get(format!("{}/file", world.cluster.node(US).http)).header("host", host));
    assert_eq!(page.expect(200).body, "kept");

    let ports = user.says(&["sandbox", "ports", "by-cli"]);
    assert!(ports.contains(&format!("8000  http://8000-{}.", sandbox.id)), "{ports}");
    let top = user.says(&["top", "by-cli"]);
    assert!(top.contains("by-cli   eu") && top.contains("GiB"), "{top}");
    let top: Value = serde_json::from_str(&user.says(&["top", "--output", "json"])).unwrap();
    let of_it = top.as_array().unwrap().iter().find(|one| one["id"] == sandbox.id.as_str()).unwrap();
    assert!(of_it["memoryUsedBytes"].as_f64() > Some(0.0), "{top}");

    assert!(user.says(&["sandbox", "pause", "by-cli"]).contains("paused"));
    assert!(user.says(&["sandbox", "start", "by-cli"]).contains("started"));
    let fork = user.says(&["sandbox", "fork", "by-cli", "--name", "by-cli-fork"]);
    assert_eq!(user.says(&["sandbox", "exec", fork.trim(), "cat /tmp/folder/file"]), "kept");
    user.says(&["sandbox", "delete", "by-cli-fork"]);
    assert!(user.says(&["sandbox", "stop", "by-cli"]).contains("stopped"));
    user.says(&["sandbox", "archive", "by-cli"]);
}

fn logs(world: &World) {
    let user = User::logged_in(world);
    let sandbox = toolbox::with_entrypoint(world);
    world.eventually(SOON, || {
        let printed = user.says(&["sandbox", "logs", &sandbox.id]);
        (printed == "the entrypoint runs\n", printed)
    });
}

/// Each command opens a separate SSH session.
fn at_once(world: &World) {
    let user = User::logged_in(world);
    let sandbox = world.create(EU[0]);
    let exec = |command, input| user.told(&["sandbox", "exec", "-i", &sandbox.id, command], input);
    std::thread::scope(|scope| {
        let slow = [(); 3].map(|()| scope.spawn(|| exec("sleep 2; cat", "first")));
        assert_eq!(exec("cat", "second"), "second");
        for slow in slow {
            assert_eq!(slow.join().unwrap(), "first");
        }
    });
}

fn resources(world: &World) {
    let user = User::logged_in(world);
    user.says(&["volume", "create", "cli-data", "--size", "2"]);
    assert!(
        user.says(&["volume", "list"])
            .lines()
            .any(|line| line.contains("2 GiB") && line.ends_with("cli-data"))
    );
    user.told(&["secret", "set", "cli-key", "--host", "api.example.org"], "first\n");
    user.told(&["secret", "set", "cli-key"], "second");
    assert!(
        user.says(&["secret", "list"])
            .lines()
            .any(|line| line.starts_with("cli-key") && line.ends_with("api.example.org"))
    );

    let create = [
        "sandbox",
        "create",
        "--name",
        "cli-mounts",
        "--volume",
        "cli-data:/mnt/data",
        "--secret",
        "KEY=cli-key",
    ];
    let made = user.says(&create);
    let placeholder = user.says(&["sandbox", "exec", made.trim(), "echo kept > /mnt/data/file; echo $KEY"]);
    assert!(placeholder.starts_with("dtn_secret_"), "{placeholder}");
    user.says(&["sandbox", "delete", "cli-mounts"]);
    user.says(&["secret", "delete", "cli-key"]);
    world.eventually(SOON, || {
        let output = user.run(&["volume", "delete", "cli-data"], "");
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    });

    let dockerfile = user.home.path().join("Dockerfile");
    let base = &world.cluster.ready.default_snapshot;
    assert!(user.says(&["snapshot", "list"]).contains(base.as_str()));
    std::fs::write(&dockerfile, "FROM nowhere.invalid/none:1\n").unwrap();
    let refused = user.refuses(&["snapshot", "create", "cli-made", "--dockerfile", "Dockerfile"]);
    assert!(refused.contains("nowhere.invalid"), "{refused}");
    user.says(&["snapshot", "delete", "cli-made"]);
}

fn context(world: &World) {
    let user = User::logged_in(world);
    let write = |path: &str, text: &str| {
        let path = user.home.path().join("app").join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    };
    let base = &world.cluster.ready.default_snapshot;
    write("Dockerfile", &format!("FROM {base}\nCOPY . /srv/app\n"));
    write(".dockerignore", "node_modules\n*.log\n");
    write("src/main.py", "print('of a folder')");
    write("node_modules/large", "");
    write("a.log", "");

    user.says(&["snapshot", "create", "cli-context", "--dockerfile", "app/Dockerfile"]);

    assert!(user.says(&["snapshot", "logs", "cli-context"]).contains("COPY . /srv/app"));
    let info: Value = serde_json::from_str(&user.says(&["snapshot", "info", "cli-context"])).unwrap();
    assert_eq!(info["state"], "active");
    let sandbox = user.says(&["sandbox", "create", "--snapshot", "cli-context"]);
    let listed = ["sandbox", "exec", sandbox.trim(), "python3 /srv/app/src/main.py; ls /srv/app"];
    assert_eq!(user.says(&listed), "of a folder\nDockerfile\nsrc\n");
    user.says(&["sandbox", "delete", sandbox.trim()]);
    user.says(&["snapshot", "delete", "cli-context"]);
}

fn outputs(world: &World) {
    let user = User::logged_in(world);
    for (words, heading) in [
        (vec!["sandbox", "list"], "ID"),
        (vec!["snapshot", "list"], "ID"),
        (vec!["volume", "list"], "ID"),
        (vec!["secret", "list"], "NAME"),
        (vec!["image", "list"], "NAME"),
        (vec!["key", "list"], "NAME"),
        (vec!["organization", "list"], "ID"),
        (vec!["organization", "usage"], "REGION"),
        (vec!["organization", "members"], "NAME"),
        (vec!["cluster", "status"], "NODE"),
        (vec!["cluster", "upgrade-status"], "NODE"),
        (vec!["cluster", "quota"], ""),
        (vec!["profiles"], "NAME"),
        (vec!["top"], "SANDBOX"),
    ] {
        let with = |output: &str| user.says(&[&words[..], &["--output", output]].concat());
        let json = with("json");
        serde_json::from_str::<Value>(&json).unwrap_or_else(|error| panic!("{words:?}: {error}: {json}"));
        let table = with("table");
        assert!(table.starts_with(heading), "{words:?}: {table}");
        let yaml = with("yaml");
        assert!(!yaml.starts_with(['{', '"']), "{words:?}: {yaml}");
    }
    // The default output stays JSON, because scripts rely on it.
    let status: Value = serde_json::from_str(&user.says(&["cluster", "status"])).unwrap();
    // A concurrent test may briefly add another node.
    let shown = status["nodes"].as_array().unwrap();
    assert!(
        world.cluster.ready.nodes.iter().all(|node| shown.iter().any(|shown| shown["id"] == *node.id)),
        "{status}"
    );
}

fn profiles(world: &World) {
    let user = User::new();
    let (url, key) = (world.cluster.api(US), world.cluster.ready.api_key.as_str());
    user.says(&["login", "--profile", "staging", "--api-url", &url, "--api-key", key]);

    user.refuses(&["sandbox", "list"]);
    user.says(&["sandbox", "list", "--profile", "staging"]);
    let elsewhere = |name: &str, value: &str| {
        let mut command = user.command("atoll");
        command.env(name, value).env("DAYTONA_API_URL", "http://127.0.0.1:1/api").env("DAYTONA_API_KEY", "x");
        command.args(["sandbox", "list"]).output().unwrap()
    };
    // A profile takes precedence over the `DAYTONA_*` variables.
    assert!(elsewhere("ATOLL_PROFILE", "staging").status.success());
    let refused = elsewhere("ATOLL_PROFILE", "other");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("staging"), "{refused:?}");
    let refused = elsewhere("ATOLL_OTHER", "");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("no response from"), "{refused:?}");
    let shown = user.says(&["profiles"]);
    assert!(shown.contains(&format!("staging  {url}")) && !shown.contains(key), "{shown}");
    let manual = format!("{}/docs/", world.cluster.node(US).http);
    assert_eq!(user.says(&["docs", "--profile", "staging"]).trim(), manual);

    user.says(&["logout", "--profile", "staging"]);
    user.refuses(&["sandbox", "list", "--profile", "staging"]);
}

/// Uses `script` to run commands on a PTY and capture their output.
fn terminal(world: &World) {
    let user = User::logged_in(world);
    let sandbox = world.create(EU[0]);
    let on_terminal = |command: &str| {
        let mut script = user.command("script");
        script.args(["-qec", command, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut script = script.spawn().unwrap();
        // Keep stdin open, because `script` would send its EOF to the terminal.
        let _open = script.stdin.take();
        String::from_utf8(script.wait_with_output().unwrap().stdout).unwrap()
    };
    let printed = r"printf '\033]0;mine\007\033[32mgreen\033[2J\n'";
    let command = format!("atoll sandbox exec {} \"{printed}\"", sandbox.id);

    let seen = on_terminal(&command);
    let piped = user.says(&["sandbox", "exec", &sandbox.id, printed]);

    assert_eq!(seen, "\\u{1b}]0;mine\\u{7}\u{1b}[32mgreen\\u{1b}[2J\r\n\u{1b}[0m");
    assert_eq!(piped, "\u{1b}]0;mine\u{7}\u{1b}[32mgreen\u{1b}[2J\n");
    let top = on_terminal(&format!("timeout -s INT 5 atoll top {}", sandbox.id));
    assert!(top.contains("SANDBOX") && top.ends_with("\u{1b}[?1049l"), "{top:?}");
}

fn missing(world: &World) {
    let nobody = User::new();
    let told = nobody.refuses(&["sandbox", "list"]);
    assert!(told.contains("atoll login"), "{told}");
    let wrong = format!("dtn_{}", "0".repeat(64));
    nobody.refuses(&["login", "--api-url", &world.cluster.api(0), "--api-key", &wrong]);
    assert!(!Path::new(&nobody.home.path().join(".config/atoll/login.json")).exists());

    let user = User::logged_in(world);
    assert!(user.refuses(&["sandbox", "info", "no-such"]).contains("no-such"));
    assert!(user.refuses(&["sandbox", "cp", "a", "b"]).contains("SANDBOX:PATH"));
    // The saved key must not be sent to a different URL.
    assert!(user.refuses(&["sandbox", "list", "--api-url", &world.cluster.api(0)]).contains("atoll login"));
    user.says(&["logout"]);
    assert!(user.refuses(&["sandbox", "list"]).contains("atoll login"));
    assert!(user.says(&["completion", "bash"]).contains("sandbox"));
}
