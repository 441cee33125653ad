//! Compares the environment of programs that are started in each of the daemon's ways.

use std::collections::BTreeMap;
use std::path::PathBuf;

use atoll_api::channel::{ChannelOpen, PtyRequest, PtySize};
use atoll_api::daemon::{IDENTITY_PATH, Identity};
use axum::body::Body;
use futures_util::SinkExt;
use hyper::Request;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;

use crate::channels::{Channel, exec};
use crate::e2b::{AS_ROOT, envelope, stream, world_with_sudo};
use crate::world::{USER, World, eventually, require_programs};

type Variables = BTreeMap<String, String>;

/// Shells and Python set these themselves.
const SET_BY_PROGRAMS: [&str; 5] = ["_", "PWD", "OLDPWD", "SHLVL", "LC_CTYPE"];
const SANDBOX_TERM: &str = "from-sandbox";
const TERMINAL_TERM: &str = "xterm-256color";

/// Writes each program's environment to a file that is named after the way it was started.
struct Probe {
    dir: PathBuf,
}

impl Probe {
    fn command(&self, way: &str) -> String {
        format!("env -0 >{0}.tmp && mv {0}.tmp {0}", self.dir.join(way).display())
    }

    fn python(&self, way: &str) -> String {
        format!("import os; os.system('{}')", self.command(way))
    }

    async fn read(&self, way: &str) -> Variables {
        let path = self.dir.join(way);
        eventually(way, async || path.exists()).await;
        let text = std::fs::read_to_string(path).unwrap();
        let variables = text.split_terminator('\0').map(|entry| entry.split_once('=').unwrap());
        variables
            .filter(|(name, _)| !SET_BY_PROGRAMS.contains(name))
            // Some shells drop variables whose names are not identifiers.
            .filter(|(name, _)| name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_'))
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    }

    /// Returns the variables that differ from `expected`. A missing variable has the value `(unset)`.
    async fn differences(&self, way: &str, expected: &Variables) -> Variables {
        let actual = self.read(way).await;
        let missing = expected.keys().filter(|name| !actual.contains_key(*name));
        let missing = missing.map(|name| (name.clone(), "(unset)".to_owned()));
        let changed = actual.clone().into_iter().filter(|(name, value)| expected.get(name) != Some(value));
        changed.chain(missing).collect()
    }
}

fn variables(pairs: &[(&str, &str)]) -> Variables {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

async fn set_identity(world: &World, env: &Variables, services: Value) {
    let services = serde_json::from_value(json!({ "revision": 1, "specs": services })).unwrap();
    let identity = Identity { user: USER.into(), env: env.clone(), trust: None, services };
    let request = Request::post(IDENTITY_PATH).header("host", "sandbox");
    let request = request.body(Body::from(serde_json::to_vec(&identity).unwrap())).unwrap();
    world.send_as_owner(request).await.expect(200);
}

#[tokio::test]
#[ignore = "needs root"]
async fn every_way_to_start_a_program_gives_the_same_environment() {
    require_programs(&["python3"]);
    let world = world_with_sudo("exit 0").await;
    let probe = Probe { dir: world.home() };
    let home = world.home().display().to_string();
    let env = variables(&[
        ("FROM_SANDBOX", "1"),
        ("TERM", SANDBOX_TERM),
        ("PATH", &format!("{home}:/usr/bin:/bin")),
    ]);
    set_identity(&world, &env, json!({})).await;
    world.post("/env", json!({ "set": { "FROM_CLIENT": "1" } })).await.expect(200);
    let post = async |path: &str, body: Value| {
        let response = world.post(path, body).await;
        assert!(response.status.is_success(), "{path}: {}", response.text());
        response
    };

    world.execute(&probe.command("command")).await;
    post("/process/code-run", json!({ "language": "python", "code": probe.python("code") })).await;
    post("/process/session", json!({ "sessionId": "s" })).await;
    post("/process/session/s/exec", json!({ "command": probe.command("session") })).await;
    post("/v2/processes", json!({ "shellCommand": probe.command("job") })).await;
    post("/v2/processes", json!({ "kind": "pty", "shellCommand": probe.command("job-terminal") })).await;
    post("/v2/processes", json!({ "code": probe.python("interpreter") })).await;
    let shell = post("/v2/processes", json!({ "kind": "session" })).await.json();
    post("/v2/processes", json!({ "sessionId": shell["id"], "shellCommand": probe.command("job-session") }))
        .await;

    let (mut terminal, _) = world.websocket("/process/pty/create-connect?id=t", "").await;
    terminal.send(Message::Text(format!("{}\n", probe.command("terminal")).into())).await.unwrap();

    let pty = Some(PtyRequest { term: TERMINAL_TERM.into(), size: PtySize { cols: 80, rows: 24 } });
    for open in [exec(&probe.command("ssh")), ChannelOpen { pty, ..exec(&probe.command("ssh-terminal")) }] {
        Channel::opened(&world, &open).await.finish().await;
    }

    let pty = json!({ "size": { "cols": 80, "rows": 24 } });
    for (way, pty, headers) in [
        ("e2b", Value::Null, vec![]),
        ("e2b-terminal", pty, vec![]),
        ("e2b-root", Value::Null, vec![AS_ROOT]),
    ] {
        let request = json!({ "process": { "cmd": "sh", "args": ["-c", probe.command(way)] }, "pty": pty });
        stream(&world, "Start", envelope(&request), &headers).await;
    }

    let services = json!({
        "own": { "command": probe.command("service"), "restart": "never" },
        "other": { "command": probe.command("service-root"), "restart": "never", "user": "root" },
    });
    set_identity(&world, &env, services).await;

    // These scripts stand in for the programs, and fail after they have written their environment.
    for program in ["git", "pylsp"] {
        let script = format!("#!/bin/sh\\n{}; exit 1\\n", probe.command(&format!("as-{program}")));
        world.execute(&format!("printf '{script}' >{program} && chmod +x {program}")).await;
    }
    world.get("/git/status?path=.").await;
    world.post("/lsp/start", json!({ "languageId": "python", "pathToProject": home })).await;

    let expected = probe.read("command").await;
    for (name, value) in
        [("FROM_SANDBOX", "1"), ("FROM_CLIENT", "1"), ("TERM", SANDBOX_TERM), ("HOME", &home), ("USER", USER)]
    {
        assert_eq!(expected[name], value);
    }
    let on_terminal = [("TERM", TERMINAL_TERM)];
    let as_root = [("HOME", "/root"), ("USER", "root"), ("LOGNAME", "root")];
    let without_updates = [&as_root[..], &[("FROM_CLIENT", "(unset)")]].concat();
    type Differences<'a> = &'a [(&'a str, &'a str)];
    let groups: [(&[&str], Differences); 4] = [
        (&["code", "session", "job", "job-session", "interpreter", "ssh", "e2b", "service", "as-pylsp"], &[]),
        (&["job-terminal", "ssh-terminal", "e2b-terminal"], &on_terminal),
        (&["e2b-root"], &as_root),
        (&["service-root"], &without_updates),
    ];
    for (ways, differences) in groups {
        for way in ways {
            assert_eq!(probe.differences(way, &expected).await, variables(differences), "{way}");
        }
    }

    // A login shell also reads the machine's profile, which may add variables and directories.
    let mut login = probe.differences("terminal", &expected).await;
    assert!(login.remove("PATH").is_none_or(|path| path.contains(&expected["PATH"])));
    login.retain(|name, _| expected.contains_key(name));
    assert_eq!(login, variables(&on_terminal));

    let mut git = probe.differences("as-git", &expected).await;
    git.retain(|name, _| !name.starts_with("GIT_"));
    assert_eq!(git, variables(&[("LANGUAGE", ""), ("LC_ALL", "C"), ("SSH_ASKPASS_REQUIRE", "never")]));
}

#[tokio::test]
#[ignore = "needs root"]
async fn interpreter_starts_with_the_variables_of_its_context() {
    require_programs(&["python3"]);
    let world = World::new().await;
    world.execute("mkdir lib && echo 'print(42)' >lib/answer.py").await;
    let env = json!({ "PYTHONPATH": world.home().join("lib"), "PATH": "/nonexistent" });
    world.post("/v2/sessions", json!({ "id": "c", "env": env })).await.expect(201);

    let request = json!({ "sessionId": "c", "code": "import answer" });
    let job = world.post("/v2/processes?waitMs=60000&logs=text", request).await.expect(201).json();

    assert_eq!(job["exitCode"], 0, "{job}");
}
