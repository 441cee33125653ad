//! Authentication and authorization for previews and the toolbox, and the headers that upstreams and clients
//! see.

use std::sync::atomic::Ordering;

use atoll_api::access::Target;
use atoll_api::file_link::FileOperation;
use atoll_api::sandbox_token::{Claims, Operation, SandboxToken};
use atoll_api::tokens::ApiKey;
use atoll_mesh::dial::{DialError, IdleTimer};

use crate::world::*;

on_both_paths!(private_preview_requires_valid_credential);
async fn private_preview_requires_valid_credential(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PRIVATE);

    let bare = world.send(get_from(&host, "/")).await;
    let key = world.send(get_from(&host, "/").header("authorization", bearer(&key_of(1)))).await;
    let header = world.send(get_from(&host, "/").header("x-daytona-preview-token", PREVIEW_TOKEN)).await;
    let query = world.send(get_from(&host, "/?DAYTONA_SANDBOX_AUTH_KEY=right")).await;
    let signed = world.send(get_from(&format!("3000-{SIGNED}.{DOMAIN}"), "/")).await;
    let wrong = world.send(get_from(&host, "/").header("x-daytona-preview-token", "wrong")).await;
    let jwt = world.send(get_from(&host, "/").header("authorization", "Bearer e.y.J")).await;
    let unknown_key =
        world.send(get_from(&host, "/").header("authorization", bearer(&ApiKey::from_random([9; 32])))).await;
    let other_organization =
        world.send(get_from(&host, "/").header("authorization", bearer(&key_of(2)))).await;
    let other_port = world.send(get_from(&format!("3001-{SIGNED}.{DOMAIN}"), "/")).await;
    let expired = world.send(get_from(&format!("3000-{SIGNED_EXPIRED}.{DOMAIN}"), "/")).await;
    let revoked = world.send(get_from(&format!("3000-00cccccccccccccc.{DOMAIN}"), "/")).await;

    for open in [&key, &header, &query, &signed] {
        assert_eq!(open.status, 200, "{open:?}");
    }
    for closed in [&bare, &wrong, &jwt, &unknown_key, &other_port, &expired, &revoked] {
        assert_eq!(closed.status, 401, "{closed:?}");
    }
    assert_eq!(other_organization.status, 404);
    assert_eq!(bare.json()["source"], "DAYTONA_PROXY");
    assert_eq!(bare.json()["statusCode"], 401);
}

on_both_paths!(query_key_issues_cookie_for_one_port);
async fn query_key_issues_cookie_for_one_port(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PRIVATE);

    let target = format!("/a?x=%2F&DAYTONA_SANDBOX_AUTH_KEY={}&y", preview_token());
    let first = world.send(get_from(&host, &target)).await;
    let set = first.header("set-cookie").unwrap().to_owned();
    let pair = set.split(';').next().unwrap();
    let again = world.send(get_from(&host, "/b").header("cookie", format!("mine=1; {pair}"))).await;
    let elsewhere = world.send(get_from(&preview(3001, PRIVATE), "/").header("cookie", pair)).await;
    let forged = world.send(get_from(&host, "/").header("cookie", pair.replace(".3000.", ".3000.9"))).await;

    assert_eq!(first.json()["target"], "/a?x=%2F&y");
    assert!(
        set.contains("HttpOnly") && set.contains("SameSite=Lax") && set.contains("Max-Age=3600"),
        "{set}"
    );
    assert_eq!((again.status, again.upstream_header("cookie").as_deref()), (200, Some("mine=1")));
    assert_eq!(again.header("set-cookie"), None);
    assert_eq!((elsewhere.status, forged.status), (401, 401));
    let source = get_from(&preview(2280, PRIVATE), "/")
        .header("x-daytona-preview-token", &pair[pair.find("sbx_").unwrap()..]);
    assert_eq!(world.send(source).await.status, 403, "the cookie's token is limited to its port");
}

on_both_paths!(daemon_cookie_is_ignored_from_other_sandbox);
async fn daemon_cookie_is_ignored_from_other_sandbox(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(2280, PRIVATE);
    let first = world.send(get_from(&host, &format!("/?DAYTONA_SANDBOX_AUTH_KEY={}", preview_token()))).await;
    let pair = first.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    let with_origin = |origin: String| get_from(&host, "/").header("cookie", &pair).header("origin", origin);

    let own = world.send(with_origin(format!("http://{host}"))).await;
    let foreign = world.send(with_origin(format!("http://{}", preview(3000, PUBLIC)))).await;
    let with_a_key = world
        .send(with_origin("http://elsewhere".into()).header("x-daytona-preview-token", preview_token()))
        .await;

    assert_eq!((own.status, foreign.status, with_a_key.status), (200, 401, 200));
}

on_both_paths!(signed_link_cookie_ends_with_its_link);
async fn signed_link_cookie_ends_with_its_link(via: ProxyPath) {
    let world = World::new(via).await;
    let mut requests = Vec::new();
    for (host, target) in [
        (format!("3000-{SIGNED}.{DOMAIN}"), "/".to_owned()),
        (preview(3000, PRIVATE), format!("/.atoll/login?token={SIGNED}")),
    ] {
        let first = world.send(get_from(&host, &target)).await;
        let pair = first.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
        assert_eq!(world.send(get_from(&host, "/").header("cookie", &pair)).await.status, 200);
        requests.push(get_from(&host, "/").header("cookie", pair));
    }

    world.directory.signed_links_revoked.store(true, Ordering::SeqCst);

    for request in requests {
        assert_eq!(world.send(request).await.status, 401);
    }
}

on_both_paths!(legacy_credentials_open_the_toolbox_only_until_the_upgrade);
async fn legacy_credentials_open_the_toolbox_only_until_the_upgrade(via: ProxyPath) {
    let world = World::new(via).await;
    world.directory.is_upgrading.store(true, Ordering::SeqCst);
    let (id, terminal) = (sandbox_id(PRIVATE), preview(22222, PRIVATE));
    let signature = signing_secret().derive_key(id, 0, None).sign(FileOperation::Download, "x", "0");
    let first = world.send(get_from(&terminal, "/?DAYTONA_SANDBOX_AUTH_KEY=right")).await;
    let cookie = first.header("set-cookie").unwrap().split(';').next().unwrap();
    let statuses = async || {
        let mut statuses = Vec::new();
        for request in [
            get_from(&preview(3000, PRIVATE), "/").header("x-daytona-preview-token", PREVIEW_TOKEN),
            get_from(&terminal, "/").header("cookie", cookie),
            get_from("localhost", &format!("/toolbox/{id}/version?DAYTONA_SANDBOX_AUTH_KEY=right")),
            get_from(
                "localhost",
                &format!("/toolbox/{id}/files/download?path=x&expires=0&signature={signature}"),
            ),
        ] {
            statuses.push(world.send(request).await.status);
        }
        statuses
    };
    assert_eq!(statuses().await, [200; 4]);

    world.directory.is_upgrading.store(false, Ordering::SeqCst);

    assert_eq!(statuses().await, [200, 401, 401, 401]);
}

on_both_paths!(public_port_issues_no_cookie);
async fn public_port_issues_no_cookie(via: ProxyPath) {
    let world = World::new(via).await;
    for key in ["anything", PREVIEW_TOKEN] {
        let path = format!("/?DAYTONA_SANDBOX_AUTH_KEY={key}");
        let response = world.send(get_from(&preview(3000, PUBLIC), &path)).await;
        assert_eq!((response.status, response.header("set-cookie")), (200, None));
    }
}

on_both_paths!(user_code_receives_no_credentials_or_forged_headers);
async fn user_code_receives_no_credentials_or_forged_headers(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);

    let seen = world
        .send(
            get_from(&host, "/x?a=b%20c&DAYTONA_SANDBOX_AUTH_KEY=k")
                .header("authorization", bearer(&key_of(1)))
                .header("x-daytona-preview-token", PREVIEW_TOKEN)
                .header("cookie", "daytona-sandbox-auth-x=1; theirs=2")
                .header("x-forwarded-for", "6.6.6.6")
                .header("x_forwarded_for", "6.6.6.6")
                .header("x-forwarded-host", "evil")
                .header("forwarded", "for=6.6.6.6")
                .header("x-real-ip", "6.6.6.6")
                .header("x-atoll-node", "n")
                .header("x-request-id", "mine-1"),
        )
        .await;

    for name in [
        "authorization",
        "x-daytona-preview-token",
        "forwarded",
        "x-real-ip",
        "x-atoll-node",
        "x_forwarded_for",
    ] {
        assert_eq!(seen.upstream_header(name), None, "{name}");
    }
    assert_eq!(seen.upstream_header("cookie").as_deref(), Some("theirs=2"));
    assert_eq!(seen.upstream_header("x-forwarded-for").as_deref(), Some("127.0.0.1"));
    assert_eq!(seen.upstream_header("x-forwarded-host").as_deref(), Some(host.as_str()));
    assert_eq!(seen.upstream_header("x-forwarded-proto").as_deref(), Some("http"));
    assert_eq!(seen.upstream_header("host").as_deref(), Some("localhost:3000"));
    assert_eq!(seen.upstream_header("x-request-id").as_deref(), Some("mine-1"));
    assert_eq!(seen.header("x-request-id"), Some("mine-1"));
    assert_eq!(seen.json()["target"], "/x?a=b%20c");
}

on_both_paths!(invalid_request_id_is_replaced);
async fn invalid_request_id_is_replaced(via: ProxyPath) {
    let world = World::new(via).await;

    let response = world.send(get_from(&preview(3000, PUBLIC), "/").header("x-request-id", "not one!")).await;

    let id = response.header("x-request-id").unwrap();
    assert_eq!((id.len(), response.upstream_header("x-request-id").as_deref()), (32, Some(id)));
}

on_both_paths!(a_request_that_was_sent_early_gets_the_result_of_the_next_dial);
async fn a_request_that_was_sent_early_gets_the_result_of_the_next_dial(via: ProxyPath) {
    let world = World::new(via).await;
    world.dial.has_moved.store(true, std::sync::atomic::Ordering::SeqCst);
    world.dial.set(PUBLIC, 3001, Err(DialError::NotRunning { state: "stopped".into() }));

    assert_eq!(world.send(get_from(&preview(3000, PUBLIC), "/")).await.status, 200);
    assert_eq!(world.send(get_from(&preview(3001, PUBLIC), "/")).await.status, 400);
}

on_both_paths!(dial_errors_map_to_status_and_message);
async fn dial_errors_map_to_status_and_message(via: ProxyPath) {
    let world = World::new(via).await;
    let cases = [
        (DialError::NotFound, 404, "sandbox not found"),
        (
            DialError::NotRunning { state: "stopped".into() },
            400,
            "sandbox is stopped. Is the Sandbox started?",
        ),
        (DialError::Starting, 503, "is starting"),
        (DialError::PortClosed { port: 3000 }, 502, "nothing listens on port 3000"),
        (DialError::Unreachable("node 7 at 10.0.0.7".into()), 503, "cannot be reached"),
        (DialError::Unresponsive, 503, "restart the sandbox"),
        (DialError::Overloaded, 503, "too many connections"),
        (DialError::TimedOut, 504, "in time"),
        (DialError::Internal("secret detail".into()), 500, "internal error"),
    ];
    for (error, status, expected) in cases {
        world.dial.set(PUBLIC, 3000, Err(error.clone()));

        let response = world.send(get_from(&preview(3000, PUBLIC), "/")).await;

        let message = response.json()["message"].as_str().unwrap().to_owned();
        assert_eq!(response.status, status, "{error}");
        assert!(message.contains(expected), "{error}: {message}");
        assert!(!message.contains("10.0.0.7") && !message.contains("secret"), "{message}");
        let is_retryable = status == 503 && error != DialError::Unresponsive;
        assert_eq!(response.header("retry-after").is_some(), is_retryable, "{error}");
    }
    assert_eq!(world.send(get_from(&preview(3000, 99), "/")).await.status, 404);
    world.directory.region_down.store(true, Ordering::SeqCst);
    assert_eq!(world.send(get_from(&preview(3000, PUBLIC), "/")).await.status, 503);
}

on_both_paths!(browser_receives_html_error_page);
async fn browser_receives_html_error_page(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PRIVATE);

    let page = world.send(get_from(&host, "/").header("accept", "text/html,*/*")).await;
    let head = world.send(get_from(&host, "/").method("HEAD").header("accept", "text/html")).await;

    assert_eq!(page.status, 401);
    assert!(page.header("content-type").unwrap().starts_with("text/html"));
    assert!(String::from_utf8_lossy(&page.body).contains("signed preview link"));
    assert_eq!((head.status, head.body.len()), (401, 0));
}

on_both_paths!(malformed_preview_label_never_reaches_api);
async fn malformed_preview_label_never_reaches_api(via: ProxyPath) {
    let world = World::new(via).await;

    for host in ["x.preview.localhost", "0-x.PREVIEW.localhost:80", "3000.preview.localhost."] {
        let response = world.send(get_from(host, "/api/health")).await;
        assert_eq!((response.status, response.header("x-app")), (404, None), "{host}");
    }
}

on_both_paths!(hosts_are_case_insensitive);
async fn hosts_are_case_insensitive(via: ProxyPath) {
    let world = World::new(via).await;

    let response = world.send(get_from(&preview(3000, PUBLIC).to_uppercase(), "/")).await;

    assert_eq!(response.status, 200);
}

on_both_paths!(daemon_port_is_private_and_channel_is_blocked);
async fn daemon_port_is_private_and_channel_is_blocked(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(2280, PUBLIC);
    let with_key = |target: &str| get_from(&host, target).header("authorization", bearer(&key_of(1)));

    let public = world.send(get_from(&host, "/version")).await;
    let open = world.send(with_key("/version")).await;
    let channel = world
        .send(with_key("/%61toll/channel").header("upgrade", "atoll-channel").header("connection", "upgrade"))
        .await;

    assert_eq!((public.status, open.status, channel.status), (401, 200, 404));
    assert_eq!(world.dial.dialed.lock()[..], [(sandbox_id(PUBLIC), Target::Daemon)]);
}

/// Returns the current toolbox path and the legacy path of SDKs up to 0.110. Both must behave the same.
fn toolbox_paths(id: impl std::fmt::Display) -> [String; 2] {
    [format!("/toolbox/{id}"), format!("/api/toolbox/{id}/toolbox")]
}

on_both_paths!(toolbox_preserves_path_and_query);
async fn toolbox_preserves_path_and_query(via: ProxyPath) {
    let world = World::new(via).await;
    let id = sandbox_id(PRIVATE);

    for path in toolbox_paths(id) {
        for rest in ["/files/a%2Fb//c?path=/tmp/x&q=%zz+", "/", "/process/pty/%E2%82%AC", "/x?y?z"] {
            let response = world
                .send(
                    get_from("127.0.0.1:9100", &format!("{path}{rest}"))
                        .header("authorization", bearer(&key_of(1))),
                )
                .await;
            assert_eq!(
                (response.status, response.json()["target"].as_str()),
                (200, Some(rest)),
                "{response:?}"
            );
            assert_eq!(response.upstream_header("authorization"), None);
        }
    }
    assert_eq!(world.dial.dialed.lock()[0], (id, Target::Daemon));
}

on_both_paths!(toolbox_requires_credential_for_sandbox);
async fn toolbox_requires_credential_for_sandbox(via: ProxyPath) {
    let world = World::new(via).await;

    for variant in 0..2 {
        let at = |id: &str, rest: &str| format!("{}{rest}", toolbox_paths(id)[variant]);
        let target = |n: u8| at(&sandbox_id(n).to_string(), "/version");
        let request = |n: u8| get_from("localhost", &target(n));

        let bare = world.send(request(PUBLIC).header("accept", "text/html")).await;
        let foreign = world.send(request(PUBLIC).header("authorization", bearer(&key_of(2)))).await;
        let unknown = world.send(request(99).header("authorization", bearer(&key_of(1)))).await;
        let malformed = world.send(get_from("localhost", &at("box", "/version"))).await;
        let token = world.send(request(PRIVATE).header("x-daytona-preview-token", preview_token())).await;
        let query = world
            .send(get_from(
                "localhost",
                &format!("{}?DAYTONA_SANDBOX_AUTH_KEY={}", target(PRIVATE), preview_token()),
            ))
            .await;
        let channel = world
            .send(
                get_from("localhost", &at(&sandbox_id(1).to_string(), "/atoll/channel"))
                    .header("authorization", bearer(&key_of(1))),
            )
            .await;

        let message = bare.json()["message"].as_str().map(str::to_owned);
        assert_eq!((bare.status, message.as_deref()), (401, Some("a valid credential is required")));
        assert_eq!((foreign.status, unknown.status, malformed.status, channel.status), (404, 404, 404, 404));
        assert_eq!((token.status, query.status), (200, 200));
        assert_eq!((query.json()["target"].as_str(), query.header("set-cookie")), (Some("/version"), None));
    }
}

on_both_paths!(signed_link_is_limited_to_its_file);
async fn signed_link_is_limited_to_its_file(via: ProxyPath) {
    let world = World::new(via).await;
    let key = |version| signing_secret().derive_key(sandbox_id(PRIVATE), version, Some(issuer()));
    let link = |version, operation: FileOperation, path: &str, expires: &str| {
        let signature = key(version).sign(operation, path, expires);
        format!("{}?path={path}&expires={expires}&signature={signature}", operation.path())
    };
    let valid = link(0, FileOperation::Download, "/tmp/x", "0");
    let upload = link(0, FileOperation::Upload, "/tmp/x", "99999999999");

    for variant in 0..2 {
        let at = |n: u8, rest: &str| format!("{}{rest}", toolbox_paths(sandbox_id(n))[variant]);
        let get = |n: u8, rest: &str| get_from("localhost", &at(n, rest));

        let read = world.send(get(PRIVATE, &valid)).await;
        let written = world.send(get(PRIVATE, &upload).method("POST")).await;
        // Unsigned parameters are not forwarded.
        let more = world.send(get(PRIVATE, &format!("{valid}&user=root"))).await;
        assert_eq!((read.status, written.status), (200, 200), "{read:?} {written:?}");
        assert_eq!(read.json()["target"], "/files/download?path=%2Ftmp%2Fx");
        assert_eq!(written.json()["target"], "/files/upload-v2?path=%2Ftmp%2Fx");
        assert_eq!(more.json()["target"], read.json()["target"]);

        for (case, target) in [
            ("another file", valid.replace("/tmp/x", "/tmp/y")),
            ("two files", format!("{valid}&path=/tmp/y")),
            ("a later expiry", valid.replace("expires=0", "expires=99999999999")),
            ("expired", link(0, FileOperation::Download, "/tmp/x", "1")),
            ("an upload's signature", upload.replace("upload-v2", "download")),
            ("another operation", valid.replace("/files/download", "/files/info")),
            ("a future key version", link(1, FileOperation::Download, "/tmp/x", "0")),
        ] {
            let response = world.send(get(PRIVATE, &target)).await;
            assert_eq!(response.status, 401, "{case}: {response:?}");
        }
        let deleted = world.send(get(PRIVATE, &valid).method("DELETE")).await;
        let another_sandbox = world.send(get(PUBLIC, &valid)).await;
        assert_eq!((deleted.status, another_sandbox.status), (401, 401));
        assert_eq!(another_sandbox.json()["code"], "WRONG_SIGNATURE");
        // A request with an API key needs no valid signature.
        let tampered =
            get(PRIVATE, &valid.replace("/tmp/x", "/tmp/y")).header("authorization", bearer(&key_of(1)));
        assert_eq!(world.send(tampered).await.status, 200);
    }
}

on_both_paths!(sandbox_token_is_limited_to_its_scope);
async fn sandbox_token_is_limited_to_its_scope(via: ProxyPath) {
    let world = World::new(via).await;
    let id = sandbox_id(PRIVATE);
    let token = |version, expires_at_ms| {
        let operations = [Operation::Files].into();
        let ports = Some([3000].into());
        let claims =
            Claims { sandbox_id: id, operations, ports, expires_at_ms, issuer: None, issuer_key: None };
        let token = SandboxToken::sign(&signing_secret(), version, &claims).unwrap();
        token.reveal().to_owned()
    };
    let valid = token(0, u64::MAX);
    let toolbox = format!("/api/v2/toolbox/{id}");
    let status = async |host: &str, target: &str, token: &str| {
        let builder = get_from(host, target).header("authorization", format!("Bearer {token}"));
        world.send(builder).await.status
    };

    for (target, expected) in [
        (format!("{toolbox}/files?path=/"), 200),
        (format!("{toolbox}/system/metrics"), 200),
        (format!("/toolbox/{id}/files"), 200),
        (format!("{toolbox}/processes"), 403),
        (format!("{toolbox}//files"), 403),
        (format!("/toolbox/{id}/process/execute"), 403),
        (format!("/api/v2/toolbox/{}/files", sandbox_id(PUBLIC)), 401),
        ("/api/v2/sandboxes".to_owned(), 200),
    ] {
        assert_eq!(status("localhost", &target, &valid).await, expected, "{target}");
    }
    assert_eq!(status(&preview(3000, PRIVATE), "/", &valid).await, 200);
    assert_eq!(status(&preview(3001, PRIVATE), "/", &valid).await, 403);
    for wrong in [token(1, u64::MAX), token(0, 1), format!("{valid}A")] {
        assert_eq!(status("localhost", &format!("{toolbox}/files"), &wrong).await, 401, "{wrong}");
    }
    // Every occurrence of the token is stripped.
    let target = format!("/x?daytona_token=theirs&daytona_token={valid}&a=b&daytona_token={valid}");
    let seen = world.send(get_from(&preview(3000, PRIVATE), &target)).await;
    assert_eq!(seen.json()["target"], "/x?daytona_token=theirs&a=b");
}

on_both_paths!(rotating_signing_key_invalidates_links);
async fn rotating_signing_key_invalidates_links(via: ProxyPath) {
    let world = World::new(via).await;
    let get = |version| {
        let signature = signing_secret().derive_key(sandbox_id(PRIVATE), version, Some(issuer())).sign(
            FileOperation::Download,
            "x",
            "0",
        );
        let id = sandbox_id(PRIVATE);
        get_from("localhost", &format!("/toolbox/{id}/files/download?path=x&expires=0&signature={signature}"))
    };
    assert_eq!(world.send(get(0)).await.status, 200);

    world.directory.signing_key_version.store(1, Ordering::SeqCst);
    assert_eq!(
        world.send(get(1)).await.status,
        200,
        "signed with a key that the local replica has not seen yet"
    );

    world.directory.stale_signing_key_version.store(1, Ordering::SeqCst);
    assert_eq!(world.send(get(1)).await.status, 200);
    assert_eq!(world.send(get(0)).await.status, 401);
}

on_both_paths!(daemon_redirects_keep_toolbox_prefix);
async fn daemon_redirects_keep_toolbox_prefix(via: ProxyPath) {
    let world = World::new(via).await;

    for path in toolbox_paths(sandbox_id(PRIVATE)) {
        let response = world
            .send(
                get_from("localhost", &format!("{path}/redirect"))
                    .header("authorization", bearer(&key_of(1))),
            )
            .await;

        assert_eq!(response.header("location"), Some(format!("{path}/elsewhere?x=1").as_str()));
    }
}

on_both_paths!(user_content_on_dashboard_origin_gets_csp_sandbox);
async fn user_content_on_dashboard_origin_gets_csp_sandbox(via: ProxyPath) {
    let world = World::new(via).await;
    let id = sandbox_id(PRIVATE);
    let policy =
        |response: &FullResponse| response.header("content-security-policy").unwrap_or_default().to_owned();

    for path in [&toolbox_paths(id)[..], &["/api/anything".to_owned(), "/v2/blob".to_owned()]].concat() {
        let response =
            world.send(get_from("localhost", &path).header("authorization", bearer(&key_of(1)))).await;
        assert!(
            policy(&response).starts_with("sandbox") && !policy(&response).contains("same-origin"),
            "{path}"
        );
    }
    let preview = world.send(get_from(&preview(3000, PUBLIC), "/")).await;
    assert_eq!(policy(&preview), "", "a preview host has its own origin");
}

on_both_paths!(warning_page_precedes_preview);
async fn warning_page_precedes_preview(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);
    let open = || get_from(&host, "/a?b").header("accept", "text/html").header("user-agent", "Mozilla/5.0");

    let warned = world.send(open()).await;
    let accept = get_from(&host, "/accept-daytona-preview-warning?redirect=%2Fa%3Fb").method("POST");
    let accepted = world.send(accept).await;
    let pair = accepted.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    let seen = world.send(open().header("cookie", pair)).await;

    assert_eq!((warned.status, warned.header("x-app")), (403, None));
    assert_eq!((accepted.status, accepted.header("location")), (303, Some("/a?b")));
    assert_eq!((seen.status, seen.upstream_header("cookie")), (200, None));
}

on_both_paths!(path_preview_is_isolated_from_dashboard_origin);
async fn path_preview_is_isolated_from_dashboard_origin(via: ProxyPath) {
    let world = World::new(via).await;
    let (by_token, by_id) =
        (format!("/preview/{SIGNED}/3000"), format!("/preview/{}/3000", sandbox_id(PRIVATE)));
    let get = |path: String| get_from("localhost:9100", &path);

    let page = get(format!("{by_token}/a?b=c"))
        .header("cookie", "of-another-port=1")
        .header("authorization", "Basic b2Y6cHJveHk=")
        .header("referer", format!("http://localhost:9100{by_token}/"));
    let page = world.send(page).await;
    assert_eq!(page.json()["target"], "/a?b=c");
    for (name, value) in [
        ("host", Some("localhost:3000")),
        ("referer", Some("http://localhost:3000/")),
        ("x-forwarded-prefix", Some(by_token.as_str())),
        ("cookie", None),
        ("authorization", None),
    ] {
        assert_eq!(page.upstream_header(name).as_deref(), value, "{name}");
    }
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.starts_with("sandbox") && !policy.contains("same-origin"), "{policy}");
    assert_eq!(page.header("set-cookie"), None);
    let origin_wide = world.send(get(format!("{by_token}/for-all"))).await;
    assert_eq!((origin_wide.header("set-cookie"), origin_wide.header("clear-site-data")), (None, None));

    let browser =
        get(format!("{by_token}/")).header("accept", "text/html").header("user-agent", "Mozilla/5.0");
    assert_eq!(world.send(browser).await.status, 403, "path-based previews always show the warning");

    let open = get(format!("{by_id}/")).header("authorization", bearer(&key_of(1)));
    assert_eq!(world.send(open).await.status, 200);
    assert_eq!(world.send(get(format!("{by_id}/"))).await.status, 401);
    assert_eq!(world.send(get(format!("/preview/{SIGNED}/3001/"))).await.status, 401);
    let daemon =
        get(format!("/preview/{}/2280/", sandbox_id(PRIVATE))).header("authorization", bearer(&key_of(1)));
    assert_eq!(world.send(daemon).await.status, 404);

    for (suffix, location) in [
        ("?x=1", format!("{by_token}/?x=1")),
        ("/redirect", format!("{by_token}/elsewhere?x=1")),
        ("/to-itself", format!("http://localhost:9100{by_token}/there")),
    ] {
        let moved = world.send(get(format!("{by_token}{suffix}"))).await;
        assert_eq!(moved.header("location"), Some(location.as_str()), "{suffix}");
    }
}

on_both_paths!(toolbox_allows_any_origin);
async fn toolbox_allows_any_origin(via: ProxyPath) {
    let world = World::new(via).await;
    let target = format!("/toolbox/{}/files", sandbox_id(PRIVATE));

    let preflight = world
        .send(
            get_from("localhost", &target)
                .method("OPTIONS")
                .header("origin", "https://a.example")
                .header("access-control-request-method", "POST")
                .header("access-control-request-headers", "authorization,x-daytona-source"),
        )
        .await;
    let response =
        world.send(get_from("localhost", &target).header("authorization", bearer(&key_of(1)))).await;
    let denied = world.send(get_from("localhost", &target)).await;

    assert_eq!(preflight.status, 204);
    assert_eq!(preflight.header("access-control-allow-headers"), Some("authorization,x-daytona-source"));
    for response in [&preflight, &response, &denied] {
        assert_eq!(response.header("access-control-allow-origin"), Some("*"));
    }
}

on_both_paths!(preview_allows_cors_but_ignores_cross_origin_cookies);
async fn preview_allows_cors_but_ignores_cross_origin_cookies(via: ProxyPath) {
    let world = World::new(via).await;
    let request = |port, n, origin: &str| get_from(&preview(port, n), "/").header("origin", origin);
    let preflight = |n, origin: &str| {
        let builder =
            request(3000, n, origin).method("OPTIONS").header("access-control-request-method", "PUT");
        builder.header("access-control-request-headers", "x-mine")
    };
    let allowed = |response: &FullResponse| {
        let header = |name| response.header(name).map(str::to_owned);
        (header("access-control-allow-origin"), header("access-control-allow-credentials").is_some())
    };
    const EXTERNAL: &str = "https://a.example";
    let own = format!("http://{}", preview(5173, PRIVATE));
    let neighbour = format!("http://{}", preview(3000, 3));
    let both = |origin: &str| (Some(origin.to_owned()), true);

    for (n, origin, allows) in [
        (PUBLIC, EXTERNAL, (EXTERNAL, true)),
        (PRIVATE, EXTERNAL, (EXTERNAL, true)),
        (PUBLIC, neighbour.as_str(), ("*", false)),
        (PRIVATE, neighbour.as_str(), ("*", false)),
        (PUBLIC, "null", ("*", false)),
        (PRIVATE, own.as_str(), (own.as_str(), true)),
    ] {
        let response = world.send(preflight(n, origin)).await;
        assert!([200, 204].contains(&response.status), "{response:?}");
        assert_eq!(response.header("access-control-allow-headers"), Some("x-mine"));
        assert_eq!(allowed(&response), (Some(allows.0.to_owned()), allows.1), "{n} {origin}");
    }
    let disabled = world.send(preflight(PUBLIC, EXTERNAL).header("x-daytona-disable-cors", "true")).await;
    assert_eq!((disabled.json()["method"].as_str(), allowed(&disabled)), (Some("OPTIONS"), (None, false)));
    let upstream_cors = world.send(preflight(PUBLIC, EXTERNAL).uri("/cors")).await;
    assert_eq!(
        allowed(&upstream_cors),
        (Some("https://theirs".to_owned()), false),
        "the upstream's CORS header takes precedence"
    );

    let token =
        world.send(request(3000, PRIVATE, EXTERNAL).header("x-daytona-preview-token", PREVIEW_TOKEN)).await;
    assert_eq!((token.status, allowed(&token)), (200, both(EXTERNAL)));
    let open = world.send(request(3000, PUBLIC, EXTERNAL)).await;
    assert_eq!(allowed(&open), both(EXTERNAL));
    let open = world.send(request(3000, PUBLIC, &neighbour)).await;
    assert_eq!(allowed(&open), (Some(neighbour.clone()), false));
    let first = world.send(get_from(&preview(3000, PRIVATE), "/?DAYTONA_SANDBOX_AUTH_KEY=right")).await;
    let cookie = first.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    for origin in [EXTERNAL, &neighbour] {
        let foreign = world.send(request(3000, PRIVATE, origin).header("cookie", &cookie)).await;
        assert_eq!((foreign.status, allowed(&foreign)), (401, (None, false)));
    }
    let same_sandbox = world.send(request(3000, PRIVATE, &own).header("cookie", &cookie)).await;
    assert_eq!(allowed(&same_sandbox), both(&own));
    let link = format!("3000-{SIGNED}.{DOMAIN}");
    for cookie in [None, Some(&cookie)] {
        let linked = get_from(&link, "/").header("origin", &neighbour);
        let linked = cookie.into_iter().fold(linked, |linked, cookie| linked.header("cookie", cookie));
        let response = world.send(linked).await;
        assert_eq!((response.status, allowed(&response)), (200, (Some(neighbour.clone()), false)));
    }
}

on_both_paths!(web_socket_cookie_is_ignored_from_other_sandbox);
async fn web_socket_cookie_is_ignored_from_other_sandbox(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PRIVATE);
    let first = world.send(get_from(&host, "/?DAYTONA_SANDBOX_AUTH_KEY=right")).await;
    let cookie = first.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    let open = |origin: String| {
        let builder = get_from(&host, "/ws").header("cookie", &cookie).header("origin", origin);
        let builder = builder.header("upgrade", "websocket").header("connection", "Upgrade");
        builder.header("sec-websocket-version", "13").header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==")
    };

    for (page, status) in [(host.clone(), 101), (preview(5173, PRIVATE), 101), (preview(3000, PUBLIC), 401)] {
        let mut client = world.client().await;
        let response = client.open(open(format!("http://{page}")), Default::default()).await;
        assert_eq!(response.status(), status, "{page}");
    }
}

on_both_paths!(upstream_receives_own_credentials_and_localhost);
async fn upstream_receives_own_credentials_and_localhost(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);

    let basic = world.send(get_from(&host, "/").header("authorization", "Basic dXNlcjpwdw==")).await;
    let moved = world.send(get_from(&host, "/to-itself")).await;

    assert_eq!(basic.upstream_header("authorization").as_deref(), Some("Basic dXNlcjpwdw=="));
    assert_eq!(basic.upstream_header("host").as_deref(), Some("localhost:3000"));
    assert_eq!(basic.upstream_header("x-forwarded-host").as_deref(), Some(host.as_str()));
    assert_eq!(moved.header("location"), Some(format!("http://{host}/there").as_str()));
}

on_both_paths!(only_potentially_valid_credentials_are_stripped);
async fn only_potentially_valid_credentials_are_stripped(via: ProxyPath) {
    let world = World::new(via).await;
    let (ours, unknown) = (bearer(&key_of(2)), bearer(&ApiKey::from_random([9; 32])));
    let claims = Claims {
        sandbox_id: sandbox_id(PRIVATE),
        operations: [Operation::Files].into(),
        ports: None,
        expires_at_ms: u64::MAX,
        issuer: None,
        issuer_key: None,
    };
    let other_sandbox_token =
        format!("Bearer {}", SandboxToken::sign(&signing_secret(), 0, &claims).unwrap().reveal());
    let seen = async |method, values: &[&str]| {
        let request = get_from(&preview(3000, PUBLIC), "/").method(method);
        let request = values.iter().fold(request, |request, value| request.header("authorization", *value));
        let response = world.send(request).await;
        assert_eq!(response.status, 200);
        response.upstream_header("authorization")
    };

    // `PROPFIND` takes the Pingora path.
    for method in ["GET", "PROPFIND"] {
        for own in [&*unknown, "Bearer dtn_test", "Bearer sbx_a.b"] {
            assert_eq!(seen(method, &[own]).await.as_deref(), Some(own));
        }
        for valid in [
            &[&*ours][..],
            &[&*format!("{ours}\"")],
            &[&*other_sandbox_token],
            &[&*format!("{other_sandbox_token}x")],
            &[&*unknown, &*ours],
        ] {
            assert_eq!(seen(method, valid).await, None, "{valid:?}");
        }
    }
}

on_both_paths!(signed_link_forwards_application_credentials);
async fn signed_link_forwards_application_credentials(via: ProxyPath) {
    let world = World::new(via).await;
    let own =
        [("authorization", "Bearer its own"), ("proxy-authorization", "Basic cHJveHk="), ("cookie", "a=1")];

    // `PROPFIND` takes the Pingora path.
    for method in ["GET", "PROPFIND"] {
        let request = get_from(&format!("3000-{SIGNED}.{DOMAIN}"), "/").method(method);
        let response = world
            .send(own.iter().fold(request, |request, (name, value)| request.header(*name, *value)))
            .await;

        for (name, value) in own {
            assert_eq!(response.upstream_header(name).as_deref(), Some(value), "{method}");
        }
    }
}

on_both_paths!(authenticated_client_can_set_forwarded_host);
async fn authenticated_client_can_set_forwarded_host(via: ProxyPath) {
    let world = World::new(via).await;
    let request = |n, key: &str| {
        let builder = get_from(&preview(3000, n), "/").header("x-daytona-preview-token", key);
        builder.header("x-forwarded-host", "app.example").header("x-daytona-trust-forwarded-host", "true")
    };

    let authenticated = world.send(request(PRIVATE, PREVIEW_TOKEN)).await;
    let anonymous = world.send(request(PUBLIC, "wrong")).await;

    assert_eq!(authenticated.upstream_header("x-forwarded-host").as_deref(), Some("app.example"));
    assert_eq!(anonymous.upstream_header("x-forwarded-host"), Some(preview(3000, PUBLIC)));
}

on_both_paths!(request_resets_idle_timer_unless_opted_out);
async fn request_resets_idle_timer_unless_opted_out(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);

    world.send(get_from(&host, "/").header("x-daytona-skip-last-activity-update", "true")).await;
    assert_eq!(*world.dial.idle_timer.lock(), IdleTimer::Ignore);

    world.send(get_from(&host, "/")).await;
    assert_eq!(*world.dial.idle_timer.lock(), IdleTimer::Reset);
}

on_both_paths!(two_sandboxes_never_share_a_connection);
async fn two_sandboxes_never_share_a_connection(via: ProxyPath) {
    let world = World::new(via).await;
    let (two, three) = (App::named("two"), App::named("three"));
    world.dial.set(2, 3000, Ok(two.serve().await));
    world.dial.set(3, 3000, Ok(three.serve().await));
    let mut client = world.client().await;

    for _ in 0..50 {
        for (n, name) in [(2, "two"), (3, "three")] {
            let response = client.send(get_from(&preview(3000, n), "/")).await;
            assert_eq!(response.json()["app"], name);
        }
    }

    for app in [two, three] {
        let connections = app.connections.load(Ordering::SeqCst);
        match via {
            ProxyPath::Fast => assert!(connections < 10, "connections are pooled per sandbox: {connections}"),
            ProxyPath::Pingora => assert_eq!(connections, 50, "only the fast path pools connections"),
        }
    }
}

on_both_paths!(login_callback_sets_cookie_and_redirects_locally);
async fn login_callback_sets_cookie_and_redirects_locally(via: ProxyPath) {
    let world = World::new(via).await;
    let callback = |port, token: &str, path: &str| {
        world.send(get_from(&preview(port, PRIVATE), &format!("/.atoll/login?token={token}&path={path}")))
    };

    let returned = callback(3000, SIGNED, "%2Fa%3Fb").await;

    assert_eq!((returned.status, returned.header("location")), (303, Some("/a?b")));
    let cookie = returned.header("set-cookie").unwrap().split(';').next().unwrap();
    assert_eq!(
        world.send(get_from(&preview(3000, PRIVATE), "/a").header("cookie", cookie)).await.status,
        200
    );
    assert_eq!(callback(3000, SIGNED, "//elsewhere.example").await.header("location"), Some("/"));
    for (port, token) in [(3001, SIGNED), (6080, SIGNED), (3000, SIGNED_EXPIRED), (3000, "")] {
        assert_eq!(callback(port, token, "/").await.status, 401, "{port} {token}");
    }
}
