//! Calls every supported operation over the lifecycle of one organization.

use reqwest::Method;
use serde_json::json;

use super::client::CoverageClient;
use crate::harness::world::{EU, US};

const GUEST: &str = "walker@example.org";

pub fn run_all(client: &mut CoverageClient<'_>) {
    let administrator = client.key.clone();
    runners(client);
    let organization = client.send("POST /organizations", json!({ "name": "walked" }));
    client.set("organizationId", organization["id"].clone());
    client.set("regionId", "eu");
    client.send("PATCH /organizations/{organizationId}/quota", json!({ "maxCpuPerSandbox": 4 }));
    client.send("PATCH /organizations/{organizationId}/quota/{regionId}", json!({ "totalCpuQuota": 20 }));
    client.send("POST /organizations/{organizationId}/suspend", json!({ "reason": "a trial" }));
    client.call("POST /organizations/{organizationId}/unsuspend");
    let key = client.send("POST /api-keys", json!({ "name": "first", "organizationId": organization["id"] }));
    client.key = key["value"].as_str().unwrap().to_owned();

    for step in [settings, keys, members, stores, snapshots, sandbox, remote_access, disks] {
        step(client);
    }

    client.call_each("GET /audit", "scenarios organizations/{organizationId}");
    client.key = administrator;
    client.call("DELETE /organizations/{organizationId}");
}

fn runners(client: &mut CoverageClient<'_>) {
    let listed = client.call("GET /runners?regionId=eu");
    assert!(listed.as_array().unwrap().iter().all(|runner| runner["region"] == "eu"), "{listed}");
    client.set("id", client.world.cluster.node(EU[0]).id.to_string());
    assert!(client.call("GET /runners/{id}")["currentAllocatedCpu"].is_u64());
    client.send("PATCH /runners/{id}/scheduling", json!({ "unschedulable": false }));
    client.set("id", crate::cluster::membership::join_without_starting(client.world, 40_060));
    client.call("DELETE /runners/{id}");
}

fn settings(client: &mut CoverageClient<'_>) {
    client.send("PATCH /organizations/{organizationId}/default-region", json!({ "defaultRegionId": "eu" }));
    client.send(
        "PATCH /organizations/{organizationId}/default-queue-timeout",
        json!({ "defaultQueueTimeout": 1 }),
    );
    client.send(
        "PUT /organizations/{organizationId}/otel-config",
        json!({ "endpoint": client.world.cluster.node(US).http }),
    );
    client.call("GET /organizations/{organizationId}");
    client.call("DELETE /organizations/{organizationId}/otel-config");
    client.call_each("GET /organizations/{organizationId}", "usage available-sandbox-classes");
    client.set("id", "eu");
    client.call_each("GET ", "config health health/ready organizations regions regions/{id} shared-regions");
    client.call_each(
        "POST /webhooks/organizations/{organizationId}",
        "initialize refresh-endpoints app-portal-access",
    );
    client.call("GET /webhooks/organizations/{organizationId}/initialization-status");
}

fn keys(client: &mut CoverageClient<'_>) {
    let me = client.call("GET /users/me");
    client.set("userId", me["id"].clone());
    client.set("name", "second");
    for delete in ["DELETE /api-keys/{name}", "DELETE /api-keys/{userId}/{name}"] {
        client.send("POST /api-keys", json!({ "name": "second" }));
        client.call_each("GET ", "api-keys api-keys/current api-keys/{name}");
        client.call(delete);
    }
}

fn members(client: &mut CoverageClient<'_>) {
    let role = json!({ "name": "reader", "description": "reads", "permissions": ["read:volumes"] });
    client.create("roleId", "POST /organizations/{organizationId}/roles", role.clone());
    client.send("PUT /organizations/{organizationId}/roles/{roleId}", role);
    let guest = json!({ "name": "walker", "email": GUEST });
    let guest = client.world.api(US, Method::POST, "/users", Some(guest)).expect(201).json();
    client.set("userId", guest["id"].clone());
    let owner = client.key.clone();
    let invitation = || json!({ "email": GUEST, "role": "member" });
    let respond_to_invitation = |client: &mut CoverageClient<'_>, action: &str| {
        client.create("invitationId", "POST /organizations/{organizationId}/invitations", invitation());
        client.key = guest["apiKey"].as_str().unwrap().to_owned();
        client.call_each("GET /organizations", "invitations invitations/count");
        client.call_each("POST /organizations/invitations/{invitationId}", action);
        client.key = owner.clone();
    };

    client.create("invitationId", "POST /organizations/{organizationId}/invitations", invitation());
    client.send("PUT /organizations/{organizationId}/invitations/{invitationId}", json!({ "role": "owner" }));
    client.call_each("GET /organizations/{organizationId}", "invitations roles users");
    client.call("POST /organizations/{organizationId}/invitations/{invitationId}/cancel");
    respond_to_invitation(client, "decline");
    respond_to_invitation(client, "accept");
    client.send("POST /organizations/{organizationId}/users/{userId}/access", json!({ "role": "owner" }));
    client.call_each("DELETE /organizations/{organizationId}", "users/{userId} roles/{roleId}");

    let organization = client.call("GET /organizations/{organizationId}");
    let key = json!({ "name": "leaver", "organizationId": organization["id"] });
    let key = client.world.api(US, Method::POST, "/api-keys", Some(key)).expect(201).json();
    client.key = key["value"].as_str().unwrap().to_owned();
    client.call("POST /organizations/{organizationId}/leave");
    client.key = owner;
}

fn stores(client: &mut CoverageClient<'_>) {
    let registry = json!({ "name": "own", "url": "registry.example.org", "username": "me", "password": "p" });
    client.create("id", "POST /docker-registry", registry.clone());
    client.send("PATCH /docker-registry/{id}", registry);
    client.call_each("GET ", "docker-registry docker-registry/{id} docker-registry/registry-push-access object-storage/push-access");
    client.create(
        "secretId",
        "POST /secret",
        json!({ "name": "token", "value": "hidden", "hosts": ["example.org"] }),
    );
    client.send("PATCH /secret/{secretId}", json!({ "description": "changed" }));
    client.call_each("GET ", "secret secret/paginated secret/{secretId}");
    client.create("volumeId", "POST /volumes", json!({ "name": "data" }));
    client.set("name", "data");
    client.call_each("GET ", "volumes volumes/{volumeId} volumes/by-name/{name}");
    client.call_each("DELETE ", "docker-registry/{id} secret/{secretId} volumes/{volumeId}");
}

fn build(client: &CoverageClient<'_>) -> serde_json::Value {
    json!({ "dockerfileContent": format!("FROM {}\nENV WALKED=1", client.world.cluster.ready.default_snapshot) })
}

fn snapshots(client: &mut CoverageClient<'_>) {
    client.create("id", "POST /snapshots", json!({ "name": "built", "buildInfo": build(client) }));
    client.wait_for_state("GET /snapshots/{id}", "active");
    client.call_each(
        "GET ",
        "snapshots snapshots/{id} snapshots/{id}/build-logs snapshots/{id}/build-logs-url",
    );
    client.call_each("POST /snapshots/{id}", "deactivate activate");
    client.call("DELETE /snapshots/{id}");
    client.create(
        "id",
        "POST /warm-pools",
        json!({ "snapshot": client.world.cluster.ready.default_snapshot, "pool": 1 }),
    );
    client.send("PATCH /warm-pools/{id}", json!({ "pool": 0 }));
    client.call("GET /warm-pools");
    client.call("DELETE /warm-pools/{id}");
}

fn sandbox(client: &mut CoverageClient<'_>) {
    client.create("sandboxId", "POST /sandbox", json!({ "name": "parent", "buildInfo": build(client) }));
    for (parameter, value) in
        [("sandboxIdOrName", "parent"), ("isPublic", "true"), ("interval", "0"), ("ttlMinutes", "600")]
    {
        client.set(parameter, value);
    }
    client.wait_for_state("GET /sandbox/{sandboxIdOrName}", "started");
    client.call_each("GET ", "sandbox sandbox/paginated sandbox/{sandboxIdOrName}");
    client.call_each("GET /sandbox/{sandboxIdOrName}", "build-logs build-logs-url");
    client.call_each(
        "POST /sandbox/{sandboxIdOrName}",
        "public/{isPublic} ttl/{ttlMinutes} autostop/{interval}",
    );
    client.set("interval", "60");
    client.call_each(
        "POST /sandbox/{sandboxIdOrName}",
        "autopause/{interval} autoarchive/{interval} autodelete/{interval}",
    );
    client.send("PUT /sandbox/{sandboxIdOrName}/labels", json!({ "labels": { "a": "b" } }));
    client.send("PUT /sandbox/{sandboxIdOrName}/secrets", json!({ "secrets": [] }));
    client.send("POST /sandbox/{sandboxIdOrName}/network-settings", json!({ "networkBlockAll": true }));
    client.send("POST /sandbox/{sandboxIdOrName}/resize", json!({ "memory": 2 }));
    client.call("GET /sandbox/{sandboxId}/telemetry/metrics?from=2020-01-01&to=2200-01-01");
}

fn remote_access(client: &mut CoverageClient<'_>) {
    client.call_each("GET /sandbox/{sandboxId}", "signing-key toolbox-proxy-url");
    client.call_each("POST /sandbox/{sandboxId}", "signing-key/rotate last-activity");
    client.set("port", "3000");
    client.call("GET /sandbox/{sandboxIdOrName}/ports/{port}/preview-url");
    let signed = client.call("GET /sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url");
    client.set("token", signed["token"].clone());
    client.call("POST /sandbox/{sandboxIdOrName}/ports/{port}/signed-preview-url/{token}/expire");
    let access = client.call("POST /sandbox/{sandboxIdOrName}/ssh-access");
    client.set("token", access["token"].clone());
    assert_eq!(client.call("GET /sandbox/ssh-access/validate?token={token}")["valid"], true);
    client.call("DELETE /sandbox/{sandboxIdOrName}/ssh-access");
}

fn disks(client: &mut CoverageClient<'_>) {
    client.send("POST /sandbox/{sandboxIdOrName}/snapshot", json!({ "name": "taken" }));
    client.send("POST /sandbox/{sandboxIdOrName}/fork", json!({ "name": "child" }));
    client.call("GET /sandbox/{sandboxIdOrName}/forks");
    client.set("sandboxIdOrName", "child");
    client.call_each("GET /sandbox/{sandboxIdOrName}", "parent ancestors");
    client.call_each("POST /sandbox/{sandboxIdOrName}", "backup pause start recover stop archive");
    client.call("DELETE /sandbox/{sandboxIdOrName}");
}
