//! How the CLI selects a cluster and reads credentials.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use atoll_testkit::dev::{DevCluster, Runtime};
use reqwest::Method;
use serde_json::json;

use super::{TIMEOUT, Terminal, User};
use crate::harness::world::{US, World};

pub fn prompts(world: &World) {
    let (user, key) = (User::new(), &world.cluster.ready.api_key);
    let mut terminal = Terminal::start(&user, "tty; atoll login");
    let device = terminal.wait_for("\n");
    terminal
        .answer("Cluster URL", &format!("{}\n", world.cluster.node(US).http.trim_start_matches("http://")));
    world.eventually(TIMEOUT, || {
        let settings = user.command("stty").args(["-a", "-F", device.trim()]).output().unwrap();
        (String::from_utf8_lossy(&settings.stdout).contains("-echo "), settings)
    });
    terminal.answer("API key", &format!("{key}\n"));

    let screen = terminal.finish();
    assert!(screen.contains("Logged in") && !screen.contains(key), "{screen}");
    assert!(user.run_ok(&["whoami"]).contains(&world.cluster.api(US)));
}

pub fn pinned(world: &World) {
    let (url, key) = (world.cluster.node(US).https.as_str(), &world.cluster.ready.api_key);
    let line = User::logged_in(world).run_ok(&["cluster", "login-command"]);
    let fingerprint = line.trim().strip_prefix(&format!("atoll login {url} --ca-fingerprint ")).expect(&line);
    let atoll = |user: &User, args: &[&str]| {
        user.command("atoll").env_remove("SSL_CERT_FILE").args(args).stdin(Stdio::null()).output().unwrap()
    };
    let user = User::new();

    // Reading the key would fail with another error, because stdin is empty.
    let wrong = format!("sha256:{}", "0".repeat(64));
    for (args, expected) in [
        (&["login", url, "--ca-fingerprint", wrong.as_str()][..], "does not match the fingerprint"),
        (
            &["login", world.cluster.node(US).http.as_str(), "--ca-fingerprint", fingerprint][..],
            "needs HTTPS",
        ),
        (&["login", url][..], fingerprint),
    ] {
        let output = atoll(&user, args);
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(expected),
            "{output:?}"
        );
    }
    user.run_with_input(&["login", url, "--ca-fingerprint", fingerprint], key);
    assert!(atoll(&user, &["whoami"]).status.success());

    let user = User::new();
    let mut terminal =
        Terminal::start(&user, &format!("env -u SSL_CERT_FILE atoll login {url} --api-key {key}"));
    terminal.answer("Trust this CA?", "yes\n");
    assert!(terminal.finish().contains(fingerprint));
    assert!(atoll(&user, &["whoami"]).status.success());
}

pub fn env(world: &World) {
    let (user, ready) = (User::new(), &world.cluster.ready);
    let ca_cert = ready.ca_cert.to_str().unwrap();
    user.run_with_input(&["login", &world.cluster.node(US).https, "--ca-cert", ca_cert], &ready.api_key);
    let script = r#"
        eval "$(atoll env)"
        test "$(atoll env)" = "$(atoll env)"
        test "$E2B_SANDBOX_URL" = "$E2B_API_URL/sandbox"
        python3 -c 'import os, urllib.request as r; r.urlopen(os.environ["DAYTONA_API_URL"] + "/health")'
        curl -fsS -o /dev/null -H "X-API-Key: $E2B_API_KEY" "$E2B_API_URL/v2/sandboxes"
        for file in "$SSL_CERT_FILE" "$REQUESTS_CA_BUNDLE"; do test "$(grep -c BEGIN "$file")" -gt 50; done
        grep -qF "$(sed -n 2p "$0")" "$NODE_EXTRA_CA_CERTS"
    "#;

    let output = user.command("sh").env("no_proxy", "*").args(["-exc", script, ca_cert]).output().unwrap();

    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

pub fn saved_files(world: &World) {
    let (user, url, key) = (User::new(), &world.cluster.node(US).http, &world.cluster.ready.api_key);
    let login = || user.run_with_input(&["login", url], &format!("\u{feff}{key}\r\n"));
    login();
    let identity = user.run_ok(&["whoami"]);
    assert_eq!(user.run_ok(&["whoami", "--api-url", url, "--api-key", &format!("{key}\r")]), identity);

    let file = user.home.path().join(".config/atoll/login.json");
    fs::write(&file, format!("\u{feff}{}", fs::read_to_string(&file).unwrap())).unwrap();
    assert_eq!(user.run_ok(&["whoami"]), identity);
    fs::write(&file, "{").unwrap();
    assert!(user.run_err(&["whoami"]).contains("login.json is not a valid login"));
    login();
    assert_eq!(user.run_ok(&["whoami"]), identity);
}

pub fn administrator_keys(world: &World) {
    let user = User::logged_in(world);
    let own = world.get(US, "/api-keys/current").expect(200).json();
    let body = json!({ "name": "cli-ordinary", "permissions": own["permissions"] });
    world.api(US, Method::POST, "/api-keys", Some(body)).expect(201);

    let keys = user.run_ok(&["key", "ls"]);
    user.run_ok(&["key", "rm", "cli-ordinary"]);

    let line = |name: &str| keys.lines().find(|line| line.starts_with(&format!("{name} "))).unwrap();
    assert!(line("cli-ordinary").ends_with("everything"), "{keys}");
    assert!(line(own["name"].as_str().unwrap()).ends_with("also the cluster"), "{keys}");
}

pub fn dev_clusters() {
    let user = User::new();
    let config = [("XDG_CONFIG_HOME", user.home.path().join(".config").display().to_string())];
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let start = || DevCluster::start_with(atoll, Runtime::Embedded, 1, "eu", &config).unwrap();
    let (older, newer) = (start(), World::new(start()));

    let error = user.run_err(&["sandbox", "info", "no-such"]);
    assert!(error.contains(&format!("{} (the newest of 2 dev clusters)", newer.cluster.api(0))), "{error}");
    assert!(error.contains(&format!("--api-url {}", older.api(0))), "{error}");

    older.kill(0).unwrap();
    let output = newer.eventually(TIMEOUT, || {
        let output = older.output().unwrap();
        (output.contains("node n1 exited with signal: 9"), output)
    });
    assert!(output.contains("/dashboard/") && !output.contains(&older.ready.api_key), "{output}");
}
