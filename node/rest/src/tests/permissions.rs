//! Checks every permission against every route.

use atoll_api::permissions::Permission::{self, *};

use super::*;

/// The permissions that the public API requires, plus write access for routes that return sandbox
/// credentials. An empty slice allows any key.
fn required_v1(operation: &str) -> &'static [Permission] {
    match operation {
        "createSandbox"
        | "startSandbox"
        | "stopSandbox"
        | "pauseSandbox"
        | "resizeSandbox"
        | "recoverSandbox"
        | "setTtl"
        | "createSandboxSnapshot"
        | "forkSandbox"
        | "createSandboxForks"
        | "createCheckpoint"
        | "deleteCheckpoint"
        | "restoreCheckpoint"
        | "diffCheckpoints"
        | "diffSandbox"
        | "archiveSandbox"
        | "createBackup"
        | "replaceLabels"
        | "updateLabels"
        | "listServices"
        | "getService"
        | "setService"
        | "deleteService"
        | "restartService"
        | "getServiceLogs"
        | "updatePublicStatus"
        | "setAutostopInterval"
        | "setAutoPauseInterval"
        | "setAutoArchiveInterval"
        | "setAutoDeleteInterval"
        | "updateNetworkSettings"
        | "setEgressPolicy"
        | "updateEgressPolicy"
        | "getEgressLog"
        | "updateSandboxSecrets"
        | "updateLastActivity"
        | "createSshAccess"
        | "revokeSshAccess"
        | "listSshTokens"
        | "revokeSshToken"
        | "getPortPreviewUrl"
        | "getSignedPortPreviewUrl"
        | "expireSignedPortPreviewUrl"
        | "getSandboxSigningKey"
        | "rotateSigningKey"
        | "pointDomain"
        | "deleteDomain"
        | "createWarmPool"
        | "updateWarmPool"
        | "deleteWarmPool" => &[WriteSandboxes],
        "deleteSandbox" | "deleteOrganization" => &[DeleteSandboxes],
        "createSnapshot" | "activateSnapshot" | "deactivateSnapshot" | "warmSnapshot" => &[WriteSnapshots],
        "listVolumes" | "getVolume" | "getVolumeByName" => &[ReadVolumes],
        "createVolume" => &[WriteVolumes],
        "listRunners" | "getRunnerById" => &[ReadRunners],
        "updateRunnerScheduling" => &[WriteRunners],
        "deleteRunner" => &[DeleteRunners],
        "deleteVolume" => &[DeleteVolumes],
        "removeSnapshot" => &[DeleteSnapshots],
        "createRegistry" | "updateRegistry" => &[WriteRegistries],
        "deleteRegistry" => &[DeleteRegistries],
        "getOrganizationAuditLogs" => &[ReadAuditLogs],
        "getTransientPushAccess" | "getPushAccess" => &[WriteSnapshots, WriteSandboxes],
        "createSecret"
        | "listSecrets"
        | "listSecretsPaginated"
        | "getSecret"
        | "updateSecret"
        | "deleteSecret" => &[ManageSecrets],
        "createApiKey"
        | "listApiKeys"
        | "getApiKey"
        | "deleteApiKey"
        | "deleteApiKeyForUser"
        | "listOrganizationMembers" => &[ManageApiKeys],
        // These routes are open to the whole organization, or the operation does its own authorization.
        "ConfigController_getConfig"
        | "HealthController_check"
        | "getAllSnapshots"
        | "getAuthenticatedUser"
        | "getBuildLogs"
        | "getBuildLogsUrl"
        | "getCurrentApiKey"
        | "getOrganization"
        | "getRegionById"
        | "getRegistry"
        | "getSandbox"
        | "getEgressPolicy"
        | "getSandboxAncestors"
        | "getSandboxForks"
        | "listCheckpoints"
        | "listRollbacks"
        | "getSandboxMetrics"
        | "getSandboxParent"
        | "getSandboxTermination"
        | "listSandboxEvents"
        | "getSnapshot"
        | "getSnapshotBuildLogs"
        | "getSnapshotBuildLogsUrl"
        | "getToolboxProxyUrl"
        | "listAvailableRegions"
        | "createOrganization"
        | "createUser"
        | "linkLogin"
        | "listDomains"
        | "giveDomains"
        | "setSshAuthorities"
        | "setOrganizationEgressPolicy"
        | "updateOrganizationEgressPolicy"
        | "listEgressRuleSets"
        | "getEgressRuleSet"
        | "setEgressRuleSet"
        | "updateEgressRuleSet"
        | "deleteEgressRuleSet"
        | "requireIsolation"
        | "updateOrganizationOtelConfig"
        | "deleteOrganizationOtelConfig"
        | "listOrganizations"
        | "listRegistries"
        | "listSandboxes"
        | "listSandboxesPaginated_deprecated"
        | "listSharedRegions"
        | "listWarmPools"
        | "acceptOrganizationInvitation"
        | "getAuditScenarios"
        | "listDaysOfUse"
        | "getSandboxUsage"
        | "listSandboxUsage"
        | "getAggregatedUsage"
        | "cancelOrganizationInvitation"
        | "createOrganizationInvitation"
        | "createOrganizationRole"
        | "declineOrganizationInvitation"
        | "deleteOrganizationMember"
        | "deleteOrganizationRole"
        | "getOrganizationInvitationsCountForAuthenticatedUser"
        | "getOrganizationUsageOverview"
        | "leaveOrganization"
        | "listAvailableSandboxClasses"
        | "listOrganizationInvitations"
        | "listOrganizationInvitationsForAuthenticatedUser"
        | "listOrganizationRoles"
        | "redeemInvitation"
        | "setOrganizationDefaultRegion"
        | "suspendOrganization"
        | "unsuspendOrganization"
        | "updateAccessForOrganizationMember"
        | "updateOrganizationDefaultQueueTimeout"
        | "updateOrganizationInvitation"
        | "updateOrganizationQuota"
        | "updateOrganizationRegionQuota"
        | "updateOrganizationRole"
        | "WebhookController_getAppPortalAccess"
        | "WebhookController_getInitializationStatus"
        | "WebhookController_initializeWebhooks"
        | "WebhookController_refreshEndpoints"
        | "createWebhookEndpoint"
        | "deleteWebhookEndpoint"
        | "getWebhookEndpoint"
        | "getWebhookEndpointSecret"
        | "listWebhookDeadLetters"
        | "listWebhookEndpoints"
        | "listWebhookMessages"
        | "resendWebhookMessage"
        | "rotateWebhookEndpointSecret"
        | "testWebhookEndpoint"
        | "updateWebhookEndpoint"
        | "validateSshAccess"
        | "backUpCluster"
        | "getBackupSchedule"
        | "setBackupSchedule"
        | "deleteBackupSchedule"
        | "cordonNode"
        | "createJoinToken"
        | "listClusterCredentials"
        | "revokeClusterCredential"
        | "drainNode"
        | "evacuateNode"
        | "getReplication"
        | "getClusterDiagnostics"
        | "getCluster"
        | "holdCluster"
        | "readBlob"
        | "releaseCluster"
        | "removeNode"
        | "removeRegion"
        | "getClusterDomain"
        | "enableClusterDomain"
        | "disableClusterDomain"
        | "rotateClusterKey"
        | "setDefaultIsolation"
        | "getClusterConfig"
        | "updateClusterConfig"
        | "updateDefaultQuota"
        | "uncordonNode" => &[],
        new => panic!("add the required permissions for {new}"),
    }
}

fn required_v2(operation: &str) -> &'static [Permission] {
    const TABLE: &[(&[Permission], &str)] = &[
        (
            &[WriteSandboxes],
            "createSandbox createSandboxFromSnapshot startSandbox stopSandbox pauseSandbox resumeSandbox restartSandbox forkSandbox setLabels \
             getSandboxLogs captureImage createSnapshot updateLifecyclePolicy resetIdleTimer setNetworkPolicy getSandboxSecrets setSandboxSecrets \
             grantAccess signFileUrl rotateSigningKey revokeSignedPreviewUrls setPort unexposePort createPreviewUrl createSignedPreviewUrl",
        ),
        (&[DeleteSandboxes], "deleteSandbox"),
        (&[WriteSnapshots], "createImage nameImage createBuildContext completeBuildContext"),
        (&[DeleteSnapshots], "deleteSnapshot deleteImage"),
        (&[ReadVolumes], "listVolumes searchVolumes getVolume"),
        (&[WriteVolumes], "createVolume"),
        (&[DeleteVolumes], "deleteVolume"),
        (&[ManageSecrets], "listSecrets searchSecrets getSecret setSecret deleteSecret"),
        (&[WriteRegistries], "setRegistry"),
        (&[DeleteRegistries], "deleteRegistry"),
        (
            &[],
            "listSandboxes searchSandboxes getSandbox waitForSandboxes getNetworkPolicy listPorts getPort listSnapshots searchSnapshots \
             getSnapshot listImages searchImages getImage listImageBuilds getImageBuildLogsUrl getSandboxBuildLogsUrl readBuildLogs \
             listRegistries getRegistry createEventTicket getCurrentKey exchangeToken",
        ),
    ];
    let row =
        TABLE.iter().find(|(_, operations)| operations.split_whitespace().any(|name| name == operation));
    row.unwrap_or_else(|| panic!("add the required permissions for {operation}")).0
}

#[tokio::test]
async fn routes_enforce_required_permissions() {
    check_permission_matrix("/api", required_v1).await;
    check_permission_matrix("/api/v2", required_v2).await;
}

async fn check_permission_matrix(base: &str, required: fn(&str) -> &'static [Permission]) {
    let api = TestApi::new();
    let document = api.request("GET", &format!("{base}/openapi.json"), Value::Null).await.body;
    let mut tried = 0;
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in
            item.as_object().unwrap().iter().filter(|(_, route)| route["security"].is_array())
        {
            let operation = operation["operationId"].as_str().unwrap();
            let path: String = format!("{base}{path}").replace(['{', '}'], "");
            for permission in Permission::ALL {
                let key = key_with(*permission);
                let request = Request::builder()
                    .method(method.to_uppercase().as_str())
                    .uri(&path)
                    .header("authorization", format!("Bearer {}", key.reveal()));
                api.control.gate.notify_one();

                let response = api.send(request.body(Body::empty()).unwrap()).await;

                let message = response.body["message"].as_str().unwrap_or_default();
                let is_rejected = response.status == 403 && message.contains("requires the permission");
                let is_allowed = required(operation).is_empty() || required(operation).contains(permission);
                assert_eq!(
                    is_rejected, !is_allowed,
                    "{operation} with {permission}: {} {message}",
                    response.status
                );
            }
            tried += 1;
        }
    }
    assert!(tried > 50, "{tried} routes of {base} ask for a key");
}

#[tokio::test]
async fn replacing_a_built_in_snapshot_or_template_requires_write_snapshots() {
    let api = TestApi::new().with_script(|op| match op {
        Op::Catalogue(CatalogueOp::FindSnapshots(_)) => {
            Ok(OpResponse::Snapshots(vec![(format!("web.e2b-{}", "0".repeat(32)), snapshot_record(1))]))
        }
        _ => healthy(op),
    });
    for path in
        ["/api/sandbox/box/snapshot", "/api/v2/sandboxes/box/images", "/api/v2/sandboxes/box/snapshots"]
    {
        for name in ["atoll-e2b", "atoll-desktop", "atoll-base", "base", "web", "web:stable", "mine"] {
            let body = json!({ "name": name });
            let authorization = format!("Bearer {}", key_with(WriteSandboxes).reveal());
            let request = Request::post(path).header("authorization", authorization);

            let limited = api.send(request.body(Body::from(body.to_string())).unwrap()).await;

            assert_eq!(limited.status == 403, name != "mine", "{path} {name}: {}", limited.body);
            assert!(api.request("POST", path, body).await.status < 300, "{path} {name}");
        }
    }
}

#[tokio::test]
async fn saving_a_sandbox_under_an_image_name_requires_write_snapshots() {
    let api = TestApi::new();
    let images = "python:3.12 ubuntu library/node:22 atoll-base:latest docker.io/nvidia/cuda:12 ghcr.io/a/b localhost:5000/a";
    let others = "mine my-app:1 python-tools:3.12 team/python Ubuntu";
    for path in
        ["/api/sandbox/box/snapshot", "/api/v2/sandboxes/box/images", "/api/v2/sandboxes/box/snapshots"]
    {
        for (names, is_refused) in [(images, true), (others, false)] {
            for name in names.split(' ') {
                let body = json!({ "name": name });
                let authorization = format!("Bearer {}", key_with(WriteSandboxes).reveal());
                let request = Request::post(path).header("authorization", authorization);

                let limited = api.send(request.body(Body::from(body.to_string())).unwrap()).await;

                assert_eq!(limited.status == 403, is_refused, "{path} {name}: {}", limited.body);
                assert!(api.request("POST", path, body).await.status < 300, "{path} {name}");
            }
        }
    }
}

#[tokio::test]
async fn push_credential_cannot_use_the_api() {
    let api = TestApi::new();
    for path in ["/api/sandbox", "/api/docker-registry/registry-push-access"] {
        let request = Request::get(path).header("authorization", format!("Bearer {}", push_key().reveal()));

        let response = api.send(request.body(Body::empty()).unwrap()).await;

        assert!(assert_error(&response, 403, "FORBIDDEN").contains("pushing images"), "{path}");
    }
}

#[tokio::test]
async fn key_is_revealed_once_and_invalid_fields_are_named() {
    let api = TestApi::new();
    let created =
        api.request("POST", "/api/api-keys", json!({"name": "ci", "permissions": ["write:sandboxes"]})).await;
    assert_eq!((created.status, created.body["value"].as_str()), (201, Some(key().reveal())));
    assert_eq!(created.body["permissions"], json!(["write:sandboxes"]));
    assert!(
        !api.request("GET", "/api/api-keys", Value::Null).await.body.to_string().contains(key().reveal())
    );

    for (body, needle) in [
        (json!({"name": ""}), "name"),
        (json!({"name": "a\nb"}), "name"),
        (json!({"name": "current"}), "current"),
        (json!({"name": "ci", "permissions": ["write:all"]}), "write:all"),
        (json!({"name": "ci", "expiresAt": "soon"}), "expiresAt"),
    ] {
        let response = api.request("POST", "/api/api-keys", body.clone()).await;
        assert!(assert_error(&response, 400, "BAD_REQUEST").contains(needle), "{body}: {}", response.body);
    }
}
