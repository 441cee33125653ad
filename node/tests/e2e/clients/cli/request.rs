//! Tests `atoll api`.

use serde_json::{Value, json};

use super::User;
use crate::harness::world::World;

pub fn api(world: &World) {
    let user = User::logged_in(world);
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    let create =
        || user.run_ok(&["api", "sandbox", "-f", "labels[suite]=cli-api", "-F", "autoStopInterval=7"]);
    let created = [parse(&create()), parse(&create())];
    let sandboxes = created.each_ref().map(|sandbox| world.track(sandbox));
    assert_eq!(created[0]["autoStopInterval"], 7);

    let pages = user.run_ok(&["api", "/api/sandbox?limit=1", "--paginate", "-f", "labels[suite]=cli-api"]);
    let counts: Vec<usize> =
        pages.lines().map(|page| parse(page)["items"].as_array().unwrap().len()).collect();
    assert!(counts.starts_with(&[1, 1]) && counts.iter().sum::<usize>() == 2, "{pages}");

    let labels = format!("sandbox/{}/labels", sandboxes[0].id);
    let body = "\u{feff}{\"labels\": {\"a\": \"b\"}}\r\n";
    let replaced = user.run_with_input(&["api", "-X", "put", &labels, "--input", "-"], body);
    assert_eq!(parse(&replaced)["labels"], json!({ "a": "b" }));
    assert!(user.run_err(&["api", "-X", "PUT", &labels, "--input", "-"]).contains("the input is empty"));

    let organization = user.run_ok(&["api", "-i", "organizations/{organizationId}"]);
    assert!(organization.starts_with("HTTP/1.1 200 OK\n"), "{organization}");
    assert!(user.run_err(&["api", "sandbox/no-such"]).contains("(HTTP 404)"));
    assert!(user.run_err(&["api", "sandbox", "-H", "Authorization: Bearer x"]).contains("(HTTP 401)"));
    let other_node = format!("{}/sandbox", world.cluster.api(0));
    assert!(user.run_err(&["api", &other_node]).contains("must not receive the API key"));

    let list = format!("\u{feff}{}\r\n\r\n{}\r\n", sandboxes[0].id, sandboxes[1].id);
    std::fs::write(user.home.path().join("names.txt"), list).unwrap();
    let deleted = user.command("sh").args(["-c", "xargs atoll sandbox delete < names.txt"]).output().unwrap();
    assert!(deleted.status.success(), "{deleted:?}");
    assert_eq!(String::from_utf8_lossy(&deleted.stdout).lines().count(), 2);
}
