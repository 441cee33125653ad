//! Anything derived from a credential has at most its permissions and its lifetime.

use std::time::{Duration, SystemTime};

use atoll_api_rest::Timestamp;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use reqwest::Method;
use serde_json::{Value, json};

use super::Tenant;
use crate::clients::e2b;
use crate::harness::world::{TestResponse, US, World};

/// Sends requests through a node outside the sandboxes' region.
pub(super) struct Client<'w> {
    pub(super) world: &'w World,
    pub(super) token: String,
}

impl<'w> Client<'w> {
    pub(super) fn send(&self, method: Method, path: &str, body: Value) -> TestResponse {
        let url = format!("{}{path}", self.world.cluster.node(US).http);
        let request = self.world.http.request(method, url).bearer_auth(&self.token);
        self.world.send(if body.is_null() { request } else { request.json(&body) })
    }

    pub(super) fn get(&self, path: &str) -> TestResponse {
        self.send(Method::GET, path, Value::Null)
    }

    #[track_caller]
    pub(super) fn post(&self, path: &str, body: Value) -> Value {
        let response = self.send(Method::POST, path, body);
        assert!(response.status < 300, "{path}: {}", response.body);
        response.json()
    }

    pub(super) fn with_token(&self, token: &Value) -> Client<'w> {
        Client { world: self.world, token: text(token).to_owned() }
    }

    pub(super) fn create_key(&self, body: Value) -> Client<'w> {
        self.with_token(&self.post("/api/api-keys", body)["value"])
    }

    pub(super) fn invite(&self, organization: &str, name: &str) -> String {
        let body = json!({ "email": format!("{name}@example.org"), "role": "owner", "assignedRoleIds": [] });
        let invitation = self.post(&format!("/api/organizations/{organization}/invitations"), body);
        text(&invitation["link"]).split_once("#invitation=").unwrap().1.to_owned()
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

pub(super) fn redeem(world: &World, invitation: &str) -> TestResponse {
    let request = world.http.post(format!("{}/invitations/redeem", world.cluster.api(US)));
    world.send(request.json(&json!({ "token": invitation, "name": "New" })))
}

pub(super) fn after(duration: Duration) -> Timestamp {
    Timestamp((SystemTime::UNIX_EPOCH.elapsed().unwrap() + duration).as_millis() as u64)
}

pub fn variables(world: &World) {
    let tenant = Tenant::new(world, "variables");
    let owner = Client { world, token: tenant.key.clone() };
    let body = json!({ "env": { "TOKEN": "hidden-value" }, "outboundProxyUrl": "http://me:hidden-value@proxy.invalid" });
    let id = text(&owner.post("/api/sandbox", body)["id"]).to_owned();
    let path = format!("/api/sandbox/{id}");
    let key = |permission: &str| owner.create_key(json!({ "name": permission, "permissions": [permission] }));
    let (reader, deleter) =
        (owner.create_key(json!({ "name": "none", "permissions": [] })), key("delete:sandboxes"));

    assert_eq!(key("write:sandboxes").get(&path).json()["env"]["TOKEN"], "hidden-value");
    let seen = reader.get(&path).expect(200).json();
    assert_eq!(
        (&seen["env"], &seen["outboundProxyUrl"]),
        (&json!({ "TOKEN": "" }), &json!("http://proxy.invalid"))
    );
    let v2 = format!("/api/v2/sandboxes/{id}");
    let lists = ["/api/sandbox", "/api/sandbox/paginated", "/api/v2/sandboxes"];
    let reads = lists.map(str::to_owned).into_iter().chain([format!("{v2}/network-policy"), v2]);
    for response in reads
        .map(|path| reader.get(&path))
        .chain([&path].iter().map(|path| deleter.send(Method::DELETE, path, Value::Null)))
    {
        assert!(response.status == 200 && !response.body.contains("hidden-value"), "{}", response.body);
    }
}

pub fn limited_key(world: &World) {
    let tenants = ["own", "inviting"].map(|name| Tenant::new(world, &format!("{name}-limited-key")));
    let [owner, inviter] = tenants.each_ref().map(|tenant| Client { world, token: tenant.key.clone() });
    let (expiry, permissions) = (after(Duration::from_secs(600)), json!(["write:snapshots"]));
    let key = owner.create_key(json!({ "name": "brief", "permissions": permissions, "expiresAt": expiry }));
    let key_to_invite = owner.create_key(json!({ "name": "inviting", "expiresAt": expiry }));
    let limits = |client: Client<'_>| {
        let current = client.get("/api/api-keys/current").expect(200).json();
        (current["permissions"].clone(), current["expiresAt"].clone())
    };

    let invited =
        key.with_token(&redeem(world, &key_to_invite.invite(&tenants[0].id(), "invited")).json()["key"]);
    assert_eq!(limits(invited).1, json!(expiry));

    let invitation = inviter.invite(&tenants[1].id(), "limited");
    let joined = key.post("/api/invitations/redeem", json!({ "token": invitation }));
    assert_eq!(limits(key.with_token(&joined["key"])), (permissions.clone(), json!(expiry)));

    let administrator = Client { world, token: world.cluster.ready.api_key.clone() };
    let body = json!({ "name": "limited-admin", "administrator": true, "permissions": permissions, "expiresAt": expiry });
    let user = json!({ "name": "Limited", "email": "limited-user@example.org" });
    let user = administrator.create_key(body).post("/api/users", user);
    assert_eq!(limits(key.with_token(&user["apiKey"])), (permissions, json!(expiry)));
    let organization = format!("/api/organizations/{}", text(&user["organizationId"]));
    for path in [organization.as_str(), "/api/api-keys/limited-admin"] {
        administrator.send(Method::DELETE, path, Value::Null).expect(204);
    }
}

pub fn permissions(world: &World) {
    const NAMES: [&str; 6] = [
        "write:sandboxes",
        "delete:sandboxes",
        "write:snapshots",
        "write:volumes",
        "manage:api_keys",
        "manage:secrets",
    ];
    let tenant = Tenant::new(world, "permissions");
    let (owner, organization) = (Client { world, token: tenant.key.clone() }, tenant.id());
    let id = text(&owner.post("/api/sandbox", json!({}))["id"]).to_owned();
    owner.create_key(json!({ "name": "unrestricted" }));
    let secret =
        owner.post("/api/secret", json!({ "name": "s3", "value": "hidden-value", "hosts": ["s3.invalid"] }));
    let secret = format!("/api/secret/{}", text(&secret["id"]));
    let blob = format!("/v2/{organization}/app/blobs/sha256:{}", "0".repeat(64));
    let bucket = |endpoint: &str| {
        let credentials = json!({ "access_key_secret": "s3", "secret_key_secret": "s3" });
        json!({ "name": "b", "type": "bucket", "bucket": { "name": "bucket", "endpoint": endpoint, "credentials": credentials } })
    };

    let mut rng = StdRng::seed_from_u64(1);
    for (round, density) in [0.0, 1.0].into_iter().chain([0.5; 10]).enumerate() {
        let granted: Vec<&str> = NAMES.into_iter().filter(|_| rng.random_bool(density)).collect();
        let key = owner.create_key(json!({ "name": format!("key-{round}"), "permissions": granted }));
        let has = |names: &[&str]| names.iter().all(|name| granted.contains(name));
        let check = |allowed: bool, method, path: &str, body| {
            let response = key.send(method, path, body);
            assert!(
                (response.status != 403) == allowed && response.status < 500,
                "{granted:?} {path}: {}",
                response.body
            );
        };
        check_e2b_permissions(&key, &granted);
        let (grant, child) = (format!("/api/v2/sandboxes/{id}/access-token"), NAMES[round % NAMES.len()]);
        check(has(&NAMES[..1]), Method::POST, &grant, json!({}));
        check(has(&NAMES[..2]), Method::POST, &grant, json!({ "operations": ["sandbox:delete"] }));
        check(has(&NAMES[..1]), Method::POST, &format!("/api/sandbox/{id}/ssh-access"), Value::Null);
        check(
            has(&NAMES[..1]),
            Method::GET,
            &format!("/api/sandbox/{id}/ports/80/signed-preview-url"),
            Value::Null,
        );
        check(has(&NAMES[..1]) || has(&["write:snapshots"]), Method::GET, &blob, Value::Null);
        check(
            has(&["manage:api_keys", child]),
            Method::POST,
            "/api/api-keys",
            json!({ "name": format!("child-{round}"), "permissions": [child] }),
        );
        check(false, Method::DELETE, "/api/api-keys/unrestricted", Value::Null);
        for wider in
            [json!({ "hosts": ["other.invalid"] }), json!({ "hosts": [] }), json!({ "everywhere": true })]
        {
            check(false, Method::PATCH, &secret, wider);
        }
        check(has(&["manage:secrets"]), Method::PATCH, &secret, json!({ "hosts": ["s3.invalid"] }));
        check(false, Method::POST, "/api/v2/volumes", bucket(&world.cluster.node(0).http));
        check(
            has(&["write:volumes", "manage:secrets"]),
            Method::POST,
            "/api/v2/volumes",
            bucket(&world.cluster.node(0).https),
        );
    }
    owner.with_token(&json!("sbx_a.b")).send(Method::POST, "/mcp", json!({})).expect(401);

    let server = world.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let endpoint = format!("http://{}", server.local_addr().unwrap());
    let echo = axum::Router::new().fallback(async |headers: axum::http::HeaderMap| {
        (axum::http::StatusCode::FORBIDDEN, format!("{headers:?}"))
    });
    let mut servers = tokio::task::JoinSet::new();
    world.block_on(async { servers.spawn(axum::serve(server, echo).into_future()) });
    owner.send(Method::PATCH, &secret, json!({ "hosts": [] })).expect(200);
    let error = owner.send(Method::POST, "/api/v2/volumes", bucket(&endpoint)).expect(400).body;
    assert!(error.contains("access denied") && !error.contains("hidden-value"), "{error}");
}

/// The requests are incomplete or name missing objects, so the permitted ones change nothing.
fn check_e2b_permissions(key: &Client<'_>, granted: &[&str]) {
    let check = |permission: &str, method, path: &str| {
        let response = e2b::call(key.world, &key.token, method, path, Value::Null);
        let expected = if granted.contains(&permission) { &[400, 404][..] } else { &[403] };
        assert!(expected.contains(&response.status), "{granted:?} {path}: {}", response.body);
    };
    for action in ["", "/x/connect", "/x/resume", "/x/pause", "/x/timeout", "/x/fork", "/x/snapshots"] {
        check("write:sandboxes", Method::POST, &format!("/sandboxes{action}"));
    }
    check("write:sandboxes", Method::POST, "/v2/sandboxes");
    check("write:sandboxes", Method::POST, "/v2/sandboxes/x/connect");
    check("write:sandboxes", Method::PUT, "/sandboxes/x/network");
    check("delete:sandboxes", Method::DELETE, "/sandboxes/x");
    check("write:snapshots", Method::POST, "/v3/templates");
    check("write:snapshots", Method::GET, "/templates/x/files/x");
    check("write:snapshots", Method::POST, "/v2/templates/x/builds/x");
    check("delete:snapshots", Method::DELETE, "/templates/x");
}
