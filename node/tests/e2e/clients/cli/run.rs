//! `atoll run`, `atoll sandbox exec` and `atoll sandbox forward`.

use serde_json::Value;

use super::{TIMEOUT, Terminal, User};
use crate::harness::world::{EU, US, World};

const CTRL_C: &str = "\x03";

pub fn exec(world: &World) {
    let (user, sandbox) = (User::logged_in(world), world.create(EU[0]));
    let command = r"echo out; printf 'err\377' >&2";
    assert_eq!(user.run(&["sandbox", "exec", &sandbox.id, command], "").stdout, b"out\nerr\xff");
    let separate = user.run(&["sandbox", "exec", "--separate-stderr", &sandbox.id, command], "");
    assert_eq!((separate.stdout, separate.stderr), (b"out\n".to_vec(), b"err\xff".to_vec()));

    let exec = format!("exec atoll sandbox exec {}", sandbox.id);
    let mut terminal = Terminal::start(&user, &format!("{exec} 'echo $$ >pid; printf working; sleep 600'"));
    terminal.answer("working", CTRL_C);
    terminal.finish();
    world.eventually(TIMEOUT, || {
        let (code, output) = world.exec(US, &sandbox, "test ! -e /proc/$(cat pid)");
        (code == 0, output)
    });

    // Closing the pipe must not kill the command.
    Terminal::start(&user, &format!("{exec} 'seq 100000; sleep 1; touch finished' | head -1")).finish();
    assert_eq!(world.exec(US, &sandbox, "test -e finished").0, 0);
}

pub fn one_off(world: &World) {
    let user = User::logged_in(world);
    std::fs::write(user.home.path().join(".env"), "\u{feff}# comment\r\nA=\"a b\"\r\nB=file\r\n").unwrap();
    let run = |args: &[&str], input| user.run(&[&["run", "--label", "cli=run"], args].concat(), input);
    let running = || {
        let sandboxes: Vec<Value> = serde_json::from_str(&user.run_ok(&["sandbox", "ls", "--json"])).unwrap();
        sandboxes
            .iter()
            .filter(|sandbox| sandbox["labels"]["cli"] == "run" && sandbox["desiredState"] != "destroyed")
            .count()
    };

    let output = run(&["--env-file", ".env", "-e", "B=flag", "--", "echo $A; echo $B >&2; exit 3"], "");
    assert_eq!(
        (output.status.code(), output.stdout, output.stderr),
        (Some(3), b"a b\n".to_vec(), b"flag\n".to_vec())
    );
    let output = run(&["-i", "--image", &world.cluster.ready.default_snapshot, "cat"], "input");
    assert_eq!(output.stdout, b"input", "{output:?}");
    let endless = "atoll run --label cli=run 'while echo y; do sleep 0.1; done' 2>&1 | head -1";
    assert_eq!(Terminal::start(&user, endless).finish(), "y\r\n");

    let mut terminal = Terminal::start(&user, "exec atoll run --label cli=run 'echo working; sleep 600'");
    terminal.wait_for("working");
    world.eventually(TIMEOUT, || (running() == 1, "only the current sandbox exists"));
    terminal.answer("working", CTRL_C);
    terminal.finish();
    world.eventually(TIMEOUT, || (running() == 0, "the sandbox is deleted"));
}

pub fn forward(world: &World) {
    let user = User::logged_in(world);
    let created = user.run(&["sandbox", "create", "cli-forward", "--region", "eu", "--memory", "1.5G"], "");
    assert!(String::from_utf8_lossy(&created.stderr).contains("rounded up to 2 GiB"), "{created:?}");
    let info = world.get(US, "/sandbox/cli-forward").expect(200).json();
    let sandbox = world.track(&info);
    assert_eq!((&info["memory"], &info["target"]), (&2.into(), &"eu".into()));
    world.serve(&sandbox, 8000, "python3 -m http.server 8000");

    let mut terminal = Terminal::start(&user, "exec atoll sandbox forward cli-forward 0:8000");
    let url = format!("http://{}", terminal.wait_for(" ->").trim_end_matches(" ->"));
    world.eventually(TIMEOUT, || {
        let page = world.try_send(world.http.get(&url)).map(|response| response.body);
        (page.as_ref().is_ok_and(|page| page.contains("Directory listing")), format!("{page:?}"))
    });
    terminal.answer("Ctrl-C", CTRL_C);
    terminal.finish();

    assert!(user.run_err(&["sandbox", "stop", "no-such", "cli-forward"]).contains("1 of 2 failed: no-such"));
    for (command, argument) in [("forward", "0:8000"), ("exec", "true")] {
        let error = user.run_err(&["sandbox", command, "cli-forward", argument]);
        assert!(error.contains("`atoll sandbox start cli-forward`"), "{error}");
    }
}
