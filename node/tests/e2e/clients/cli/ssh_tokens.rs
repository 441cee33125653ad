//! Concurrent SSH tokens, and `atoll sandbox ssh-token`.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

use reqwest::Method;
use serde_json::Value;

use super::User;
use crate::harness::world::{EU, World};

pub fn several_clients(world: &World) {
    let (first, second) = (User::logged_in(world), User::logged_in(world));
    let sandbox = world.create(EU[0]);
    let (id, path) = (sandbox.id.as_str(), format!("/sandbox/{}/ssh-access", sandbox.id));
    let list = || -> Vec<Value> {
        serde_json::from_str(&second.run_ok(&["sandbox", "ssh-token", "list", id, "-o", "json"])).unwrap()
    };
    let mut command = first.command("atoll");
    command.args(["sandbox", "exec", "-i", id, "cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut shell = command.spawn().unwrap();
    let (mut input, mut output) = (shell.stdin.take().unwrap(), BufReader::new(shell.stdout.take().unwrap()));
    let mut is_connected =
        || writeln!(input, "ping").is_ok() && output.read_line(&mut String::new()).unwrap() > 0;
    assert!(is_connected());
    let shell_token = list()[0]["id"].as_str().unwrap().to_owned();

    second.run_ok(&["sandbox", "cp", &format!("{id}:/etc/passwd"), "passwd"]);
    let printed = second.run_ok(&["sandbox", "ssh-token", "create", id]);
    let from_sdk = [(); 2].map(|()| world.api(EU[1], Method::POST, &path, None).expect(200).json());

    let tokens = list();
    let concurrent: Vec<bool> = tokens.iter().map(|token| token["concurrent"] == true).collect();
    assert_eq!(concurrent, [false, true, true, true], "{tokens:?}");
    assert_eq!(tokens[0]["id"], from_sdk[1]["id"]);
    assert!(printed.starts_with("ssh -p ") && tokens[0]["token"].is_null(), "{printed}");
    assert!(is_connected());

    second.run_ok(&["sandbox", "ssh-token", "revoke", id, &shell_token]);
    assert_eq!(shell.wait().unwrap().code(), Some(255));
    assert!(second.run_err(&["sandbox", "ssh-token", "revoke", id, &shell_token]).contains("no SSH token"));
    second.run_err(&["sandbox", "ssh-token", "revoke", id, ""]);
    assert_eq!(list().len(), 3);

    second.run_ok(&["sandbox", "ssh-token", "revoke", id, "--all"]);
    assert!(list().is_empty());
    assert_eq!(first.run_with_input(&["sandbox", "exec", "-i", id, "cat"], "again"), "again");
}
