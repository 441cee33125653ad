//! Rejected requests and their error responses.

use atoll_common::config::RateLimits;

use super::*;
use crate::common::input;

#[tokio::test]
async fn everything_in_the_document_is_served_and_closed_without_a_key() {
    let world = World::new();
    let document = world.ask("GET", "/api/openapi.json", Value::Null).await.body;
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let path: String = format!("/api{path}").replace(['{', '}'], "");
            let request = Request::builder().method(method.to_uppercase().as_str()).uri(&path);

            let answer = world.send(request.body(Body::empty()).unwrap()).await;

            let opens_by_link = operation["requestBody"].to_string().contains("Invitation");
            if opens_by_link && path.starts_with("/api/invitations/") {
                refused(&answer, 400, "BAD_REQUEST");
            } else if operation["security"].is_array() {
                refused(&answer, 401, "UNAUTHORIZED");
            } else {
                assert_eq!(answer.status, 200, "{method} {path}");
            }
        }
    }
    assert_eq!(world.last_asked(), None);
}

#[tokio::test]
async fn a_credential_that_opens_nothing_is_refused_with_the_reason() {
    let jwt = "Bearer a.b.c";
    let unknown = format!("Bearer {}", ApiKey::from_random([3; 32]).reveal());
    let unreachable = format!("Bearer {}", unreachable_key().reveal());
    for (value, status, code, word) in [
        ("", 401, "UNAUTHORIZED", "Bearer"),
        ("Basic eDp5", 401, "UNAUTHORIZED", "Bearer"),
        ("Bearer", 401, "UNAUTHORIZED", "Bearer"),
        ("Bearer dtn_short", 401, "UNAUTHORIZED", "malformed"),
        (jwt, 401, "UNAUTHORIZED", "JWT"),
        (&unknown, 401, "UNAUTHORIZED", "not known"),
        (&unreachable, 503, "UNAVAILABLE", "eu"),
    ] {
        let request = Request::get("/api/sandbox").header("authorization", value);

        let answer = World::new().send(request.body(Body::empty()).unwrap()).await;

        assert!(refused(&answer, status, code).contains(word), "{value}: {}", answer.body);
        assert_eq!(answer.headers.contains_key("www-authenticate"), status == 401);
        assert_eq!(answer.headers.contains_key("retry-after"), status == 503);
    }
}

#[tokio::test]
async fn the_organization_is_the_keys_whatever_a_header_names() {
    let world = World::new();
    let other = uuid::Uuid::from_u128(77);
    for named in [organization_id().to_string(), other.to_string(), "not an organization".to_owned()] {
        let request = with_key("GET", "/api/sandbox").header("x-daytona-organization-id", named);
        assert_eq!(world.send(request.body(Body::empty()).unwrap()).await.status, 200);
    }

    let path = format!("/api/organizations/{other}");
    refused(&world.ask("GET", &path, Value::Null).await, 403, "FORBIDDEN");
}

#[tokio::test]
async fn who_asks_too_often_is_told_when_to_come_back_and_nobody_is_by_default() {
    let limits = RateLimits { authenticated: std::num::NonZeroU32::new(2), ..RateLimits::default() };
    let world = World::with(LISTENERS_MAX, limits);
    let remaining = |answer: &Answer| {
        answer
            .headers
            .get("x-ratelimit-remaining-authenticated")
            .map(|left| left.to_str().unwrap().to_owned())
    };
    for left in ["1", "0"] {
        let answer = world.ask("GET", "/api/sandbox/box", Value::Null).await;
        assert_eq!((answer.status, remaining(&answer).as_deref()), (200, Some(left)));
    }
    let answer = world.ask("GET", "/api/sandbox/box", Value::Null).await;
    refused(&answer, 429, "RATE_LIMITED");
    assert!(
        answer.headers.contains_key("retry-after")
            && answer.headers.contains_key("retry-after-authenticated")
    );

    let answer = World::new().ask("GET", "/api/sandbox/box", Value::Null).await;
    assert_eq!((answer.status, remaining(&answer)), (200, None));
}

#[tokio::test]
async fn strangers_and_wrong_keys_have_limits_that_hold_up_no_valid_key() {
    let once = std::num::NonZeroU32::new(1);
    let world = World::with(
        LISTENERS_MAX,
        RateLimits { anonymous: once, failed_auth: once, ..RateLimits::default() },
    );
    let ask = async |path: &str, key: Option<&str>| {
        let request = Request::get(path).header("x-forwarded-for", "192.0.2.1");
        let request = key
            .into_iter()
            .fold(request, |request, key| request.header("authorization", format!("Bearer {key}")));
        world.send(request.body(Body::empty()).unwrap()).await
    };
    assert_eq!(ask("/api/config", None).await.headers["x-ratelimit-remaining-anonymous"], "0");
    assert!(refused(&ask("/api/config", None).await, 429, "RATE_LIMITED").contains("anonymous"));
    assert_eq!(ask("/api/health", None).await.status, 200);
    for needs_no_key in ["/api/config", "/api/openapi.json", "/api/nothing"] {
        assert!(refused(&ask(needs_no_key, Some("any")).await, 429, "RATE_LIMITED").contains("anonymous"));
    }

    assert_eq!(ask("/api/sandbox/box", Some("wrong")).await.status, 401);
    let answer = ask("/api/sandbox/box", Some("wrong")).await;
    refused(&answer, 429, "RATE_LIMITED");
    assert!(
        answer.headers.contains_key("retry-after") && answer.headers.contains_key("retry-after-failed-auth")
    );
    assert_eq!(ask("/api/sandbox/box", Some(key().reveal())).await.status, 200);
}

#[tokio::test]
async fn every_refusal_of_control_reaches_the_client_as_its_status() {
    for (error, status, code, retry) in [
        (OpError::BadRequest("m".into()), 400, "BAD_REQUEST", None),
        (OpError::Forbidden("m".into()), 403, "FORBIDDEN", None),
        (OpError::NotFound("m".into()), 404, "NOT_FOUND", None),
        (OpError::Conflict("m".into()), 409, "CONFLICT", None),
        (OpError::NoRoom("m".into()), 503, "NO_ROOM", Some("5")),
        (OpError::Unavailable { message: "m".into(), retry_after_s: 2 }, 503, "UNAVAILABLE", Some("2")),
        (OpError::TimedOut("m".into()), 504, "TIMEOUT", None),
        (OpError::Internal("inside".into()), 500, "INTERNAL", None),
    ] {
        let world = World::new().answering(move |_| Err(error.clone()));

        let answer = world.ask("GET", "/api/sandbox/box?x=y", Value::Null).await;

        let message = refused(&answer, status, code);
        assert!(message == "m" || (status == 500 && !message.contains("inside")), "{message}");
        assert_eq!(answer.body["path"], "/api/sandbox/box");
        assert_eq!(answer.headers.get("retry-after").map(|v| v.to_str().unwrap()), retry);
    }
}

#[tokio::test]
async fn a_bug_inside_is_an_answer_and_not_a_broken_connection() {
    let wrong_answer = World::new().answering(|_| Ok(OpResponse::Done));
    refused(&wrong_answer.ask("GET", "/api/sandbox/box", Value::Null).await, 500, "INTERNAL");

    let panicking = World::new().answering(|_| panic!("injected panic"));
    refused(&panicking.ask("GET", "/api/sandbox/box", Value::Null).await, 500, "INTERNAL");
}

#[tokio::test]
async fn malformed_input_is_refused_before_control_hears_of_it() {
    let long = "a".repeat(300);
    for (method, path, body, word) in [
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
        ("POST", "/api/sandbox/box/snapshot", r#"{"name":"s","includeMemory":true}"#, "includeMemory"),
        ("POST", "/api/sandbox/box/fork", r#"{"name":"a/b"}"#, "name"),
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
        let world = World::new();
        let request = with_key(method, path).header("content-type", "application/json; charset=utf-8");

        let answer = world.send(request.body(Body::from(body.to_owned())).unwrap()).await;

        let code = answer.body["code"].as_str().unwrap_or_default().to_owned();
        assert!(
            matches!(code.as_str(), "BAD_REQUEST" | "NOT_SUPPORTED"),
            "{method} {path} {body}: {}",
            answer.body
        );
        let message = refused(&answer, 400, &code);
        assert!(message.contains(word), "{method} {path} {body}: {message}");
        assert_eq!(world.last_asked(), None, "{method} {path}");
    }
}

#[tokio::test]
async fn a_name_that_cannot_exist_is_not_found() {
    let world = World::new();
    let long = format!("/api/sandbox/{}", "a".repeat(5_000));

    refused(&world.ask("GET", &long, Value::Null).await, 404, "NOT_FOUND");
    refused(&world.ask("GET", "/api/sandbox/missing", Value::Null).await, 404, "NOT_FOUND");
    refused(&world.ask("GET", "/api/regions/moon", Value::Null).await, 404, "NOT_FOUND");
    let expire = "/api/sandbox/box/ports/80/signed-preview-url/NOPE/expire";
    refused(&world.ask("POST", expire, Value::Null).await, 404, "NOT_FOUND");
}

#[tokio::test]
async fn a_body_is_bounded_and_its_type_matters_only_when_there_is_one() {
    let world = World::new();
    let post = |content_type: &str, body: Vec<u8>| {
        with_key("POST", "/api/sandbox").header("content-type", content_type).body(Body::from(body)).unwrap()
    };

    let padded = |bytes: usize| format!("{{}}{}", " ".repeat(bytes - 2)).into_bytes();
    let at_the_limit = padded(input::BODY_BYTES_MAX);
    assert_eq!(world.send(post("application/json", at_the_limit)).await.status, 200);
    let above = padded(input::BODY_BYTES_MAX + 1);
    refused(&world.send(post("application/json", above)).await, 413, "PAYLOAD_TOO_LARGE");
    assert_eq!(world.send(post("application/x-www-form-urlencoded", vec![])).await.status, 200);
    let form = world.send(post("application/x-www-form-urlencoded", b"a=b".to_vec())).await;
    assert!(refused(&form, 400, "BAD_REQUEST").contains("application/json"));
}

#[tokio::test]
async fn what_is_not_served_says_so() {
    let world = World::new();
    for path in [
        "/api/audit/elsewhere/x/y",
        "/api/webhooks/endpoints",
        "/api/",
        "/nowhere",
        "/api/sandbox/box/fork/x",
    ] {
        refused(&world.ask("GET", path, Value::Null).await, 404, "NOT_SERVED");
    }
    for (method, path) in [("PATCH", "/api/sandbox"), ("POST", "/api/config"), ("DELETE", "/")] {
        let answer = world.ask(method, path, Value::Null).await;
        assert!(refused(&answer, 405, "METHOD_NOT_ALLOWED").contains(method));
    }
    assert_eq!(world.ask("GET", "/", Value::Null).await.body["openapi"], "/api/openapi.json");

    for (method, path, instead) in [
        ("GET", "/api/runners/me", "/api/cluster"),
        ("PATCH", "/api/runners/1/draining", "/api/cluster"),
        ("POST", "/api/regions", "atoll node join"),
        ("PUT", "/api/sandbox/box/state", "Raft"),
        ("GET", "/api/sandbox/box/secrets", "never shown"),
        ("POST", "/api/users/linked-accounts", "identity provider"),
    ] {
        let answer = world.ask(method, path, Value::Null).await;
        assert!(refused(&answer, 501, "NOT_IMPLEMENTED").contains(instead), "{method} {path}");
    }
}
