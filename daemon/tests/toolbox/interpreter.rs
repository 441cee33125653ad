//! Interpreter contexts: persistent variables, output frames and termination.

use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;

use crate::world::{Socket, TIMEOUT, World, eventually};

const PATH: &str = "/process/interpreter/execute";

#[derive(Debug, Default)]
struct RunOutput {
    stdout: String,
    stderr: String,
    error: Value,
    controls: Vec<String>,
    frames: Vec<Value>,
    code: u16,
    reason: String,
}

async fn submit(world: &World, request: &Value) -> Socket {
    let (mut socket, _) = world.websocket(PATH, "").await;
    socket.send(Message::Text(request.to_string().into())).await.unwrap();
    socket
}

async fn next_frame(socket: &mut Socket) -> Value {
    let message = tokio::time::timeout(TIMEOUT, socket.next()).await.expect("a frame").unwrap().unwrap();
    serde_json::from_str(message.to_text().unwrap()).unwrap()
}

/// Collects frames until the socket closes.
async fn collect(mut socket: Socket) -> RunOutput {
    let mut output = RunOutput::default();
    let reading = async {
        loop {
            match socket.next().await.expect("a close frame").unwrap() {
                Message::Text(text) => {
                    let frame: Value = serde_json::from_str(&text).unwrap();
                    let text = frame["text"].as_str().unwrap_or_default();
                    match frame["type"].as_str().unwrap() {
                        "stdout" => output.stdout += text,
                        "stderr" => output.stderr += text,
                        "error" => output.error = frame.clone(),
                        "control" => output.controls.push(text.to_owned()),
                        other => panic!("{other}"),
                    }
                    output.frames.push(frame);
                }
                Message::Close(frame) => {
                    let frame = frame.unwrap();
                    return (u16::from(frame.code), frame.reason.to_string());
                }
                Message::Ping(_) | Message::Pong(_) => {}
                other => panic!("{other:?}"),
            }
        }
    };
    (output.code, output.reason) =
        tokio::time::timeout(TIMEOUT * 2, reading).await.expect("the socket closes");
    output
}

async fn run_with(world: &World, request: Value) -> RunOutput {
    collect(submit(world, &request).await).await
}

async fn run(world: &World, code: &str) -> RunOutput {
    run_with(world, json!({ "code": code })).await
}

/// Runs code, asserts that it succeeded, and returns its stdout.
async fn stdout(world: &World, code: &str) -> String {
    let output = run(world, code).await;
    assert_eq!((output.code, &output.error), (1000, &Value::Null), "{code}: {output:?}");
    output.stdout
}

async fn new_context(world: &World, request: Value) -> String {
    let context = world.post("/process/interpreter/context", request).await.expect(200).json();
    context["id"].as_str().unwrap().to_owned()
}

#[tokio::test]
#[ignore = "needs root"]
async fn variables_persist_within_a_context() {
    let world = World::new().await;
    let context = new_context(&world, json!({})).await;

    assert_eq!(stdout(&world, "import math\nx = 20\ndef f(): return x + 1").await, "");
    assert_eq!(stdout(&world, "x += 1; print(f(), math.floor(1.5), __name__)").await, "22 1 __main__\n");
    let elsewhere = run_with(&world, json!({ "code": "print(x)", "contextId": context })).await;

    assert_eq!((&elsewhere.error["name"], elsewhere.code), (&json!("NameError"), 1000));
    assert_eq!(elsewhere.controls, ["completed"]);
    let by_name = run_with(&world, json!({ "code": "print(x)", "contextId": "default" })).await;
    assert_eq!(by_name.stdout, "21\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn contexts_are_created_listed_and_deleted() {
    let world = World::new().await;
    stdout(&world, "pass").await;

    let created =
        world.post("/process/interpreter/context", json!({ "cwd": "/usr" })).await.expect(200).json();
    assert_eq!(
        (&created["cwd"], &created["language"], &created["active"]),
        (&json!("/usr"), &json!("python"), &json!(true))
    );
    assert!(created["createdAt"].as_str().unwrap().contains('T'));
    let id = created["id"].as_str().unwrap();
    let listed = world.get("/process/interpreter/context").await.expect(200).json();
    assert_eq!(listed, json!({ "contexts": [created] }));
    let location =
        run_with(&world, json!({ "code": "import os; print(os.getcwd(), os.getpid())", "contextId": id }));
    let location = location.await.stdout;
    let (cwd, pid) = location.trim().split_once(' ').unwrap();
    assert_eq!(cwd, "/usr");
    let deleted = world.delete(&format!("/process/interpreter/context/{id}")).await.expect(200).json();
    assert!(deleted["message"].is_string());

    let process = format!("/proc/{pid}");
    eventually("the interpreter has exited", async || !std::path::Path::new(&process).exists()).await;
    assert_eq!(world.get("/process/interpreter/context").await.json(), json!({ "contexts": [] }));
    let again = world.delete(&format!("/process/interpreter/context/{id}")).await;
    again.expect_error(404, "PROCESS_NOT_FOUND");
    let default = world.delete("/process/interpreter/context/default").await;
    default.expect_error(400, "BAD_REQUEST");
    for bad in [json!({ "language": "cobol" }), json!({ "cwd": "/no/such" }), json!({ "cwd": "/root" })] {
        world.post("/process/interpreter/context", bad).await.expect_error(400, "BAD_REQUEST");
    }
    world.get(PATH).await.expect_error(400, "BAD_REQUEST");
}

#[tokio::test]
#[ignore = "needs root"]
async fn context_count_is_limited() {
    let world = World::new().await;
    for _ in 0..64 {
        new_context(&world, json!({})).await;
    }

    let one_more = world.post("/process/interpreter/context", json!({})).await;

    one_more.expect_error(409, "CONFLICT");
    assert_eq!(stdout(&world, "print('the default one is besides')").await, "the default one is besides\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn all_output_methods_are_captured_in_order() {
    let world = World::new().await;

    let code = "import os, subprocess, sys
print('print'); os.write(1, b'write\\n'); subprocess.run(['echo', 'child']); os.system('echo shell')
sys.stdout.write('no newline'); sys.stdout.flush(); print(); print('ä€😀')
print('err', file=sys.stderr); os.write(2, b'raw err\\n'); sys.stdout.buffer.write(b'\\xff'); print('last', end='')";
    let output = run(&world, code).await;

    assert_eq!(output.stdout, "print\nwrite\nchild\nshell\nno newline\nä€😀\n\u{fffd}last");
    assert_eq!((output.stderr.as_str(), output.code), ("err\nraw err\n", 1000));
    assert_eq!(output.frames.last().unwrap(), &json!({ "type": "control", "text": "completed" }));
    assert_eq!(output.controls.len(), 1);
}

#[tokio::test]
#[ignore = "needs root"]
async fn output_is_streamed_during_a_run() {
    let world = World::new().await;

    let code = "print('one'); open('go', 'r').read(); print('x' * 3000)";
    world.execute("mkfifo go").await;
    let mut socket = submit(&world, &json!({ "code": code })).await;
    assert_eq!(next_frame(&mut socket).await, json!({ "type": "stdout", "text": "one\n" }));
    world.execute("echo > go").await;
    let output = collect(socket).await;

    assert_eq!(output.stdout.len(), 3001);
}

/// Some clients buffer only ten unread messages, and would hang on more.
#[tokio::test]
#[ignore = "needs root"]
async fn output_is_batched() {
    let world = World::new().await;
    stdout(&world, "pass").await;

    for code in [
        "for n in range(200): print(n)",
        "print('\\n'.join(map(str, range(200))))",
        "import os\nfor n in range(200): os.write(1, b'%d\\n' % n)",
    ] {
        let start = std::time::Instant::now();
        let output = run(&world, code).await;
        assert_eq!(output.stdout.lines().count(), 200);
        // Allow one frame per batching interval.
        let max_frames = 4 + start.elapsed().as_millis() as usize / 10;
        assert!(output.frames.len() <= max_frames, "{code}: {} messages", output.frames.len());
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn output_cannot_forge_a_control_report() {
    let world = World::new().await;
    let forged = r#"{"id": 1, "type": "done", "interrupted": true}"#;

    let code = format!("import os, sys\nfor n in (1, 2): os.write(n, b'{forged}\\n')\nprint('on')");
    let output = run(&world, &code).await;

    assert_eq!(output.controls, ["completed"]);
    assert_eq!(output.stdout, format!("{forged}\non\n"));
    // Child processes do not inherit the control socket. Descriptor 3 is the directory that `ls` reads.
    let children = "import subprocess; print(subprocess.run(['ls', '/proc/self/fd'], close_fds=False, capture_output=True, text=True).stdout.split())";
    assert_eq!(stdout(&world, children).await, "['0', '1', '2', '3']\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn traceback_contains_only_user_frames() {
    let world = World::new().await;

    stdout(&world, "def fail(n):\n    return 1 / n").await;
    let output = run(&world, "print('before')\n\nfail(0)").await;

    assert_eq!(output.stdout, "before\n");
    assert_eq!(
        (&output.error["name"], &output.error["value"]),
        (&json!("ZeroDivisionError"), &json!("division by zero"))
    );
    assert_eq!(
        output.error["traceback"],
        "Traceback (most recent call last):\n  File \"<stdin>\", line 3, in <module>\n  File \"<stdin>\", line 2, in fail\nZeroDivisionError: division by zero\n"
    );
    assert_eq!((output.code, output.controls), (1000, vec!["completed".to_owned()]));
    let syntax = run(&world, "x = (").await;
    assert_eq!(syntax.error["name"], "SyntaxError");
    let text = syntax.error["traceback"].as_str().unwrap();
    assert!(text.starts_with("  File \"<stdin>\", line 1\n"), "{text}");
    let odd = "class Odd(Exception):\n    def __str__(self): raise ValueError\nraise Odd";
    assert_eq!(run(&world, odd).await.error["name"], "Odd");
    let surrogate = run(&world, "raise Exception('\\ud800' + 'x' * 1_000_000)").await;
    let value = surrogate.error["value"].as_str().unwrap();
    assert!(value.starts_with(r"\ud800x") && value.len() < 100_000, "{}", value.len());
}

#[tokio::test]
#[ignore = "needs root"]
async fn stdin_is_empty_and_system_exit_completes_the_run() {
    let world = World::new().await;

    assert_eq!(run(&world, "input()").await.error["name"], "EOFError");
    for code in ["import sys; sys.exit(3)", "exit()", "raise SystemExit"] {
        let output = run(&world, code).await;
        assert_eq!(
            (output.code, &output.error, output.controls),
            (1000, &Value::Null, vec!["completed".to_owned()]),
            "{code}"
        );
    }
    assert_eq!(run(&world, "import sys; sys.exit('because')").await.stderr, "because\n");
    // Later runs are not affected.
    assert_eq!(run(&world, "input()").await.error["name"], "EOFError");
    run(&world, "import os, sys; sys.stdout.close(); sys.stderr.close(); os.close(0)").await;
    assert_eq!(stdout(&world, "print('still here')").await, "still here\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn forked_child_exits_at_the_end_of_the_code() {
    let world = World::new().await;

    let code = "import os\npid = os.fork()\nif pid: os.waitpid(pid, 0)\nprint('parent' if pid else 'child')";
    let first = stdout(&world, code).await;

    assert_eq!(first, "child\nparent\n");
    assert_eq!(stdout(&world, "print(pid > 0)").await, "True\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn request_variables_apply_to_one_run() {
    let world = World::new().await;

    let show = "import os; print(os.environ.get('A'), os.environ.get('FROM_CONFIG'), os.environ.get('B'))";
    let code = format!("{show}; os.environ['B'] = 'set'");
    let envs = json!({ "A": "1", "FROM_CONFIG": "no" });
    let output = run_with(&world, json!({ "code": code, "envs": envs })).await;

    assert_eq!(output.stdout, "1 no None\n");
    assert_eq!(stdout(&world, show).await, "None yes set\n");
    let bad = run_with(&world, json!({ "code": "", "envs": { "A-B": "1" } })).await;
    assert_eq!(bad.code, 1008);
}

#[tokio::test]
#[ignore = "needs root"]
async fn runs_in_a_context_execute_in_order() {
    let world = World::new().await;
    let other = new_context(&world, json!({})).await;
    world.execute("mkfifo go").await;

    let code = "seen = [1]; print('runs'); open('go').read()";
    let mut first = submit(&world, &json!({ "code": code })).await;
    next_frame(&mut first).await;
    let mut rest = Vec::new();
    for number in 2..6 {
        let code = format!("seen.append({number}); print(seen)");
        let mut socket = submit(&world, &json!({ "code": code })).await;
        // The pong confirms that the daemon has read the request.
        socket.send(Message::Ping("p".into())).await.unwrap();
        assert_eq!(socket.next().await.unwrap().unwrap(), Message::Pong("p".into()));
        rest.push(socket);
    }
    let concurrent = run_with(&world, json!({ "code": "print('beside')", "contextId": other })).await;
    assert_eq!(concurrent.stdout, "beside\n");
    world.execute("echo > go").await;

    assert_eq!(collect(first).await.code, 1000);
    let last = collect(rest.pop().unwrap()).await;
    assert_eq!(last.stdout, "[1, 2, 3, 4, 5]\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn full_queue_rejects_runs() {
    let world = World::new().await;
    let mut sockets =
        vec![submit(&world, &json!({ "code": "print('runs')\nimport time; time.sleep(300)" })).await];
    next_frame(&mut sockets[0]).await;

    let mut rejection = None;
    for _ in 0..40 {
        let mut socket = submit(&world, &json!({ "code": "pass" })).await;
        socket.send(Message::Ping("p".into())).await.unwrap();
        match socket.next().await.unwrap().unwrap() {
            Message::Pong(_) => sockets.push(socket),
            Message::Close(frame) => {
                rejection = frame;
                break;
            }
            other => panic!("{other:?}"),
        }
    }

    let rejection = rejection.expect("a run is rejected");
    assert_eq!(u16::from(rejection.code), 1008);
    assert!(rejection.reason.contains("queued runs"), "{}", rejection.reason);
}

#[tokio::test]
#[ignore = "needs root"]
async fn timeout_interrupts_and_preserves_the_context() {
    let world = World::new().await;
    stdout(&world, "pass").await;

    for code in ["kept = 1\nwhile True: pass", "import time; time.sleep(300)"] {
        let output = run_with(&world, json!({ "code": code, "timeout": 1 })).await;
        assert_eq!(
            (output.code, &output.error["name"]),
            (4008, &json!("KeyboardInterrupt")),
            "{code}: {output:?}"
        );
        assert_eq!(output.controls, ["interrupted"]);
    }
    // SIGINT kills the child, and the code sees its exit status.
    let shell = json!({ "code": "import os; print(os.system('exec sleep 300') & 127)", "timeout": 1 });
    let output = run_with(&world, shell).await;
    assert_eq!((output.code, output.stdout.as_str()), (4008, "2\n"));

    assert_eq!(stdout(&world, "print(kept)").await, "1\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn ignored_interrupt_restarts_the_interpreter() {
    let world = World::new().await;
    stdout(&world, "pass").await;
    let code = "import os, signal, subprocess, time
child = subprocess.Popen(['sleep', '300'])
kept = 1; print(child.pid, flush=True)
while True:
    try: time.sleep(300)
    except BaseException: pass";

    let output = run_with(&world, json!({ "code": code, "timeout": 1 })).await;

    assert_eq!((output.code, output.controls), (4008, vec!["interrupted".to_owned()]));
    assert!(output.reason.contains("variables are lost"), "{}", output.reason);
    let child = format!("/proc/{}", output.stdout.trim());
    eventually("the child has exited", async || !std::path::Path::new(&child).exists()).await;
    assert_eq!(run(&world, "print(kept)").await.error["name"], "NameError");

    let default = "import signal; signal.signal(signal.SIGINT, signal.SIG_DFL)\nwhile True: pass";
    let output = run_with(&world, json!({ "code": default, "timeout": 1 })).await;
    assert_eq!((output.code, output.controls), (4008, vec!["interrupted".to_owned()]));
    assert!(output.reason.contains("variables are lost"), "{}", output.reason);
}

#[tokio::test]
#[ignore = "needs root"]
async fn crash_is_reported_and_the_next_run_restarts() {
    let world = World::new().await;
    let context = new_context(&world, json!({})).await;
    let run = async |code: &str| run_with(&world, json!({ "code": code, "contextId": context })).await;

    let exited = run("print('last words'); import os; os._exit(7)").await;
    let killed = run("import os; os.kill(os.getpid(), 9)").await;
    let silent =
        run("import os\nfor n in range(3, 50):\n    try: os.close(n)\n    except OSError: pass\nprint('on')")
            .await;

    assert_eq!((exited.code, exited.stdout.as_str()), (1011, "last words\n"));
    assert!(exited.reason.contains("code 7") && exited.controls.is_empty(), "{exited:?}");
    assert_eq!(killed.code, 1011);
    assert!(killed.reason.contains("signal 9"), "{}", killed.reason);
    assert_eq!(silent.code, 1011, "{silent:?}");
    assert_eq!(run("print('again')").await.stdout, "again\n");
    // An exit between runs is detected too.
    let go = world.home().join("go");
    let exit_later = format!(
        "import os, threading, time
def exit_later():
    while not os.path.exists({go:?}): time.sleep(0.01)
    os._exit(1)
threading.Thread(target=exit_later).start()"
    );
    assert_eq!(run(&exit_later).await.code, 1000);
    std::fs::write(&go, "").unwrap();
    eventually("the context is listed as inactive", async || {
        world.get("/process/interpreter/context").await.json()["contexts"][0]["active"] == false
    })
    .await;
    assert_eq!(run("print('and again')").await.stdout, "and again\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn disconnect_cancels_the_run() {
    let world = World::new().await;

    let code = "kept = 2\ntry:\n    print('runs')\n    while True: pass\nfinally: stopped = True";
    let mut socket = submit(&world, &json!({ "code": code, "timeout": 0 })).await;
    next_frame(&mut socket).await;
    let waiting = submit(&world, &json!({ "code": "never = True" })).await;
    drop(waiting);
    drop(socket);

    assert_eq!(stdout(&world, "print(kept, stopped, 'never' in globals())").await, "2 True False\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn deleting_a_context_cancels_its_runs() {
    let world = World::new().await;
    let context = new_context(&world, json!({})).await;
    let mut running =
        submit(&world, &json!({ "code": "print('runs')\nwhile True: pass", "contextId": context })).await;
    next_frame(&mut running).await;
    let mut waiting = submit(&world, &json!({ "code": "pass", "contextId": context })).await;
    // The pong confirms that the daemon has queued the run.
    waiting.send(Message::Ping("p".into())).await.unwrap();
    assert_eq!(waiting.next().await.unwrap().unwrap(), Message::Pong("p".into()));

    world.delete(&format!("/process/interpreter/context/{context}")).await.expect(200);

    for socket in [running, waiting] {
        let output = collect(socket).await;
        assert_eq!((output.code, output.reason.as_str()), (1008, "the context was deleted"));
    }
    let after = run_with(&world, json!({ "code": "pass", "contextId": context })).await;
    assert_eq!(after.code, 1008);
}

#[tokio::test]
#[ignore = "needs root"]
async fn invalid_requests_are_rejected() {
    let world = World::new().await;

    for (message, code) in [
        (Message::Text("{".into()), 1002),
        (Message::Text("{}".into()), 1002),
        (Message::Text(r#"{"code": 7}"#.into()), 1002),
        (Message::Binary(vec![0xff].into()), 1002),
        (Message::Text(r#"{"code": "", "contextId": "nobody"}"#.into()), 1008),
        (Message::Text(r#"{"code": "", "timeout": -1}"#.into()), 1008),
        (Message::Text(format!(r#"{{"code": "{}"}}"#, "x".repeat(5_000_000)).into()), 1009),
    ] {
        let summary: String = message.to_string().chars().take(40).collect();
        let (mut socket, _) = world.websocket(PATH, "").await;
        // An oversized message may be rejected while it is being sent.
        let _ = socket.send(message).await;
        assert_eq!(collect(socket).await.code, code, "{summary}");
    }
    let nul = run(&world, "print('a')\u{0}").await;
    assert_eq!(nul.code, 1000);
    assert!(nul.error["name"].is_string());
}

#[tokio::test]
#[ignore = "needs root"]
async fn slow_client_is_disconnected_and_its_run_cancelled() {
    let world = World::new().await;

    let code = "try:\n    while True: print('x' * 1000)\nfinally: stopped = True";
    let slow_client = submit(&world, &json!({ "code": code })).await;
    // The second run starts once the first has been cancelled.
    let after = submit(&world, &json!({ "code": "print(stopped)" })).await;

    assert_eq!(collect(after).await.stdout, "True\n");
    assert_eq!(collect(slow_client).await.code, 1008);
    let peak = crate::processes::status_kib(world.pid(), "VmHWM");
    assert!(peak < 40 * 1024, "peak memory was {peak} KiB");
}

#[tokio::test]
#[ignore = "needs root"]
async fn large_output_is_complete() {
    let world = World::new().await;

    let output = run(&world, "for n in range(200_000): print(n)").await;

    let expected: String = (0..200_000).map(|number| format!("{number}\n")).collect();
    assert!(output.stdout == expected, "{} of {} bytes", output.stdout.len(), expected.len());
    assert_eq!(output.code, 1000);
}

#[tokio::test]
#[ignore = "needs root"]
async fn background_output_does_not_block_runs() {
    let world = World::new().await;

    let code = "import subprocess\nchild = subprocess.Popen('while :; do echo noise; done', shell=True)";
    assert_eq!(run(&world, code).await.code, 1000);
    let second = run(&world, "child.kill(); child.wait(); print('mine')").await;

    assert!(second.stdout.ends_with("mine\n"), "{}", second.stdout.len());
}

#[tokio::test]
#[ignore = "needs root"]
async fn missing_python_is_reported() {
    let world = World::new().await;
    world.post("/env", json!({ "set": { "PATH": "/no/such" } })).await.expect(200);

    world.post("/process/interpreter/context", json!({})).await.expect_error(400, "BAD_REQUEST");
    let output = run(&world, "pass").await;

    assert_eq!(
        (output.code, output.reason.as_str()),
        (1011, "there is no python3 or python in the sandbox's PATH")
    );
}
