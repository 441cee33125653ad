//! Takes every kind of credential, ends each thing that it derives from, and checks new requests and open connections.
//! All of them go through a node outside the sandbox's region. `storage::backups` checks a restore.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use atoll_api::access::Credential;
use atoll_api::e2b::SignedLink;
use atoll_api::file_link::{FileOperation, SigningKey};
use atoll_certs::join_token::JoinToken;
use atoll_ops::OpResponse;
use atoll_ops::regional::AccessOp;
use atoll_testkit::isolation::scaled;
use atoll_wait::TIMEOUT;
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use super::Tenant;
use super::credentials::{Client, after, redeem, text};
use crate::TestCase;
use crate::clients::e2b;
use crate::harness::world::{US, World};
use crate::network::data_path::Ssh;

pub const TESTS: &[TestCase] = &[("every_credential_ends_with_each_of_its_sources", check_all)];

/// Long enough to issue and try one credential on a busy machine.
const SHORT_LIFETIME: Duration = Duration::from_secs(25);
const LONG_LIFETIME: Duration = Duration::from_secs(3600);
/// Longer than the interval at which nodes check open connections to sandboxes.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const PRIVATE_PORT: u16 = 8000;
const PUBLIC_PORT: u16 = 8001;
/// Listens, and then continues in the background. Responds to `/stream` with a body that never ends. It imports and
/// polls as little as possible, because all scenes start at once, and sandboxes get little CPU time on a busy machine.
const SERVER: &str = r#"
import _thread, os, select, socket
listeners = [socket.create_server(("127.0.0.1", port)) for port in (8000, 8001)]
if os.fork(): os._exit(0)
os.setsid()
def serve(client):
    with client, client.makefile("rb") as request:
        line = request.readline()
        while request.readline().strip(): pass
        client.sendall(b"HTTP/1.0 200 OK\r\n\r\n")
        if b"/stream" in line: request.read()
while True:
    for listener in select.select(listeners, [], [])[0]: _thread.start_new_thread(serve, (listener.accept()[0],))
"#;

/// Something that ends a source of access.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Event {
    KeyDeleted,
    KeyExpired,
    RoleLost,
    MemberRemoved,
    SigningKeyRotated,
    /// Revokes one signed URL, and makes the public port private.
    SharingStopped,
    /// The lifetime that was requested for the credential passes.
    Expired,
}

const EVENTS: [Event; 7] = {
    use Event::*;
    [KeyDeleted, KeyExpired, RoleLost, MemberRemoved, SigningKeyRotated, SharingStopped, Expired]
};

macro_rules! kinds {
    ($($kind:ident: $($event:ident)*,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq)]
        enum Kind { $($kind,)* }

        const TABLE: &[(Kind, &[Event])] = &[$((Kind::$kind, &[$(Event::$event,)*]),)*];
    };
}

// Each kind ends with the listed events, and survives the others.
kinds! {
    ApiKey: KeyDeleted KeyExpired RoleLost MemberRemoved,
    PreviewToken: KeyDeleted KeyExpired RoleLost MemberRemoved SigningKeyRotated,
    PreviewTokenForToolbox: KeyDeleted KeyExpired RoleLost MemberRemoved SigningKeyRotated,
    PreviewCookie: KeyDeleted KeyExpired RoleLost MemberRemoved SigningKeyRotated,
    AccessToken: KeyDeleted KeyExpired RoleLost MemberRemoved SigningKeyRotated Expired,
    SignedUrl: KeyDeleted KeyExpired RoleLost MemberRemoved SharingStopped Expired,
    SignedUrlCookie: KeyDeleted KeyExpired RoleLost MemberRemoved SharingStopped Expired,
    LoginCookie: KeyDeleted KeyExpired RoleLost MemberRemoved SharingStopped Expired,
    SigningKey: KeyDeleted KeyExpired RoleLost MemberRemoved SigningKeyRotated,
    FileUrl: KeyDeleted KeyExpired RoleLost MemberRemoved SigningKeyRotated Expired,
    E2bAccessToken: KeyDeleted KeyExpired RoleLost MemberRemoved SigningKeyRotated,
    E2bTrafficToken: KeyDeleted KeyExpired RoleLost MemberRemoved SigningKeyRotated,
    E2bFileLink: KeyDeleted KeyExpired RoleLost MemberRemoved SigningKeyRotated,
    SshToken: KeyDeleted KeyExpired RoleLost MemberRemoved SigningKeyRotated,
    EventTicket: KeyDeleted KeyExpired MemberRemoved,
    PushCredential: KeyDeleted KeyExpired RoleLost MemberRemoved,
    UploadCredential: KeyDeleted KeyExpired RoleLost MemberRemoved,
    Invitation: KeyDeleted KeyExpired RoleLost MemberRemoved,
    // An administrator's key issues this kind, so the member's role does not matter.
    JoinToken: KeyDeleted KeyExpired,
    PublicPort: SharingStopped,
}

// These matches are exhaustive, so a new credential for a sandbox, a new operation on credentials, or a new response
// of the control plane does not compile until it is listed. The REST API's unit tests require the same of a new route.
const _: fn(&Credential) -> &[Kind] = |credential| match credential {
    Credential::Caller(_) => &[Kind::ApiKey],
    Credential::SignedPreview(_) => &[Kind::SignedUrl, Kind::SignedUrlCookie, Kind::LoginCookie],
    Credential::FileLink(_) => &[Kind::SigningKey, Kind::FileUrl],
    Credential::Token(..) => &[
        Kind::PreviewToken,
        Kind::PreviewTokenForToolbox,
        Kind::PreviewCookie,
        Kind::AccessToken,
        Kind::E2bAccessToken,
        Kind::E2bTrafficToken,
        Kind::E2bFileLink,
    ],
    Credential::Ssh(_) => &[Kind::SshToken],
    Credential::Anonymous => &[Kind::PublicPort],
    // Earlier releases and the organization's own CA issue these. See `formats` and `ssh_certificates`.
    Credential::LegacyPreviewToken { .. } | Credential::SshCertificate(_) => &[],
};

const _: fn(&AccessOp) -> &[Kind] = |op| {
    use AccessOp::*;
    match op {
        PreviewToken(_) => &[Kind::PreviewToken],
        SignPreview(_) => &[Kind::SignedUrl],
        SigningKey(_) | RotateSigningKey(_) => &[Kind::SigningKey],
        GrantAccess(_) => &[Kind::AccessToken],
        IssueSsh(_) => &[Kind::SshToken],
        ExpirePreview(_) | ExpirePreviews(_) | ListSshTokens(_) | RevokeSshById(_) | RevokeSsh(_)
        | ValidateSsh(_) => &[],
    }
};

#[rustfmt::skip]
const _: fn(&OpResponse) -> &[Kind] = |response| {
    use OpResponse::*;
    match response {
        PreviewToken(_) => &[Kind::PreviewToken],
        SignedPreview(_) => &[Kind::SignedUrl],
        SigningKey(_) => &[Kind::SigningKey, Kind::AccessToken],
        SshAccess(_) => &[Kind::SshToken],
        JoinToken(_) => &[Kind::JoinToken],
        PushGrant(_) => &[Kind::PushCredential],
        ApiKey(_) | Joined(_) => &[Kind::ApiKey],
        Invited(_) => &[Kind::Invitation],
        // These contain secrets that have no issuer. The manual lists them.
        Backup(_) | NewWebhook(_) | EndpointSecret(_) => &[],
        // These contain no credential.
        Sandbox(_) | Sandboxes(_) | Forks(_) | Checkpoint(_) | CheckpointDiff(_) | Volume(_) | Volumes(_)
        | AnyVolume(_) | VolumeList(_) | Names(_) | Page(_) | SshTokens(_) | SshValidity(_) | EgressLog(_)
        | EgressPolicy(_) | Rules(_) | RuleSets(_) | Snapshot(_) | Snapshots(_) | Registry(_) | Registries(_)
        | Secret(_) | Secrets(_) | Cluster(_) | ClusterConfig(_) | ClusterDomain(_) | Diagnostics(_)
        | ClusterCredentials(_) | ApiKeys(_) | WarmPools(_) | WarmPool(_) | Done | Order(_) | KeptOrder(_)
        | Metrics(_) | Service(_) | Services(_) | ServiceLogs(_) | Termination(_) | Timeline(_) | Drain(_)
        | BackupSchedule(_) | Organization(_) | Member(_) | Members(_) | Role(_) | Roles(_) | Invitation(_)
        | Invitations(_) | Usage(_) | Spans(_) | ItemizedUse(_) | Quota(_) | Audit(_) | Webhooks(_) | Webhook(_)
        | MessageId(_) | Messages(_) | Warming(_) | Replication(_) | SnapshotList(_) => &[],
    }
};

fn check_all(world: &World) {
    std::thread::scope(|scope| {
        for event in EVENTS {
            let thread = std::thread::Builder::new().name(format!("{event:?}"));
            thread.spawn_scoped(scope, move || check(world, event)).unwrap();
        }
    });
}

fn check(world: &World, event: Event) {
    let tenant = Tenant::new(world, &format!("{event:?}"));
    let scene = Scene::new(world, &tenant);
    let (mut sources, mut issued) = (Vec::new(), Vec::new());
    for (kind, ends) in TABLE {
        // A lifetime begins with its source, and must not include the time that the other kinds take.
        if sources.is_empty() || matches!(event, Event::KeyExpired | Event::Expired) {
            sources.push(Source::new(&scene, event, *kind));
        }
        let credential = scene.issue(sources.last().unwrap(), *kind);
        assert!((credential.is_accepted)(), "{kind:?} is refused before {event:?}");
        issued.push((*kind, ends.contains(&event), credential));
    }

    scene.cause(&sources[0], event);

    for (kind, _, credential) in issued.iter_mut().filter(|(_, ends, _)| *ends) {
        let timeout = TIMEOUT + SHORT_LIFETIME;
        world.eventually(timeout, || (!(credential.is_accepted)(), format!("{kind:?} is still accepted")));
        // An upload of one file may finish after its URL has expired.
        if (*kind, event) != (Kind::FileUrl, Event::Expired) {
            assert!(credential.connection.as_mut().is_none_or(Connection::closes), "{kind:?} stayed open");
        }
    }
    std::thread::sleep(CHECK_INTERVAL);
    for (kind, _, credential) in issued.iter_mut().filter(|(_, ends, _)| !*ends) {
        // A ticket may have expired by now.
        assert!(
            *kind == Kind::EventTicket || (credential.is_accepted)(),
            "{kind:?} is refused after {event:?}"
        );
        assert!(credential.connection.as_mut().is_none_or(Connection::is_open), "{kind:?} was closed");
    }
}

/// A running sandbox, and a member of its organization.
struct Scene<'w> {
    world: &'w World,
    id: String,
    organization: String,
    owner: Client<'w>,
    member: Client<'w>,
}

/// The API keys and tokens from which other credentials derive.
struct Source<'w> {
    /// The name of both keys.
    name: String,
    key: Client<'w>,
    admin_key: Client<'w>,
    lifetime: Duration,
    signed_token: String,
    preview_token: String,
    e2b: Value,
}

struct Issued<'w> {
    is_accepted: Box<dyn Fn() -> bool + 'w>,
    connection: Option<Connection>,
}

impl<'w> Scene<'w> {
    fn new(world: &'w World, tenant: &Tenant<'_>) -> Scene<'w> {
        let (owner, organization) = (Client { world, token: tenant.key.clone() }, tenant.id());
        let id = text(&owner.post("/api/sandbox", json!({}))["id"]).to_owned();
        let serve = format!("python3 -IS -c '{SERVER}' >/dev/null 2>&1 </dev/null");
        owner.post(&format!("/toolbox/{id}/process/execute"), json!({ "command": serve }));
        let port = format!("/api/v2/sandboxes/{id}/ports/{PUBLIC_PORT}");
        owner.send(Method::PUT, &port, json!({ "public": true })).expect(200);
        let member = owner.with_token(&redeem(world, &owner.invite(&organization, "member")).json()["key"]);
        Scene { world, id, organization, owner, member }
    }

    fn cause(&self, source: &Source<'_>, event: Event) {
        let Scene { id, organization, owner, member, .. } = self;
        let user = member.get("/api/api-keys/current").json()["userId"].clone();
        let user = format!("/api/organizations/{organization}/users/{}", text(&user));
        let succeed = |client: &Client<'_>, method, path: &str, body| {
            let response = client.send(method, path, body);
            assert!(response.status < 300, "{path}: {}", response.body);
        };
        match event {
            Event::KeyDeleted => {
                succeed(member, Method::DELETE, &format!("/api/api-keys/{}", source.name), Value::Null);
                source.delete_admin_key();
            }
            Event::KeyExpired | Event::Expired => {}
            Event::RoleLost => {
                succeed(
                    owner,
                    Method::POST,
                    &format!("{user}/access"),
                    json!({ "role": "member", "assignedRoleIds": [] }),
                );
            }
            Event::MemberRemoved => succeed(owner, Method::DELETE, &user, Value::Null),
            Event::SigningKeyRotated => {
                succeed(
                    owner,
                    Method::POST,
                    &format!("/api/v2/sandboxes/{id}/signing-key/rotate"),
                    Value::Null,
                );
            }
            Event::SharingStopped => {
                let url = format!(
                    "/api/sandbox/{id}/ports/{PRIVATE_PORT}/signed-preview-url/{}/expire",
                    source.signed_token
                );
                succeed(owner, Method::POST, &url, Value::Null);
                let port = format!("/api/v2/sandboxes/{id}/ports/{PUBLIC_PORT}");
                succeed(owner, Method::PUT, &port, json!({ "public": false }));
            }
        }
    }

    fn issue(&self, source: &Source<'w>, kind: Kind) -> Issued<'w> {
        let Scene { world, id, organization, .. } = self;
        let Source { key, preview_token, signed_token, .. } = source;
        let world: &'w World = world;
        let api =
            |method, path: &str| world.http.request(method, format!("{}{path}", world.cluster.node(US).http));
        let toolbox = |method, path: &str| api(method, &format!("/toolbox/{id}{path}"));
        let terminal = |query: &str| {
            web_socket(toolbox(Method::GET, &format!("/process/pty/create-connect?id={kind:?}{query}")))
        };
        let (private, signed) = (format!("{PRIVATE_PORT}-{id}"), format!("{PRIVATE_PORT}-{signed_token}"));
        let preview = |label: &str, name: &str, value: &str| {
            let get = |path| world.preview(US, label, Method::GET, path).header(name, value);
            self.with_requests(get("/"), Some(get("/stream")))
        };
        let cookie = |label: &str, path: &str| {
            let (head, _) = send_head(world.preview(US, label, Method::GET, path)).unwrap();
            let value = head.lines().find_map(|line| {
                line.split_once(": ").filter(|(name, _)| name.eq_ignore_ascii_case("set-cookie"))
            });
            preview(label, "cookie", value.expect(&head).1.split(';').next().unwrap())
        };
        let envd = |method, path: &str| {
            let request = world.preview(US, &format!("49983-{id}"), method, path);
            request.header("content-type", "application/octet-stream")
        };
        let (file, envd_token) = (format!("/tmp/{kind:?}"), text(&source.e2b["envdAccessToken"]));
        match kind {
            Kind::ApiKey => self.with_requests(
                toolbox(Method::GET, "/version").bearer_auth(&key.token),
                Some(terminal("").bearer_auth(&key.token)),
            ),
            Kind::PreviewToken => preview(&private, "x-daytona-preview-token", preview_token),
            Kind::PreviewTokenForToolbox => self.with_requests(
                toolbox(Method::GET, "/version").header("x-daytona-preview-token", preview_token),
                Some(terminal(&format!("&DAYTONA_SANDBOX_AUTH_KEY={preview_token}"))),
            ),
            Kind::PreviewCookie => cookie(&private, &format!("/?DAYTONA_SANDBOX_AUTH_KEY={preview_token}")),
            Kind::AccessToken => {
                let body = json!({ "ttl_seconds": source.lifetime.as_secs() });
                let token = key.post(&format!("/api/v2/sandboxes/{id}/access-token"), body);
                preview(&private, "authorization", &format!("Bearer {}", text(&token["access_token"])))
            }
            Kind::SignedUrl => preview(&signed, "accept", "*/*"),
            Kind::SignedUrlCookie => cookie(&signed, "/"),
            Kind::LoginCookie => cookie(&private, &format!("/.atoll/login?token={signed_token}")),
            Kind::SigningKey => {
                let signing_key = key.get(&format!("/api/sandbox/{id}/signing-key")).expect(200).json();
                let signing_key = SigningKey::from_text(id.parse().unwrap(), text(&signing_key).to_owned());
                let link = |method, operation: FileOperation, path: &str| {
                    let signature = signing_key.sign(operation, path, "0");
                    toolbox(
                        method,
                        &format!("{}?path={path}&expires=0&signature={signature}", operation.path()),
                    )
                };
                let download = link(Method::GET, FileOperation::Download, "/etc/passwd");
                self.with_requests(download, Some(link(Method::POST, FileOperation::Upload, &file)))
            }
            Kind::FileUrl => {
                let url = |method: Method, path: &str| {
                    let body = json!({ "method": method.as_str(), "path": path, "expires_at": after(source.lifetime) });
                    let signed = key.post(&format!("/api/v2/sandboxes/{id}/files/sign"), body);
                    let url: reqwest::Url = text(&signed["url"]).parse().unwrap();
                    api(method, &format!("{}?{}", url.path(), url.query().unwrap()))
                };
                self.with_requests(url(Method::GET, "/etc/passwd"), Some(url(Method::POST, &file)))
            }
            Kind::E2bAccessToken => self.with_requests(
                envd(Method::GET, "/envs").header("x-access-token", envd_token),
                Some(envd(Method::POST, &format!("/files?path={file}")).header("x-access-token", envd_token)),
            ),
            Kind::E2bTrafficToken => {
                preview(&private, "e2b-traffic-access-token", text(&source.e2b["trafficAccessToken"]))
            }
            Kind::E2bFileLink => {
                let link = |method, operation, path: &str| {
                    let (user, signature) = Default::default();
                    let link =
                        SignedLink { operation, path: path.to_owned(), user, expires_at_s: None, signature };
                    let signature = link.signature_for(envd_token).replace('+', "%2B");
                    envd(method, &format!("/files?path={path}&signature={signature}"))
                };
                let download = link(Method::GET, FileOperation::Download, "/etc/passwd");
                self.with_requests(download, Some(link(Method::POST, FileOperation::Upload, &file)))
            }
            Kind::SshToken => {
                let ssh = Ssh::with_access(
                    world,
                    &key.post(&format!("/api/sandbox/{id}/ssh-access"), Value::Null),
                    US,
                );
                let mut session = ssh.command(&["echo; sleep 600"]).stdout(Stdio::piped()).spawn().unwrap();
                session.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
                let is_accepted = Box::new(move || ssh.run(&["true"]).status.success());
                Issued { is_accepted, connection: Some(Connection::Ssh(session)) }
            }
            Kind::EventTicket => {
                let ticket = key.post("/api/v2/events/eu/ticket", Value::Null);
                let protocols = format!("daytona.events.v1, daytona.ticket.{}", text(&ticket["ticket"]));
                let listen = || {
                    web_socket(api(Method::GET, "/api/v2/events/eu"))
                        .header("sec-websocket-protocol", &protocols)
                };
                let issued = self.with_requests(listen(), Some(listen()));
                // The node closes a socket that has no subscription.
                let message = json!({ "type": "subscribe", "ids": [{ "id": id }] }).to_string();
                let frame =
                    [&[0x81, 0x80 | u8::try_from(message.len()).unwrap(), 0, 0, 0, 0], message.as_bytes()]
                        .concat();
                let Some(Connection::Http(socket)) = &issued.connection else { unreachable!() };
                (&*socket).write_all(&frame).unwrap();
                issued
            }
            Kind::PushCredential => {
                let push = key.get("/api/docker-registry/registry-push-access").expect(200).json();
                let blob =
                    api(Method::GET, &format!("/v2/{organization}/app/blobs/sha256:{}", "0".repeat(64)));
                let blob = blob.basic_auth(text(&push["username"]), Some(text(&push["secret"])));
                let is_accepted = move || world.send(blob.try_clone().unwrap()).status == 404;
                Issued { is_accepted: Box::new(is_accepted), connection: None }
            }
            Kind::UploadCredential => {
                const SHA256_OF_X: &str = "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881";
                let context =
                    key.post("/api/v2/build-contexts", json!({ "bytes": 1, "sha256": SHA256_OF_X }));
                self.with_requests(world.http.put(text(&context["parts"][0]["url"])).body("x"), None)
            }
            Kind::Invitation => {
                let body = json!({ "token": key.invite(organization, "pending") });
                self.with_requests(api(Method::POST, "/api/invitations/read").json(&body), None)
            }
            Kind::JoinToken => {
                let created =
                    source.admin_key.post("/api/cluster/tokens", json!({ "ttlSeconds": 600, "uses": 1 }));
                let token_id = text(&created["token"]).parse::<JoinToken>().unwrap().hash().id().to_string();
                let is_accepted =
                    move || world.get(US, "/cluster/credentials").expect(200).body.contains(&token_id);
                Issued { is_accepted: Box::new(is_accepted), connection: None }
            }
            Kind::PublicPort => preview(&format!("{PUBLIC_PORT}-{id}"), "accept", "*/*"),
        }
    }

    /// `probe` is repeated to try the credential, and `stream` is left open.
    fn with_requests(&self, probe: RequestBuilder, stream: Option<RequestBuilder>) -> Issued<'w> {
        let is_accepted = move || {
            let send = || send_head(probe.try_clone().unwrap());
            // A request that is in flight when its credential ends is closed like any other open connection.
            let (head, _) = send().or_else(|_| send()).unwrap();
            assert!(!head.starts_with("HTTP/1.1 5"), "{head}");
            is_success(&head)
        };
        Issued { is_accepted: Box::new(is_accepted), connection: stream.map(Connection::open) }
    }
}

impl<'w> Source<'w> {
    fn new(scene: &Scene<'w>, event: Event, kind: Kind) -> Source<'w> {
        let Scene { world, id, member, .. } = scene;
        let name = format!("issuer-{event:?}-{kind:?}");
        let expiry = (event == Event::KeyExpired).then(|| after(scaled(SHORT_LIFETIME)));
        let key = member.create_key(json!({ "name": name, "expiresAt": expiry }));
        let admin_key = administrator(world)
            .create_key(json!({ "name": name, "administrator": true, "expiresAt": expiry }));
        let lifetime = if event == Event::Expired { scaled(SHORT_LIFETIME) } else { LONG_LIFETIME };
        let token = |route: &str| {
            let response = key.get(&format!("/api/sandbox/{id}/ports/{PRIVATE_PORT}/{route}")).expect(200);
            text(&response.json()["token"]).to_owned()
        };
        let signed_token = token(&format!("signed-preview-url?expiresInSeconds={}", lifetime.as_secs()));
        let preview_token = token("preview-url");
        let e2b =
            e2b::call(world, &key.token, Method::POST, &format!("/v2/sandboxes/{id}/connect"), json!({}));
        Source { name, key, admin_key, lifetime, signed_token, preview_token, e2b: e2b.expect(200).json() }
    }

    fn delete_admin_key(&self) {
        administrator(self.key.world).send(
            Method::DELETE,
            &format!("/api/api-keys/{}", self.name),
            Value::Null,
        );
    }
}

impl Drop for Source<'_> {
    fn drop(&mut self) {
        self.delete_admin_key();
    }
}

fn administrator(world: &World) -> Client<'_> {
    Client { world, token: world.cluster.ready.api_key.clone() }
}

fn web_socket(request: RequestBuilder) -> RequestBuilder {
    let request = request.header("upgrade", "websocket").header("connection", "upgrade");
    request.header("sec-websocket-version", "13").header("sec-websocket-key", "AAAAAAAAAAAAAAAAAAAAAA==")
}

fn is_success(head: &str) -> bool {
    head.starts_with("HTTP/1.1 2") || head.starts_with("HTTP/1.1 101")
}

/// Sends a request on a connection of its own. A POST without a body becomes an upload that never finishes.
fn write_request(request: &reqwest::Request) -> TcpStream {
    let (url, mut headers) = (request.url(), request.headers().clone());
    let body = request.body().and_then(reqwest::Body::as_bytes);
    let (body, length) = match body {
        Some(body) => (body, body.len()),
        None if request.method() == Method::POST => (&b"x"[..], 1000),
        None => (&[][..], 0),
    };
    headers.entry("host").or_insert(url.authority().parse().unwrap());
    if length > 0 {
        headers.insert("content-length", length.into());
    }
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut head = format!("{} {}{query} HTTP/1.1\r\n", request.method(), url.path());
    head.extend(headers.iter().map(|(name, value)| format!("{name}: {}\r\n", value.to_str().unwrap())));
    let mut socket = TcpStream::connect(url.authority()).unwrap();
    socket.set_read_timeout(Some(scaled(TIMEOUT))).unwrap();
    socket.write_all(&[head.as_bytes(), b"\r\n", body].concat()).unwrap();
    socket
}

/// Returns the head of the response, and the connection.
fn send_head(request: RequestBuilder) -> std::io::Result<(String, TcpStream)> {
    let (mut socket, mut head) = (write_request(&request.build().unwrap()), Vec::new());
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        socket.read_exact(&mut byte)?;
        head.extend(byte);
    }
    Ok((String::from_utf8(head).unwrap(), socket))
}

enum Connection {
    Http(TcpStream),
    Ssh(Child),
}

impl Connection {
    fn open(request: RequestBuilder) -> Connection {
        let built = request.try_clone().unwrap().build().unwrap();
        if built.method() == Method::POST {
            return Connection::Http(write_request(&built));
        }
        let (head, socket) = send_head(request).unwrap();
        assert!(is_success(&head), "{}: {head}", built.url());
        Connection::Http(socket)
    }

    fn is_open(&mut self) -> bool {
        match self {
            Connection::Ssh(session) => session.try_wait().unwrap().is_none(),
            Connection::Http(socket) => {
                socket.set_nonblocking(true).unwrap();
                socket.read_to_end(&mut Vec::new()).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
            }
        }
    }

    fn closes(&mut self) -> bool {
        let deadline = std::time::Instant::now() + scaled(TIMEOUT);
        while self.is_open() && std::time::Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
        !self.is_open()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Connection::Ssh(session) = self {
            let _ = session.kill();
            let _ = session.wait();
        }
    }
}
