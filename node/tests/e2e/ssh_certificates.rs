//! Tests SSH login with OpenSSH certificates signed by an organization's CA.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use reqwest::Method;
use serde_json::json;

use crate::Rule;
use crate::organizations::Tenant;
use crate::world::{EU, World};

pub const RULES: &[Rule] = &[("ssh_certificate_requires_a_trusted_ca_and_matching_principal", certified)];

fn certified(world: &World) {
    let dir = tempfile::tempdir().unwrap();
    let keygen = |words: &str| {
        let done =
            Command::new("sh").args(["-c", &format!("ssh-keygen -q {words}")]).current_dir(&dir).status();
        assert!(done.unwrap().success(), "{words}");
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
    let opens = |id: &str| ssh(id, "echo inside").output().unwrap().stdout == b"inside\n";
    for name in ["ca", "stranger", "user"] {
        keygen(&format!("-t ed25519 -N '' -f {name}"));
    }
    let tenant = Tenant::new(world, "certified");
    let sandbox = tenant.ask(EU[0], Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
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

    assert!(!opens(id), "a key without a certificate");
    for (signing, is_good) in [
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
        assert_eq!(opens(id), is_good, "{signing}");
    }
    assert!(!opens(&foreign.id), "the sandbox of another organization");

    let mut session =
        ssh(id, "echo inside; sleep 60").stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    assert_eq!(BufReader::new(session.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap(), "inside");
    trust("stranger.pub").unwrap();
    assert_eq!(session.wait().unwrap().code(), Some(255));
}
