//! Tests multi-tenancy: isolation between organizations, members, keys, quotas and auditing.

mod credentials;
mod isolation;
pub mod revocation;

use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use atoll_testkit::host_sandboxes;
use atoll_wait::TIMEOUT;
use reqwest::Method;
use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{EU, TestResponse, US, World};

pub const TESTS: &[TestCase] = &[
    ("organizations_are_isolated_from_each_other", isolation::check),
    ("only_keys_that_may_enter_a_sandbox_read_its_variables", credentials::variables),
    ("a_key_gives_no_access_beyond_its_permissions", credentials::permissions),
    ("first_keys_have_the_limits_of_the_callers_key", credentials::limited_key),
    ("deleted_and_expired_keys_are_rejected_on_every_node", revoked_keys),
    ("administrator_creates_users_without_an_identity_provider", create_user),
    ("only_administrators_reach_other_organizations", administrators_only),
    ("deleting_an_organization_deletes_its_keys_and_sandboxes", deleted),
    ("member_access_follows_role_changes_and_removal", members),
    ("keys_cannot_escalate_across_organizations", no_escalation),
    ("audit_log_merges_entries_from_all_nodes", audit_log),
    ("quotas_and_suspension_are_enforced", quotas),
    ("usage_records_outlive_the_sandbox", usage_records),
];

/// Tests that need volumes, which the Docker runtime lacks.
pub const VOLUME_TESTS: &[TestCase] = &[("audit_log_identifies_created_objects", audited_creates)];

const DELETION_TIMEOUT: Duration = Duration::from_secs(20);
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
const EXPIRY_MARGIN: Duration = Duration::from_secs(1);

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
        let key = self.request(0, Method::GET, "/api-keys/current", None).expect(200).json();
        key["organizationId"].as_str().unwrap().to_owned()
    }

    pub fn request(&self, node: usize, method: Method, path: &str, body: Option<Value>) -> TestResponse {
        self.send(method, format!("{}{path}", self.world.cluster.api(node)), body)
    }

    pub fn send(&self, method: Method, url: String, body: Option<Value>) -> TestResponse {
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

fn create_user(world: &World) {
    let create = || world.atoll(&["user", "create", "Made@example.org", "--name", "made"]);
    let user = Tenant { world, name: "made".into(), key: create().unwrap().trim().to_owned() };

    let me = user.request(US, Method::GET, "/users/me", None).expect(200).json();
    assert_eq!((&me["name"], &me["email"]), (&json!("made"), &json!("made@example.org")));
    let organizations = user.request(US, Method::GET, "/organizations", None).expect(200).json();
    assert_eq!((organizations.as_array().unwrap().len(), &organizations[0]["personal"]), (1, &json!(true)));
    user.request(US, Method::POST, "/users", Some(json!({ "name": "b", "email": "b@example.org" })))
        .expect(403);
    assert!(create().unwrap_err().contains("is already a user"));

    organization(world, &["delete", "made"]).unwrap();
    create().expect("the address is free again");
}

fn revoked_keys(world: &World) {
    let tenant = Tenant::new(world, "ended-keys");
    let key = |body: Value| {
        let created = tenant.request(EU[0], Method::POST, "/api-keys", Some(body)).expect(201).json();
        created["value"].as_str().unwrap().to_owned()
    };
    let statuses = |key: &str| {
        let request =
            |node| world.http.get(format!("{}/api-keys/current", world.cluster.api(node))).bearer_auth(key);
        [EU[0], EU[1], EU[2], US].map(|node| world.send(request(node)).status)
    };
    let (expires_at, expires_at_ms) =
        (Instant::now() + PROPAGATION_TIMEOUT, SystemTime::now() + PROPAGATION_TIMEOUT);
    let expires_at_ms = expires_at_ms.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_millis() as u64;
    let expiring = key(json!({ "name": "expiring", "expiresAt": atoll_api_rest::Timestamp(expires_at_ms) }));
    let found = statuses(&expiring);
    assert!(found == [200; 4] || Instant::now() >= expires_at, "{found:?}");
    let deleted = key(json!({ "name": "deleted" }));
    assert_eq!(statuses(&deleted), [200; 4]);
    let used = tenant.request(EU[1], Method::GET, "/api-keys/deleted", None).expect(200).json();
    assert!(used["lastUsedAt"].is_string(), "{used}");

    tenant.request(EU[0], Method::DELETE, "/api-keys/deleted", None).expect(204);
    tenant.request(US, Method::GET, "/api-keys/deleted", None).expect(404);
    key(json!({ "name": "unused" }));
    tenant.request(US, Method::DELETE, "/api-keys/unused", None).expect(204);
    world.eventually(PROPAGATION_TIMEOUT, || (statuses(&deleted) == [401; 4], statuses(&deleted)));
    std::thread::sleep((expires_at + EXPIRY_MARGIN).saturating_duration_since(Instant::now()));
    assert_eq!(statuses(&expiring), [401; 4]);
}

fn administrators_only(world: &World) {
    let tenant = Tenant::new(world, "theirs");
    let id = world.eventually(TIMEOUT, || {
        let all = world.get(EU[0], "/organizations").expect(200).json();
        let found = all.as_array().unwrap().iter().find(|org| org["name"] == tenant.name.as_str());
        (found.is_some(), found.map(|org| org["id"].clone()).unwrap_or_default())
    });
    // This key has full permissions in the cluster's first organization, but is not an administrator.
    let name = format!("full-{}", world.cluster.runtime.name());
    let created =
        world.api(EU[0], Method::POST, "/api-keys", Some(json!({ "name": name }))).expect(201).json();
    let full = Tenant { world, name: name.clone(), key: created["value"].as_str().unwrap().to_owned() };

    let info = full.request(EU[0], Method::GET, "/organizations", None).expect(200).json();
    assert_eq!(info.as_array().unwrap().len(), 1, "{info}");
    full.request(EU[0], Method::GET, &format!("/organizations/{}/users", id.as_str().unwrap()), None)
        .expect(403);
    full.request(EU[0], Method::POST, "/api-keys", Some(json!({ "name": "x", "organizationId": id })))
        .expect(403);
    full.request(EU[0], Method::DELETE, &format!("/organizations/{}", id.as_str().unwrap()), None)
        .expect(403);

    let path = format!("/api-keys/{name}");
    world.api(EU[0], Method::DELETE, &path, None).expect(204);
}

fn members(world: &World) {
    let tenant = Tenant::new(world, "members");
    let id = tenant.request(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let base = format!("/organizations/{}", id.as_str().unwrap());
    let role = json!({ "name": "tester", "permissions": ["write:sandboxes", "delete:sandboxes"] });
    let role = tenant.request(EU[1], Method::POST, &format!("{base}/roles"), Some(role)).expect(201).json();
    let body = json!({ "email": "new@example.org", "role": "member", "assignedRoleIds": [role["id"]] });
    let invited =
        tenant.request(EU[2], Method::POST, &format!("{base}/invitations"), Some(body)).expect(201).json();
    assert_eq!(invited["mailed"], false, "no mail server is configured");
    let token = invited["link"].as_str().unwrap().split_once("#invitation=").unwrap().1;
    let redeem = world.http.post(format!("{}/invitations/redeem", world.cluster.api(US)));
    let joined = world.send(redeem.json(&json!({ "token": token, "name": "New" }))).expect(200).json();
    let member = Tenant { world, name: String::new(), key: joined["key"].as_str().unwrap().to_owned() };

    let created = member.request(EU[0], Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
    let path = format!("/sandbox/{}", created["id"].as_str().unwrap());
    let ssh = member.request(EU[1], Method::POST, &format!("{path}/ssh-access"), None).expect(200).json();
    let ssh = format!("/sandbox/ssh-access/validate?token={}", ssh["token"].as_str().unwrap());
    let signed = format!("{path}/ports/9999/signed-preview-url?expiresInSeconds=3600");
    let signed = member.request(EU[2], Method::GET, &signed, None).expect(200).json();
    let signed = format!("9999-{}", signed["token"].as_str().unwrap());
    member.request(EU[1], Method::POST, "/volumes", Some(json!({ "name": "v" }))).expect(403);
    let escalated = json!({ "role": "owner", "assignedRoleIds": [] });
    let users = tenant.request(US, Method::GET, &format!("{base}/users"), None).expect(200).json();
    let new = users
        .as_array()
        .unwrap()
        .iter()
        .find(|user| user["name"] == "New")
        .expect("the new member is listed");
    let access = format!("{base}/users/{}/access", new["userId"].as_str().unwrap());
    member.request(EU[0], Method::POST, &access, Some(escalated)).expect(403);

    let is_valid = |node| tenant.request(node, Method::GET, &ssh, None).expect(200).json()["valid"] == true;
    let preview = |node| world.send(world.preview(node, &signed, Method::GET, "/")).status;
    assert!(is_valid(US) && is_valid(EU[0]));
    assert_eq!([preview(US), preview(EU[0])], [502, 502], "nothing listens there");

    let auditor = json!({ "role": "member", "assignedRoleIds": ["00000000-0000-0000-0000-000000000007"] });
    tenant.request(EU[0], Method::POST, &access, Some(auditor)).expect(200);
    for node in [EU[1], US] {
        // This read brings the node's replica up to date. A stale replica would allow the delete.
        tenant.request(node, Method::GET, &format!("{base}/users"), None).expect(200);
        world.eventually(PROPAGATION_TIMEOUT, || {
            let status = member.request(node, Method::DELETE, &path, None).status;
            (status == 403, status)
        });
    }
    // Both keys have been used. Any node reports this, even one that never received them.
    world.eventually(PROPAGATION_TIMEOUT, || {
        let keys = tenant.request(US, Method::GET, "/api-keys", None).expect(200).json();
        let used = |key: &Value| key["lastUsedAt"].is_string();
        (keys.as_array().is_some_and(|keys| keys.len() >= 2 && keys.iter().all(used)), keys)
    });
    // The member's tokens are revoked along with the role that allowed sandbox access.
    for node in [EU[0], US] {
        world.eventually(PROPAGATION_TIMEOUT, || {
            let seen = (is_valid(node), preview(node));
            (!seen.0 && seen.1 != 502, seen)
        });
    }
    tenant
        .request(EU[1], Method::DELETE, &format!("{base}/users/{}", new["userId"].as_str().unwrap()), None)
        .expect(204);
    for node in [EU[0], EU[2], US] {
        world.eventually(PROPAGATION_TIMEOUT, || {
            let status = member.request(node, Method::GET, "/sandbox", None).status;
            (status == 401, status)
        });
    }
    let response = tenant.request(EU[0], Method::POST, &format!("{base}/leave"), None).expect(409);
    assert!(response.body.contains("make another member an owner"), "{}", response.body);
}

fn no_escalation(world: &World) {
    let [first, second] = ["first", "second"].map(|name| Tenant::new(world, &format!("{name}-climbed")));
    let id_of = |tenant: &Tenant<'_>| {
        tenant.request(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone()
    };
    let ci_key = json!({ "name": "ci", "organizationId": id_of(&first), "permissions": ["write:sandboxes"] });
    let key = world.api(EU[0], Method::POST, "/api-keys", Some(ci_key)).expect(201).json();
    let ci = Tenant { world, name: String::new(), key: key["value"].as_str().unwrap().to_owned() };

    let path = format!("/organizations/{}/invitations", id_of(&second).as_str().unwrap());
    let body = json!({ "email": "ci@example.org", "role": "owner", "assignedRoleIds": [] });
    let invited = second.request(EU[0], Method::POST, &path, Some(body)).expect(201).json();
    let token = invited["link"].as_str().unwrap().split_once("#invitation=").unwrap().1;
    let joined = ci.request(EU[1], Method::POST, "/invitations/redeem", Some(json!({ "token": token })));
    let owner = Tenant {
        world,
        name: String::new(),
        key: joined.expect(200).json()["key"].as_str().unwrap().to_owned(),
    };

    // Owning the second organization must not add permissions in the first.
    let escalation = json!({ "name": "more", "organizationId": id_of(&first) });
    owner.request(EU[0], Method::POST, "/api-keys", Some(escalation)).expect(403);
    let leave = format!("/organizations/{}/leave", id_of(&first).as_str().unwrap());
    ci.request(EU[0], Method::POST, &leave, None).expect(403);
    ci.request(EU[0], Method::GET, "/api-keys", None).expect(403);
}

fn audited_creates(world: &World) {
    let tenant = Tenant::new(world, "creator");
    let organizations = tenant.request(0, Method::GET, "/organizations", None).expect(200).json();
    let organization = format!("/organizations/{}", organizations[0]["id"].as_str().unwrap());
    let role = json!({ "name": "audited", "description": "", "permissions": ["write:sandboxes"] });
    for (path, body, id_field) in [
        ("/sandbox", json!({}), "id"),
        ("/v2/sandboxes", json!({}), "id"),
        ("/volumes", json!({ "name": "audited" }), "id"),
        ("/secret", json!({ "name": "audited", "value": "v", "hosts": ["example.org"] }), "id"),
        ("/api-keys", json!({ "name": "audited", "permissions": ["write:sandboxes"] }), "name"),
        (&format!("{organization}/roles"), role, "id"),
    ] {
        let created = tenant.request(0, Method::POST, path, Some(body)).json();
        let id = created[id_field].as_str().unwrap_or_else(|| panic!("{path}: {created}"));
        world.eventually(PROPAGATION_TIMEOUT, || {
            let query = format!("/audit{organization}?action=create&targetId={id}");
            let entries = tenant.request(0, Method::GET, &query, None).expect(200).json();
            (entries["total"] == 1, (path, entries))
        });
        tenant.request(0, Method::DELETE, &format!("{path}/{id}"), None);
    }
}

fn audit_log(world: &World) {
    let tenant = Tenant::new(world, "noted");
    let id = tenant.request(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let log = format!("/audit/organizations/{}", id.as_str().unwrap());
    let created = tenant.request(EU[0], Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
    let sandbox = created["id"].as_str().unwrap();
    let run = format!("{}/toolbox/{sandbox}/process/execute", world.cluster.node(EU[1]).http);
    assert_eq!(tenant.send(Method::POST, run, Some(json!({ "command": "true" }))).status, 200);
    tenant.request(US, Method::DELETE, &format!("/sandbox/{sandbox}"), None).expect(200);

    // Each entry was recorded by a different node.
    let all = world.eventually(PROPAGATION_TIMEOUT, || {
        let info = tenant.request(EU[2], Method::GET, &log, None).expect(200).json();
        (info["total"] == 3, info)
    });
    let items = all["items"].as_array().unwrap();
    let actions: Vec<&str> = items.iter().map(|item| item["action"].as_str().unwrap()).collect();
    assert_eq!(actions, ["delete", "toolbox_process_execute", "create"], "{all}");
    assert_eq!((&items[0]["targetId"], &items[0]["statusCode"]), (&json!(sandbox), &json!(200)));
    assert!(items.iter().all(|item| item["ipAddress"] == "127.0.0.1"), "{all}");
    let first = tenant.request(EU[0], Method::GET, &format!("{log}?limit=2"), None).expect(200).json();
    let next = format!("{log}?limit=2&nextToken={}", first["nextToken"].as_str().unwrap());
    let rest = tenant.request(EU[1], Method::GET, &next, None).expect(200).json();
    assert_eq!((rest["items"].as_array().unwrap().len(), &rest["items"][0]), (1, &items[2]));

    let other = Tenant::new(world, "noted-other");
    other.request(EU[0], Method::GET, &log, None).expect(403);
}

fn quotas(world: &World) {
    let tenant = Tenant::new(world, "limited");
    let id = tenant.request(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let base = format!("/organizations/{}", id.as_str().unwrap());
    let limit = Some(json!({ "totalCpuQuota": 1, "totalMemoryQuota": null }));
    tenant.request(EU[0], Method::PATCH, &format!("{base}/quota/eu"), limit.clone()).expect(403);
    // Set the quota through a node outside the region that stores it.
    world.api(US, Method::PATCH, &format!("{base}/quota/eu"), limit).expect(204);
    let create = |node| tenant.request(node, Method::POST, "/sandbox", Some(json!({ "cpu": 1 })));
    let created = create(EU[1]).expect(200).json();

    let rejected = create(EU[2]).expect(400).body;
    assert!(rejected.contains("totalCpuQuota") && rejected.contains("is 1 in this region"), "{rejected}");
    let usage = tenant.request(US, Method::GET, &format!("{base}/usage"), None).expect(200).json();
    let eu =
        usage["regionUsage"].as_array().unwrap().iter().find(|region| region["regionId"] == "eu").unwrap();
    assert_eq!((&eu["totalCpuQuota"], &eu["currentCpuUsage"]), (&json!(1), &json!(1)), "{usage}");

    // Usage is reported with a resolution of about a third of a second.
    world.eventually(PROPAGATION_TIMEOUT, || {
        let days = tenant.request(US, Method::GET, &format!("{base}/usage/days"), None).expect(200).json();
        let hours = days[0]["cpuHours"].as_f64().unwrap_or_default();
        (days[0]["regionId"] == "eu" && hours > 0.0 && hours < 0.1, days)
    });

    default_quota(world);

    let path = format!("/sandbox/{}", created["id"].as_str().unwrap());
    tenant.request(EU[0], Method::POST, &format!("{path}/stop"), None).expect(200);
    let suspension = json!({ "reason": "unpaid", "suspensionCleanupGracePeriodHours": 24 });
    world.api(EU[0], Method::POST, &format!("{base}/suspend"), Some(suspension)).expect(204);
    assert_eq!(world.get(US, &base).expect(200).json()["suspended"], true);
    for node in [EU[1], US] {
        world.eventually(PROPAGATION_TIMEOUT, || {
            let response = tenant.request(node, Method::POST, &format!("{path}/start"), None);
            (response.status == 403 && response.body.contains("unpaid"), response.body)
        });
    }
    for (path, body) in [
        (format!("{path}/checkpoints"), json!({})),
        (format!("{path}/snapshot"), json!({ "name": "late" })),
        (format!("{path}/resize"), json!({ "memory": 2 })),
    ] {
        let denied = tenant.request(US, Method::POST, &path, Some(body)).expect(403).body;
        assert!(denied.contains("unpaid"), "{path}: {denied}");
    }
    tenant.request(US, Method::GET, "/object-storage/push-access", None).expect(403);
    tenant.request(US, Method::GET, &path, None).expect(200);
    world.api(EU[2], Method::POST, &format!("{base}/unsuspend"), None).expect(204);
    world.eventually(PROPAGATION_TIMEOUT, || {
        let response = tenant.request(EU[0], Method::POST, &format!("{path}/start"), None);
        (response.status == 200, response.body)
    });
}

fn usage_records(world: &World) {
    let tenant = Tenant::new(world, "itemized");
    let id = tenant.request(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let base = format!("/organization/{}", id.as_str().unwrap());
    let created =
        tenant.request(EU[1], Method::POST, "/sandbox", Some(json!({ "cpu": 1 }))).expect(200).json();
    let sandbox = created["id"].as_str().unwrap();
    let sandbox_usage = format!("{base}/sandbox/{sandbox}/usage");
    let read = |node, path: &str| tenant.request(node, Method::GET, path, None).expect(200).json();
    world.eventually(PROPAGATION_TIMEOUT, || {
        let total = read(US, &format!("{base}/usage/aggregated"));
        (total["totalCPUSeconds"].as_u64() >= Some(1), total)
    });

    tenant.request(US, Method::DELETE, &format!("/sandbox/{sandbox}"), None).expect(200);
    world.eventually(DELETION_TIMEOUT, || {
        let response = tenant.request(EU[0], Method::GET, &format!("/sandbox/{sandbox}"), None);
        (response.status == 404, response.body)
    });

    let periods = read(EU[0], &sandbox_usage);
    assert_eq!((periods.as_array().unwrap().len(), &periods[0]["cpu"]), (1, &json!(1)), "{periods}");
    assert_eq!(read(US, &sandbox_usage), periods, "usage must not grow after deletion");
    assert_eq!(read(EU[0], &format!("{sandbox_usage}?to=2020-01-01")), json!([]));
    let all = read(EU[2], &format!("{base}/usage/sandbox"));
    assert_eq!((all.as_array().unwrap().len(), &all[0]["sandboxId"]), (1, &json!(sandbox)), "{all}");
    assert_eq!((&all[0]["firstStart"], &all[0]["lastEnd"]), (&periods[0]["startAt"], &periods[0]["endAt"]));

    let other = Tenant::new(world, "itemized-other");
    other.request(EU[0], Method::GET, &sandbox_usage, None).expect(403);
    let other_id =
        other.request(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let via_other_org = format!("/organization/{}/sandbox/{sandbox}/usage", other_id.as_str().unwrap());
    other.request(EU[0], Method::GET, &via_other_org, None).expect(404);
}

/// Tests the default quota, with values too large to affect concurrent tests.
fn default_quota(world: &World) {
    let tenant = Tenant::new(world, "as-others");
    let id = tenant.request(EU[0], Method::GET, "/organizations", None).expect(200).json()[0]["id"].clone();
    let usage = format!("/organizations/{}/usage", id.as_str().unwrap());
    let quota = |cpu: u32, per_sandbox: u32| {
        let arguments =
            ["cluster", "quota", "--cpu", &cpu.to_string(), "--cpu-per-sandbox", &per_sandbox.to_string()];
        let output = Command::new(env!("CARGO_BIN_EXE_atoll"))
            .args(arguments)
            .args(["--api-url", &world.cluster.api(US), "--api-key", &world.cluster.ready.api_key])
            .output()
            .expect("atoll runs");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    tenant.request(EU[0], Method::PATCH, "/cluster/quota", Some(json!({ "totalCpuQuota": 1 }))).expect(403);

    let info = quota(5_000, 200);

    assert!(info.contains("5000") && info.contains("no limit"), "{info}");
    world.eventually(PROPAGATION_TIMEOUT, || {
        let usage =
            tenant.request(EU[1], Method::GET, &usage, None).expect(200).json()["regionUsage"].clone();
        let regions = usage.as_array().expect("regions");
        (regions.len() == 2 && regions.iter().all(|region| region["totalCpuQuota"] == 5_000), usage)
    });
    let rejected =
        tenant.request(EU[2], Method::POST, "/sandbox", Some(json!({ "cpu": 201 }))).expect(400).body;
    assert!(rejected.contains("maxCpuPerSandbox"), "{rejected}");
    quota(0, 0);
}

fn deleted(world: &World) {
    let tenant = Tenant::new(world, "deleted");
    // The sandbox is created in the organization's default region, even through a node elsewhere.
    let created = tenant.request(US, Method::POST, "/sandbox", Some(json!({}))).expect(200).json();
    assert_eq!((&created["state"], &created["target"]), (&json!("started"), &json!("eu")));
    let id = created["id"].as_str().unwrap();
    assert!(host_sandboxes::exists(&world.cluster, id).unwrap());

    organization(world, &["delete", &tenant.name]).expect("delete the organization");

    let deleted_at = Instant::now();
    for node in [EU[0], EU[1], EU[2], US] {
        world.eventually(PROPAGATION_TIMEOUT, || {
            let status = tenant.request(node, Method::GET, "/sandbox", None).status;
            (status == 401, status)
        });
    }
    world.eventually(DELETION_TIMEOUT, || {
        let exists = host_sandboxes::exists(&world.cluster, id).unwrap();
        (!exists, deleted_at.elapsed())
    });
    assert!(!organization(world, &["list"]).unwrap().contains(&tenant.name));
}
