//! Tests development servers that reject unknown hosts by default, behind a preview domain outside
//! `localhost`. `deploy/test.sh clients` installs and runs them.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::{Suite, fixture};
use atoll_wait::TIMEOUT;
use futures_util::StreamExt;
use libtest_mimic::Trial;
use reqwest::{Method, RequestBuilder};
use serde_json::json;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::catch_panic;
use crate::harness::world::{TestSandbox, World};

const DOMAIN: &str = "preview.example.test";
/// The node that receives the requests. It does not own the sandbox.
const ENTRY_NODE: usize = 1;

pub fn tests() -> Vec<Trial> {
    let test = Suite::Clients.test("frameworks::vite_and_django_work_behind_a_real_domain", || {
        let installed = fixture("ATOLL_FRAMEWORKS");
        let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
        let cluster =
            DevCluster::start(atoll, Runtime::Embedded, 2, "eu").map_err(|error| format!("{error:#}"))?;
        let world = World::new(cluster);
        catch_panic(|| {
            set_preview_domain(&world);
            let sandbox = world.create_with(0, json!({ "public": true }));
            let packed = Command::new("tar").args(["-c", "-C", &installed, "."]).output().unwrap().stdout;
            let upload = world.toolbox(0, &sandbox, Method::POST, "/files/upload-v2?path=all.tar");
            world.send(upload.body(packed)).expect(200);
            assert_eq!(world.exec(0, &sandbox, "tar -xf all.tar"), (0, String::new()));
            vite(&world, &sandbox);
            django(&world, &sandbox);
        })
    });
    vec![test]
}

fn set_preview_domain(world: &World) {
    let file = world.cluster.node(ENTRY_NODE).restart_command.last().expect("config path");
    let mut config: toml::Table = std::fs::read_to_string(file).unwrap().parse().unwrap();
    config.insert("preview_domain".into(), DOMAIN.into());
    std::fs::write(file, config.to_string()).unwrap();
    world.cluster.stop(ENTRY_NODE).unwrap();
    world.cluster.restart(ENTRY_NODE).unwrap();
    world.eventually(TIMEOUT, || {
        let response = world.try_send(edge_request(world, "localhost", Method::GET, "/api/health"));
        (response.is_ok_and(|response| response.status == 200), ())
    });
}

fn host(sandbox: &TestSandbox<'_>, port: u16) -> String {
    format!("{port}-{}.{DOMAIN}", sandbox.id)
}

fn edge_request(world: &World, host: &str, method: Method, path: &str) -> RequestBuilder {
    world.http.request(method, format!("{}{path}", world.cluster.node(ENTRY_NODE).http)).header("host", host)
}

/// Returns the status that the server would send if the edge forwarded the client's `Host` header.
fn status_without_the_edge(world: &World, sandbox: &TestSandbox<'_>, port: u16) -> String {
    let host = host(sandbox, port);
    let command =
        format!("curl -s -o /dev/null -w '%{{http_code}}' -H 'Host: {host}' http://127.0.0.1:{port}/");
    world.exec(0, sandbox, &command).1
}

fn vite(world: &World, sandbox: &TestSandbox<'_>) {
    world.serve(sandbox, 5173, "cd node; echo '<h1>mine</h1>' > index.html; npx vite --host 127.0.0.1");
    let host = host(sandbox, 5173);
    assert_eq!(status_without_the_edge(world, sandbox, 5173), "403");

    assert!(
        world.send(edge_request(world, &host, Method::GET, "/")).expect(200).body.contains("<h1>mine</h1>")
    );

    let client = world.send(edge_request(world, &host, Method::GET, "/@vite/client")).expect(200).body;
    let token = client.split("wsToken = \"").nth(1).and_then(|rest| rest.split('"').next()).expect("a token");
    let url = format!("{}/?token={token}", world.cluster.node(ENTRY_NODE).http.replacen("http", "ws", 1));
    let mut request = url.into_client_request().unwrap();
    let origin = format!("http://{host}");
    for (name, value) in [("host", &*host), ("origin", &origin), ("sec-websocket-protocol", "vite-hmr")] {
        request.headers_mut().insert(name, value.parse().unwrap());
    }
    let (mut reloads, _) = world.block_on(tokio_tungstenite::connect_async(request)).unwrap();
    let mut wait_for = |expected: &str| {
        let received =
            async { while !reloads.next().await.unwrap().unwrap().to_string().contains(expected) {} };
        world
            .block_on(async { tokio::time::timeout(Duration::from_secs(60), received).await })
            .expect(expected);
    };
    wait_for("connected");
    world.exec(0, sandbox, "echo changed | tee node/index.html");
    wait_for("full-reload");
}

fn django(world: &World, sandbox: &TestSandbox<'_>) {
    let python = "PYTHONPATH=$PWD/python python3";
    let create = format!("{python} -m django startproject shop && {python} shop/manage.py migrate");
    let (code, output) = world.exec(0, sandbox, &create);
    assert_eq!(code, 0, "{output}");
    world.serve(sandbox, 8000, &format!("{python} shop/manage.py runserver --noreload 8000"));
    let host = host(sandbox, 8000);
    assert_eq!(status_without_the_edge(world, sandbox, 8000), "400");

    let form = world.send(edge_request(world, &host, Method::GET, "/admin/login/")).expect(200);

    let cookie = form.headers["set-cookie"].to_str().unwrap().split(';').next().unwrap();
    let token = cookie.strip_prefix("csrftoken=").expect("a CSRF cookie");
    let login = edge_request(world, &host, Method::POST, "/admin/login/")
        .header("origin", format!("http://{host}"))
        .header("cookie", cookie)
        .header("content-type", "application/x-www-form-urlencoded")
        .body(format!("csrfmiddlewaretoken={token}&username=a&password=b"));
    // This error shows that the request passed the CSRF check.
    assert!(world.send(login).expect(200).body.contains("correct username and password"));
}
