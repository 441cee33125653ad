//! Authentication and authorization for previews and the toolbox, and the headers that upstreams and clients
//! see.

use std::sync::atomic::Ordering;

use atoll_api::access::Target;
use atoll_api::file_link::FileOperation;
use atoll_api::sandbox_token::{Claims, Operation, SandboxToken};
use atoll_api::tokens::ApiKey;
use atoll_mesh::dial::{DialError, IdleTimer};

use crate::world::*;

on_both_paths!(a_private_preview_opens_to_each_credential_and_to_nothing_else);
async fn a_private_preview_opens_to_each_credential_and_to_nothing_else(via: ProxyPath) {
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

on_both_paths!(a_key_in_the_url_becomes_a_cookie_that_opens_only_its_port);
async fn a_key_in_the_url_becomes_a_cookie_that_opens_only_its_port(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PRIVATE);

    let first = world.send(get_from(&host, "/a?x=%2F&DAYTONA_SANDBOX_AUTH_KEY=right&y")).await;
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
    assert_eq!((again.status, again.saw("cookie").as_deref()), (200, Some("mine=1")));
    assert_eq!(again.header("set-cookie"), None);
    assert_eq!((elsewhere.status, forged.status), (401, 401));
}

on_both_paths!(the_daemons_cookie_is_no_use_to_a_page_of_another_sandbox);
async fn the_daemons_cookie_is_no_use_to_a_page_of_another_sandbox(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(2280, PRIVATE);
    let first = world.send(get_from(&host, "/?DAYTONA_SANDBOX_AUTH_KEY=right")).await;
    let pair = first.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    let asked = |origin: String| get_from(&host, "/").header("cookie", &pair).header("origin", origin);

    let own = world.send(asked(format!("http://{host}"))).await;
    let foreign = world.send(asked(format!("http://{}", preview(3000, PUBLIC)))).await;
    let with_a_key =
        world.send(asked("http://elsewhere".into()).header("x-daytona-preview-token", "right")).await;

    assert_eq!((own.status, foreign.status, with_a_key.status), (200, 401, 200));
}

on_both_paths!(a_signed_links_cookie_keeps_the_page_working);
async fn a_signed_links_cookie_keeps_the_page_working(via: ProxyPath) {
    let world = World::new(via).await;

    let first = world.send(get_from(&format!("3000-{SIGNED}.{DOMAIN}"), "/")).await;
    let pair = first.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    world.directory.signed_links_ended.store(true, Ordering::SeqCst);
    let without = world.send(get_from(&format!("3000-{SIGNED}.{DOMAIN}"), "/")).await;
    let with = world.send(get_from(&format!("3000-{SIGNED}.{DOMAIN}"), "/").header("cookie", &pair)).await;
    let on_another_label =
        world.send(get_from(&format!("3000-{SIGNED_EXPIRED}.{DOMAIN}"), "/").header("cookie", &pair)).await;

    assert!(pair.starts_with(&format!("daytona-sandbox-auth-{SIGNED}=")), "{pair}");
    assert_eq!((without.status, with.status, on_another_label.status), (401, 200, 401));
    let now_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
    world.directory.previews_revoked_at_ms.store(now_ms + 1, Ordering::SeqCst);
    let revoked = world.send(get_from(&format!("3000-{SIGNED}.{DOMAIN}"), "/").header("cookie", &pair)).await;
    assert_eq!(revoked.status, 401);
}

on_both_paths!(a_port_that_is_open_to_all_gives_nobody_a_cookie_for_later);
async fn a_port_that_is_open_to_all_gives_nobody_a_cookie_for_later(via: ProxyPath) {
    let world = World::new(via).await;
    for key in ["anything", PREVIEW_TOKEN] {
        let path = format!("/?DAYTONA_SANDBOX_AUTH_KEY={key}");
        let response = world.send(get_from(&preview(3000, PUBLIC), &path)).await;
        assert_eq!((response.status, response.header("set-cookie")), (200, None));
    }
}

on_both_paths!(user_code_sees_no_credential_of_ours_and_no_forged_header);
async fn user_code_sees_no_credential_of_ours_and_no_forged_header(via: ProxyPath) {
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
        assert_eq!(seen.saw(name), None, "{name}");
    }
    assert_eq!(seen.saw("cookie").as_deref(), Some("theirs=2"));
    assert_eq!(seen.saw("x-forwarded-for").as_deref(), Some("127.0.0.1"));
    assert_eq!(seen.saw("x-forwarded-host").as_deref(), Some(host.as_str()));
    assert_eq!(seen.saw("x-forwarded-proto").as_deref(), Some("http"));
    assert_eq!(seen.saw("host").as_deref(), Some("localhost:3000"));
    assert_eq!(seen.saw("x-request-id").as_deref(), Some("mine-1"));
    assert_eq!(seen.header("x-request-id"), Some("mine-1"));
    assert_eq!(seen.json()["target"], "/x?a=b%20c");
}

on_both_paths!(a_request_without_a_usable_id_is_given_one);
async fn a_request_without_a_usable_id_is_given_one(via: ProxyPath) {
    let world = World::new(via).await;

    let response = world.send(get_from(&preview(3000, PUBLIC), "/").header("x-request-id", "not one!")).await;

    let id = response.header("x-request-id").unwrap();
    assert_eq!((id.len(), response.saw("x-request-id").as_deref()), (32, Some(id)));
}

on_both_paths!(each_way_to_fail_has_its_status_and_its_words);
async fn each_way_to_fail_has_its_status_and_its_words(via: ProxyPath) {
    let world = World::new(via).await;
    let cases = [
        (DialError::NotFound, 404, "sandbox not found"),
        (
            DialError::NotRunning { state: "stopped".into() },
            400,
            "sandbox is stopped. Is the Sandbox started?",
        ),
        (DialError::PortClosed { port: 3000 }, 502, "nothing listens on port 3000"),
        (DialError::Unreachable("node 7 at 10.0.0.7".into()), 503, "cannot be reached"),
        (DialError::Overloaded, 503, "too many connections"),
        (DialError::TimedOut, 504, "in time"),
        (DialError::Internal("secret detail".into()), 500, "internal error"),
    ];
    for (error, status, words) in cases {
        world.dial.set(PUBLIC, 3000, Err(error.clone()));

        let response = world.send(get_from(&preview(3000, PUBLIC), "/")).await;

        let message = response.json()["message"].as_str().unwrap().to_owned();
        assert_eq!(response.status, status, "{error}");
        assert!(message.contains(words), "{error}: {message}");
        assert!(!message.contains("10.0.0.7") && !message.contains("secret"), "{message}");
        assert_eq!(response.header("retry-after").is_some(), status == 503, "{error}");
    }
    assert_eq!(world.send(get_from(&preview(3000, 99), "/")).await.status, 404);
    world.directory.region_down.store(true, Ordering::SeqCst);
    assert_eq!(world.send(get_from(&preview(3000, PUBLIC), "/")).await.status, 503);
}

on_both_paths!(a_browser_gets_a_page_and_a_program_gets_json);
async fn a_browser_gets_a_page_and_a_program_gets_json(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PRIVATE);

    let page = world.send(get_from(&host, "/").header("accept", "text/html,*/*")).await;
    let head = world.send(get_from(&host, "/").method("HEAD").header("accept", "text/html")).await;

    assert_eq!(page.status, 401);
    assert!(page.header("content-type").unwrap().starts_with("text/html"));
    assert!(String::from_utf8_lossy(&page.body).contains("signed preview link"));
    assert_eq!((head.status, head.body.len()), (401, 0));
}

on_both_paths!(a_bad_preview_label_never_reaches_the_api);
async fn a_bad_preview_label_never_reaches_the_api(via: ProxyPath) {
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

on_both_paths!(the_daemons_port_is_never_public_and_its_channel_never_reachable);
async fn the_daemons_port_is_never_public_and_its_channel_never_reachable(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(2280, PUBLIC);
    let with_key = |target: &str| get_from(&host, target).header("authorization", bearer(&key_of(1)));

    let public = world.send(get_from(&host, "/version")).await;
    let open = world.send(with_key("/version")).await;
    let channel = world
        .send(with_key("/%61toll/channel").header("upgrade", "atoll-channel").header("connection", "upgrade"))
        .await;

    assert_eq!((public.status, open.status, channel.status), (401, 200, 404));
    assert_eq!(world.dial.dialed.lock().unwrap()[..], [(sandbox_id(PUBLIC), Target::Daemon)]);
}

/// Returns the current toolbox path and the legacy path of SDKs up to 0.110. Both must behave the same.
fn toolbox_paths(id: impl std::fmt::Display) -> [String; 2] {
    [format!("/toolbox/{id}"), format!("/api/toolbox/{id}/toolbox")]
}

on_both_paths!(the_toolbox_forwards_path_and_query_byte_for_byte);
async fn the_toolbox_forwards_path_and_query_byte_for_byte(via: ProxyPath) {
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
            assert_eq!(response.saw("authorization"), None);
        }
    }
    assert_eq!(world.dial.dialed.lock().unwrap()[0], (id, Target::Daemon));
}

on_both_paths!(the_toolbox_needs_a_credential_of_its_sandbox);
async fn the_toolbox_needs_a_credential_of_its_sandbox(via: ProxyPath) {
    let world = World::new(via).await;

    for way in 0..2 {
        let at = |id: &str, rest: &str| format!("{}{rest}", toolbox_paths(id)[way]);
        let target = |n: u8| at(&sandbox_id(n).to_string(), "/version");
        let request = |n: u8| get_from("localhost", &target(n));

        let bare = world.send(request(PUBLIC).header("accept", "text/html")).await;
        let foreign = world.send(request(PUBLIC).header("authorization", bearer(&key_of(2)))).await;
        let unknown = world.send(request(99).header("authorization", bearer(&key_of(1)))).await;
        let malformed = world.send(get_from("localhost", &at("box", "/version"))).await;
        let token = world.send(request(PRIVATE).header("x-daytona-preview-token", PREVIEW_TOKEN)).await;
        let query = world
            .send(get_from("localhost", &format!("{}?DAYTONA_SANDBOX_AUTH_KEY=right", target(PRIVATE))))
            .await;
        let channel = world
            .send(
                get_from("localhost", &at(&sandbox_id(1).to_string(), "/atoll/channel"))
                    .header("authorization", bearer(&key_of(1))),
            )
            .await;

        let said = bare.json()["message"].as_str().map(str::to_owned);
        assert_eq!((bare.status, said.as_deref()), (401, Some("a valid credential is required")));
        assert_eq!((foreign.status, unknown.status, malformed.status, channel.status), (404, 404, 404, 404));
        assert_eq!((token.status, query.status), (200, 200));
        assert_eq!((query.json()["target"].as_str(), query.header("set-cookie")), (Some("/version"), None));
    }
}

on_both_paths!(a_signed_link_opens_its_file_and_nothing_else);
async fn a_signed_link_opens_its_file_and_nothing_else(via: ProxyPath) {
    let world = World::new(via).await;
    let key = |version| signing_secret().key_of(sandbox_id(PRIVATE), version);
    let link = |version, operation: FileOperation, path: &str, expires: &str| {
        let signature = key(version).sign(operation, path, expires);
        format!("{}?path={path}&expires={expires}&signature={signature}", operation.path())
    };
    let right = link(0, FileOperation::Download, "/tmp/x", "0");
    let upload = link(0, FileOperation::Upload, "/tmp/x", "99999999999");

    for way in 0..2 {
        let at = |n: u8, rest: &str| format!("{}{rest}", toolbox_paths(sandbox_id(n))[way]);
        let get = |n: u8, rest: &str| get_from("localhost", &at(n, rest));

        let read = world.send(get(PRIVATE, &right)).await;
        let written = world.send(get(PRIVATE, &upload).method("POST")).await;
        // Unsigned parameters are not forwarded.
        let more = world.send(get(PRIVATE, &format!("{right}&user=root"))).await;
        assert_eq!((read.status, written.status), (200, 200), "{read:?} {written:?}");
        assert_eq!(read.json()["target"], "/files/download?path=%2Ftmp%2Fx");
        assert_eq!(written.json()["target"], "/files/upload-v2?path=%2Ftmp%2Fx");
        assert_eq!(more.json()["target"], read.json()["target"]);

        for (what, target) in [
            ("another file", right.replace("/tmp/x", "/tmp/y")),
            ("two files", format!("{right}&path=/tmp/y")),
            ("a later expiry", right.replace("expires=0", "expires=99999999999")),
            ("expired", link(0, FileOperation::Download, "/tmp/x", "1")),
            ("an upload's signature", upload.replace("upload-v2", "download")),
            ("another operation", right.replace("/files/download", "/files/info")),
            ("a future key version", link(1, FileOperation::Download, "/tmp/x", "0")),
        ] {
            let response = world.send(get(PRIVATE, &target)).await;
            assert_eq!(response.status, 401, "{what}: {response:?}");
        }
        let deleted = world.send(get(PRIVATE, &right).method("DELETE")).await;
        let another_sandbox = world.send(get(PUBLIC, &right)).await;
        assert_eq!((deleted.status, another_sandbox.status), (401, 401));
        assert_eq!(another_sandbox.json()["code"], "WRONG_SIGNATURE");
        // A request with an API key needs no valid signature.
        let spoilt =
            get(PRIVATE, &right.replace("/tmp/x", "/tmp/y")).header("authorization", bearer(&key_of(1)));
        assert_eq!(world.send(spoilt).await.status, 200);
    }
}

on_both_paths!(a_sandbox_token_opens_what_it_was_made_for_and_nothing_else);
async fn a_sandbox_token_opens_what_it_was_made_for_and_nothing_else(via: ProxyPath) {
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
    let right = token(0, u64::MAX);
    let toolbox = format!("/api/v2/toolbox/{id}");
    let status = async |host: &str, target: &str, token: &str| {
        let asked = get_from(host, target).header("authorization", format!("Bearer {token}"));
        world.send(asked).await.status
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
        assert_eq!(status("localhost", &target, &right).await, expected, "{target}");
    }
    assert_eq!(status(&preview(3000, PRIVATE), "/", &right).await, 200);
    assert_eq!(status(&preview(3001, PRIVATE), "/", &right).await, 403);
    for wrong in [token(1, u64::MAX), token(0, 1), format!("{right}A")] {
        assert_eq!(status("localhost", &format!("{toolbox}/files"), &wrong).await, 401, "{wrong}");
    }
    // Every occurrence of the token is stripped.
    let target = format!("/x?daytona_token=theirs&daytona_token={right}&a=b&daytona_token={right}");
    let seen = world.send(get_from(&preview(3000, PRIVATE), &target)).await;
    assert_eq!(seen.json()["target"], "/x?daytona_token=theirs&a=b");
}

on_both_paths!(a_link_ends_with_its_signing_key);
async fn a_link_ends_with_its_signing_key(via: ProxyPath) {
    let world = World::new(via).await;
    let get = |version| {
        let signature =
            signing_secret().key_of(sandbox_id(PRIVATE), version).sign(FileOperation::Download, "x", "0");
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

on_both_paths!(the_daemons_redirects_stay_below_the_toolbox_path);
async fn the_daemons_redirects_stay_below_the_toolbox_path(via: ProxyPath) {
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

on_both_paths!(nothing_that_a_sandbox_says_is_a_page_of_the_dashboards_origin);
async fn nothing_that_a_sandbox_says_is_a_page_of_the_dashboards_origin(via: ProxyPath) {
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

on_both_paths!(people_read_whose_preview_it_is_before_they_see_it);
async fn people_read_whose_preview_it_is_before_they_see_it(via: ProxyPath) {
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
    assert_eq!((seen.status, seen.saw("cookie")), (200, None));
}

on_both_paths!(a_preview_by_path_is_a_guest_of_the_dashboards_origin);
async fn a_preview_by_path_is_a_guest_of_the_dashboards_origin(via: ProxyPath) {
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
        assert_eq!(page.saw(name).as_deref(), value, "{name}");
    }
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.starts_with("sandbox") && !policy.contains("same-origin"), "{policy}");
    assert_eq!(page.header("set-cookie"), None);
    let for_all = world.send(get(format!("{by_token}/for-all"))).await;
    assert_eq!((for_all.header("set-cookie"), for_all.header("clear-site-data")), (None, None));

    let person =
        get(format!("{by_token}/")).header("accept", "text/html").header("user-agent", "Mozilla/5.0");
    assert_eq!(
        world.send(person).await.status,
        403,
        "path-based previews always show the warning"
    );

    let open = get(format!("{by_id}/")).header("authorization", bearer(&key_of(1)));
    assert_eq!(world.send(open).await.status, 200);
    assert_eq!(world.send(get(format!("{by_id}/"))).await.status, 401);
    assert_eq!(world.send(get(format!("/preview/{SIGNED}/3001/"))).await.status, 401);
    let daemon =
        get(format!("/preview/{}/2280/", sandbox_id(PRIVATE))).header("authorization", bearer(&key_of(1)));
    assert_eq!(world.send(daemon).await.status, 404);

    for (asked, location) in [
        ("?x=1", format!("{by_token}/?x=1")),
        ("/redirect", format!("{by_token}/elsewhere?x=1")),
        ("/to-itself", format!("http://localhost:9100{by_token}/there")),
    ] {
        let moved = world.send(get(format!("{by_token}{asked}"))).await;
        assert_eq!(moved.header("location"), Some(location.as_str()), "{asked}");
    }
}

on_both_paths!(browsers_may_use_the_toolbox_from_any_origin);
async fn browsers_may_use_the_toolbox_from_any_origin(via: ProxyPath) {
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

on_both_paths!(pages_of_any_origin_may_use_a_preview_but_not_by_somebodys_cookie);
async fn pages_of_any_origin_may_use_a_preview_but_not_by_somebodys_cookie(via: ProxyPath) {
    let world = World::new(via).await;
    let request = |port, n, origin: &str| get_from(&preview(port, n), "/").header("origin", origin);
    let preflight = |n, origin: &str| {
        let asked = request(3000, n, origin).method("OPTIONS").header("access-control-request-method", "PUT");
        asked.header("access-control-request-headers", "x-mine")
    };
    let allowed = |response: &FullResponse| {
        let header = |name| response.header(name).map(str::to_owned);
        (header("access-control-allow-origin"), header("access-control-allow-credentials").is_some())
    };
    const ELSEWHERE: &str = "https://a.example";
    let own = format!("http://{}", preview(5173, PRIVATE));
    let neighbour = format!("http://{}", preview(3000, 3));
    let both = |origin: &str| (Some(origin.to_owned()), true);

    for (n, origin, allows) in [
        (PUBLIC, ELSEWHERE, (ELSEWHERE, true)),
        (PRIVATE, ELSEWHERE, (ELSEWHERE, true)),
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
    let left = world.send(preflight(PUBLIC, ELSEWHERE).header("x-daytona-disable-cors", "true")).await;
    assert_eq!((left.json()["method"].as_str(), allowed(&left)), (Some("OPTIONS"), (None, false)));
    let own_words = world.send(preflight(PUBLIC, ELSEWHERE).uri("/cors")).await;
    assert_eq!(allowed(&own_words), (Some("https://theirs".to_owned()), false), "the upstream's CORS header takes precedence");

    let token =
        world.send(request(3000, PRIVATE, ELSEWHERE).header("x-daytona-preview-token", PREVIEW_TOKEN)).await;
    assert_eq!((token.status, allowed(&token)), (200, both(ELSEWHERE)));
    let open = world.send(request(3000, PUBLIC, ELSEWHERE)).await;
    assert_eq!(allowed(&open), both(ELSEWHERE));
    let open = world.send(request(3000, PUBLIC, &neighbour)).await;
    assert_eq!(allowed(&open), (Some(neighbour.clone()), false));
    let first = world.send(get_from(&preview(3000, PRIVATE), "/?DAYTONA_SANDBOX_AUTH_KEY=right")).await;
    let cookie = first.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    for origin in [ELSEWHERE, &neighbour] {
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

on_both_paths!(a_web_socket_is_not_opened_by_the_cookie_for_another_sandboxs_page);
async fn a_web_socket_is_not_opened_by_the_cookie_for_another_sandboxs_page(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PRIVATE);
    let first = world.send(get_from(&host, "/?DAYTONA_SANDBOX_AUTH_KEY=right")).await;
    let cookie = first.header("set-cookie").unwrap().split(';').next().unwrap().to_owned();
    let open = |origin: String| {
        let asked = get_from(&host, "/ws").header("cookie", &cookie).header("origin", origin);
        let asked = asked.header("upgrade", "websocket").header("connection", "Upgrade");
        asked.header("sec-websocket-version", "13").header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==")
    };

    for (page, status) in [(host.clone(), 101), (preview(5173, PRIVATE), 101), (preview(3000, PUBLIC), 401)] {
        let mut client = world.client().await;
        let response = client.open(open(format!("http://{page}")), Default::default()).await;
        assert_eq!(response.status(), status, "{page}");
    }
}

on_both_paths!(a_program_gets_its_own_credentials_and_a_host_that_it_knows);
async fn a_program_gets_its_own_credentials_and_a_host_that_it_knows(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);

    let basic = world.send(get_from(&host, "/").header("authorization", "Basic dXNlcjpwdw==")).await;
    let moved = world.send(get_from(&host, "/to-itself")).await;

    assert_eq!(basic.saw("authorization").as_deref(), Some("Basic dXNlcjpwdw=="));
    assert_eq!(basic.saw("host").as_deref(), Some("localhost:3000"));
    assert_eq!(basic.saw("x-forwarded-host").as_deref(), Some(host.as_str()));
    assert_eq!(moved.header("location"), Some(format!("http://{host}/there").as_str()));
}

on_both_paths!(of_what_looks_like_our_credentials_only_what_may_be_valid_is_kept_from_a_program);
async fn of_what_looks_like_our_credentials_only_what_may_be_valid_is_kept_from_a_program(via: ProxyPath) {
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
    let of_another =
        format!("Bearer {}", SandboxToken::sign(&signing_secret(), 0, &claims).unwrap().reveal());
    let seen = async |method, values: &[&str]| {
        let request = get_from(&preview(3000, PUBLIC), "/").method(method);
        let request = values.iter().fold(request, |request, value| request.header("authorization", *value));
        let response = world.send(request).await;
        assert_eq!(response.status, 200);
        response.saw("authorization")
    };

    // `PROPFIND` takes the Pingora path.
    for method in ["GET", "PROPFIND"] {
        for own in [&*unknown, "Bearer dtn_test", "Bearer sbx_a.b"] {
            assert_eq!(seen(method, &[own]).await.as_deref(), Some(own));
        }
        for valid in [
            &[&*ours][..],
            &[&*format!("{ours}\"")],
            &[&*of_another],
            &[&*format!("{of_another}x")],
            &[&*unknown, &*ours],
        ] {
            assert_eq!(seen(method, valid).await, None, "{valid:?}");
        }
    }
}

on_both_paths!(a_programs_own_credentials_arrive_by_a_signed_link_whoever_forwards_them);
async fn a_programs_own_credentials_arrive_by_a_signed_link_whoever_forwards_them(via: ProxyPath) {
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
            assert_eq!(response.saw(name).as_deref(), Some(value), "{method}");
        }
    }
}

on_both_paths!(a_clients_own_proxy_may_say_what_it_was_asked_for);
async fn a_clients_own_proxy_may_say_what_it_was_asked_for(via: ProxyPath) {
    let world = World::new(via).await;
    let request = |n, key: &str| {
        let told = get_from(&preview(3000, n), "/").header("x-daytona-preview-token", key);
        told.header("x-forwarded-host", "app.example").header("x-daytona-trust-forwarded-host", "true")
    };

    let known = world.send(request(PRIVATE, PREVIEW_TOKEN)).await;
    let anybody = world.send(request(PUBLIC, "wrong")).await;

    assert_eq!(known.saw("x-forwarded-host").as_deref(), Some("app.example"));
    assert_eq!(anybody.saw("x-forwarded-host"), Some(preview(3000, PUBLIC)));
}

on_both_paths!(a_request_is_activity_unless_it_says_otherwise);
async fn a_request_is_activity_unless_it_says_otherwise(via: ProxyPath) {
    let world = World::new(via).await;
    let host = preview(3000, PUBLIC);

    world.send(get_from(&host, "/").header("x-daytona-skip-last-activity-update", "true")).await;
    assert_eq!(*world.dial.idle_timer.lock().unwrap(), IdleTimer::Ignore);

    world.send(get_from(&host, "/")).await;
    assert_eq!(*world.dial.idle_timer.lock().unwrap(), IdleTimer::Reset);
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

on_both_paths!(who_returns_from_a_login_gets_a_cookie_for_that_port_and_stays_on_its_host);
async fn who_returns_from_a_login_gets_a_cookie_for_that_port_and_stays_on_its_host(via: ProxyPath) {
    let world = World::new(via).await;
    let back = |port, token: &str, path: &str| {
        world.send(get_from(&preview(port, PRIVATE), &format!("/.atoll/login?token={token}&path={path}")))
    };

    let returned = back(3000, SIGNED, "%2Fa%3Fb").await;

    assert_eq!((returned.status, returned.header("location")), (303, Some("/a?b")));
    let cookie = returned.header("set-cookie").unwrap().split(';').next().unwrap();
    assert_eq!(
        world.send(get_from(&preview(3000, PRIVATE), "/a").header("cookie", cookie)).await.status,
        200
    );
    assert_eq!(back(3000, SIGNED, "//elsewhere.example").await.header("location"), Some("/"));
    for (port, token) in [(3001, SIGNED), (6080, SIGNED), (3000, SIGNED_EXPIRED), (3000, "")] {
        assert_eq!(back(port, token, "/").await.status, 401, "{port} {token}");
    }
}
