//! Tests that commands and file operations behave as on an ordinary Linux machine, on both kernels, and that
//! a failure caused by one of the sandbox's limits names that limit.

use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{TestResponse, TestSandbox, World};

pub const TESTS: &[TestCase] = &[
    ("commands::oom_kill_is_reported_by_every_api", oom_kill),
    ("commands::sessions_work_on_a_full_disk", full_disk),
    ("commands::uploads_and_moves_respect_existing_files", existing_files),
    ("commands::stdout_and_stderr_keep_their_order", output_order),
    ("commands::account_changes_apply_to_the_next_request", account_changes),
    ("commands::renames_and_hard_links_work_after_a_fork", rename_after_fork),
    ("commands::prompt_shows_the_sandbox_name", prompt),
];
pub const SHARED_KERNEL_TESTS: &[TestCase] = &[
    ("commands::process_limit_is_reported", process_limit),
    ("commands::only_the_daemon_has_a_raised_priority", priorities),
];
pub const GVISOR_TESTS: &[TestCase] = &[
    ("commands::affinity_matches_the_cpu_count", affinity),
    ("commands::oom_kill_counts_all_processes", combined_oom_kill),
];

struct Toolbox<'w> {
    world: &'w World,
    sandbox: TestSandbox<'w>,
}

impl Toolbox<'_> {
    fn create(world: &World, request: Value) -> Toolbox<'_> {
        Toolbox { world, sandbox: world.create_and_wait(0, request) }
    }

    fn post(&self, path: &str, body: Value) -> TestResponse {
        self.world.send(self.world.toolbox(0, &self.sandbox, Method::POST, path).timeout(TIMEOUT).json(&body))
    }

    /// Uploads a file with the contents `1`.
    fn upload(&self, path: &str) -> TestResponse {
        self.post(&format!("/files/upload-v2?path={path}"), json!(1))
    }

    fn execute(&self, command: &str) -> Value {
        self.post("/process/execute", json!({ "command": command })).expect(200).json()
    }

    #[track_caller]
    fn run(&self, command: &str) -> String {
        let response = self.execute(command);
        assert_eq!(response["exitCode"], 0, "{command}: {response}");
        text(&response["result"])
    }

    fn run_in_session(&self, id: &str, command: &str) -> String {
        self.post("/process/session", json!({ "sessionId": id })).expect(201);
        let response = self.post(&format!("/process/session/{id}/exec"), json!({ "command": command }));
        text(&response.expect(200).json()["output"])
    }

    /// Runs a job until it exits, and returns its log.
    fn run_job(&self, request: Value, input: Option<&str>) -> String {
        let id = text(&self.post("/v2/processes", request).expect(201).json()["id"]);
        if let Some(input) = input {
            self.post(&format!("/v2/processes/{id}/stdin"), json!({ "data": input })).expect(204);
        }
        let page = self.world.eventually(TIMEOUT, || {
            let request =
                self.world.toolbox(0, &self.sandbox, Method::GET, &format!("/v2/processes/{id}/logs"));
            let page = self.world.send(request).expect(200).json();
            (page["eof"] == true, page)
        });
        page["frames"].as_array().expect("frames").iter().map(|frame| text(&frame["data"])).collect()
    }

    fn restart(&self) {
        let path = format!("/sandbox/{}", self.sandbox.id);
        for (action, expected) in [("stop", "stopped"), ("start", "started")] {
            self.world.api(0, Method::POST, &format!("{path}/{action}"), None).expect(200);
            self.wait_for_state(expected);
        }
    }

    fn wait_for_state(&self, expected: &str) {
        self.world.eventually(TIMEOUT, || {
            let info = self.world.get(0, &format!("/sandbox/{}", self.sandbox.id)).json();
            (info["state"] == expected, info)
        });
    }
}

fn text(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}

#[track_caller]
fn assert_contains(output: &str, expected: &str) {
    assert!(output.contains(expected), "{expected:?} is not in {output:?}");
}

fn oom_kill(world: &World) {
    const ALLOCATE: &str = "b'x' * (2 << 30)";
    const NOTICE: &str = "was OOM-killed: the sandbox reached its memory limit of 1 GiB";
    let toolbox = Toolbox::create(world, json!({ "memory": 1 }));
    let command = format!("printf partial; python3 -c \"{ALLOCATE}\"");

    let response = toolbox.execute(&command);
    assert_eq!((&response["exitCode"], &response["stdout"]), (&json!(137), &json!("partial")));
    assert_contains(&text(&response["stderr"]), &format!("\natoll: the command {NOTICE}"));
    assert_contains(&toolbox.run_in_session("s", &command), NOTICE);
    for request in [json!({ "shellCommand": command }), json!({ "code": ALLOCATE, "language": "python" })] {
        assert_contains(&toolbox.run_job(request, None), NOTICE);
    }
    assert_contains(
        &toolbox.run_job(json!({ "kind": "pty" }), Some(&format!("{command}; exit 0\n"))),
        NOTICE,
    );

    assert_eq!(toolbox.execute("kill -9 $$")["result"], "", "not every SIGKILL is an OOM kill");
}

fn combined_oom_kill(world: &World) {
    let toolbox = Toolbox::create(world, json!({ "memory": 1 }));
    // Each process fits alone. The parent is the larger one when they reach the limit together.
    let program = "import os, time
heap = b'x' * (650 << 20)
if os.fork(): os.wait()
else: del heap; heap = [(b'y' * (10 << 20), time.sleep(0.1)) for _ in range(50)]";

    let response = toolbox.execute(&format!("python3 -c \"{program}\""));

    assert_eq!(response["exitCode"], 137, "{response}");
    assert_contains(&text(&response["stderr"]), "was OOM-killed");
    assert_eq!(toolbox.execute("echo alive")["result"], "alive\n");
}

fn priorities(world: &World) {
    let toolbox = Toolbox::create(world, json!({}));

    // Field 19 is the nice value.
    assert_eq!(toolbox.run("cut -d' ' -f19 /proc/1/stat /proc/self/stat"), "-20\n0\n");
}

fn process_limit(world: &World) {
    let toolbox = Toolbox::create(world, json!({}));

    let response = toolbox.execute(
        "python3 -c 'import _thread, time\nwhile True: _thread.start_new_thread(time.sleep, (600,))'",
    );

    assert_contains(&text(&response["stderr"]), "atoll: the sandbox reached its limit of 2048 processes");
}

fn full_disk(world: &World) {
    const FILL: &str =
        "fallocate -l $(($(df --output=avail . | tail -n 1) - 4096))K big; cat /dev/zero >>rest";
    const TOP_UP: &str = "sync -f .; while head -c 4096 /dev/zero >>rest; do :; done; true";
    const NOTICE: &str = "the sandbox reached its disk limit of 1 GiB";
    let toolbox = Toolbox::create(world, json!({ "disk": 1 }));
    let numbers: String = (1..=50_000).map(|number| format!("{number}\n")).collect();

    let output = toolbox.run_in_session("filling", &format!("({FILL}) 2>&1; seq 50000; false"));
    assert!(output.contains(&numbers), "the log must not lose output");
    assert_contains(output.lines().last().expect("a line"), NOTICE);
    toolbox.run(TOP_UP);
    assert_contains(&toolbox.upload("file").expect(422).body, NOTICE);
    assert!(toolbox.run_in_session("full", "seq 50000") == numbers);

    toolbox.restart();
    toolbox.run(TOP_UP);
    assert_contains(&toolbox.run_job(json!({ "kind": "pty" }), Some("echo =$((6 * 7)); exit\n")), "=42");
    assert_eq!(toolbox.run_in_session("cleanup", "rm big rest && echo removed"), "removed\n");
    toolbox.upload("file").expect(200);
}

fn existing_files(world: &World) {
    let toolbox = Toolbox::create(world, json!({}));
    toolbox.run("mkdir dir && echo old | tee readonly foreign shared linked dir/file && ln linked link && ln -s new dangling
        chmod 444 readonly && chmod 666 shared && chmod 555 dir && sudo chown root foreign shared");

    for name in ["readonly", "foreign"] {
        toolbox.upload(name).expect(403);
        let edit = json!({ "files": [name], "pattern": "old", "newValue": "new" });
        assert_contains(&toolbox.post("/files/replace", edit).body, "Permission denied");
    }
    for name in ["shared", "linked", "dir/file", "dangling"] {
        toolbox.upload(name).expect(200);
    }
    toolbox.post("/files/move?source=new&destination=readonly", json!({})).expect(409);
    toolbox.post("/files/move?source=missing&destination=other", json!({})).expect(404);
    toolbox.post("/files/move?source=new&destination=moved", json!({})).expect(200);

    assert_eq!(toolbox.run("cat readonly foreign shared link dir/file moved"), "old\nold\n1111");
    assert_eq!(toolbox.run("stat -c %U:%a shared; find . /tmp -name '.atoll-*'"), "root:666\n");
    // This file is a mount point.
    toolbox.run("sudo chown $USER: /etc /etc/hostname");
    toolbox.upload("/etc/hostname").expect(200);
    assert_eq!(toolbox.run("cat /etc/hostname"), "1");
}

fn rename_after_fork(world: &World) {
    let parent = Toolbox::create(world, json!({}));
    parent.run("git init -q repo && cd repo && mkdir src && echo kept >src/file && git add src");
    parent.run("echo first >a && ln a b");
    let created =
        world.api(0, Method::POST, &format!("/sandbox/{}/fork", parent.sandbox.id), Some(json!({})));
    let fork = Toolbox { world, sandbox: world.track(&created.expect(200).json()) };
    fork.wait_for_state("started");

    assert_eq!(fork.run("cd repo && git mv src lib && ls && cat lib/file"), "lib\nkept\n");
    assert_eq!(fork.run("echo second >>a && cat b"), "first\nsecond\n");
}

fn output_order(world: &World) {
    let toolbox = Toolbox::create(world, json!({}));
    let command = "for i in {1..90}; do if ((i % 3 && i % 7)); then echo $i; else echo $i >&2; fi; done";
    let expected: String = (1..=90).map(|number| format!("{number}\n")).collect();

    assert_eq!(toolbox.run(command), expected);
    assert_eq!(toolbox.run_job(json!({ "shellCommand": command }), None), expected);
    assert_eq!(toolbox.run("echo a >/dev/stderr; echo b >/dev/stdout; sleep 600 &"), "a\nb\n");
    assert_eq!(toolbox.run("python3 -c 'print(\"x\" * 3_000_000)'").len(), 3_000_001);
}

fn account_changes(world: &World) {
    let toolbox = Toolbox::create(world, json!({}));
    toolbox.post("/env", json!({ "set": { "KEPT": "yes" } })).expect(200);
    toolbox.run("sudo groupadd team && sudo install -d -g team -m 770 /srv/team");
    toolbox.upload("/srv/team/file").expect(403);

    toolbox.run("sudo usermod -aG team -s /bin/sh $USER");
    toolbox.upload("/srv/team/file").expect(200);
    assert_eq!(toolbox.run("echo $(cat /srv/team/file) $SHELL $KEPT"), "1 /bin/sh yes\n");

    toolbox.run("sudo gpasswd -d $USER team");
    toolbox.upload("/srv/team/file").expect(403);

    // Changes are ignored while anyone but root can modify the account files.
    for command in [
        "chown daytona /etc && usermod -aG team daytona",
        "chmod 666 /etc/passwd && chown root /etc",
        "chmod 664 /etc/group && chmod 644 /etc/passwd",
    ] {
        toolbox.run(&format!("sudo sh -c '{command}'"));
        toolbox.upload("/srv/team/file").expect(403);
    }
}

fn prompt(world: &World) {
    let toolbox = Toolbox::create(world, json!({ "name": "e2e-prompt" }));

    let screen = toolbox.run_job(json!({ "kind": "pty" }), Some("exit\n"));

    assert!(screen.contains("daytona@e2e-prompt") && !screen.contains(&toolbox.sandbox.id), "{screen:?}");
    assert_eq!(toolbox.run("hostname").trim(), toolbox.sandbox.id);
}

fn affinity(world: &World) {
    let toolbox = Toolbox::create(world, json!({ "cpu": 1 }));

    assert_eq!(toolbox.run("python3 -c 'import os; print(len(os.sched_getaffinity(0)))'"), "1\n");
}
