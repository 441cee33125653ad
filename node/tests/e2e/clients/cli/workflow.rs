//! Changing, selecting and rolling back sandboxes.

use super::User;
use crate::harness::world::{EU, World};

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

pub fn changes(world: &World) {
    let (user, sandbox) = (User::logged_in(world), world.create(EU[0]));
    let id = &sandbox.id;
    let run = |command: &str| user.run_ok(&words(command));

    run(&format!("sandbox resize {id} --memory 2G"));
    assert!(user.run_err(&words(&format!("sandbox resize {id} --memory 1"))).contains("stop the sandbox"));
    run(&format!("sandbox label {id} a=1 b=x=y"));
    let labels = run(&format!("sandbox label {id} c= --remove a"));
    let snapshot = run(&format!("sandbox snapshot {id} from-the-cli"));

    assert!(labels.starts_with("b=x=y\nc=\n"), "{labels}");
    let info = world.get(0, &format!("/sandbox/{id}")).json();
    assert!(info["memory"] == 2 && info["labels"]["b"] == "x=y" && info["labels"]["a"].is_null(), "{info}");
    assert_eq!(world.get(0, "/snapshots/from-the-cli").json()["id"], snapshot.trim());
    run("snapshot delete from-the-cli");
}
