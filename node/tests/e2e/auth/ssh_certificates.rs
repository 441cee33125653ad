//! Tests SSH login with OpenSSH certificates signed by an organization's CA.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use reqwest::Method;
use serde_json::json;

use crate::TestCase;
use crate::auth::organizations::Tenant;
use crate::harness::world::{EU, World};

pub const TESTS: &[TestCase] =
    &[("ssh_certificate_requires_a_trusted_ca_and_matching_principal", certificate_login)];

fn certificate_login(world: &World) {
    let dir = tempfile::tempdir().unwrap();
    let keygen = |args: &str| {
        let status =
            Command::new("sh").args(["-c", &format!("ssh-keygen -q {args}")]).current_dir(&dir).status();
        assert!(status.unwrap().success(), "{args}");
    };
    let (host, port) = world.cluster.node(EU[1]).ssh.rsplit_once(':').unwrap();
    let ssh = |user: &str, command: &str| {
        let mut ssh = Command::new("ssh");
        ssh.args([
            "-F",
            "none",
            "-oBatchMode=yes",
            "-oStrictHostKeyChecking=no",
            "-oUserKnownHostsFile=/dev/null",
        ]);
        ssh.args(["-i", "user", "-p", port, "-l", user, host, command])
            .current_dir(&dir)
            .stdin(Stdio::null());
        ssh
    };
    let can_log_in = |id: &str| ssh(id, "echo inside").output().unwrap().stdout == b"inside\n";
    for name in ["ca", "stranger", "user"] {
        keygen(&format!("-t ed25519 -N '' -f {name}"));
    }
    let tenant = Tenant::new(world, "certified");
    let sandbox = tenant.request(EU[0], Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
    let (id, organization, foreign) = (sandbox["id"].as_str().unwrap(), tenant.id(), world.create(EU[0]));
    let trust = |file: &str| {
        world.atoll(&[
            "organization",
            "ssh-authorities",
            &tenant.name,
            dir.path().join(file).to_str().unwrap(),
        ])
    };
    assert!(trust("ca").unwrap_err().contains("not a public key"));
    trust("ca.pub").unwrap();

    assert!(!can_log_in(id), "a key without a certificate");
    for (signing, is_valid) in [
        (format!("-s ca -n {id} -V -5m:+5m"), true),
        (format!("-s stranger -n {id}"), false),
        (format!("-s ca -n {id} -V -10m:-5m"), false),
        (format!("-s ca -n {id} -O force-command='echo inside'"), false),
        (format!("-s ca -n {id} -O no-port-forwarding"), false),
        ("-s ca -n somebody".to_owned(), false),
        ("-s ca".to_owned(), false),
        (format!("-s ca -n {organization},{}", foreign.id), true),
    ] {
        keygen(&format!("{signing} -I trial user.pub"));
        assert_eq!(can_log_in(id), is_valid, "{signing}");
    }
    assert!(!can_log_in(&foreign.id), "the sandbox of another organization");

    let mut session =
        ssh(id, "echo inside; sleep 60").stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    assert_eq!(BufReader::new(session.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap(), "inside");
    trust("stranger.pub").unwrap();
    assert_eq!(session.wait().unwrap().code(), Some(255));
}
