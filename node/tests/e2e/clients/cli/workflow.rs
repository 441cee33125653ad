//! Changing, selecting and rolling back sandboxes.

use atoll_testkit::dev::Runtime;
use serde_json::json;

use super::{Terminal, User};
use crate::harness::world::{EU, US, World};

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

pub fn changes(world: &World) {
    let (user, sandbox) = (User::logged_in(world), world.create(EU[0]));
    let id = &sandbox.id;
    let run = |command: &str| user.run_ok(&words(command));

    run(&format!("sandbox resize {id} --memory 2G"));
    assert!(user.run_err(&words(&format!("sandbox resize {id} --memory 1"))).contains("stop the sandbox"));
    run(&format!("sandbox label {id} a=1 b=x=y"));
    let labels = run(&format!("sandbox label {id} c= --remove a"));
    let snapshot = run(&format!("sandbox snapshot {id} from-the-cli"));

    assert!(labels.starts_with("b=x=y\nc=\n"), "{labels}");
    let info = world.get(0, &format!("/sandbox/{id}")).json();
    assert!(info["memory"] == 2 && info["labels"]["b"] == "x=y" && info["labels"]["a"].is_null(), "{info}");
    assert_eq!(world.get(0, "/snapshots/from-the-cli").json()["id"], snapshot.trim());
    run("snapshot delete from-the-cli");
}

pub fn selection(world: &World) {
    let (user, parent) = (User::logged_in(world), world.create(EU[0]));
    let run = |command: &str| user.run_ok(&words(command));
    let names = |filter: &str| {
        let listed = run(&format!("sandbox ls --label batch=cli {filter}"));
        listed.lines().map(|line| line.rsplit(' ').next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let fork = |name: &str| format!("sandbox fork {} --count 2 --name {name} --label batch=cli", parent.id);
    let _elsewhere = world.create_with(US, json!({ "name": "cli-taken-2", "target": "us" }));
    assert!(user.run_err(&words(&fork("cli-taken"))).contains("cli-taken-2 already exists"));

    run(&fork("cli-batch"));
    run("sandbox stop cli-batch-2");

    assert_eq!(names("--state started,paused"), ["cli-batch-1"]);
    assert_eq!(run("sandbox stop --label batch=cli").lines().count(), 1);
    let mut terminal = Terminal::start(&user, "atoll sandbox rm --label batch=cli");
    terminal.answer("Delete 2 sandboxes? [y/N]: ", "\n");
    assert!(terminal.finish().contains("nothing was deleted"));
    assert_eq!(names("--state stopped").len(), 2);
    assert_eq!(run("sandbox rm --label batch=cli --state stopped").lines().count(), 2);
    assert_eq!(run("sandbox rm --label batch=cli"), "");
    assert_eq!(world.get(0, &format!("/sandbox/{}", parent.id)).json()["state"], "started");
}

pub fn rollback_prompt(world: &World) {
    if world.cluster.runtime == Runtime::Docker {
        return;
    }
    let (user, sandbox) = (User::logged_in(world), world.create(EU[0]));
    let id = &sandbox.id;
    user.run_ok(&["checkpoint", "create", id, "start", "--no-memory"]);
    assert_eq!(user.run_ok(&["checkpoint", "restore", id, "start"]), "");

    let mut terminal =
        Terminal::start(&user, &format!("atoll checkpoint restore {id} start && atoll checkpoint ls {id}"));
    terminal.answer("[Y/n]: ", "\n");

    let screen = terminal.finish();
    let timeline = screen.rsplit("CONTENTS").next().unwrap();
    let counts = ["(rolled back to start)", "before-rollback-"].map(|text| timeline.matches(text).count());
    assert_eq!(counts, [2, 1], "{screen}");
}

pub fn id_prefixes(world: &World) {
    let (user, sandbox) = (User::logged_in(world), world.create(EU[0]));
    let named = world.create_with(0, json!({ "name": &sandbox.id[..11] }));
    let id_of = |reference: &str| user.run_ok(&["sandbox", "exec", reference, "printf $DAYTONA_SANDBOX_ID"]);

    assert_eq!(id_of(&sandbox.id[..13]), sandbox.id);
    assert_eq!(id_of(&sandbox.id[..11]), named.id);
    assert!(user.run_err(&["sandbox", "rm", &sandbox.id[..12]]).contains("needs 13 characters"));
    assert!(user.run_err(&["sandbox", "rm", "0fffffff"]).contains("0fffffff not found"));
}

pub fn exec_options(world: &World) {
    let (user, sandbox) = (User::logged_in(world), world.create(EU[0]));
    std::fs::write(user.home.path().join("exec.env"), "A=file\nB='$two words'\n").unwrap();
    for transport in ["--separate-stderr", "--interactive"] {
        let exec = |options: &str, command: &str| {
            let prefix = format!("sandbox exec {transport} {options} {}", sandbox.id);
            let output = user.run(&[words(&prefix), vec![command]].concat(), "");
            (output.status.code(), String::from_utf8(output.stdout).unwrap())
        };

        let printed = exec("--env-file exec.env -e A=1 -w /etc", "echo $A $B $PWD; ls /dev/shm");

        assert_eq!(printed, (Some(0), "1 $two words /etc\n".to_owned()), "{transport}");
        assert_eq!(exec("--timeout 1", "sleep 600").0, Some(124), "{transport}");
        assert!(matches!(exec("-w /no-such", "echo ran"), (Some(1..), stdout) if stdout.is_empty()));
    }
}

/// The user's node is in another region than the sandbox.
pub fn missing_parts(world: &World) {
    let user = User::logged_in(world);
    let _sandbox = world.create_with(EU[0], json!({ "name": "cli-hints", "target": "eu" }));
    for (command, expected) in [
        ("checkpoint restore cli-hints nope", "no checkpoint nope: see `atoll checkpoint list cli-hints`"),
        (
            "checkpoint diff cli-hints --from nope",
            "no checkpoint nope: see `atoll checkpoint list cli-hints`",
        ),
        ("service logs cli-hints nope", "see `atoll service list cli-hints`"),
        ("checkpoint restore no-such nope", "no-such not found: see `atoll sandbox list`"),
    ] {
        let error = user.run_err(&words(command));
        assert!(error.contains(expected), "{command}: {error}");
    }
}
