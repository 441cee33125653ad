//! Calls every supported operation over the lifecycle of one organization.

use reqwest::Method;
use serde_json::json;

use super::walk::Walk;
use crate::world::{EU, US};

const GUEST: &str = "walker@example.org";

pub fn all(walk: &mut Walk<'_>) {
    let administrator = walk.key.clone();
    runners(walk);
    let organization = walk.send("POST /organizations", json!({ "name": "walked" }));
    walk.set("organizationId", organization["id"].clone());
    walk.set("regionId", "eu");
    walk.send("PATCH /organizations/{organizationId}/quota", json!({ "maxCpuPerSandbox": 4 }));
    walk.send("PATCH /organizations/{organizationId}/quota/{regionId}", json!({ "totalCpuQuota": 20 }));
    walk.send("POST /organizations/{organizationId}/suspend", json!({ "reason": "a trial" }));
    walk.ask("POST /organizations/{organizationId}/unsuspend");
    let key = walk.send("POST /api-keys", json!({ "name": "first", "organizationId": organization["id"] }));
    walk.key = key["value"].as_str().unwrap().to_owned();

    for part in [settings, keys, members, stores, snapshots, sandbox, ways_in, disks] {
        part(walk);
    }

    walk.ask_below("GET /audit", "scenarios organizations/{organizationId}");
    walk.key = administrator;
    walk.ask("DELETE /organizations/{organizationId}");
}

fn runners(walk: &mut Walk<'_>) {
    let listed = walk.ask("GET /runners?regionId=eu");
    assert!(listed.as_array().unwrap().iter().all(|runner| runner["region"] == "eu"), "{listed}");
    walk.set("id", walk.world.cluster.node(EU[0]).id.to_string());
    assert!(walk.ask("GET /runners/{id}")["currentAllocatedCpu"].is_u64());
    walk.send("PATCH /runners/{id}/scheduling", json!({ "unschedulable": false }));
    walk.set("id", crate::membership::admitted(walk.world, 40_060));
    walk.ask("DELETE /runners/{id}");
}

fn settings(walk: &mut Walk<'_>) {
    walk.send("PATCH /organizations/{organizationId}/default-region", json!({ "defaultRegionId": "eu" }));
    walk.send(
        "PATCH /organizations/{organizationId}/default-queue-timeout",
        json!({ "defaultQueueTimeout": 1 }),
    );
    walk.send(
        "PUT /organizations/{organizationId}/otel-config",
        json!({ "endpoint": walk.world.cluster.node(US).http }),
    );
    walk.ask("GET /organizations/{organizationId}");
    walk.ask("DELETE /organizations/{organizationId}/otel-config");
    walk.ask_below("GET /organizations/{organizationId}", "usage available-sandbox-classes");
    walk.set("id", "eu");
    walk.ask_below("GET ", "config health health/ready organizations regions regions/{id} shared-regions");
    walk.ask_below(
        "POST /webhooks/organizations/{organizationId}",
        "initialize refresh-endpoints app-portal-access",
    );
    walk.ask("GET /webhooks/organizations/{organizationId}/initialization-status");
}

fn keys(walk: &mut Walk<'_>) {
    let me = walk.ask("GET /users/me");
    walk.set("userId", me["id"].clone());
    walk.set("name", "second");
    for delete in ["DELETE /api-keys/{name}", "DELETE /api-keys/{userId}/{name}"] {
        walk.send("POST /api-keys", json!({ "name": "second" }));
        walk.ask_below("GET ", "api-keys api-keys/current api-keys/{name}");
        walk.ask(delete);
    }
}

fn members(walk: &mut Walk<'_>) {
    let role = json!({ "name": "reader", "description": "reads", "permissions": ["read:volumes"] });
    walk.make("roleId", "POST /organizations/{organizationId}/roles", role.clone());
    walk.send("PUT /organizations/{organizationId}/roles/{roleId}", role);
    let guest = json!({ "name": "walker", "email": GUEST });
    let guest = walk.world.api(US, Method::POST, "/users", Some(guest)).expect(201).json();
    walk.set("userId", guest["id"].clone());
    let owner = walk.key.clone();
    let invitation = || json!({ "email": GUEST, "role": "member" });
    let answer_with = |walk: &mut Walk<'_>, word: &str| {
        walk.make("invitationId", "POST /organizations/{organizationId}/invitations", invitation());
        walk.key = guest["apiKey"].as_str().unwrap().to_owned();
        walk.ask_below("GET /organizations", "invitations invitations/count");
        walk.ask_below("POST /organizations/invitations/{invitationId}", word);
        walk.key = owner.clone();
    };

    walk.make("invitationId", "POST /organizations/{organizationId}/invitations", invitation());
    walk.send("PUT /organizations/{organizationId}/invitations/{invitationId}", json!({ "role": "owner" }));
    walk.ask_below("GET /organizations/{organizationId}", "invitations roles users");
    walk.ask("POST /organizations/{organizationId}/invitations/{invitationId}/cancel");
    answer_with(walk, "decline");
    answer_with(walk, "accept");
    walk.send("POST /organizations/{organizationId}/users/{userId}/access", json!({ "role": "owner" }));
    walk.ask_below("DELETE /organizations/{organizationId}", "users/{userId} roles/{roleId}");

    let organization = walk.ask("GET /organizations/{organizationId}");
    let key = json!({ "name": "leaver", "organizationId": organization["id"] });
    let key = walk.world.api(US, Method::POST, "/api-keys", Some(key)).expect(201).json();
    walk.key = key["value"].as_str().unwrap().to_owned();
    walk.ask("POST /organizations/{organizationId}/leave");
    walk.key = owner;
}

fn stores(walk: &mut Walk<'_>) {
    let registry = json!({ "name": "own", "url": "registry.example.org", "username": "me", "password": "p" });
    walk.make("id", "POST /docker-registry", registry.clone());
    walk.send("PATCH /docker-registry/{id}", registry);
    walk.ask_below("GET ", "docker-registry docker-registry/{id} docker-registry/registry-push-access object-storage/push-access");
    walk.make(
        "secretId",
        "POST /secret",
        json!({ "name": "token", "value": "hidden", "hosts": ["example.org"] }),
    );
    walk.send("PATCH /secret/{secretId}", json!({ "description": "changed" }));
    walk.ask_below("GET ", "secret secret/paginated secret/{secretId}");
    walk.make("volumeId", "POST /volumes", json!({ "name": "data" }));
    walk.set("name", "data");
    walk.ask_below("GET ", "volumes volumes/{volumeId} volumes/by-name/{name}");
    walk.ask_below("DELETE ", "docker-registry/{id} secret/{secretId} volumes/{volumeId}");
}

fn build(walk: &Walk<'_>) -> serde_json::Value {
    json!({ "dockerfileContent": format!("FROM {}\nENV WALKED=1", walk.world.cluster.ready.default_snapshot) })
}

fn snapshots(walk: &mut Walk<'_>) {
    walk.make("id", "POST /snapshots", json!({ "name": "built", "buildInfo": build(walk) }));
    walk.until("GET /snapshots/{id}", "active");
    walk.ask_below(
        "GET ",
        "snapshots snapshots/{id} snapshots/{id}/build-logs snapshots/{id}/build-logs-url",
    );
    walk.ask_below("POST /snapshots/{id}", "deactivate activate");
    walk.ask("DELETE /snapshots/{id}");
    walk.make(
        "id",
        "POST /warm-pools",
        json!({ "snapshot": walk.world.cluster.ready.default_snapshot, "pool": 1 }),
    );
    walk.send("PATCH /warm-pools/{id}", json!({ "pool": 0 }));
    walk.ask("GET /warm-pools");
    walk.ask("DELETE /warm-pools/{id}");
}

fn sandbox(walk: &mut Walk<'_>) {
    walk.make("sandboxId", "POST /sandbox", json!({ "name": "parent", "buildInfo": build(walk) }));
    for (parameter, value) in
        [("sandboxIdOrName", "parent"), ("isPublic", "true"), ("interval", "0"), ("ttlMinutes", "600")]
    {
        walk.set(parameter, value);
    }
    walk.until("GET /sandbox/{sandboxIdOrName}", "started");
    walk.ask_below("GET ", "sandbox sandbox/paginated sandbox/{sandboxIdOrName}");
    walk.ask_below("GET /sandbox/{sandboxIdOrName}", "build-logs build-logs-url");
    walk.ask_below(
        "POST /sandbox/{sandboxIdOrName}",
        "public/{isPublic} ttl/{ttlMinutes} autostop/{interval}",
    );
    walk.set("interval", "60");
    walk.ask_below(
        "POST /sandbox/{sandboxIdOrName}",
        "autopause/{interval} autoarchive/{interval} autodelete/{interval}",
    );
    walk.send("PUT /sandbox/{sandboxIdOrName}/labels", json!({ "labels": { "a": "b" } }));
    walk.send("PUT /sandbox/{sandboxIdOrName}/secrets", json!({ "secrets": [] }));
    walk.send("POST /sandbox/{sandboxIdOrName}/network-settings", json!({ "networkBlockAll": true }));
    walk.send("POST /sandbox/{sandboxIdOrName}/resize", json!({ "memory": 2 }));
    walk.ask("GET /sandbox/{sandboxId}/telemetry/metrics?from=2020-01-01&to=2200-01-01");
}

fn ways_in(walk: &mut Walk<'_>) {
    walk.ask_below("GET /sandbox/{sandboxId}", "signing-key toolbox-proxy-url");
    walk.ask_below("POST /sandbox/{sandboxId}", "signing-key/rotate last-activity");
    walk.set("port", "3000");
    walk.ask("GET /sandbox/{sandboxIdOrName}/ports/{port}/preview-url");
    let signed = walk.ask("GET /sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url");
    walk.set("token", signed["token"].clone());
    walk.ask("POST /sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url/{token}/expire");
    let access = walk.ask("POST /sandbox/{sandboxIdOrName}/ssh-access");
    walk.set("token", access["token"].clone());
    assert_eq!(walk.ask("GET /sandbox/ssh-access/validate?token={token}")["valid"], true);
    walk.ask("DELETE /sandbox/{sandboxIdOrName}/ssh-access");
}

fn disks(walk: &mut Walk<'_>) {
    walk.send("POST /sandbox/{sandboxIdOrName}/snapshot", json!({ "name": "taken" }));
    walk.send("POST /sandbox/{sandboxIdOrName}/fork", json!({ "name": "child" }));
    walk.ask("GET /sandbox/{sandboxIdOrName}/forks");
    walk.set("sandboxIdOrName", "child");
    walk.ask_below("GET /sandbox/{sandboxIdOrName}", "parent ancestors");
    walk.ask_below("POST /sandbox/{sandboxIdOrName}", "backup pause start recover stop archive");
    walk.ask("DELETE /sandbox/{sandboxIdOrName}");
}
