//! Requires a decision about every route that returns a credential, which must not outlive or exceed the caller's.

use std::collections::BTreeSet;

use super::*;

/// The credential is limited by the caller's key. List a new kind in the end-to-end test `revocation.rs` too.
const LIMITED: &str = "createApiKey createBuildContext createEventTicket createJoinToken createOrganizationInvitation \
    createSandbox createSandboxFromSnapshot createSignedPreviewUrl createSshAccess createUser exchangeToken \
    createPreviewUrl getPortPreviewUrl getPushAccess getSandboxSigningKey getSignedPortPreviewUrl getTransientPushAccess \
    grantAccess redeemInvitation rotateSigningKey signFileUrl";
/// The manual lists these credentials as exceptions.
const EXCEPTIONS: [(&str, &str); 2] = [
    (
        "A webhook's signing secret",
        "createWebhookEndpoint getWebhookEndpointSecret rotateWebhookEndpointSecret",
    ),
    ("The cluster secret in a backup", "backUpCluster"),
];
/// These return a pagination cursor, public keys, the name of a secret or a setting, or an empty field.
const NO_CREDENTIAL: &str = "getOrganizationAuditLogs getAuthenticatedUser getNetworkPolicy setNetworkPolicy \
    WebhookController_getAppPortalAccess getClusterConfig getClusterDomain";

/// Returns whether a schema has a property that is named like a credential.
fn has_credential(document: &Value, schema: &Value) -> bool {
    const SUFFIXES: [&str; 7] = ["token", "secret", "key", "password", "ticket", "signature", "link"];
    let is_credential = |name: &String| SUFFIXES.iter().any(|suffix| name.to_lowercase().ends_with(suffix));
    match schema {
        Value::Array(items) => items.iter().any(|item| has_credential(document, item)),
        Value::Object(fields) => fields.iter().any(|(name, value)| match (name.as_str(), value) {
            ("$ref", Value::String(path)) => has_credential(document, document.pointer(&path[1..]).unwrap()),
            ("properties", Value::Object(properties)) if properties.keys().any(is_credential) => true,
            _ => has_credential(document, value),
        }),
        _ => false,
    }
}

#[tokio::test]
async fn every_route_that_returns_a_credential_is_classified() {
    let lists = EXCEPTIONS.iter().map(|(_, routes)| *routes).chain([LIMITED, NO_CREDENTIAL]);
    let classified: BTreeSet<&str> = lists.flat_map(str::split_whitespace).collect();
    let (api, mut all, mut missing) = (TestApi::new(), BTreeSet::new(), Vec::new());
    for path in ["/api/openapi.json", "/api/v2/openapi.json"] {
        let document = api.request("GET", path, Value::Null).await.body;
        let paths = document["paths"].as_object().unwrap().values();
        for route in paths.flat_map(|item| item.as_object().unwrap().values()) {
            let id = route["operationId"].as_str().unwrap();
            if has_credential(&document, &route["responses"]) && !classified.contains(id) {
                missing.push(id.to_owned());
            }
            all.insert(id.to_owned());
        }
    }

    assert!(
        missing.is_empty(),
        "limit the credentials of {missing:?}, or list them as exceptions in the manual"
    );
    let obsolete: Vec<_> = classified.iter().filter(|id| !all.contains(**id)).collect();
    assert!(obsolete.is_empty(), "there are no routes {obsolete:?}");
    let manual = include_str!("../../../../docs/operate/api-keys.md").split_once("### Exceptions").unwrap().1;
    for (credential, _) in EXCEPTIONS {
        assert!(manual.contains(credential), "{credential}");
    }
}
