//! Rejected requests and their error responses.

use atoll_common::config::RateLimits;

use super::*;
use crate::common::input;

#[tokio::test]
async fn documented_routes_exist_and_require_authentication() {
    let api = TestApi::new();
    let document = api.request("GET", "/api/openapi.json", Value::Null).await.body;
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let path: String = format!("/api{path}").replace(['{', '}'], "");
            let request = Request::builder().method(method.to_uppercase().as_str()).uri(&path);

            let response = api.send(request.body(Body::empty()).unwrap()).await;

            let uses_invitation_token = operation["requestBody"].to_string().contains("Invitation");
            if uses_invitation_token && path.starts_with("/api/invitations/") {
                assert_error(&response, 400, "BAD_REQUEST");
            } else if operation["security"].is_array() {
                assert_error(&response, 401, "UNAUTHORIZED");
            } else {
                assert_eq!(response.status, 200, "{method} {path}");
            }
        }
    }
    assert_eq!(api.last_op(), None);
}

#[tokio::test]
async fn invalid_credential_is_rejected_with_reason() {
    let jwt = "Bearer a.b.c";
    let unknown = format!("Bearer {}", ApiKey::from_random([3; 32]).reveal());
    let unreachable = format!("Bearer {}", unreachable_key().reveal());
    for (value, status, code, needle) in [
        ("", 401, "UNAUTHORIZED", "Bearer"),
        ("Basic eDp5", 401, "UNAUTHORIZED", "Bearer"),
        ("Bearer", 401, "UNAUTHORIZED", "Bearer"),
        ("Bearer dtn_short", 401, "UNAUTHORIZED", "malformed"),
        (jwt, 401, "UNAUTHORIZED", "JWT"),
        (&unknown, 401, "UNAUTHORIZED", "not known"),
        (&unreachable, 503, "UNAVAILABLE", "eu"),
    ] {
        let request = Request::get("/api/sandbox").header("authorization", value);

        let response = TestApi::new().send(request.body(Body::empty()).unwrap()).await;

        assert!(assert_error(&response, status, code).contains(needle), "{value}: {}", response.body);
        assert_eq!(response.headers.contains_key("www-authenticate"), status == 401);
        assert_eq!(response.headers.contains_key("retry-after"), status == 503);
    }
}

#[tokio::test]
async fn api_key_overrides_organization_header() {
    let api = TestApi::new();
    let other = uuid::Uuid::from_u128(77);
    for header_value in [organization_id().to_string(), other.to_string(), "not an organization".to_owned()] {
        let request = with_key("GET", "/api/sandbox").header("x-daytona-organization-id", header_value);
        assert_eq!(api.send(request.body(Body::empty()).unwrap()).await.status, 200);
    }

    let path = format!("/api/organizations/{other}");
    assert_error(&api.request("GET", &path, Value::Null).await, 403, "FORBIDDEN");
}

#[tokio::test]
async fn rate_limit_returns_retry_after_and_is_off_by_default() {
    let limits = RateLimits { authenticated: std::num::NonZeroU32::new(2), ..RateLimits::default() };
    let api = TestApi::with(LISTENERS_MAX, limits);
    let remaining = |response: &TestResponse| {
        response
            .headers
            .get("x-ratelimit-remaining-authenticated")
            .map(|left| left.to_str().unwrap().to_owned())
    };
    for left in ["1", "0"] {
        let response = api.request("GET", "/api/sandbox/box", Value::Null).await;
        assert_eq!((response.status, remaining(&response).as_deref()), (200, Some(left)));
    }
    let response = api.request("GET", "/api/sandbox/box", Value::Null).await;
    assert_error(&response, 429, "RATE_LIMITED");
    assert!(
        response.headers.contains_key("retry-after")
            && response.headers.contains_key("retry-after-authenticated")
    );

    let response = TestApi::new().request("GET", "/api/sandbox/box", Value::Null).await;
    assert_eq!((response.status, remaining(&response)), (200, None));
}

#[tokio::test]
async fn unauthenticated_limits_do_not_affect_valid_keys() {
    let once = std::num::NonZeroU32::new(1);
    let api = TestApi::with(
        LISTENERS_MAX,
        RateLimits { anonymous: once, failed_auth: once, ..RateLimits::default() },
    );
    let send = async |path: &str, key: Option<&str>| {
        let request = Request::get(path).header("x-forwarded-for", "192.0.2.1");
        let request = key
            .into_iter()
            .fold(request, |request, key| request.header("authorization", format!("Bearer {key}")));
        api.send(request.body(Body::empty()).unwrap()).await
    };
    assert_eq!(send("/api/config", None).await.headers["x-ratelimit-remaining-anonymous"], "0");
    assert!(assert_error(&send("/api/config", None).await, 429, "RATE_LIMITED").contains("anonymous"));
    assert_eq!(send("/api/health", None).await.status, 200);
    for needs_no_key in ["/api/config", "/api/openapi.json", "/api/nothing"] {
        assert!(
            assert_error(&send(needs_no_key, Some("any")).await, 429, "RATE_LIMITED").contains("anonymous")
        );
    }

    assert_eq!(send("/api/sandbox/box", Some("wrong")).await.status, 401);
    let response = send("/api/sandbox/box", Some("wrong")).await;
    assert_error(&response, 429, "RATE_LIMITED");
    assert!(
        response.headers.contains_key("retry-after")
            && response.headers.contains_key("retry-after-failed-auth")
    );
    assert_eq!(send("/api/sandbox/box", Some(key().reveal())).await.status, 200);
}

#[tokio::test]
async fn operation_errors_map_to_status_codes() {
    for (error, status, code, retry) in [
        (OpError::BadRequest("m".into()), 400, "BAD_REQUEST", None),
        (OpError::Forbidden("m".into()), 403, "FORBIDDEN", None),
        (OpError::NotFound("m".into()), 404, "NOT_FOUND", None),
        (OpError::Conflict("m".into()), 409, "CONFLICT", None),
        (OpError::NoCapacity("m".into()), 503, "NO_ROOM", Some("5")),
        (OpError::unavailable("m", 2), 503, "UNAVAILABLE", Some("2")),
        (OpError::TimedOut("m".into()), 504, "TIMEOUT", None),
        (OpError::Internal("inside".into()), 500, "INTERNAL", None),
    ] {
        let api = TestApi::new().with_script(move |_| Err(error.clone()));

        let response = api.request("GET", "/api/sandbox/box?x=y", Value::Null).await;

        let message = assert_error(&response, status, code);
        assert!(message == "m" || (status == 500 && !message.contains("inside")), "{message}");
        assert_eq!(response.body["path"], "/api/sandbox/box");
        assert_eq!(response.headers.get("retry-after").map(|v| v.to_str().unwrap()), retry);
    }
}

#[tokio::test]
async fn errors_on_which_clients_act_have_a_cause() {
    for (error, cause) in [
        (OpError::node_lost("during the stop"), Some("node_lost")),
        (OpError::save_pending("m"), Some("save_pending")),
        (OpError::unavailable("m", 1), None),
    ] {
        let api = TestApi::new().with_script(move |_| Err(error.clone()));

        let response = api.request("GET", "/api/sandbox/box", Value::Null).await;

        assert_error(&response, 503, "UNAVAILABLE");
        assert_eq!(response.body.get("cause"), cause.map(Value::from).as_ref());
    }
}

#[tokio::test]
async fn handler_bug_returns_500() {
    let wrong_response = TestApi::new().with_script(|_| Ok(OpResponse::Done));
    assert_error(&wrong_response.request("GET", "/api/sandbox/box", Value::Null).await, 500, "INTERNAL");

    let panicking = TestApi::new().with_script(|_| panic!("injected panic"));
    assert_error(&panicking.request("GET", "/api/sandbox/box", Value::Null).await, 500, "INTERNAL");
}

#[tokio::test]
async fn malformed_input_never_reaches_control_plane() {
    let long = "a".repeat(300);
    for (method, path, body, needle) in [
        ("POST", "/api/sandbox", "{", "JSON"),
        ("POST", "/api/sandbox", "[]", "object"),
        ("POST", "/api/sandbox", "null", "null"),
        ("POST", "/api/sandbox", r#"{"cpu":"2"}"#, "cpu"),
        ("POST", "/api/sandbox", r#"{"cpu":1.5}"#, "cpu"),
        ("POST", "/api/sandbox", r#"{"cpu":99999999999999999999}"#, "cpu"),
        ("POST", "/api/sandbox", r#"{"cpu":-1}"#, "cpu"),
        ("POST", "/api/sandbox", r#"{"labels":{"a":5}}"#, "labels"),
        ("POST", "/api/sandbox", r#"{"env":["A"]}"#, "env"),
        ("POST", "/api/sandbox", r#"{"public":"yes"}"#, "public"),
        ("POST", "/api/sandbox", r#"{"kvm":true}"#, "kvm"),
        ("POST", "/api/sandbox", "{\"name\":\"\u{0}\"}", "JSON"),
        ("POST", "/api/sandbox/box/snapshot", "{}", "name"),
        ("POST", "/api/sandbox/box/snapshot", r#"{"name":"a b"}"#, "name"),
        ("POST", "/api/sandbox/box/fork", r#"{"name":"a/b"}"#, "name"),
        ("PATCH", "/api/sandbox/box/labels", r#"{"set":{"a":"x"},"remove":["a"]}"#, "both set and removed"),
        ("PUT", "/api/sandbox/box/labels", "{}", "labels"),
        ("PUT", "/api/sandbox/box/labels", r#"{"labels":{"":"x"}}"#, "labels"),
        ("GET", "/api/sandbox?limit=0", "", "limit"),
        ("GET", "/api/sandbox?limit=201", "", "limit"),
        ("GET", "/api/sandbox?limit=ten", "", "limit"),
        ("GET", "/api/sandbox?limit=99999999999999999999", "", "limit"),
        ("GET", "/api/sandbox?labels=x", "", "labels"),
        ("GET", "/api/sandbox?labels=%7B%22a%22%3A1%7D", "", "labels"),
        ("GET", "/api/sandbox?states=sleeping", "", "states"),
        ("GET", "/api/sandbox?regionIds=EU", "", "regionIds"),
        ("GET", "/api/sandbox?cursor=a%20b", "", "cursor"),
        ("GET", "/api/sandbox?minCpu=2.5", "", "minCpu"),
        ("GET", "/api/sandbox?createdAtAfter=yesterday", "", "createdAtAfter"),
        ("GET", "/api/sandbox?isPublic=yes", "", "isPublic"),
        ("GET", "/api/sandbox?sort=updatedAt", "", "sort"),
        ("GET", "/api/sandbox?order=down", "", "order"),
        ("GET", "/api/sandbox/paginated?sort=cpu", "", "sort"),
        ("GET", "/api/sandbox/paginated?page=0", "", "page"),
        ("POST", "/api/sandbox/box/resize", "{}", "cpu"),
        ("POST", "/api/sandbox/box/resize", r#"{"memory":0}"#, "memory"),
        ("POST", "/api/sandbox/box/ttl/-1", "", "ttlMinutes"),
        ("GET", "/api/sandbox?name=%00", "", "name"),
        ("GET", "/api/snapshots?page=0", "", "page"),
        ("GET", "/api/snapshots?limit=-1", "", "limit"),
        ("GET", "/api/snapshots?sort=size", "", "sort"),
        ("GET", "/api/snapshots?order=up", "", "order"),
        ("POST", "/api/snapshots", "{}", "imageName"),
        ("POST", "/api/snapshots", r#"{"imageName":"a:1"}"#, "name"),
        ("POST", "/api/snapshots", r#"{"name":"a","imageName":"a:1","cpu":0}"#, "cpu"),
        ("POST", "/api/docker-registry", "{}", "url"),
        ("POST", "/api/docker-registry", r#"{"url":"ghcr.io","name":"a","username":"u"}"#, "password"),
        (
            "PATCH",
            "/api/docker-registry/00000000-0000-0000-0000-000000000008",
            r#"{"url":"ghcr.io","name":"a"}"#,
            "username",
        ),
        ("GET", "/api/sandbox/box/ports/0/preview-url", "", "port"),
        ("GET", "/api/sandbox/box/ports/65536/preview-url", "", "port"),
        ("GET", "/api/sandbox/box/ports/http/preview-url", "", "port"),
        ("GET", "/api/sandbox/box/ports/80/signed-preview-url?expiresInSeconds=0", "", "expiresInSeconds"),
        (
            "GET",
            "/api/sandbox/box/ports/80/signed-preview-url?expiresInSeconds=86401",
            "",
            "expiresInSeconds",
        ),
        ("POST", "/api/sandbox/box/ssh-access?expiresInMinutes=0", "", "expiresInMinutes"),
        ("GET", "/api/sandbox/ssh-access/validate", "", "token"),
        ("POST", "/api/sandbox/box/public/maybe", "", "isPublic"),
        ("POST", "/api/sandbox/box/stop?force=1", "", "force"),
        ("POST", "/api/sandbox/box/autostop/-1", "", "autoStopInterval"),
        ("POST", "/api/sandbox/box/autostop/soon", "", "interval"),
        ("POST", "/api/sandbox/box/autoarchive/43201", "", "autoArchiveInterval"),
        ("POST", "/api/sandbox/box/autodelete/525601", "", "autoDeleteInterval"),
        ("POST", "/api/cluster/tokens", r#"{"uses":0}"#, "uses"),
        ("POST", "/api/cluster/tokens", r#"{"ttlSeconds":604801}"#, "ttlSeconds"),
        ("DELETE", "/api/cluster/nodes/x", "", "node id"),
        ("PUT", "/api/cluster/nodes/x/cordon", "", "node id"),
        ("GET", "/api/sandbox/%ff", "", "UTF-8"),
        ("GET", &format!("/api/sandbox?name={long}"), "", "name"),
    ] {
        let api = TestApi::new();
        let request = with_key(method, path).header("content-type", "application/json; charset=utf-8");

        let response = api.send(request.body(Body::from(body.to_owned())).unwrap()).await;

        let code = response.body["code"].as_str().unwrap_or_default().to_owned();
        assert!(
            matches!(code.as_str(), "BAD_REQUEST" | "NOT_SUPPORTED"),
            "{method} {path} {body}: {}",
            response.body
        );
        let message = assert_error(&response, 400, &code);
        assert!(message.contains(needle), "{method} {path} {body}: {message}");
        assert_eq!(api.last_op(), None, "{method} {path}");
    }
}

#[tokio::test]
async fn invalid_or_unknown_name_returns_404() {
    let api = TestApi::new();
    let long = format!("/api/sandbox/{}", "a".repeat(5_000));

    assert_error(&api.request("GET", &long, Value::Null).await, 404, "NOT_FOUND");
    assert_error(&api.request("GET", "/api/sandbox/missing", Value::Null).await, 404, "NOT_FOUND");
    assert_error(&api.request("GET", "/api/regions/moon", Value::Null).await, 404, "NOT_FOUND");
    let expire = "/api/sandbox/box/ports/80/signed-preview-url/NOPE/expire";
    assert_error(&api.request("POST", expire, Value::Null).await, 404, "NOT_FOUND");
}

#[tokio::test]
async fn body_size_and_content_type_are_validated() {
    let api = TestApi::new();
    let post = |content_type: &str, body: Vec<u8>| {
        with_key("POST", "/api/sandbox").header("content-type", content_type).body(Body::from(body)).unwrap()
    };

    let padded = |bytes: usize| format!("{{}}{}", " ".repeat(bytes - 2)).into_bytes();
    let at_the_limit = padded(input::BODY_BYTES_MAX);
    assert_eq!(api.send(post("application/json", at_the_limit)).await.status, 200);
    let above = padded(input::BODY_BYTES_MAX + 1);
    assert_error(&api.send(post("application/json", above)).await, 413, "PAYLOAD_TOO_LARGE");
    assert_eq!(api.send(post("application/x-www-form-urlencoded", vec![])).await.status, 200);
    let form = api.send(post("application/x-www-form-urlencoded", b"a=b".to_vec())).await;
    assert!(assert_error(&form, 400, "BAD_REQUEST").contains("application/json"));
}

#[tokio::test]
async fn unsupported_routes_return_descriptive_errors() {
    let api = TestApi::new();
    for path in [
        "/api/audit/elsewhere/x/y",
        "/api/webhooks/endpoints",
        "/api/",
        "/nowhere",
        "/api/sandbox/box/fork/x",
    ] {
        assert_error(&api.request("GET", path, Value::Null).await, 404, "NOT_SERVED");
    }
    for (method, path) in
        [("PATCH", "/api/sandbox"), ("POST", "/api/config"), ("DELETE", "/"), ("QUERY", "/api/regions")]
    {
        let response = api.request(method, path, Value::Null).await;
        assert!(assert_error(&response, 405, "METHOD_NOT_ALLOWED").contains(method));
    }
    assert_eq!(api.request("GET", "/", Value::Null).await.body["openapi"], "/api/openapi.json");

    for (method, path, hint) in [
        ("GET", "/api/runners/me", "/api/cluster"),
        ("PATCH", "/api/runners/1/draining", "/api/cluster"),
        ("POST", "/api/regions", "atoll node join"),
        ("PUT", "/api/sandbox/box/state", "Raft"),
        ("GET", "/api/sandbox/box/secrets", "never shown"),
        ("POST", "/api/users/linked-accounts", "identity provider"),
    ] {
        let response = api.request(method, path, Value::Null).await;
        assert!(assert_error(&response, 501, "NOT_IMPLEMENTED").contains(hint), "{method} {path}");
    }
}
