//! The LSP endpoints, using real language servers.

use std::path::Path;

use axum::body::Body;
use hyper::Method;
use serde_json::{Value, json};

use crate::world::{TestResponse, World, encoded, eventually, require_programs};

const PYTHON: &str = "class Turtle:\n    def swim(self):\n        return 1\n\n\ndef dive(depth):\n    return Turtle().swim() * depth\n\nTurtle().sw\n";
const TYPESCRIPT: &str = "export class Turtle {\n  swim(): number { return 1; }\n}\nexport function dive(depth: number): number {\n  return new Turtle().swim() * depth;\n}\nnew Turtle().sw;\n";

struct Project<'a> {
    world: &'a World,
    language: &'static str,
    path: String,
}

impl<'a> Project<'a> {
    fn new(world: &'a World, language: &'static str, files: &[(&str, &str)]) -> Project<'a> {
        let path = world.home().join("project");
        std::fs::create_dir_all(&path).unwrap();
        for (name, text) in files {
            std::fs::write(path.join(name), text).unwrap();
        }
        Project { world, language, path: path.to_str().unwrap().to_owned() }
    }

    async fn post(&self, route: &str, mut extra: Value) -> TestResponse {
        extra["languageId"] = self.language.into();
        extra["pathToProject"] = self.path.clone().into();
        self.world.post(&format!("/lsp/{route}"), extra).await
    }

    fn uri(&self, name: &str) -> String {
        format!("file://{}/{name}", self.path)
    }

    async fn document_symbols(&self, uri: &str) -> TestResponse {
        let path = format!(
            "/lsp/document-symbols?languageId={}&pathToProject={}&uri={}",
            self.language,
            encoded(Path::new(&self.path)),
            encoded(Path::new(uri))
        );
        self.world.get(&path).await
    }

    async fn workspace_symbols(&self, query: &str) -> TestResponse {
        let (language, project) = (self.language, encoded(Path::new(&self.path)));
        let path =
            format!("/lsp/workspacesymbols?query={query}&languageId={language}&pathToProject={project}");
        self.world.get(&path).await
    }

    async fn completions(&self, name: &str, line: u32, character: u32) -> TestResponse {
        let position = json!({ "line": line, "character": character });
        self.post("completions", json!({ "uri": self.uri(name), "position": position })).await
    }
}

fn names(symbols: &Value) -> Vec<&str> {
    symbols.as_array().unwrap().iter().map(|symbol| symbol["name"].as_str().unwrap()).collect()
}

/// Checks the behaviour that is common to all servers.
async fn check(project: &Project<'_>, file: &str, broken_line: u32, column: u32) {
    project.post("start", json!({})).await.expect(200);
    project.post("start", json!({})).await.expect(200);
    project.post("did-open", json!({ "uri": project.uri(file) })).await.expect(200);

    // A relative path may start at the project or at the working directory.
    for uri in [format!("file://{file}"), format!("file://project/{file}")] {
        let symbols = project.document_symbols(&uri).await.expect(200).json();
        assert_eq!(symbols[0]["location"]["uri"], project.uri(file));
    }

    let symbols = project.document_symbols(&project.uri(file)).await.expect(200).json();
    let found = names(&symbols);
    for name in ["Turtle", "swim", "dive"] {
        assert!(found.contains(&name), "{name}: {symbols}");
    }
    for symbol in symbols.as_array().unwrap() {
        assert!(symbol["kind"].as_u64().unwrap() > 0);
        assert_eq!(symbol["location"]["uri"], project.uri(file));
        assert!(symbol["location"]["range"]["end"]["line"].is_u64());
    }

    let completions = project.completions(file, broken_line, column).await.expect(200).json();
    assert!(completions["isIncomplete"].is_boolean(), "{completions}");
    let items = completions["items"].as_array().unwrap();
    let swim = items.iter().find(|item| item["label"].as_str().unwrap().starts_with("swim"));
    let swim = swim.unwrap_or_else(|| panic!("swim is among {completions}"));
    assert!(swim["kind"].is_u64());
    for item in items {
        assert!(item.get("documentation").is_none_or(Value::is_object), "{item}");
    }

    let found = project.workspace_symbols("turtl").await.expect(200).json();
    assert!(names(&found).contains(&"Turtle"), "{found}");
    assert_eq!(project.workspace_symbols("nosuchthing").await.expect(200).json(), json!([]));

    project.post("did-close", json!({ "uri": project.uri(file) })).await.expect(200);
    project.post("did-close", json!({ "uri": project.uri(file) })).await.expect(200);
    project.post("stop", json!({})).await.expect(200);
    project.post("stop", json!({})).await.expect_error(400, "LSP_SERVER_NOT_INITIALIZED");
    let children = format!("/proc/{0}/task/{0}/children", project.world.pid());
    eventually("no process is left", async || std::fs::read_to_string(&children).unwrap().trim().is_empty())
        .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn python_symbols_and_completions() {
    require_programs(&["pylsp"]);
    let world = World::new().await;
    let project = Project::new(&world, "python", &[("turtle.py", PYTHON)]);

    check(&project, "turtle.py", 8, 11).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn typescript_symbols_and_completions() {
    require_programs(&["typescript-language-server"]);
    let world = World::new().await;
    let project = Project::new(&world, "typescript", &[("turtle.ts", TYPESCRIPT), ("tsconfig.json", "{}")]);

    check(&project, "turtle.ts", 6, 15).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn javascript_symbols_and_completions() {
    require_programs(&["typescript-language-server"]);
    let world = World::new().await;
    let source = "class Turtle {\n  swim() { return 1; }\n}\nfunction dive() {}\nnew Turtle().sw;\n";
    let project = Project::new(&world, "javascript", &[("turtle.js", source)]);

    check(&project, "turtle.js", 4, 15).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn requests_use_the_current_file_contents() {
    require_programs(&["pylsp"]);
    let world = World::new().await;
    let project = Project::new(&world, "python", &[("a b.py", "first = 1\n"), ("100%.py", "odd = 1\n")]);
    project.post("start", json!({})).await.expect(200);

    // Clients send unencoded paths relative to the project.
    let symbols = project.document_symbols("file://a b.py").await.expect(200).json();
    assert_eq!(names(&symbols), ["first"]);
    let odd = project.document_symbols("file://100%.py").await.expect(200).json();
    assert_eq!(names(&odd), ["odd"]);
    std::fs::write(world.home().join("project/a b.py"), "second = 2\nthird = 3\n").unwrap();
    let symbols = project.document_symbols(&project.uri("a%20b.py")).await.expect(200).json();
    assert_eq!(names(&symbols), ["second", "third"]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn crashed_server_is_reported_once_and_can_restart() {
    require_programs(&["pylsp"]);
    let world = World::new().await;
    let project = Project::new(&world, "python", &[("turtle.py", PYTHON)]);
    project.post("start", json!({})).await.expect(200);
    let children = world.children();
    assert_eq!(children.len(), 1, "{children:?}");

    let pid = rustix::process::Pid::from_raw(children[0]).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();

    eventually("the server has exited", async || world.children().is_empty()).await;
    let response = project.document_symbols(&project.uri("turtle.py")).await;
    assert!(response.text().contains("killed by signal 9"), "{}", response.text());
    response.expect_error(400, "LSP_SERVER_NOT_INITIALIZED");
    let response = project.document_symbols(&project.uri("turtle.py")).await;
    assert!(response.text().contains("POST /lsp/start"), "{}", response.text());
    project.post("start", json!({})).await.expect(200);
    project.document_symbols(&project.uri("turtle.py")).await.expect(200);
}

/// Uses scripts in place of a real server.
#[tokio::test]
#[ignore = "needs root"]
async fn missing_or_broken_server_is_reported_and_cleaned_up() {
    let world = World::new().await;
    let project = Project::new(&world, "python", &[]);
    let bin = world.home().join("bin");
    std::fs::create_dir(&bin).unwrap();
    let path = json!({ "set": { "PATH": format!("{}:/usr/bin:/bin", bin.display()) } });
    let install_fake = |script: &str| {
        use std::os::unix::fs::PermissionsExt;
        let file = bin.join("pylsp");
        // Replace the file instead of overwriting it, because the previous script may still be running.
        let _ = std::fs::remove_file(&file);
        std::fs::write(&file, format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o755)).unwrap();
    };

    world.post("/env", json!({ "set": { "PATH": "/nowhere" } })).await.expect(200);
    let response = project.post("start", json!({})).await;
    assert!(response.text().contains("pip install python-lsp-server"), "{}", response.text());
    response.expect_error(422, "UNPROCESSABLE_ENTITY");

    world.post("/env", path).await.expect(200);
    for (script, expected) in [
        ("echo sorry >&2; exit 3", "exit code 3; last output: sorry"),
        ("kill -KILL $$", "killed by signal 9"),
        ("echo hello; exec >&-; sleep 300 & wait", "protocol error"),
        ("printf 'Content-Length: 99999999\\r\\n\\r\\n'; exec sleep 300", "protocol error"),
        ("printf 'Content-Length: 3\\r\\n\\r\\n{x}'; exec sleep 300", "protocol error"),
    ] {
        install_fake(script);
        let response = project.post("start", json!({})).await;
        assert!(response.text().contains(expected), "{script}: {}", response.text());
        response.expect_error(422, "UNPROCESSABLE_ENTITY");
    }
    let children = format!("/proc/{0}/task/{0}/children", world.pid());
    eventually("no process is left", async || std::fs::read_to_string(&children).unwrap().trim().is_empty())
        .await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn invalid_lsp_requests_are_rejected() {
    let world = World::new().await;
    let project = Project::new(&world, "python", &[("a.py", "")]);
    let expect_rejected = async |route: &str, body: Value, status: u16, code: &str| {
        world.post(&format!("/lsp/{route}"), body).await.expect_error(status, code);
    };
    let path = project.path.as_str();

    for route in ["start", "stop", "did-open", "did-close", "completions"] {
        expect_rejected(route, json!({}), 400, "INVALID_REQUEST_BODY").await;
        let raw = world.call(Method::POST, &format!("/lsp/{route}"), Body::from("{"), &[]).await;
        raw.expect_error(400, "INVALID_REQUEST_BODY");
    }
    expect_rejected("start", json!({ "languageId": "cobol", "pathToProject": path }), 400, "BAD_REQUEST")
        .await;
    expect_rejected(
        "start",
        json!({ "languageId": "python", "pathToProject": "" }),
        400,
        "INVALID_FILE_PATH",
    )
    .await;
    expect_rejected(
        "start",
        json!({ "languageId": "python", "pathToProject": "\u{0}" }),
        400,
        "INVALID_FILE_PATH",
    )
    .await;
    expect_rejected(
        "start",
        json!({ "languageId": "python", "pathToProject": "/no/such" }),
        404,
        "FILE_NOT_FOUND",
    )
    .await;
    expect_rejected(
        "start",
        json!({ "languageId": "python", "pathToProject": "/etc/passwd" }),
        400,
        "INVALID_FILE_PATH",
    )
    .await;
    expect_rejected(
        "start",
        json!({ "languageId": "python", "pathToProject": "/root/x" }),
        403,
        "FILE_ACCESS_DENIED",
    )
    .await;
    project.post("stop", json!({})).await.expect_error(400, "LSP_SERVER_NOT_INITIALIZED");
    let uri = project.uri("a.py");
    project.post("did-open", json!({ "uri": uri })).await.expect_error(400, "LSP_SERVER_NOT_INITIALIZED");
    project.post("did-open", json!({ "uri": "http://x/a.py" })).await.expect_error(400, "BAD_REQUEST");
    project.document_symbols("file://").await.expect_error(400, "INVALID_FILE_PATH");
    project.workspace_symbols("x").await.expect_error(400, "LSP_SERVER_NOT_INITIALIZED");
    world.get("/lsp/document-symbols").await.expect_error(400, "BAD_REQUEST");
    world.get("/lsp/workspacesymbols?query=x").await.expect_error(400, "BAD_REQUEST");
    world.get("/lsp/start").await.expect_error(405, "BAD_REQUEST");
    let position = json!({ "uri": uri, "position": { "line": -1, "character": 0 } });
    project.post("completions", position).await.expect_error(400, "INVALID_REQUEST_BODY");
    let context =
        json!({ "uri": uri, "position": { "line": 0, "character": 0 }, "context": { "triggerKind": 9 } });
    project.post("completions", context).await.expect_error(400, "BAD_REQUEST");

    require_programs(&["pylsp"]);
    project.post("start", json!({})).await.expect(200);
    let missing = json!({ "uri": project.uri("none.py") });
    project.post("did-open", missing).await.expect_error(404, "FILE_NOT_FOUND");
    project.post("did-open", json!({ "uri": "file:///" })).await.expect_error(400, "INVALID_FILE_PATH");
    let beyond = project.completions("a.py", 4_000_000_000, 7).await;
    assert!(beyond.status.as_u16() < 500, "{}", beyond.text());
    project.document_symbols(&uri).await.expect(200);
}
