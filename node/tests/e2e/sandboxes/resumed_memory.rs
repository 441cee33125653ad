//! Tests a process that keeps a database open on a volume, through drains and rollbacks.

use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{TestSandbox, World};

pub const EXCLUSIVE_TESTS: &[TestCase] = &[
    ("running_and_paused_processes_move_with_their_volume", drains),
    ("a_lock_holder_moves_only_if_it_is_alone_on_its_volume", lock_holder),
    ("a_rollback_does_not_resume_a_database_on_a_volume", rollback),
];

/// Executes each request's body on one connection, and responds with the rows.
const SERVER: &str = r#"
import http.server, sqlite3
db = sqlite3.connect("/data/db", isolation_level=None)
class Handler(http.server.SimpleHTTPRequestHandler):
    def do_POST(self):
        rows = db.execute(self.rfile.read(int(self.headers["Content-Length"])).decode()).fetchall()
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{rows}".encode())
http.server.HTTPServer(("", 7000), Handler).serve_forever()
"#;

/// Runs a test with a sandbox that serves a database from a new volume.
fn with_database(world: &World, name: &str, test: impl FnOnce(&TestSandbox<'_>)) {
    let volume = world.api(0, Method::POST, "/volumes", Some(json!({ "name": name }))).expect(200).json();
    let sandbox =
        world.create_and_wait(0, json!({ "volumes": [{ "volumeId": name, "mountPath": "/data" }] }));
    world.exec(0, &sandbox, &format!("cat > server.py <<'END'{SERVER}END"));
    world.serve(&sandbox, 7000, "python3 server.py");
    sql(world, &sandbox, "create table t (n)");
    test(&sandbox);
    drop(sandbox);
    world.api(0, Method::DELETE, &format!("/volumes/{}", volume["id"].as_str().unwrap()), None);
}

#[track_caller]
fn sql(world: &World, sandbox: &TestSandbox<'_>, statement: &str) -> String {
    let request = world.preview(0, &format!("7000-{}", sandbox.id), Method::POST, "/");
    let request = request.header("x-daytona-preview-token", world.preview_token(sandbox, 7000));
    world.send(request.body(statement.to_owned())).expect(200).body
}

/// Drains the sandbox's node, and returns the sandbox.
fn drain(world: &World, sandbox: &TestSandbox<'_>) -> Value {
    let info = || world.get(0, &format!("/sandbox/{}", sandbox.id)).expect(200).json();
    let node = info()["runnerId"].as_str().unwrap().to_owned();
    let drained = world.atoll(&["node", "drain", "--strict", &node]);
    world.atoll(&["node", "uncordon", &node]).unwrap();
    drained.unwrap();
    let moved = info();
    assert!(moved["runnerId"] != node.as_str() && moved["lastTermination"].is_null(), "{moved}");
    moved
}

fn drains(world: &World) {
    with_database(world, "drained", |sandbox| {
        drain(world, sandbox);
        sql(world, sandbox, "insert into t values (1)");

        world.pause(0, sandbox);
        assert_eq!(drain(world, sandbox)["state"], "paused");
        world.atoll(&["sandbox", "start", &sandbox.id]).unwrap();

        sql(world, sandbox, "insert into t values (2)");
        assert_eq!(sql(world, sandbox, "select n from t"), "[(1,), (2,)]");
    });
}

fn lock_holder(world: &World) {
    with_database(world, "locked", |sandbox| {
        for statement in ["pragma journal_mode = wal", "begin", "insert into t values (1)"] {
            sql(world, sandbox, statement);
        }

        let node = drain(world, sandbox)["runnerId"].as_str().unwrap().to_owned();

        let other =
            world.create_and_wait(0, json!({ "volumes": [{ "volumeId": "locked", "mountPath": "/data" }] }));
        let insert = || world.exec(0, &other, "sqlite3 /data/db 'insert into t values (2)'");
        assert!(insert().1.contains("database is locked"));

        let refused = world.atoll(&["node", "drain", "--strict", &node]);
        world.atoll(&["node", "uncordon", &node]).unwrap();
        assert!(refused.as_ref().is_err_and(|error| error.contains("holds a file lock")), "{refused:?}");
        sql(world, sandbox, "commit");
        assert_eq!(insert(), (0, String::new()));
        assert_eq!(sql(world, sandbox, "select n from t"), "[(1,), (2,)]");
    });
}

fn rollback(world: &World) {
    with_database(world, "rolled-back", |sandbox| {
        let post = |path: &str, body| {
            world
                .api(0, Method::POST, &format!("/sandbox/{}/checkpoints{path}", sandbox.id), Some(body))
                .expect(200)
        };
        // A connection in WAL mode always holds a lock, with which its memory would not be saved.
        sql(world, sandbox, "insert into t values (0)");
        post("", json!({ "name": "open", "memory": true }));
        sql(
            world,
            sandbox,
            "with c (n) as (values (1) union all select n + 1 from c limit 1000) insert into t select n from c",
        );

        let restored = post("/open/restore", json!({}));

        let warning = restored.headers[atoll_api::warning::HEADER].to_str().unwrap();
        assert!(warning.contains("only the files"), "{warning}");
        assert_eq!(world.exec(0, sandbox, "pgrep -x python3").0, 1);
        world.serve(sandbox, 7000, "python3 server.py");
        assert_eq!(sql(world, sandbox, "select count(*) from t"), "[(1001,)]");
    });
}
