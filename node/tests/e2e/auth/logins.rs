//! Tests OpenID Connect logins and invitations, against a certified provider and a mail server that run
//! locally.

mod admission;
mod cluster_config;

use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::{Suite, fixture};
use libtest_mimic::Trial;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};

use crate::auth::organizations::Tenant;
use crate::catch_panic;
use crate::clients::sdk::{run_script, with_timeout};
use crate::harness::world::{TestResponse, World};

const NODES: usize = 2;
/// The only node with `trust_email`.
const TRUSTING_NODE: usize = 1;
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The variable with the path of the `daytona` CLI, which is not in any package registry.
const PUBLIC_CLI: &str = "ATOLL_PUBLIC_CLI";

type TestCase = (&'static str, fn(&LoginEnv));

const TESTS: &[TestCase] = &[("users_join_through_oidc_or_an_invitation", all_flows)];

pub fn tests() -> Vec<Trial> {
    let test = |suite: Suite, (name, test_fn): TestCase| {
        suite.test(&format!("logins::{name}"), move || catch_panic(|| test_fn(&LoginEnv::new())))
    };
    let with_cli = test(Suite::Clients, ("every_command_of_the_public_cli_works", public_cli));
    TESTS.iter().map(|test_fn| test(Suite::Default, *test_fn)).chain([with_cli]).collect()
}

/// This test is in this module because the CLI's organization commands require a login.
fn public_cli(env: &LoginEnv) {
    let cluster = &env.world.cluster;
    let tenant = Tenant::new(&env.world, "cli");
    let mut command = with_timeout("python3");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/public_cli.py"));
    command.arg(std::env::var_os(PUBLIC_CLI).expect("ATOLL_PUBLIC_CLI names the program"));
    command.args([&tenant.key, &cluster.node(1).http, &env.issuer]);
    run_script(command.env("SSL_CERT_FILE", &cluster.ready.ca_cert))
        .unwrap_or_else(|error| panic!("{error}"));
}

fn all_flows(env: &LoginEnv) {
    oidc_login(env);
    token_relay(env);
    email_verification(env);
    invitations(env);
    browser_login(env);
    cluster_config::replace_the_files(env);
    admission::only_invited_and_existing_users_by_default(env);
}

struct LoginEnv {
    world: World,
    provider: Child,
    provider_output: Mutex<BufReader<ChildStdout>>,
    issuer: String,
}

impl Drop for LoginEnv {
    fn drop(&mut self) {
        let _ = self.provider.kill();
        let _ = self.provider.wait();
    }
}

impl LoginEnv {
    /// Starts the cluster and both servers, then configures the nodes as an operator would: by editing their
    /// files and restarting them.
    fn new() -> LoginEnv {
        let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
        let cluster = DevCluster::start(atoll, Runtime::Embedded, NODES, "eu").expect("the cluster starts");
        let world = World::new(cluster);
        let dashboards = (0..NODES).map(|node| format!("{}/dashboard/", world.cluster.node(node).http));
        let mut provider = Command::new("node")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/auth/logins/provider.mjs"))
            .args(dashboards)
            .stdout(Stdio::piped())
            .spawn()
            .expect("node starts");
        let provider_output =
            Mutex::new(BufReader::new(provider.stdout.take().expect("the stream is piped")));
        let mut env = LoginEnv { world, provider, provider_output, issuer: String::new() };
        let ready = env.next_message();
        env.issuer = ready["issuer"].as_str().expect("an issuer").to_owned();
        for node in 0..NODES {
            let config = env.world.cluster.node(node).restart_command.last().expect("config path");
            let mut config = OpenOptions::new().append(true).open(config).unwrap();
            let secret_file = env.world.cluster.node(node).data_dir.join("client-secret");
            std::fs::write(&secret_file, ready["secret"].as_str().expect("a secret")).unwrap();
            let trust_email = node == TRUSTING_NODE;
            write!(
                config,
                "\n[login]\nissuer = {}\nclient_id = 'atoll'\ndomains = ['example.org']\n\
                 client_secret_file = {secret_file:?}\ntrust_email = {trust_email}\n\n\
                 [mail]\nserver = {}\nfrom = 'Atoll <atoll@example.org>'\n",
                ready["issuer"], ready["mail"]
            )
            .unwrap();
            env.world.cluster.stop(node).unwrap();
            env.world.cluster.restart(node).unwrap();
        }
        for node in 0..NODES {
            env.world.eventually(READY_TIMEOUT, || {
                let ready = env.world.http.get(format!("{}/health/ready", env.world.cluster.api(node)));
                let ready = env.world.try_send(ready).is_ok_and(|response| response.status == 200);
                (ready, ready)
            });
        }
        env
    }

    fn next_message(&self) -> Value {
        let mut line = String::new();
        self.provider_output.lock().read_line(&mut line).expect("read the provider's output");
        serde_json::from_str(&line).expect("JSON")
    }

    /// Logs in and returns the ID token that a browser would receive.
    fn log_in(&self, name: &str) -> String {
        let tokens = self.world.http.get(format!("{}/token?login={name}", self.issuer));
        self.world.send(tokens).expect(200).json()["id_token"].as_str().expect("a token").to_owned()
    }

    /// Sends a request, retrying on 503 while the restarted nodes elect a leader.
    fn request(
        &self,
        node: usize,
        credential: &str,
        method: Method,
        path: &str,
        body: Option<Value>,
        organization: Option<&Value>,
    ) -> TestResponse {
        let url = format!("{}{path}", self.world.cluster.api(node));
        let mut request = self.world.http.request(method, url).bearer_auth(credential);
        if let Some(organization) = organization {
            request = request.header("x-daytona-organization-id", organization.as_str().expect("an id"));
        }
        let request = match body {
            Some(body) => request.json(&body),
            None => request,
        };
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            let response = self.world.send(request.try_clone().expect("its body is in memory"));
            if response.status != 503 || Instant::now() > deadline {
                return response;
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

fn oidc_login(env: &LoginEnv) {
    let world = &env.world;
    let ada = env.log_in("ada");
    let get = |node, path: &str| env.request(node, &ada, Method::GET, path, None, None);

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
    let created = env.request(0, &ada, Method::POST, "/sandbox", Some(json!({})), None).expect(200).json();
    let sandbox = world.track(&created);
    let url = format!("{}/toolbox/{}/process/execute", world.cluster.node(1).http, sandbox.id);
    let run = world.http.post(url).json(&json!({ "command": "echo it is ada" }));
    let result = world.send(run.try_clone().unwrap().bearer_auth(&ada)).expect(200).json();
    assert_eq!(result["result"], "it is ada\n");
    let bob = env.log_in("bob");
    assert_eq!(world.send(run.bearer_auth(&bob)).status, 404);
    assert_eq!(
        env.request(1, &bob, Method::GET, &format!("/sandbox/{}", sandbox.id), None, None).status,
        404
    );
    let key = env.request(0, &ada, Method::POST, "/api-keys", Some(json!({ "name": "laptop" })), None);
    let key = key.expect(201).json()["value"].as_str().unwrap().to_owned();
    env.request(1, &key, Method::DELETE, &format!("/sandbox/{}", sandbox.id), None, None).expect(200);

    // SDK 2 exchanges the ID token for an organization-scoped token.
    let organization_id = organizations[0]["id"].as_str().unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/sdk/login.py");
    for python in fixture("ATOLL_SECOND_PYTHONS").split_whitespace() {
        let mut command = with_timeout(python);
        command.args([script, &ada, organization_id, &world.cluster.node(1).http]);
        run_script(&mut command).unwrap_or_else(|error| panic!("{error}"));
    }
    let exchange = |credential: &str, token: &str| {
        let body = json!({
            "grant_type": "urn:ietf:params:oauth:grant-type:token-exchange",
            "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
            "subject_token": token,
            "project_id": organization_id,
        });
        env.request(0, credential, Method::POST, "/v2/auth/token", Some(body), None)
    };
    exchange(&ada, &ada).expect(200);
    exchange(&ada, &bob).expect(403);
    exchange(&ada, "no token").expect(401);
    exchange(&key, &ada).expect(403);

    // Mallory's email address is unverified.
    let rejected = env.request(0, &env.log_in("mallory"), Method::GET, "/users/me", None, None).expect(403);
    assert!(rejected.body.contains("example.org"), "{}", rejected.body);
    let (head, signature) = ada.rsplit_once('.').unwrap();
    let forged = format!("{head}.{}", signature.chars().rev().collect::<String>());
    env.request(0, &forged, Method::GET, "/users/me", None, None).expect(401);
    // Ada administers her organization, but not the cluster.
    env.request(0, &ada, Method::POST, "/cluster/tokens", Some(json!({})), None).expect(403);
}

fn token_relay(env: &LoginEnv) {
    let world = &env.world;
    let redeem = |form: &str| {
        world.send(world.http.post(format!("{}/login/token", world.cluster.api(1))).body(form.to_owned()))
    };
    let refresh = |token: &str| redeem(&format!("grant_type=refresh_token&refresh_token={token}"));
    let tokens = world.send(world.http.get(format!("{}/token?login=ada", env.issuer))).expect(200).json();

    let renewed = refresh(tokens["refresh_token"].as_str().unwrap()).expect(200).json();

    env.request(0, renewed["id_token"].as_str().unwrap(), Method::GET, "/users/me", None, None).expect(200);
    assert_eq!(refresh("unknown").expect(400).json()["error"], "invalid_grant");
    assert_eq!(redeem("grant_type=client_credentials").expect(400).json()["code"], "BAD_REQUEST");
}

fn email_verification(env: &LoginEnv) {
    let log_in = |node, name| env.request(node, &env.log_in(name), Method::GET, "/users/me", None, None);

    log_in(0, "entra").expect(200);
    let rejected = log_in(0, "okta").expect(403).body;
    assert!(rejected.contains("no email_verified claim") && rejected.contains("trust_email"), "{rejected}");
    assert_eq!(log_in(TRUSTING_NODE, "okta").expect(200).json()["emailVerified"], true);
    log_in(TRUSTING_NODE, "mallory").expect(403);
}

fn browser_login(env: &LoginEnv) {
    let mut command = with_timeout("node");
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/auth/logins/browser.mjs"));
    command.args([&env.world.cluster.node(1).http, &env.issuer, &private_preview_redirect(env)]);
    run_script(&mut command).unwrap_or_else(|error| panic!("{error}"));
}

/// Returns the dashboard path that a private preview redirects browsers to.
fn private_preview_redirect(env: &LoginEnv) -> String {
    let (world, grace) = (&env.world, env.log_in("grace"));
    let sandbox = env.request(1, &grace, Method::POST, "/sandbox", Some(json!({})), None).expect(200).json();
    let id = sandbox["id"].as_str().unwrap();
    let serve = "echo only for grace > a.txt; python3 -m http.server 8000 & until curl -s localhost:8000; do sleep 0.1; done";
    let execute = world.http.post(format!("{}/toolbox/{id}/process/execute", world.cluster.node(1).http));
    world.send(execute.bearer_auth(&grace).json(&json!({ "command": serve }))).expect(200);
    let preview_request = || world.preview(1, &format!("8000-{id}"), Method::GET, "/a.txt?a=b&c");
    world.send(preview_request()).expect(401);

    let browser =
        reqwest::Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none()).build().unwrap();
    let navigation = preview_request().header("sec-fetch-mode", "navigate").build().unwrap();
    let redirect = world.send(reqwest::RequestBuilder::from_parts(browser, navigation)).expect(307);
    redirect.headers["location"]
        .to_str()
        .unwrap()
        .strip_prefix(&world.cluster.node(1).https)
        .unwrap()
        .to_owned()
}

fn invitations(env: &LoginEnv) {
    let world = &env.world;
    // An administrator sees all organizations.
    let organizations = world.get(0, "/organizations").expect(200).json();
    let own = organizations.as_array().unwrap().iter().find(|org| org["personal"] == true);
    let organization = &own.expect("the key's organization")["id"];
    let base = format!("/organizations/{}", organization.as_str().unwrap());
    let invite = |email: &str, role: &str| {
        let developer = "00000000-0000-0000-0000-000000000001";
        let body = json!({ "email": email, "role": role, "assignedRoleIds": [developer] });
        let created =
            world.api(0, Method::POST, &format!("{base}/invitations"), Some(body)).expect(201).json();
        assert_eq!(created["mailed"], true, "{created}");
        let mail = env.next_message();
        assert_eq!(mail["to"], json!([email]));
        let text = mail["text"].as_str().unwrap().replace("=\r\n", "").replace("=3D", "=");
        // The emailed link uses the node's own address, not the one that the inviter used.
        let token = created["link"].as_str().unwrap().split_once("#invitation=").unwrap().1.to_owned();
        let own = &world.cluster.node(0).https;
        assert!(text.contains(&format!("{own}/dashboard/#invitation={token}")), "{text}");
        token
    };

    // Bob logs in and finds the pending invitation.
    let bob = env.log_in("bob");
    let as_member = |method: Method, path: &str, body: Option<Value>| {
        env.request(1, &bob, method, path, body, Some(organization))
    };
    as_member(Method::GET, "/sandbox", None).expect(403);
    invite("bob@example.org", "member");
    let ada = env.log_in("ada");
    let pending = |credential: &str| {
        env.request(1, credential, Method::GET, "/organizations/invitations", None, None).expect(200).json()
    };
    assert_eq!(pending(&ada), json!([]));
    let id = pending(&bob)[0]["id"].as_str().unwrap().to_owned();
    env.request(1, &ada, Method::POST, &format!("/organizations/invitations/{id}/accept"), None, None)
        .expect(404);
    env.request(1, &bob, Method::POST, &format!("/organizations/invitations/{id}/accept"), None, None)
        .expect(200);
    as_member(Method::GET, "/sandbox", None).expect(200);
    assert_eq!(
        env.request(0, &bob, Method::GET, "/organizations", None, None).json().as_array().unwrap().len(),
        2
    );
    // A developer cannot invite users.
    let body = json!({ "email": "eve@example.org", "role": "owner", "assignedRoleIds": [] });
    as_member(Method::POST, &format!("{base}/invitations"), Some(body)).expect(403);

    // Carol has only the link, and redeems it for an API key.
    let token = invite("carol@example.org", "owner");
    let redeem = |body: Value| {
        world.send(world.http.post(format!("{}/invitations/redeem", world.cluster.api(1))).json(&body))
    };
    redeem(json!({ "token": token })).expect(400);
    let joined = redeem(json!({ "token": token, "name": "Carol" })).expect(200).json();
    redeem(json!({ "token": token, "name": "Mallory" })).expect(404);
    let carol = joined["key"].as_str().unwrap();
    let members = env.request(0, carol, Method::GET, &format!("{base}/users"), None, None).expect(200).json();
    let bob_member =
        members.as_array().unwrap().iter().find(|member| member["email"] == "bob@example.org").unwrap();
    let path = format!("{base}/users/{}", bob_member["userId"].as_str().unwrap());
    env.request(0, carol, Method::DELETE, &path, None, None).expect(204);
    // The other node's replica may lag briefly.
    world.eventually(REVOCATION_TIMEOUT, || {
        let status = as_member(Method::GET, "/sandbox", None).status;
        (status == 403, status)
    });

    // Carol's first login is a separate account, until she links it with her key.
    let login = env.log_in("carol");
    let link = |credential: &str, token: &str| {
        env.request(0, credential, Method::POST, "/users/me/link", Some(json!({ "idToken": token })), None)
    };
    let sandboxes = || env.request(0, &login, Method::GET, "/sandbox", None, Some(organization));
    sandboxes().expect(403);
    link(carol, &ada).expect(409);
    link(carol, carol).expect(400);
    link(&login, &login).expect(400);
    assert_eq!(link(carol, &login).expect(200).json()["role"], "owner");
    sandboxes().expect(200);
    let user = |credential: &str| {
        env.request(0, credential, Method::GET, "/users/me", None, None).expect(200).json()
    };
    assert_eq!(user(carol), user(&login));
}
