//! Tests multi-tenancy: isolation between organizations, members, keys, quotas and auditing.

mod apart;
mod credentials;

use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use atoll_testkit::host_sandboxes;
use reqwest::Method;
use serde_json::{Value, json};

use crate::Rule;
use crate::world::{Answer, EU, US, World};

pub const RULES: &[Rule] = &[
    ("organizations_are_isolated_from_each_other", apart::apart),
    ("derived_credentials_are_revoked_with_their_key_or_role", credentials::lifetime),
    ("a_key_gives_no_access_beyond_its_permissions", credentials::permissions),
    ("deleted_and_expired_keys_are_rejected_on_every_node", ended_keys),
    ("administrator_creates_users_without_an_identity_provider", made_user),
    ("only_administrators_reach_other_organizations", administrators_only),
    ("deleting_an_organization_deletes_its_keys_and_sandboxes", deleted),
    ("member_access_follows_role_changes_and_removal", members),
    ("keys_cannot_escalate_across_organizations", no_way_up),
    ("audit_log_merges_entries_from_all_nodes", noted),
    ("quotas_and_suspension_are_enforced", limited),
    ("usage_records_outlive_the_sandbox", itemized),
];

const DELETED_WITHIN: Duration = Duration::from_secs(20);
const REVOKED_WITHIN: Duration = Duration::from_secs(5);
const KEY_ENDS_WITHIN: Duration = Duration::from_secs(1);

/// An organization that is created with the CLI and deleted on drop.
pub struct Tenant<'w> {
    world: &'w World,
    pub name: String,
    pub key: String,
}

impl Tenant<'_> {
    pub fn new<'w>(world: &'w World, name: &str) -> Tenant<'w> {
        let name = format!("{name}-{}", world.cluster.runtime.name());
        let key = organization(world, &["create", &name, "--region", "eu"]).expect("create the organization");
        Tenant { world, name, key: key.trim().to_owned() }
    }

    pub fn id(&self) -> String {
        let key = self.ask(0, Method::GET, "/api-keys/current", None).expect(200).json();
        key["organizationId"].as_str().unwrap().to_owned()
    }

    pub fn ask(&self, node: usize, method: Method, path: &str, body: Option<Value>) -> Answer {
        self.send(method, format!("{}{path}", self.world.cluster.api(node)), body)
    }

    pub fn send(&self, method: Method, url: String, body: Option<Value>) -> Answer {
        let request = self.world.http.request(method, url).bearer_auth(&self.key);
        self.world.send(match body {
            Some(body) => request.json(&body),
            None => request,
        })
    }
}

impl Drop for Tenant<'_> {
    fn drop(&mut self) {
        // The test may already have deleted the organization.
        let _ = organization(self.world, &["delete", &self.name]);
    }
}

fn organization(world: &World, arguments: &[&str]) -> Result<String, String> {
    world.atoll(&[&["organization"], arguments].concat())
}

fn made_user(world: &World) {
    let create = || world.atoll(&["user", "create", "Made@example.org", "--name", "made"]);
    let user = Tenant { world, name: "made".into(), key: create().unwrap().trim().to_owned() };

    let me = user.ask(US, Method::GET, "/users/me", None).expect(200).json();
    assert_eq!((&me["name"], &me["email"]), (&json!("made"), &json!("made@example.org")));
    let theirs = user.ask(US, Method::GET, "/organizations", None).expect(200).json();
    assert_eq!((theirs.as_array().unwrap().len(), &theirs[0]["personal"]), (1, &json!(true)));
    user.ask(US, Method::POST, "/users", Some(json!({ "name": "b", "email": "b@example.org" }))).expect(403);
    assert!(create().unwrap_err().contains("is a user already"));

    organization(world, &["delete", "made"]).unwrap();
    create().expect("the address is free again");
}

fn ended_keys(world: &World) {
    let tenant = Tenant::new(world, "ended-keys");
    let key = |body: Value| {
        let made = tenant.ask(EU[0], Method::POST, "/api-keys", Some(body)).expect(201).json();
        made["value"].as_str().unwrap().to_owned()
    };
    let statuses = |key: &str| {
        let ask =
            |node| world.http.get(format!("{}/api-keys/current", world.cluster.api(node))).bearer_auth(key);
        [EU[0], EU[1], EU[2], US].map(|node| world.send(ask(node)).status)
    };
    let (ends_at, ends_at_ms) = (Instant::now() + REVOKED_WITHIN, SystemTime::now() + REVOKED_WITHIN);
    let ends_at_ms = ends_at_ms.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64;
    let expiring = key(json!({ "name": "expiring", "expiresAt": atoll_api_rest::Timestamp(ends_at_ms) }));
    let found = statuses(&expiring);
    assert!(found == [200; 4] || Instant::now() >= ends_at, "{found:?}");
    let deleted = key(json!({ "name": "deleted" }));
    assert_eq!(statuses(&deleted), [200; 4]);
    let used = tenant.ask(EU[1], Method::GET, "/api-keys/deleted", None).expect(200).json();
    assert!(used["lastUsedAt"].is_string(), "{used}");

    tenant.ask(EU[0], Method::DELETE, "/api-keys/deleted", None).expect(204);
    world.eventually(REVOKED_WITHIN, || (statuses(&deleted) == [401; 4], statuses(&deleted)));
    std::thread::sleep((ends_at + KEY_ENDS_WITHIN).saturating_duration_since(Instant::now()));
    assert_eq!(statuses(&expiring), [401; 4]);
}

fn administrators_only(world: &World) {
    let tenant = Tenant::new(world, "theirs");
    let id = world.eventually(Duration::from_secs(60), || {
        let all = world.get(EU[0], "/organizations").expect(200).json();
        let found = all.as_array().unwrap().iter().find(|there| there["name"] == tenant.name.as_str());
        (found.is_some(), found.map(|there| there["id"].clone()).unwrap_or_default())
    });
    // This key has full permissions in the cluster's first organization, but is not an administrator.
    let name = format!("full-{}", world.cluster.runtime.name());
    let made = world.api(EU[0], Method::POST, "/api-keys", Some(json!({ "name": name }))).expect(201).json();
    let full = Tenant { world, name: name.clone(), key: made["value"].as_str().unwrap().to_owned() };

    let shown = full.ask(EU[0], Method::GET, "/organizations", None).expect(200).json();
    assert_eq!(shown.as_array().unwrap().len(), 1, "{shown}");
    full.ask(EU[0], Method::GET, &format!("/organizations/{}/users", id.as_str().unwrap()), None).expect(403);
    full.ask(EU[0], Method::POST, "/api-keys", Some(json!({ "name": "x", "organizationId": id })))
        .expect(403);
    full.ask(EU[0], Method::DELETE, &format!("/organizations/{}", id.as_str().unwrap()), None).expect(403);

    let path = format!("/api-keys/{name}");
    world.api(EU[0], Method::DELETE, &path, None).expect(204);
}

fn members(world: &World) {
    let tenant = Tenant::new(world, "members");
    let id = tenant.ask(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let of = format!("/organizations/{}", id.as_str().unwrap());
    let role = json!({ "name": "tester", "permissions": ["write:sandboxes", "delete:sandboxes"] });
    let role = tenant.ask(EU[1], Method::POST, &format!("{of}/roles"), Some(role)).expect(201).json();
    let body = json!({ "email": "new@example.org", "role": "member", "assignedRoleIds": [role["id"]] });
    let invited =
        tenant.ask(EU[2], Method::POST, &format!("{of}/invitations"), Some(body)).expect(201).json();
    assert_eq!(invited["mailed"], false, "no mail server is configured");
    let token = invited["link"].as_str().unwrap().split_once("#invitation=").unwrap().1;
    let redeem = world.http.post(format!("{}/invitations/redeem", world.cluster.api(US)));
    let joined = world.send(redeem.json(&json!({ "token": token, "name": "New" }))).expect(200).json();
    let member = Tenant { world, name: String::new(), key: joined["key"].as_str().unwrap().to_owned() };

    let made = member.ask(EU[0], Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
    let path = format!("/sandbox/{}", made["id"].as_str().unwrap());
    let ssh = member.ask(EU[1], Method::POST, &format!("{path}/ssh-access"), None).expect(200).json();
    let ssh = format!("/sandbox/ssh-access/validate?token={}", ssh["token"].as_str().unwrap());
    let signed = format!("{path}/ports/9999/signed-preview-url?expiresInSeconds=3600");
    let signed = member.ask(EU[2], Method::GET, &signed, None).expect(200).json();
    let signed = format!("9999-{}", signed["token"].as_str().unwrap());
    member.ask(EU[1], Method::POST, "/volumes", Some(json!({ "name": "v" }))).expect(403);
    let escalated = json!({ "role": "owner", "assignedRoleIds": [] });
    let users = tenant.ask(US, Method::GET, &format!("{of}/users"), None).expect(200).json();
    let new = users.as_array().unwrap().iter().find(|user| user["name"] == "New").expect("the new member is listed");
    let access = format!("{of}/users/{}/access", new["userId"].as_str().unwrap());
    member.ask(EU[0], Method::POST, &access, Some(escalated)).expect(403);

    let is_valid = |node| tenant.ask(node, Method::GET, &ssh, None).expect(200).json()["valid"] == true;
    let preview = |node| world.send(world.preview(node, &signed, Method::GET, "/")).status;
    assert!(is_valid(US) && is_valid(EU[0]));
    assert_eq!([preview(US), preview(EU[0])], [502, 502], "nothing listens there");

    let auditor = json!({ "role": "member", "assignedRoleIds": ["00000000-0000-0000-0000-000000000007"] });
    tenant.ask(EU[0], Method::POST, &access, Some(auditor)).expect(200);
    for node in [EU[1], US] {
        // This read brings the node's replica up to date. A stale replica would allow the delete.
        tenant.ask(node, Method::GET, &format!("{of}/users"), None).expect(200);
        world.eventually(REVOKED_WITHIN, || {
            let status = member.ask(node, Method::DELETE, &path, None).status;
            (status == 403, status)
        });
    }
    // Both keys have been used. Any node reports this, even one that never received them.
    world.eventually(REVOKED_WITHIN, || {
        let keys = tenant.ask(US, Method::GET, "/api-keys", None).expect(200).json();
        let used = |key: &Value| key["lastUsedAt"].is_string();
        (keys.as_array().is_some_and(|keys| keys.len() >= 2 && keys.iter().all(used)), keys)
    });
    // The member's tokens are revoked along with the role that allowed sandbox access.
    for node in [EU[0], US] {
        world.eventually(REVOKED_WITHIN, || {
            let seen = (is_valid(node), preview(node));
            (!seen.0 && seen.1 != 502, seen)
        });
    }
    tenant
        .ask(EU[1], Method::DELETE, &format!("{of}/users/{}", new["userId"].as_str().unwrap()), None)
        .expect(204);
    for node in [EU[0], EU[2], US] {
        world.eventually(REVOKED_WITHIN, || {
            let status = member.ask(node, Method::GET, "/sandbox", None).status;
            (status == 401, status)
        });
    }
    let left = tenant.ask(EU[0], Method::POST, &format!("{of}/leave"), None).expect(409);
    assert!(left.body.contains("make another member an owner"), "{}", left.body);
}

fn no_way_up(world: &World) {
    let [first, second] = ["first", "second"].map(|name| Tenant::new(world, &format!("{name}-climbed")));
    let id_of = |tenant: &Tenant<'_>| {
        tenant.ask(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone()
    };
    let of_program =
        json!({ "name": "ci", "organizationId": id_of(&first), "permissions": ["write:sandboxes"] });
    let key = world.api(EU[0], Method::POST, "/api-keys", Some(of_program)).expect(201).json();
    let program = Tenant { world, name: String::new(), key: key["value"].as_str().unwrap().to_owned() };

    let path = format!("/organizations/{}/invitations", id_of(&second).as_str().unwrap());
    let body = json!({ "email": "ci@example.org", "role": "owner", "assignedRoleIds": [] });
    let invited = second.ask(EU[0], Method::POST, &path, Some(body)).expect(201).json();
    let token = invited["link"].as_str().unwrap().split_once("#invitation=").unwrap().1;
    let joined = program.ask(EU[1], Method::POST, "/invitations/redeem", Some(json!({ "token": token })));
    let owner = Tenant {
        world,
        name: String::new(),
        key: joined.expect(200).json()["key"].as_str().unwrap().to_owned(),
    };

    // Owning the second organization must not add permissions in the first.
    let back = json!({ "name": "more", "organizationId": id_of(&first) });
    owner.ask(EU[0], Method::POST, "/api-keys", Some(back)).expect(403);
    let leave = format!("/organizations/{}/leave", id_of(&first).as_str().unwrap());
    program.ask(EU[0], Method::POST, &leave, None).expect(403);
    program.ask(EU[0], Method::GET, "/api-keys", None).expect(403);
}

fn noted(world: &World) {
    let tenant = Tenant::new(world, "noted");
    let id = tenant.ask(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let log = format!("/audit/organizations/{}", id.as_str().unwrap());
    let made = tenant.ask(EU[0], Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
    let sandbox = made["id"].as_str().unwrap();
    let run = format!("{}/toolbox/{sandbox}/process/execute", world.cluster.node(EU[1]).http);
    assert_eq!(tenant.send(Method::POST, run, Some(json!({ "command": "true" }))).status, 200);
    tenant.ask(US, Method::DELETE, &format!("/sandbox/{sandbox}"), None).expect(200);

    // Each entry was recorded by a different node.
    let all = world.eventually(REVOKED_WITHIN, || {
        let shown = tenant.ask(EU[2], Method::GET, &log, None).expect(200).json();
        (shown["total"] == 3, shown)
    });
    let items = all["items"].as_array().unwrap();
    let actions: Vec<&str> = items.iter().map(|item| item["action"].as_str().unwrap()).collect();
    assert_eq!(actions, ["delete", "toolbox_process_execute", "create"], "{all}");
    assert_eq!((&items[0]["targetId"], &items[0]["statusCode"]), (&json!(sandbox), &json!(200)));
    assert!(items.iter().all(|item| item["ipAddress"] == "127.0.0.1"), "{all}");
    let first = tenant.ask(EU[0], Method::GET, &format!("{log}?limit=2"), None).expect(200).json();
    let next = format!("{log}?limit=2&nextToken={}", first["nextToken"].as_str().unwrap());
    let rest = tenant.ask(EU[1], Method::GET, &next, None).expect(200).json();
    assert_eq!((rest["items"].as_array().unwrap().len(), &rest["items"][0]), (1, &items[2]));

    let other = Tenant::new(world, "noted-other");
    other.ask(EU[0], Method::GET, &log, None).expect(403);
}

fn limited(world: &World) {
    let tenant = Tenant::new(world, "limited");
    let id = tenant.ask(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let of = format!("/organizations/{}", id.as_str().unwrap());
    let limit = Some(json!({ "totalCpuQuota": 1, "totalMemoryQuota": null }));
    tenant.ask(EU[0], Method::PATCH, &format!("{of}/quota/eu"), limit.clone()).expect(403);
    // Set the quota through a node outside the region that stores it.
    world.api(US, Method::PATCH, &format!("{of}/quota/eu"), limit).expect(204);
    let create = |node| tenant.ask(node, Method::POST, "/sandbox", Some(json!({ "cpu": 1 })));
    let made = create(EU[1]).expect(200).json();

    let refused = create(EU[2]).expect(400).body;
    assert!(refused.contains("totalCpuQuota") && refused.contains("is 1 in this region"), "{refused}");
    let usage = tenant.ask(US, Method::GET, &format!("{of}/usage"), None).expect(200).json();
    let eu =
        usage["regionUsage"].as_array().unwrap().iter().find(|region| region["regionId"] == "eu").unwrap();
    assert_eq!((&eu["totalCpuQuota"], &eu["currentCpuUsage"]), (&json!(1), &json!(1)), "{usage}");

    // Usage is reported with a resolution of about a third of a second.
    world.eventually(REVOKED_WITHIN, || {
        let days = tenant.ask(US, Method::GET, &format!("{of}/usage/days"), None).expect(200).json();
        let hours = days[0]["cpuHours"].as_f64().unwrap_or_default();
        (days[0]["regionId"] == "eu" && hours > 0.0 && hours < 0.1, days)
    });

    default_quota(world);

    let path = format!("/sandbox/{}", made["id"].as_str().unwrap());
    tenant.ask(EU[0], Method::POST, &format!("{path}/stop"), None).expect(200);
    let why = json!({ "reason": "unpaid", "suspensionCleanupGracePeriodHours": 24 });
    world.api(EU[0], Method::POST, &format!("{of}/suspend"), Some(why)).expect(204);
    for node in [EU[1], US] {
        world.eventually(REVOKED_WITHIN, || {
            let answer = tenant.ask(node, Method::POST, &format!("{path}/start"), None);
            (answer.status == 403 && answer.body.contains("unpaid"), answer.body)
        });
    }
    world.api(EU[2], Method::POST, &format!("{of}/unsuspend"), None).expect(204);
    world.eventually(REVOKED_WITHIN, || {
        let answer = tenant.ask(EU[0], Method::POST, &format!("{path}/start"), None);
        (answer.status == 200, answer.body)
    });
}

fn itemized(world: &World) {
    let tenant = Tenant::new(world, "itemized");
    let id = tenant.ask(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let of = format!("/organization/{}", id.as_str().unwrap());
    let made = tenant.ask(EU[1], Method::POST, "/sandbox", Some(json!({ "cpu": 1 }))).expect(200).json();
    let sandbox = made["id"].as_str().unwrap();
    let of_sandbox = format!("{of}/sandbox/{sandbox}/usage");
    let read = |node, path: &str| tenant.ask(node, Method::GET, path, None).expect(200).json();
    world.eventually(REVOKED_WITHIN, || {
        let total = read(US, &format!("{of}/usage/aggregated"));
        (total["totalCPUSeconds"].as_u64() >= Some(1), total)
    });

    tenant.ask(US, Method::DELETE, &format!("/sandbox/{sandbox}"), None).expect(200);
    world.eventually(DELETED_WITHIN, || {
        let answer = tenant.ask(EU[0], Method::GET, &format!("/sandbox/{sandbox}"), None);
        (answer.status == 404, answer.body)
    });

    let periods = read(EU[0], &of_sandbox);
    assert_eq!((periods.as_array().unwrap().len(), &periods[0]["cpu"]), (1, &json!(1)), "{periods}");
    assert_eq!(read(US, &of_sandbox), periods, "usage must not grow after deletion");
    assert_eq!(read(EU[0], &format!("{of_sandbox}?to=2020-01-01")), json!([]));
    let all = read(EU[2], &format!("{of}/usage/sandbox"));
    assert_eq!((all.as_array().unwrap().len(), &all[0]["sandboxId"]), (1, &json!(sandbox)), "{all}");
    assert_eq!((&all[0]["firstStart"], &all[0]["lastEnd"]), (&periods[0]["startAt"], &periods[0]["endAt"]));

    let other = Tenant::new(world, "itemized-other");
    other.ask(EU[0], Method::GET, &of_sandbox, None).expect(403);
    let own = other.ask(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let by_theirs = format!("/organization/{}/sandbox/{sandbox}/usage", own.as_str().unwrap());
    other.ask(EU[0], Method::GET, &by_theirs, None).expect(404);
}

/// Tests the default quota, with values too large to affect concurrent tests.
fn default_quota(world: &World) {
    let tenant = Tenant::new(world, "as-others");
    let id = tenant.ask(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let usage = format!("/organizations/{}/usage", id.as_str().unwrap());
    let quota = |cpu: u32, of_one: u32| {
        let arguments =
            ["cluster", "quota", "--cpu", &cpu.to_string(), "--cpu-per-sandbox", &of_one.to_string()];
        let output = Command::new(env!("CARGO_BIN_EXE_atoll"))
            .args(arguments)
            .args(["--api-url", &world.cluster.api(US), "--api-key", &world.cluster.ready.api_key])
            .output()
            .expect("atoll runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    tenant.ask(EU[0], Method::PATCH, "/cluster/quota", Some(json!({ "totalCpuQuota": 1 }))).expect(403);

    let shown = quota(5_000, 200);

    assert!(shown.contains("5000") && shown.contains("no limit"), "{shown}");
    world.eventually(REVOKED_WITHIN, || {
        let usage = tenant.ask(EU[1], Method::GET, &usage, None).expect(200).json()["regionUsage"].clone();
        let regions = usage.as_array().expect("regions");
        (regions.len() == 2 && regions.iter().all(|region| region["totalCpuQuota"] == 5_000), usage)
    });
    let refused = tenant.ask(EU[2], Method::POST, "/sandbox", Some(json!({ "cpu": 201 }))).expect(400).body;
    assert!(refused.contains("maxCpuPerSandbox"), "{refused}");
    quota(0, 0);
}

fn deleted(world: &World) {
    let tenant = Tenant::new(world, "deleted");
    // The sandbox is created in the organization's default region, even through a node elsewhere.
    let made = tenant.ask(US, Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
    assert_eq!((&made["state"], &made["target"]), (&json!("started"), &json!("eu")));
    let id = made["id"].as_str().unwrap();
    assert!(host_sandboxes::has(&world.cluster, id).unwrap());

    organization(world, &["delete", &tenant.name]).expect("delete the organization");

    let deleted_at = Instant::now();
    for node in [EU[0], EU[1], EU[2], US] {
        world.eventually(REVOKED_WITHIN, || {
            let status = tenant.ask(node, Method::GET, "/sandbox", None).status;
            (status == 401, status)
        });
    }
    world.eventually(DELETED_WITHIN, || {
        let is_there = host_sandboxes::has(&world.cluster, id).unwrap();
        (!is_there, deleted_at.elapsed())
    });
    assert!(!organization(world, &["list"]).unwrap().contains(&tenant.name));
}
