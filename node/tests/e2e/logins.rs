//! Tests OpenID Connect logins and invitations, against a certified provider and a mail server that run
//! locally.

use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::{Suite, fixture};
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use crate::caught;
use crate::organizations::Tenant;
use crate::sdk::{in_time, played};
use crate::world::{Answer, World};

const NODES: usize = 2;
const SERVES_WITHIN: Duration = Duration::from_secs(60);
const REVOKED_WITHIN: Duration = Duration::from_secs(5);
/// The variable with the path of the `daytona` CLI, which is not in any package registry.
const PUBLIC_CLI: &str = "ATOLL_PUBLIC_CLI";

type Rule = (&'static str, fn(&People));

const RULES: &[Rule] = &[("users_join_through_oidc_or_an_invitation", play)];

pub fn trials() -> Vec<Trial> {
    let test = |suite: Suite, (name, rule): Rule| {
        suite.test(&format!("logins::{name}"), move || caught(|| rule(&People::new())))
    };
    let with_cli = test(Suite::Clients, ("every_command_of_the_public_cli_works", public_cli));
    RULES.iter().map(|rule| test(Suite::Default, *rule)).chain([with_cli]).collect()
}

/// This test is in this module because the CLI's organization commands require a login.
fn public_cli(people: &People) {
    let cluster = &people.world.cluster;
    let tenant = Tenant::new(&people.world, "cli");
    let mut command = in_time("python3");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/public_cli.py"));
    command.arg(std::env::var_os(PUBLIC_CLI).expect("ATOLL_PUBLIC_CLI names the program"));
    command.args([&tenant.key, &cluster.node(1).http, &people.issuer]);
    played(command.env("SSL_CERT_FILE", &cluster.ready.ca_cert)).unwrap_or_else(|why| panic!("{why}"));
}

fn play(people: &People) {
    logged_in(people);
    invited(people);
    by_browser(people);
}

struct People {
    world: World,
    provider: Child,
    said: Mutex<BufReader<ChildStdout>>,
    issuer: String,
}

impl Drop for People {
    fn drop(&mut self) {
        let _ = self.provider.kill();
        let _ = self.provider.wait();
    }
}

impl People {
    /// Starts the cluster and both servers, then configures the nodes as an operator would: by editing their
    /// files and restarting them.
    fn new() -> People {
        let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
        let cluster = DevCluster::start(atoll, Runtime::Embedded, NODES, "eu").expect("the cluster starts");
        let world = World::new(cluster);
        let dashboards = (0..NODES).map(|node| format!("{}/dashboard/", world.cluster.node(node).http));
        let mut provider = Command::new("node")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/logins/provider.mjs"))
            .args(dashboards)
            .stdout(Stdio::piped())
            .spawn()
            .expect("node starts");
        let said = Mutex::new(BufReader::new(provider.stdout.take().expect("the stream is piped")));
        let mut people = People { world, provider, said, issuer: String::new() };
        let ready = people.next_said();
        people.issuer = ready["issuer"].as_str().expect("an issuer").to_owned();
        for node in 0..NODES {
            let config = people.world.cluster.node(node).restart_command.last().expect("config path");
            let mut config = OpenOptions::new().append(true).open(config).unwrap();
            write!(
                config,
                "\n[login]\nissuer = {}\nclient_id = 'atoll'\ndomains = ['example.org']\n\n\
                 [mail]\nserver = {}\nfrom = 'Atoll <atoll@example.org>'\n",
                ready["issuer"], ready["mail"]
            )
            .unwrap();
            people.world.cluster.stop(node).unwrap();
            people.world.cluster.restart(node).unwrap();
        }
        for node in 0..NODES {
            people.world.eventually(SERVES_WITHIN, || {
                let ready = people.world.http.get(format!("{}/health/ready", people.world.cluster.api(node)));
                let ready = people.world.try_send(ready).is_ok_and(|answer| answer.status == 200);
                (ready, ready)
            });
        }
        people
    }

    fn next_said(&self) -> Value {
        let mut line = String::new();
        self.said.lock().unwrap().read_line(&mut line).expect("read the provider's output");
        serde_json::from_str(&line).expect("JSON")
    }

    /// Logs in and returns the ID token that a browser would receive.
    fn log_in(&self, name: &str) -> String {
        let tokens = self.world.http.get(format!("{}/token?login={name}", self.issuer));
        self.world.send(tokens).expect(200).json()["id_token"].as_str().expect("a token").to_owned()
    }

    /// Sends a request, retrying on 503 while the restarted nodes elect a leader.
    fn ask(
        &self,
        node: usize,
        credential: &str,
        method: Method,
        path: &str,
        body: Option<Value>,
        organization: Option<&Value>,
    ) -> Answer {
        let url = format!("{}{path}", self.world.cluster.api(node));
        let mut request = self.world.http.request(method, url).bearer_auth(credential);
        if let Some(organization) = organization {
            request = request.header("x-daytona-organization-id", organization.as_str().expect("an id"));
        }
        let request = match body {
            Some(body) => request.json(&body),
            None => request,
        };
        let deadline = Instant::now() + SERVES_WITHIN;
        loop {
            let answer = self.world.send(request.try_clone().expect("its body is in memory"));
            if answer.status != 503 || Instant::now() > deadline {
                return answer;
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

fn logged_in(people: &People) {
    let world = &people.world;
    let ada = people.log_in("ada");
    let get = |node, path: &str| people.ask(node, &ada, Method::GET, path, None, None);

    let me = get(0, "/users/me").expect(200).json();
    assert_eq!(
        (&me["name"], &me["email"], &me["emailVerified"]),
        (&json!("ada"), &json!("ada@example.org"), &json!(true))
    );
    assert_eq!(get(1, "/users/me").expect(200).json()["id"], me["id"]);
    let organizations = get(1, "/organizations").expect(200).json();
    assert_eq!(organizations.as_array().unwrap().len(), 1, "{organizations}");
    assert_eq!((&organizations[0]["personal"], &organizations[0]["createdBy"]), (&json!(true), &me["id"]));

    // The ID token works wherever an API key does.
    let made = people.ask(0, &ada, Method::POST, "/sandbox", Some(json!({})), None).expect(200).json();
    let sandbox = world.made(&made);
    let url = format!("{}/toolbox/{}/process/execute", world.cluster.node(1).http, sandbox.id);
    let run = world.http.post(url).json(&json!({ "command": "echo it is ada" }));
    let ran = world.send(run.try_clone().unwrap().bearer_auth(&ada)).expect(200).json();
    assert_eq!(ran["result"], "it is ada\n");
    let bob = people.log_in("bob");
    assert_eq!(world.send(run.bearer_auth(&bob)).status, 404);
    assert_eq!(people.ask(1, &bob, Method::GET, &format!("/sandbox/{}", sandbox.id), None, None).status, 404);
    let key = people.ask(0, &ada, Method::POST, "/api-keys", Some(json!({ "name": "laptop" })), None);
    let key = key.expect(201).json()["value"].as_str().unwrap().to_owned();
    people.ask(1, &key, Method::DELETE, &format!("/sandbox/{}", sandbox.id), None, None).expect(200);

    // SDK 2 exchanges the ID token for an organization-scoped token.
    let own = organizations[0]["id"].as_str().unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/login.py");
    for python in fixture("ATOLL_SECOND_PYTHONS").split_whitespace() {
        let mut command = in_time(python);
        command.args([script, &ada, own, &world.cluster.node(1).http]);
        played(&mut command).unwrap_or_else(|why| panic!("{why}"));
    }
    let exchange = |credential: &str, token: &str| {
        let body = json!({
            "grant_type": "urn:ietf:params:oauth:grant-type:token-exchange",
            "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
            "subject_token": token,
            "project_id": own,
        });
        people.ask(0, credential, Method::POST, "/v2/auth/token", Some(body), None)
    };
    exchange(&ada, &ada).expect(200);
    exchange(&ada, &bob).expect(403);
    exchange(&ada, "no token").expect(401);
    exchange(&key, &ada).expect(403);

    // Mallory's email address is unverified.
    let refused = people.ask(0, &people.log_in("mallory"), Method::GET, "/users/me", None, None).expect(403);
    assert!(refused.body.contains("example.org"), "{}", refused.body);
    let (head, signature) = ada.rsplit_once('.').unwrap();
    let forged = format!("{head}.{}", signature.chars().rev().collect::<String>());
    people.ask(0, &forged, Method::GET, "/users/me", None, None).expect(401);
    // Ada administers her organization, but not the cluster.
    people.ask(0, &ada, Method::POST, "/cluster/tokens", Some(json!({})), None).expect(403);
}

fn by_browser(people: &People) {
    let mut command = in_time("node");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/logins/browser.mjs"));
    command.args([&people.world.cluster.node(1).http, &people.issuer, &to_private_preview(people)]);
    played(&mut command).unwrap_or_else(|why| panic!("{why}"));
}

/// Returns the dashboard path that a private preview redirects browsers to.
fn to_private_preview(people: &People) -> String {
    let (world, grace) = (&people.world, people.log_in("grace"));
    let sandbox = people.ask(1, &grace, Method::POST, "/sandbox", Some(json!({})), None).expect(200).json();
    let id = sandbox["id"].as_str().unwrap();
    let serve = "echo only for grace > a.txt; python3 -m http.server 8000 & until curl -s localhost:8000; do sleep 0.1; done";
    let execute = world.http.post(format!("{}/toolbox/{id}/process/execute", world.cluster.node(1).http));
    world.send(execute.bearer_auth(&grace).json(&json!({ "command": serve }))).expect(200);
    let visit = || world.preview(1, &format!("8000-{id}"), Method::GET, "/a.txt?a=b&c");
    world.send(visit()).expect(401);

    let browser =
        reqwest::Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    let opened = visit().header("sec-fetch-mode", "navigate").build().unwrap();
    let sent = world.send(reqwest::RequestBuilder::from_parts(browser, opened)).expect(307);
    sent.headers["location"].to_str().unwrap().strip_prefix(&world.cluster.node(1).https).unwrap().to_owned()
}

fn invited(people: &People) {
    let world = &people.world;
    // An administrator sees all organizations.
    let organizations = world.get(0, "/organizations").expect(200).json();
    let own = organizations.as_array().unwrap().iter().find(|there| there["personal"] == true);
    let organization = &own.expect("the key's organization")["id"];
    let of = format!("/organizations/{}", organization.as_str().unwrap());
    let invite = |email: &str, role: &str| {
        let developer = "00000000-0000-0000-0000-000000000001";
        let body = json!({ "email": email, "role": role, "assignedRoleIds": [developer] });
        let made = world.api(0, Method::POST, &format!("{of}/invitations"), Some(body)).expect(201).json();
        assert_eq!(made["mailed"], true, "{made}");
        let mail = people.next_said();
        assert_eq!(mail["to"], json!([email]));
        let text = mail["text"].as_str().unwrap().replace("=\r\n", "").replace("=3D", "=");
        // The emailed link uses the node's own address, not the one that the inviter used.
        let token = made["link"].as_str().unwrap().split_once("#invitation=").unwrap().1.to_owned();
        let own = &world.cluster.node(0).https;
        assert!(text.contains(&format!("{own}/dashboard/#invitation={token}")), "{text}");
        token
    };

    // Bob logs in and finds the pending invitation.
    let bob = people.log_in("bob");
    let as_member = |method: Method, path: &str, body: Option<Value>| {
        people.ask(1, &bob, method, path, body, Some(organization))
    };
    as_member(Method::GET, "/sandbox", None).expect(403);
    invite("bob@example.org", "member");
    let ada = people.log_in("ada");
    let waiting = |who: &str| {
        people.ask(1, who, Method::GET, "/organizations/invitations", None, None).expect(200).json()
    };
    assert_eq!(waiting(&ada), json!([]));
    let id = waiting(&bob)[0]["id"].as_str().unwrap().to_owned();
    people
        .ask(1, &ada, Method::POST, &format!("/organizations/invitations/{id}/accept"), None, None)
        .expect(404);
    people
        .ask(1, &bob, Method::POST, &format!("/organizations/invitations/{id}/accept"), None, None)
        .expect(200);
    as_member(Method::GET, "/sandbox", None).expect(200);
    assert_eq!(
        people.ask(0, &bob, Method::GET, "/organizations", None, None).json().as_array().unwrap().len(),
        2
    );
    // A developer cannot invite users.
    let body = json!({ "email": "eve@example.org", "role": "owner", "assignedRoleIds": [] });
    as_member(Method::POST, &format!("{of}/invitations"), Some(body)).expect(403);

    // Carol has only the link, and redeems it for an API key.
    let token = invite("carol@example.org", "owner");
    let redeem = |body: Value| {
        world.send(world.http.post(format!("{}/invitations/redeem", world.cluster.api(1))).json(&body))
    };
    redeem(json!({ "token": token })).expect(400);
    let joined = redeem(json!({ "token": token, "name": "Carol" })).expect(200).json();
    redeem(json!({ "token": token, "name": "Mallory" })).expect(404);
    let carol = joined["key"].as_str().unwrap();
    let members = people.ask(0, carol, Method::GET, &format!("{of}/users"), None, None).expect(200).json();
    let bobs =
        members.as_array().unwrap().iter().find(|member| member["email"] == "bob@example.org").unwrap();
    let path = format!("{of}/users/{}", bobs["userId"].as_str().unwrap());
    people.ask(0, carol, Method::DELETE, &path, None, None).expect(204);
    // The other node's replica may lag briefly.
    world.eventually(REVOKED_WITHIN, || {
        let status = as_member(Method::GET, "/sandbox", None).status;
        (status == 403, status)
    });
}
