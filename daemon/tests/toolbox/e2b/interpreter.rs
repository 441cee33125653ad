//! E2B's code interpreter at the wire level. The ignored tests belong to the `e2b` suite, which installs R and Java.

use std::os::unix::fs::DirBuilderExt;

use serde_json::{Value, json};

use super::world_with_sudo;
use crate::world::{World, eventually};

const CONTEXTS: &str = "/e2b/interpreter/contexts";
const EXECUTE: &str = "/e2b/interpreter/execute";

/// Runs code and returns its lines of one type. Fails if the code raises an error, unless that type is `error`.
async fn execute(world: &World, request: Value, kind: &str) -> Vec<Value> {
    let text = world.post(EXECUTE, request).await.expect(200).text();
    println!("{text:.2000}");
    assert!(text.ends_with("{\"type\":\"end_of_execution\"}\n"));
    let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert!(kind == "error" || lines.iter().all(|line| line["type"] != "error"));
    lines.into_iter().filter(|line| line["type"] == kind).collect()
}

/// The default context of a language.
struct Context<'w>(&'w World, &'static str);

impl Context<'_> {
    async fn lines(&self, code: &str, kind: &str) -> Vec<Value> {
        execute(self.0, json!({ "language": self.1, "code": code }), kind).await
    }

    async fn texts(&self, code: &str, kind: &str) -> Vec<String> {
        let lines = self.lines(code, kind).await;
        lines.iter().map(|line| line["text"].as_str().unwrap().to_owned()).collect()
    }

    async fn assert_results(&self, cases: &[(&str, &str)]) {
        for (code, expected) in cases {
            assert_eq!(self.texts(code, "result").await, [*expected], "{code}");
        }
    }

    /// Returns the text of the result, with the variable `FROM_CONFIG` overridden and `ONCE` added.
    async fn result_with_variables(&self, code: &str) -> Value {
        let variables = json!({ "FROM_CONFIG": "no", "ONCE": "'é\"" });
        let request = json!({ "language": self.1, "code": code, "env_vars": variables });
        execute(self.0, request, "result").await[0]["text"].clone()
    }

    /// Disconnects from a run after it has created the file `started`.
    async fn interrupt(&self, code: &str) {
        let started = self.0.home().join("started");
        tokio::select! {
            lines = self.lines(code, "error") => panic!("the run ended: {lines:?}"),
            () = eventually("the run has started", async || started.exists()) => {}
        }
        std::fs::remove_file(started).unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn contexts_are_listed_in_order_of_creation() {
    let world = World::new().await;
    let mut expected = vec![json!("python"), json!("javascript")];
    for _ in 0..4 {
        expected.push(world.post(CONTEXTS, json!({ "language": "bash" })).await.json()["id"].clone());
    }
    world.post(&format!("{CONTEXTS}/{}/restart", expected[2].as_str().unwrap()), json!({})).await.expect(200);

    let listed = world.get(CONTEXTS).await.json();

    let ids: Vec<_> = listed.as_array().unwrap().iter().map(|context| context["id"].clone()).collect();
    assert_eq!(ids, expected);
}

#[tokio::test]
#[ignore = "needs root"]
async fn context_in_a_directory_of_root_runs_as_root_only_with_sudo() {
    for (sudo, status) in [("exit 0", 200), ("exit 1", 400)] {
        let world = world_with_sudo(sudo).await;
        let private = world.dir.path().join("private");
        std::fs::DirBuilder::new().mode(0o700).create(&private).unwrap();

        let created =
            world.post(CONTEXTS, json!({ "language": "bash", "cwd": private })).await.expect(status);

        if status == 200 {
            let request = json!({ "context_id": created.json()["id"], "code": "echo $UID $HOME" });
            assert_eq!(execute(&world, request, "stdout").await[0]["text"], "0 /root\n");
            assert_eq!(Context(&world, "bash").texts("echo $USER", "stdout").await, ["tester\n"]);
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn bash_context_keeps_its_state_until_it_is_restarted() {
    let world = World::new().await;
    let context = world.post("/e2b/interpreter/contexts", json!({ "language": "bash" })).await.json();
    let id = context["id"].as_str().unwrap();
    let path = format!("/e2b/interpreter/contexts/{id}");
    let set = json!({ "context_id": id, "code": "declare kept=$ONCE; false", "env_vars": { "ONCE": "'x" } });
    let get = json!({ "context_id": id, "code": "echo $kept,$ONCE" });

    assert_eq!(execute(&world, set, "error").await[0]["value"], "1");
    assert_eq!(execute(&world, get.clone(), "stdout").await[0]["text"], "'x,\n");
    world.post(&format!("{path}/restart"), json!({})).await.expect(200);
    assert_eq!(execute(&world, get.clone(), "stdout").await[0]["text"], ",\n");
    world.delete(&path).await.expect(200);
    world.post("/e2b/interpreter/execute", get).await.expect(404);
}

/// Needs the packages python3-ipython and python3-matplotlib.
#[tokio::test]
#[ignore = "needs root"]
async fn python_supports_ipython_syntax_and_returns_charts() {
    let world = World::new().await;
    let code = "words = !echo hi\nimport matplotlib.pyplot as p\np.bar(['a'], [2]); p.ylabel('T (s)'); p.show()\nwords[0]";

    let results = execute(&world, json!({ "code": code }), "result").await;

    let [figure, value] = &results[..] else { panic!("{results:?}") };
    assert!(figure["png"].as_str().unwrap().starts_with("iVBOR"));
    assert_eq!(figure["chart"]["elements"], json!([{ "label": "a", "value": 2.0, "group": "" }]));
    assert_eq!(figure["chart"]["y_unit"], "s");
    assert_eq!(*value, json!({ "type": "result", "is_main_result": true, "text": "hi" }));
    for (code, name) in [("words[1]", "IndexError"), ("import os; os._exit(1)", "UnexpectedEndOfExecution")] {
        assert_eq!(execute(&world, json!({ "code": code }), "error").await[0]["name"], name);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn python_runs_notebook_code() {
    let world = World::new().await;
    let python = Context(&world, "python");
    std::fs::write(world.home().join("matplotlib.py"), "WHERE = 'local'").unwrap();
    let cases = [
        ("import asyncio; task = asyncio.create_task(asyncio.sleep(0, 'task')); task.done()", "False"),
        ("await task", "task"),
        ("asyncio.get_running_loop() is task.get_loop() and task.get_loop().is_running()", "True"),
        ("asyncio.run(asyncio.sleep(0, 'run'))", "run"),
        ("loop = asyncio.get_event_loop(); loop.close(); loop.run_until_complete(asyncio.sleep(0, 1))", "1"),
        (
            "own = asyncio.new_event_loop(); asyncio.set_event_loop(own)\n\
             own.run_until_complete(asyncio.gather(asyncio.sleep(0, 2)))",
            "[2]",
        ),
        ("loop.call_later(0.01, loop.stop); await asyncio.sleep(0.02, 'not stopped')", "not stopped"),
        ("pagers = !echo $PAGER $GIT_PAGER\npagers[0]", "cat cat"),
        ("display('first', display_id=True).update('second')", "first"),
        ("import matplotlib; matplotlib.WHERE", "local"),
    ];
    python.assert_results(&cases).await;

    python.lines("loop.call_later(0.1, open, 'idle', 'w')", "result").await;
    eventually("the loop runs between cells", async || world.home().join("idle").exists()).await;

    let cell = "try:\n  open('started', 'w'); await asyncio.sleep(600)\nfinally:\n  state = 'cancelled'";
    python.interrupt(&format!("task = asyncio.create_task(asyncio.sleep(600))\n{cell}")).await;
    python.assert_results(&[("state, task.done()", "('cancelled', False)")]).await;

    let code = "from PIL import Image; import io\n\
                image = Image.new('RGB', (2, 2)); image.save(io.BytesIO(), 'png'); image.save('a.png')";
    let saved = python.lines(code, "result").await;
    assert_eq!((saved.len(), &saved[0]["png"].as_str().unwrap()[..5]), (1, "iVBOR"));
    assert!(world.home().join("a.png").exists());
    python.lines("Image.new('F', (2, 2)).save('a.tiff')", "result").await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn javascript_returns_strings_without_quotes_and_accepts_module_syntax() {
    let world = World::new().await;
    let javascript = Context(&world, "js");
    let cases = [
        ("'a\\n\"b\"'", "a\n\"b\""),
        ("await Promise.resolve(['a'])", "[ 'a' ]"),
        ("'\\ud800'", "\u{fffd}"),
        (
            "export const a = `\nimport b from 'c'`; import { sep } from 'path'\nsep + a",
            "/\nimport b from 'c'",
        ),
        ("(await import('path')).sep + ({ import(x) { return x } }).import('import(1)')", "/import(1)"),
    ];

    javascript.assert_results(&cases).await;

    let results = javascript.lines("$$.display().json({ a: 1 }); $$.html('<p>')", "result").await;
    let expected = [
        json!({ "type": "result", "is_main_result": false, "json": { "a": 1 } }),
        json!({ "type": "result", "is_main_result": true, "html": "<p>" }),
    ];
    assert_eq!(results, expected);
}

#[tokio::test]
#[ignore = "needs root"]
async fn missing_runtime_is_reported_with_its_package() {
    let world = World::new().await;
    world.post("/env", json!({ "set": { "PATH": "/nonexistent" } })).await.expect(200);
    for (path, language, package) in [(EXECUTE, "r", "r-base-core"), (CONTEXTS, "java", "default-jdk")] {
        let response = world.post(path, json!({ "language": language, "code": "1" })).await.expect(400);
        assert!(response.text().contains(package));
    }
}

#[tokio::test]
#[ignore = "needs R; deploy/test.sh e2b"]
async fn r_keeps_its_state_and_returns_values_plots_and_errors() {
    let world = World::new().await;
    let r = Context(&world, "r");
    let variables = "noquote(paste0(Sys.getenv('FROM_CONFIG'), Sys.getenv('ONCE', 'unset')))";
    assert_eq!(r.result_with_variables(variables).await, "[1] no'é\"");
    let cases = [
        (variables, "[1] yesunset"),
        ("x <- 20; closeAllConnections(); x + 1", "[1] 21"),
        ("print.mine <- function(x) cat('mine'); structure(1, class = 'mine')", "mine"),
        ("basename(getwd())", "[1] \"home\""),
    ];
    r.assert_results(&cases).await;
    assert_eq!(r.texts("print('a')", "stdout").await.concat(), "[1] \"a\"\n");
    assert_eq!(r.texts("message('a'); warning('b')", "stderr").await.concat(), "a\nWarning: b\n");

    let results = r.lines("1; plot(1:3); hist(1:3); 2", "result").await;
    let [first, plot, histogram, last] = &results[..] else { panic!("{results:?}") };
    assert_eq!((&first["is_main_result"], &last["is_main_result"]), (&json!(false), &json!(true)));
    assert!([plot, histogram].iter().all(|figure| figure["png"].as_str().unwrap().starts_with("iVBOR")));

    for (code, message) in [("f <- function() stop('no'); f()", "Error in f(): no"), ("1 +", "end of input")]
    {
        assert!(r.lines(code, "error").await[0]["value"].as_str().unwrap().contains(message));
    }
    for wait in ["Sys.sleep(600)", "repeat {}"] {
        r.interrupt(&format!("file.create('started'); {wait}")).await;
        r.assert_results(&[("x", "[1] 20")]).await;
    }
    assert_eq!(r.lines("quit(status = 3)", "error").await[0]["name"], "UnexpectedEndOfExecution");
    r.assert_results(&[("exists('x')", "[1] FALSE")]).await;
}

#[tokio::test]
#[ignore = "needs Java; deploy/test.sh e2b"]
async fn java_keeps_its_state_and_returns_values_and_errors() {
    let world = World::new().await;
    let java = Context(&world, "java");
    let variables = r#"System.getProperty("FROM_CONFIG") + System.getProperty("ONCE", "unset")"#;
    assert_eq!(java.result_with_variables(variables).await, "no'é\"");
    let cases = [
        (variables, "yesunset"),
        ("int x = 20;\nint next(int n) { return n + 1; }\nnext(x) // comment", "21"),
        ("class A { List<String> items = List.of(\"a\"); }\nnew A().items", "[a]"),
        (r#""a\n\\$1""#, "a\n\\$1"),
        (r#"Path.of(System.getProperty("user.dir")).getFileName()"#, "home"),
    ];
    java.assert_results(&cases).await;
    assert_eq!(java.texts(r#"System.out.println("é")"#, "stdout").await, ["é", "\n"]);

    for (code, name) in [
        ("x / 0", "java.lang.ArithmeticException"),
        ("int y = \"a\";", "CompilationException"),
        ("Missing y = null;", "CompilationException"),
        ("if (x > 0) {", "CompilationException"),
    ] {
        assert_eq!(java.lines(code, "error").await[0]["name"], name, "{code}");
    }
    for wait in ["Thread.sleep(600_000);", "while (x > 0) {}"] {
        java.interrupt(&format!("{{ new File(\"started\").createNewFile(); {wait} }} x = 0;")).await;
        java.assert_results(&[("x", "20")]).await;
    }
    assert_eq!(java.lines("System.exit(3)", "error").await[0]["name"], "UnexpectedEndOfExecution");
    java.assert_results(&[("1 + 1", "2")]).await;
}
