//! Tests against mocks of hosted services, under their real host names. Each test has its own `/etc/hosts`, and a
//! network namespace without an uplink.

use std::fs;
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::network::isolated;
use atoll_testkit::s3::{ACCESS_KEY_ID, AMAZON_HOST, BUCKET, Dialect, S3, SECRET_KEY};
use atoll_testkit::{Suite, fixture};
use atoll_wait::TIMEOUT;
use axum::routing::get;
use libtest_mimic::Trial;
use reqwest::Method;
use serde_json::{Value, json};

use crate::catch_panic;
use crate::harness::internet::sh;
use crate::harness::world::World;

/// The mocks' address on the loopback interface. Nodes treat this retired range (RFC 7526) as public.
const PUBLIC: Ipv4Addr = Ipv4Addr::new(192, 88, 99, 10);
const GOOGLE_HOST: &str = "storage.googleapis.com";
const WEB_HOST: &str = "www.example.org";
const REGISTRY_HOST: &str = "registry.example.org";
const PROXY_URL: &str = "http://atoll:secret@proxy.lan:3128";

pub fn tests() -> Vec<Trial> {
    let test = |name: &str, body: fn(&Path)| {
        Suite::Providers.test(name, move || {
            let dir = tempfile::tempdir()?;
            let run = || {
                set_up_hosts(dir.path());
                body(dir.path());
            };
            isolated(|| Ok(catch_panic(run))).map_err(|error| format!("{error:#}"))?
        })
    };
    vec![
        test("amazon_bucket_can_be_mounted", amazon),
        test("google_bucket_can_be_mounted_with_new_rclone", google),
        test("google_bucket_reports_an_outdated_rclone", google_with_outdated_rclone),
        test("buckets_builds_and_webhooks_use_the_http_proxy", behind_proxy),
        test("image_is_pulled_through_the_http_proxy", pull_behind_proxy),
    ]
}

fn set_up_hosts(dir: &Path) {
    let names = format!("{AMAZON_HOST} {BUCKET}.{AMAZON_HOST} {GOOGLE_HOST} {WEB_HOST} {REGISTRY_HOST}");
    fs::write(dir.join("hosts"), format!("127.0.0.1 localhost proxy.lan\n{PUBLIC} {names}\n")).unwrap();
    sh(&format!("ip address add {PUBLIC}/32 dev lo; mount --bind {}/hosts /etc/hosts", dir.display()));
}

fn start_node(variables: &[(&str, String)]) -> World {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    World::new(DevCluster::start_with(atoll, Runtime::Embedded, 1, "eu", variables).expect("the node starts"))
}

/// Registers a bucket, and returns the request for a sandbox that mounts it at `/data`.
fn register_bucket(world: &World, host: &str) -> Value {
    let bucket = json!({
        "endpoint": format!("http://{host}"), "bucket": BUCKET,
        "accessKeyId": ACCESS_KEY_ID, "secretAccessKey": SECRET_KEY,
    });
    world.api(0, Method::POST, "/volumes", Some(json!({ "name": "data", "bucket": bucket }))).expect(200);
    json!({ "volumes": [{ "volumeId": "data", "mountPath": "/data" }] })
}

fn assert_bucket_works(world: &World, dialect: Dialect, host: &str, dir: &Path) {
    let _service = S3::start_as(dialect, (PUBLIC, 80).into(), dir).unwrap();
    fs::write(dir.join(BUCKET).join("input"), "content").unwrap();
    let sandbox = world.create_and_wait(0, register_bucket(world, host));

    assert_eq!(world.exec(0, &sandbox, "cp /data/input /data/output"), (0, String::new()));

    world.eventually(TIMEOUT, || {
        let uploaded = fs::read_to_string(dir.join(BUCKET).join("output")).unwrap_or_default();
        (uploaded == "content", uploaded)
    });
}

fn amazon(dir: &Path) {
    assert_bucket_works(&start_node(&[]), Dialect::Amazon, AMAZON_HOST, dir);
}

fn google(dir: &Path) {
    // The fixture contains `local/bin/rclone`.
    sh(&format!("mount -t overlay overlay -o lowerdir={}:/usr /usr", fixture("ATOLL_NEW_RCLONE")));
    assert_bucket_works(&start_node(&[]), Dialect::Google, GOOGLE_HOST, dir);
}

fn google_with_outdated_rclone(dir: &Path) {
    // Hides any rclone but Debian's.
    sh("mount -t tmpfs tmpfs /usr/local/bin");
    let _service = S3::start_as(Dialect::Google, (PUBLIC, 80).into(), dir).unwrap();
    let world = start_node(&[]);

    let created = world.api(0, Method::POST, "/sandbox", Some(register_bucket(&world, GOOGLE_HOST)));

    let sandbox = world.track(&created.expect(200).json());
    world.eventually(TIMEOUT, || {
        let status = world.get(0, &format!("/sandbox/{}", sandbox.id)).body;
        (status.contains("needs rclone 1.70 or later"), status)
    });
}

/// A server process, which is killed on drop.
struct Server(Child);

impl Server {
    /// Runs `command`, and waits until it listens on `address`.
    fn start(command: &mut Command, address: (Ipv4Addr, u16)) -> Server {
        let server = Server(command.stdout(Stdio::null()).spawn().expect("the server is installed"));
        let started = Instant::now();
        while TcpStream::connect(address).is_err() {
            assert!(started.elapsed() < TIMEOUT, "{command:?} is not listening");
            std::thread::sleep(Duration::from_millis(20));
        }
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts Tinyproxy, and blocks all other connections to the mocks.
fn start_proxy(dir: &Path) -> Server {
    let config = dir.join("tinyproxy.conf");
    fs::write(&config, "Listen 127.0.0.1\nPort 3128\nBind 127.0.0.2\nTimeout 600\nBasicAuth atoll secret\n")
        .unwrap();
    sh(&format!("iptables -A OUTPUT -p tcp --syn -d {PUBLIC} ! -s 127.0.0.2 -j DROP"));
    Server::start(Command::new("tinyproxy").arg("-dc").arg(config), (Ipv4Addr::LOCALHOST, 3128))
}

fn behind_proxy(dir: &Path) {
    let _proxy = start_proxy(dir);
    let world = start_node(&[("HTTP_PROXY", PROXY_URL.to_owned())]);
    let (deliver, deliveries) = mpsc::channel();
    let site = get(async || "downloaded").post(move |body: String| async move { drop(deliver.send(body)) });
    let server = tokio::runtime::Runtime::new().unwrap();
    let listener = server.block_on(tokio::net::TcpListener::bind((PUBLIC, 8080))).unwrap();
    server.spawn(axum::serve(listener, axum::Router::new().route("/file", site)).into_future());
    let url = format!("http://{WEB_HOST}:8080/file");
    let endpoints = format!("/webhooks/organizations/{}/endpoints", world.cluster.ready.organization_id);
    world.api(0, Method::POST, &endpoints, Some(json!({ "url": url }))).expect(201);

    assert_bucket_works(&world, Dialect::Amazon, AMAZON_HOST, dir);

    let dockerfile = format!("FROM atoll-base\nADD --chmod=644 {url} /file");
    let sandbox = world.create_and_wait(0, json!({ "buildInfo": { "dockerfileContent": dockerfile } }));
    assert_eq!(world.exec(0, &sandbox, "cat /file"), (0, "downloaded".to_owned()));

    let delivery = deliveries.recv_timeout(TIMEOUT).expect("a webhook is delivered");
    assert!(delivery.contains(".created"), "{delivery}");
}

/// Starts an HTTPS registry with the image `tools:1`. Its CA is `ca.pem` in `dir`.
fn start_registry(dir: &Path) -> Server {
    sh(&format!(
        "cd {}; new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
        $new -subj /CN=CA -keyout ca.key -out ca.pem
        $new -subj /CN={REGISTRY_HOST} -keyout host.key -out host.pem -CA ca.pem -CAkey ca.key \
            -addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:{REGISTRY_HOST}",
        dir.display()
    ));
    let config = json!({
        "version": "0.1",
        "log": { "level": "error" },
        "storage": { "inmemory": {} },
        "http": { "addr": format!("{PUBLIC}:443"), "tls": { "certificate": "host.pem", "key": "host.key" } },
    });
    fs::write(dir.join("registry.json"), config.to_string()).unwrap();
    let mut serve = Command::new("docker-registry");
    let registry = Server::start(serve.args(["serve", "registry.json"]).current_dir(dir), (PUBLIC, 443));
    // The path makes the layer unique, so no cache has it.
    sh(&format!(
        "cd {0}; mkdir -p image/bin image/etc image/root; mkdir -m 1777 image/tmp
        cp /bin/busybox image/bin; ln -s busybox image/bin/sh; printf %s {0} > image/origin
        echo root:x:0:0::/root:/bin/sh > image/etc/passwd
        tar -C image -czf layer.tar.gz .
        skopeo copy --dest-tls-verify=false tarball:layer.tar.gz docker://{REGISTRY_HOST}/tools:1",
        dir.display()
    ));
    registry
}

fn pull_behind_proxy(dir: &Path) {
    let _registry = start_registry(dir);
    let _proxy = start_proxy(dir);
    let ca = dir.join("ca.pem").display().to_string();
    let world = start_node(&[("HTTPS_PROXY", PROXY_URL.to_owned()), ("SSL_CERT_FILE", ca)]);

    let dockerfile = format!("FROM {REGISTRY_HOST}/tools:1");
    let sandbox = world.create_and_wait(0, json!({ "buildInfo": { "dockerfileContent": dockerfile } }));

    assert_eq!(world.exec(0, &sandbox, "/bin/busybox cat /origin"), (0, dir.display().to_string()));
}
