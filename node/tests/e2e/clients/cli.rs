//! Tests the CLI as a user would run it: one login, then commands without a URL or key.

mod failover;
pub mod first_steps;
mod login;
mod request;
mod run;
mod snapshots;
mod ssh_tokens;
mod terminal;
mod workflow;

use std::io::Write;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use atoll_testkit::Suite;
use atoll_wait::TIMEOUT;
use libtest_mimic::Trial;
use serde_json::Value;

use crate::harness::world::{EU, US, World};
use crate::sandboxes::toolbox;
use crate::{TestCase, catch_panic};
use terminal::Terminal;

pub const TESTS: &[TestCase] = &[
    ("cli_manages_the_sandbox_lifecycle", sandboxes),
    ("cli_shows_entrypoint_logs", logs),
    ("concurrent_cli_commands_keep_their_ssh_sessions", concurrent_sessions),
    ("ssh_tokens_of_several_clients_coexist_until_revoked", ssh_tokens::several_clients),
    ("cli_manages_volumes_secrets_and_snapshots", resources),
    ("cli_builds_a_snapshot_with_a_build_context", context),
    ("cli_supports_table_json_and_yaml_output", outputs),
    ("cli_profiles_select_a_cluster", profiles),
    ("cli_escapes_untrusted_terminal_output", terminal),
    ("cli_errors_include_hints", error_hints),
    ("cli_api_sends_fields_and_files_and_follows_pages", request::api),
    ("cli_exec_streams_output_and_is_interruptible", run::exec),
    ("cli_run_passes_streams_through_and_deletes_its_sandbox", run::one_off),
    ("cli_forwards_ports_of_a_running_sandbox", run::forward),
    ("cli_resizes_labels_and_snapshots_a_sandbox", workflow::changes),
    ("cli_selects_a_named_batch_of_forks_by_label", workflow::selection),
    ("cli_rollback_offers_to_save_only_on_a_terminal", workflow::rollback_prompt),
    ("cli_accepts_id_prefixes_after_exact_names", workflow::id_prefixes),
    ("cli_exec_sets_the_environment_directory_and_timeout", workflow::exec_options),
    ("cli_hints_name_the_list_of_the_missing_resource", workflow::missing_parts),
    ("cli_login_prompts_for_the_url_and_a_hidden_key", login::prompts),
    ("cli_login_pins_the_ca_before_it_reads_the_key", login::pinned),
    ("cli_env_adds_the_ca_to_the_trusted_ones", login::env),
    ("cli_reads_credentials_saved_on_windows", login::saved_files),
    ("cli_marks_only_administrator_keys", login::administrator_keys),
];

/// The tests that do not use the shared cluster.
pub fn tests() -> Vec<Trial> {
    let test = |name: &str, body: fn()| Suite::Default.test(name, move || catch_panic(body));
    vec![
        test("cli_piped_output_matches_its_snapshot", snapshots::pipe),
        test("cli_terminal_output_matches_its_snapshot", snapshots::terminal),
        test("cli_list_warns_about_unreachable_regions", snapshots::unreachable_regions),
        test("cli_prints_each_api_warning_once", snapshots::warnings),
        test("cli_prints_the_fields_and_states_of_a_newer_server", snapshots::newer_server),
        test("cli_status_shows_faults_and_warnings", snapshots::faulty_node),
        test("cli_administers_a_node_that_waits_for_an_upgrade", snapshots::waiting_node),
        Suite::Clients.test("cli_drain_states_its_error_once", || catch_panic(snapshots::failed_drain)),
        test("cli_uses_another_node_if_its_node_has_failed", failover::failed_node),
        test("cli_learns_about_new_nodes", failover::new_node),
        test("cli_sends_an_exported_key_only_to_its_cluster", failover::exported_key),
        test("cli_repeats_only_reads_on_another_node", failover::interrupted_requests),
        test("cli_dev_names_its_cluster_and_reports_a_dead_node", login::dev_clusters),
    ]
}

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
        let output = user.run_ok(&[
            "login",
            "--api-url",
            &world.cluster.api(US),
            "--api-key",
            &world.cluster.ready.api_key,
        ]);
        assert!(output.contains("logged in"), "{output}");
        user
    }

    /// Builds a command that runs in the user's home directory with `atoll` on `PATH`.
    pub fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        for name in [
            "DAYTONA_API_URL",
            "DAYTONA_API_KEY",
            "XDG_CONFIG_HOME",
            "NO_COLOR",
            "CLICOLOR",
            "CLICOLOR_FORCE",
        ] {
            command.env_remove(name);
        }
        let dir = Path::new(env!("CARGO_BIN_EXE_atoll")).parent().unwrap();
        let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap());
        command.env("PATH", path).env("HOME", self.home.path()).current_dir(self.home.path());
        command
    }

    fn run(&self, args: &[&str], input: &str) -> Output {
        let mut command = self.command(env!("CARGO_BIN_EXE_atoll"));
        command.args(args);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // A command that ignores stdin may already have exited.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        child.wait_with_output().unwrap()
    }

    /// Runs a command that must succeed, and returns its stdout.
    fn run_ok(&self, args: &[&str]) -> String {
        self.run_with_input(args, "")
    }

    fn run_with_input(&self, args: &[&str], input: &str) -> String {
        let output = self.run(args, input);
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    fn run_err(&self, args: &[&str]) -> String {
        let output = self.run(args, "");
        assert!(!output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stdout));
        String::from_utf8(output.stderr).unwrap()
    }
}

fn sandboxes(world: &World) {
    let user = User::logged_in(world);
    let created = user.run_ok(&[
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
    let sandbox = world.track(&world.get(EU[0], &format!("/sandbox/{}", created.trim())).expect(200).json());
    assert!(
        user.run_ok(&["sandbox", "list"])
            .lines()
            .any(|line| line.contains(&sandbox.id) && line.ends_with("by-cli"))
    );
    let all: Vec<Value> = serde_json::from_str(&user.run_ok(&["sandbox", "list", "--json"])).unwrap();
    assert!(all.iter().any(|entry| entry["name"] == "by-cli"));
    let info: Value = serde_json::from_str(&user.run_ok(&["sandbox", "info", "by-cli"])).unwrap();
    assert_eq!((&info["env"]["WHO"], &info["autoStopInterval"]), (&"me".into(), &0.into()));

    assert_eq!(user.run_ok(&["sandbox", "exec", "by-cli", "echo $WHO"]), "me\n");
    assert_eq!(user.run(&["sandbox", "exec", "by-cli", "sh", "-c", "exit 7"], "").status.code(), Some(7));
    assert_eq!(user.run_with_input(&["sandbox", "exec", "-i", "by-cli", "tr a-z A-Z"], "loud"), "LOUD");
    assert!(
        user.run_ok(&["sandbox", "exec", "-t", "by-cli", "test -t 1 && echo terminal"]).contains("terminal")
    );
    let dir = user.home.path().join("there and back");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("file"), "kept").unwrap();
    user.run_ok(&["sandbox", "cp", "there and back", "by-cli:/tmp/folder"]);
    user.run_ok(&["sandbox", "cp", "by-cli:/tmp/folder/file", "again"]);
    assert_eq!(std::fs::read_to_string(user.home.path().join("again")).unwrap(), "kept");

    world.serve(&sandbox, 8000, "python3 -m http.server 8000 --directory /tmp/folder");
    let url = user.run_ok(&["sandbox", "url", "by-cli", "8000"]);
    let host = url.trim().split_once("://").unwrap().1.split(['/', ':']).next().unwrap().to_owned();
    let page =
        world.send(world.http.get(format!("{}/file", world.cluster.node(US).http)).header("host", host));
    assert_eq!(page.expect(200).body, "kept");

    let ports = user.run_ok(&["sandbox", "ports", "by-cli"]);
    assert!(ports.contains(&format!("8000  http://8000-{}.", sandbox.id)), "{ports}");
    let top = user.run_ok(&["top", "by-cli"]);
    assert!(top.contains("by-cli   eu") && top.contains("GiB"), "{top}");
    let top: Value = serde_json::from_str(&user.run_ok(&["top", "--output", "json"])).unwrap();
    let usage = top.as_array().unwrap().iter().find(|entry| entry["id"] == sandbox.id.as_str()).unwrap();
    assert!(usage["memoryUsedBytes"].as_f64() > Some(0.0), "{top}");
    assert_eq!(usage["node"], world.cluster.node(sandbox.owner).name);

    assert!(user.run_ok(&["sandbox", "pause", "by-cli"]).contains("paused"));
    assert!(user.run_ok(&["sandbox", "start", "by-cli"]).contains("started"));
    let fork = user.run_ok(&["sandbox", "fork", "by-cli", "--name", "by-cli-fork"]);
    assert_eq!(user.run_ok(&["sandbox", "exec", fork.trim(), "cat /tmp/folder/file"]), "kept");
    user.run_ok(&["sandbox", "delete", "by-cli-fork"]);
    assert!(user.run_ok(&["sandbox", "stop", "by-cli"]).contains("stopped"));
    user.run_ok(&["sandbox", "archive", "by-cli"]);
}

fn logs(world: &World) {
    let user = User::logged_in(world);
    let sandbox = toolbox::with_entrypoint(world);
    world.eventually(TIMEOUT, || {
        let printed = user.run_ok(&["sandbox", "logs", &sandbox.id]);
        (printed == "the entrypoint runs\n", printed)
    });
}

/// Each command opens a separate SSH session.
fn concurrent_sessions(world: &World) {
    let user = User::logged_in(world);
    let sandbox = world.create(EU[0]);
    let exec = |command, input| user.run_with_input(&["sandbox", "exec", "-i", &sandbox.id, command], input);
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
    user.run_ok(&["volume", "create", "cli-data", "--size", "2"]);
    assert!(
        user.run_ok(&["volume", "list"])
            .lines()
            .any(|line| line.contains("2 GiB") && line.ends_with("cli-data"))
    );
    assert!(user.run_err(&["secret", "set", "cli-key"]).contains("add --host HOST"));
    user.run_with_input(&["secret", "set", "cli-key", "--host", "*"], "first");
    assert!(
        user.run_ok(&["secret", "list"])
            .lines()
            .any(|it| it.starts_with("cli-key") && it.ends_with("any host"))
    );
    user.run_with_input(&["secret", "set", "cli-key", "--host", "api.example.org"], "first\n");
    user.run_with_input(&["secret", "set", "cli-key"], "second");
    assert!(
        user.run_ok(&["secret", "list"])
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
    let created = user.run_ok(&create);
    let placeholder =
        user.run_ok(&["sandbox", "exec", created.trim(), "echo kept > /mnt/data/file; echo $KEY"]);
    assert!(placeholder.starts_with("dtn_secret_"), "{placeholder}");
    user.run_ok(&["sandbox", "delete", "cli-mounts"]);
    user.run_ok(&["secret", "delete", "cli-key"]);
    world.eventually(TIMEOUT, || {
        let output = user.run(&["volume", "delete", "cli-data"], "");
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    });

    let dockerfile = user.home.path().join("Dockerfile");
    let base = &world.cluster.ready.default_snapshot;
    assert!(user.run_ok(&["snapshot", "list"]).contains(base.as_str()));
    std::fs::write(&dockerfile, "FROM nowhere.invalid/none:1\n").unwrap();
    let rejected = user.run_err(&["snapshot", "create", "cli-made", "--dockerfile", "Dockerfile"]);
    assert!(rejected.contains("nowhere.invalid"), "{rejected}");
    user.run_ok(&["snapshot", "delete", "cli-made"]);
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
    write(".dockerignore", "node_modules\r*.log\r");
    write("src/main.py", "print('of a folder')");
    write("node_modules/large", "");
    write("a.log", "");

    user.run_ok(&["snapshot", "create", "cli-context", "--dockerfile", "app/Dockerfile"]);

    assert!(user.run_ok(&["snapshot", "logs", "cli-context"]).contains("COPY . /srv/app"));
    let info: Value = serde_json::from_str(&user.run_ok(&["snapshot", "info", "cli-context"])).unwrap();
    assert_eq!(info["state"], "active");
    let sandbox = user.run_ok(&["sandbox", "create", "--snapshot", "cli-context"]);
    let listed = ["sandbox", "exec", sandbox.trim(), "python3 /srv/app/src/main.py; ls /srv/app"];
    assert_eq!(user.run_ok(&listed), "of a folder\nDockerfile\nsrc\n");
    user.run_ok(&["sandbox", "delete", sandbox.trim()]);
    user.run_ok(&["snapshot", "delete", "cli-context"]);
}

fn outputs(world: &World) {
    let user = User::logged_in(world);
    for (args, heading) in [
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
        let run_with_format = |output: &str| user.run_ok(&[&args[..], &["--output", output]].concat());
        let json = run_with_format("json");
        serde_json::from_str::<Value>(&json).unwrap_or_else(|error| panic!("{args:?}: {error}: {json}"));
        let table = run_with_format("table");
        assert!(table.starts_with(heading), "{args:?}: {table}");
        let yaml = run_with_format("yaml");
        assert!(!yaml.starts_with(['{', '"']), "{args:?}: {yaml}");
    }
    // The default output stays JSON, because scripts rely on it.
    let status: Value = serde_json::from_str(&user.run_ok(&["cluster", "status"])).unwrap();
    // A concurrent test may briefly add another node.
    let info = status["nodes"].as_array().unwrap();
    assert!(
        world.cluster.ready.nodes.iter().all(|node| info.iter().any(|info| info["id"] == *node.id)),
        "{status}"
    );
}

fn profiles(world: &World) {
    let user = User::new();
    let (url, key) = (world.cluster.api(US), world.cluster.ready.api_key.as_str());
    user.run_ok(&["login", "--profile", "staging", "--api-url", &url, "--api-key", key]);

    user.run_err(&["sandbox", "list"]);
    user.run_ok(&["sandbox", "list", "--profile", "staging"]);
    let list_with_env = |name: &str, value: &str| {
        let mut command = user.command("atoll");
        command.env(name, value).env("DAYTONA_API_URL", "http://127.0.0.1:1/api").env("DAYTONA_API_KEY", "x");
        command.args(["sandbox", "list"]).output().unwrap()
    };
    // A profile takes precedence over the `DAYTONA_*` variables.
    assert!(list_with_env("ATOLL_PROFILE", "staging").status.success());
    let rejected = list_with_env("ATOLL_PROFILE", "other");
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("staging"), "{rejected:?}");
    let rejected = list_with_env("ATOLL_OTHER", "");
    assert!(String::from_utf8_lossy(&rejected.stderr).contains("no response from"), "{rejected:?}");
    let info = user.run_ok(&["profiles"]);
    assert!(info.contains(&format!("staging  {url}")) && !info.contains(key), "{info}");
    let manual = format!("{}/docs/", world.cluster.node(US).http);
    assert_eq!(user.run_ok(&["docs", "--profile", "staging"]).trim(), manual);

    user.run_ok(&["logout", "--profile", "staging"]);
    user.run_err(&["sandbox", "list", "--profile", "staging"]);
}

fn terminal(world: &World) {
    let user = User::logged_in(world);
    let sandbox = world.create(EU[0]);
    let on_terminal = |command: &str| Terminal::start(&user, command).finish();
    let printed = r"printf '\033]0;mine\007\033[32mgreen\033[2J\n'";
    let command = format!("atoll sandbox exec {} \"{printed}\"", sandbox.id);

    let terminal_output = on_terminal(&command);
    let piped = user.run_ok(&["sandbox", "exec", &sandbox.id, printed]);

    assert_eq!(terminal_output, "\\u{1b}]0;mine\\u{7}\u{1b}[32mgreen\\u{1b}[2J\r\n\u{1b}[0m");
    assert_eq!(piped, "\u{1b}]0;mine\u{7}\u{1b}[32mgreen\u{1b}[2J\n");
    let top = on_terminal(&format!("timeout --preserve-status -s INT 5 atoll top {}", sandbox.id));
    assert!(top.contains("SANDBOX") && top.ends_with("\u{1b}[?1049l"), "{top:?}");
    let mut top = Terminal::start(&user, &format!("stty -g; atoll top {} && stty -g", sandbox.id));
    top.answer("SANDBOX", "q");
    let screen = top.finish();
    let settings = screen.lines().next().unwrap();
    assert!(screen.ends_with(&format!("\u{1b}[?1049l{settings}\r\n")), "{screen:?}");
}

fn error_hints(world: &World) {
    let anonymous = User::new();
    let stderr = anonymous.run_err(&["sandbox", "list"]);
    assert!(stderr.contains("atoll login"), "{stderr}");
    let wrong = format!("dtn_{}", "0".repeat(64));
    anonymous.run_err(&["login", "--api-url", &world.cluster.api(0), "--api-key", &wrong]);
    assert!(!Path::new(&anonymous.home.path().join(".config/atoll/login.json")).exists());

    let user = User::logged_in(world);
    assert!(user.run_err(&["sandbox", "info", "no-such"]).contains("no-such"));
    assert!(user.run_err(&["sandbox", "cp", "a", "b"]).contains("SANDBOX:PATH"));
    // The saved key must not be sent to a different URL.
    assert!(user.run_err(&["sandbox", "list", "--api-url", &world.cluster.api(0)]).contains("atoll login"));
    user.run_ok(&["logout"]);
    assert!(user.run_err(&["sandbox", "list"]).contains("atoll login"));
    assert!(user.run_ok(&["completion", "bash"]).contains("sandbox"));
}
