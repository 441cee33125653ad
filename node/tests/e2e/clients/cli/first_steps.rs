//! The commands with which a team starts to use a cluster.

use std::fs;

use serde_json::{Value, json};

use super::{TIMEOUT, Terminal, User};
use crate::TestCase;
use crate::auth::organizations::Tenant;
use crate::harness::world::{EU, US, World};

pub const TESTS: &[TestCase] = &[
    ("cli_upgrade_status_shows_the_release_of_each_node_in_the_cluster", releases),
    ("cli_open_starts_a_browser_with_a_url_that_serves_absolute_paths", open),
    ("cli_invites_lists_and_removes_users", users),
    ("cli_join_uses_the_region_of_the_token_and_asks_before_creating_one", join_region),
];

fn releases(world: &World) {
    let status = User::logged_in(world).run_ok(&["cluster", "upgrade-status", "--output", "json"]);

    let status: Value = serde_json::from_str(&status).unwrap();
    let series = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"), ".");
    assert!(status["nodes"][0]["release"].as_str().unwrap().starts_with(series), "{status}");
}

fn open(world: &World) {
    let (user, sandbox) = (User::logged_in(world), world.create(EU[0]));
    assert_eq!(world.exec(US, &sandbox, "echo loaded >/tmp/app.js").0, 0);
    world.serve(&sandbox, 8000, "python3 -m http.server 8000 --directory /tmp");
    let browser = "#!/bin/sh\ncurl -fsS --noproxy '*' \"${1%/}/app.js\" >\"$HOME/page\"\n";
    fs::write(user.home.path().join("xdg-open"), browser).unwrap();

    let url = user.run_ok(&["sandbox", "open", &sandbox.id, "8000"]);
    assert!(url.starts_with("http://8000-"), "{url}");

    // A browser would not trust the previews on the HTTPS port, so the command forwards the port.
    let ready = &world.cluster.ready;
    let ca_cert = ready.ca_cert.to_str().unwrap();
    user.run_with_input(&["login", &world.cluster.node(US).https, "--ca-cert", ca_cert], &ready.api_key);
    let desktop = r#"chmod +x xdg-open; export DISPLAY=none PATH="$HOME:$PATH""#;
    let mut terminal =
        Terminal::start(&user, &format!("{desktop}; exec atoll sandbox open {} 8000", sandbox.id));
    terminal.wait_for("http://127.0.0.1:");
    world.eventually(TIMEOUT, || {
        let page = fs::read_to_string(user.home.path().join("page")).unwrap_or_default();
        (page == "loaded\n", page)
    });
    terminal.answer("Ctrl-C", "\x03");
    terminal.finish();
}

fn users(world: &World) {
    let (owner, tenant, api) = (User::new(), Tenant::new(world, "cli-team"), world.cluster.api(EU[0]));
    owner.run_ok(&["login", "--api-url", &api, "--api-key", &tenant.key]);
    let redeem = |link: &str| {
        let body = json!({ "token": link.trim().split_once("#invitation=").unwrap().1, "name": "New" });
        world.send(world.http.post(format!("{api}/invitations/redeem")).json(&body))
    };
    let list = || serde_json::from_str::<Vec<Value>>(&owner.run_ok(&["user", "list", "-o", "json"])).unwrap();
    assert!(owner.run_err(&["user", "invite", "new@example.org", "--role", "nope"]).contains("Auditor"));

    redeem(&owner.run_ok(&["user", "invite", "new@example.org"])).expect(200);
    let pending = owner.run_ok(&["user", "invite", "new@example.org", "--owner"]);

    let listed = list();
    let states: Vec<Value> = listed[1..].iter().map(|user| json!([user["status"], user["roles"]])).collect();
    assert_eq!(states, [json!(["active", ["Developer"]]), json!(["invited", ["owner"]])]);
    assert!(owner.run_ok(&["user", "list", "--all"]).contains("new@example.org"));
    assert!(owner.run_err(&["user", "remove", "new@example.org"]).contains("several users"));
    // The owner has no address, so an empty argument must not select them.
    assert!(owner.run_err(&["user", "remove", ""]).contains("has no user"));
    owner.run_ok(&["user", "remove", listed[2]["id"].as_str().unwrap()]);
    owner.run_ok(&["user", "remove", "New@example.org"]);
    redeem(&pending).expect(404);
    assert_eq!(list().len(), 1);
}

fn join_region(world: &World) {
    let user = User::logged_in(world);
    let token = user.run_ok(&["cluster", "token", "create"]);
    // No node may join the shared cluster.
    user.run_ok(&["cluster", "token", "revoke", token.trim()]);
    let join = format!("node join --no-start --base-port 30640 --data-dir node --token {}", token.trim());
    let error = |options: &str| user.run_err(&format!("{join}{options}").split(' ').collect::<Vec<_>>());

    for command in [join.as_str(), "cluster token create"] {
        let mut terminal = Terminal::start(&user, &format!("atoll {command} --region eu1"));
        terminal.answer("Create region eu1? [y/N]: ", "\n");
        assert!(terminal.finish().contains("no region was created"));
    }
    let piped = error(" --region eu1");
    assert!(piped.contains("eu1 is not a known region") && piped.contains("revoked"), "{piped}");

    assert!(!error("").contains("known region"));
    let config = fs::read_to_string(user.home.path().join("node/node.toml")).unwrap();
    assert!(config.contains(r#"region = "us""#), "{config}");
}
