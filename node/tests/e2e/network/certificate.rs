//! Tests public TLS certificates, both from files and from an ACME CA (Pebble with its DNS server, running
//! locally).

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::{Suite, fixture};
use libtest_mimic::Trial;
use reqwest::{Certificate, Client};
use serde_json::json;

use crate::catch_panic;
use crate::harness::world::World;

const NODES: usize = 2;
const PEBBLE: &str = "ATOLL_PEBBLE";
/// Covers a node restart, an election and issuance.
const ISSUE_TIMEOUT: Duration = Duration::from_secs(120);
/// This metric exists only in clusters with a public certificate.
pub const EXPIRY_METRIC: &str = "atoll_public_certificate_expiry_timestamp_seconds";
/// The certificate lifetime. Renewal happens after two thirds of it.
const VALIDITY_S: u64 = 45;
const EAB_KEY: &str = "c2l4dGVlbi1ieXRlLWtleXNpeHRlZW4tYnl0ZS1rZXk";

pub fn tests() -> Vec<Trial> {
    vec![Suite::Acme.test("acme_certificates_are_issued_and_renewed", || {
        catch_panic(|| issue_and_renew(Path::new(&fixture(PEBBLE))))
    })]
}

fn issue_and_renew(bin_dir: &Path) {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let cluster = DevCluster::start(atoll, Runtime::Embedded, NODES, "eu").expect("the cluster starts");
    let world = World::new(cluster);
    // The CA sends its challenges to the last node, regardless of which node is the leader.
    let challenged = world.cluster.node(NODES - 1);
    let authority = AcmeServer::start(bin_dir, port_of(&challenged.http), port_of(&challenged.https));
    let configs: Vec<(PathBuf, String)> = (0..NODES)
        .map(|node| {
            let path = PathBuf::from(world.cluster.node(node).restart_command.last().expect("config path"));
            let text = std::fs::read_to_string(&path).unwrap();
            (path, text)
        })
        .collect();
    let configure = |node: usize, section: &str| {
        let (path, text) = &configs[node];
        std::fs::write(path, format!("{text}\n[certificate]\n{section}\n")).unwrap();
        world.cluster.stop(node).unwrap();
        world.cluster.restart(node).unwrap();
    };
    let eab_key = authority.dir.path().join("eab.key");
    std::fs::write(&eab_key, EAB_KEY).unwrap();
    std::fs::set_permissions(&eab_key, std::fs::Permissions::from_mode(0o644)).unwrap();
    let eab = format!("eab_key_id = 'test'\neab_key_file = '{}'", eab_key.display());
    let configure_acme = |section: &str| {
        let acme = format!("acme = '{}'\nacme_ca_file = '{}'", authority.directory, authority.ca.display());
        (0..NODES).for_each(|node| configure(node, &format!("{acme}\n{eab}\n{section}")));
    };
    let assert_served = |node: usize, host: &str| {
        let port = port_of(&world.cluster.node(node).https);
        let served = world.eventually(ISSUE_TIMEOUT, || {
            let browser = authority.browser(&world, host, port);
            let response = world.try_send(browser.get(format!("https://{host}:{port}/api/health")));
            (
                response.as_ref().is_ok_and(|response| response.status == 200),
                response.map(|response| response.status),
            )
        });
        assert_eq!(served.unwrap(), 200);
    };

    configure_acme("names = ['atoll.test']");
    (0..NODES).for_each(|node| assert_served(node, "atoll.test"));
    let metrics = world.http.get(format!("{}/metrics", world.cluster.node(0).http));
    let metrics = world.send(metrics.bearer_auth(&world.cluster.ready.api_key)).expect(200).body;
    assert!(metrics.contains(EXPIRY_METRIC), "{metrics}");

    // Serve `/api/health` from the sandbox too, because the check requests that path.
    let sandbox = world.create_with(0, json!({ "public": true }));
    world.serve(&sandbox, 8000, "mkdir api; touch api/health; python3 -m http.server 8000");
    world
        .atoll(&["organization", "domains", &world.cluster.ready.organization_id, "shop.test", "atoll.test"])
        .unwrap();
    assert!(
        world
            .atoll(&["domain", "set", "atoll.test", &sandbox.id, "8000"])
            .unwrap_err()
            .contains("reserved for the cluster")
    );
    world.atoll(&["domain", "set", "www.shop.test", &sandbox.id, "8000"]).unwrap();
    (0..NODES).for_each(|node| assert_served(node, "www.shop.test"));
    assert!(world.atoll(&["domain", "list"]).unwrap().contains("issued"));
    world.atoll(&["domain", "delete", "www.shop.test"]).unwrap();

    let (first, issued) = (serial(&world, 0), authority.issued());
    world.eventually(ISSUE_TIMEOUT, || {
        let current = [serial(&world, 0), serial(&world, 1)];
        (!current[0].is_empty() && current[0] != first && current[0] == current[1], current)
    });
    assert!(issued >= 2 && authority.issued() <= issued + 1, "more than one node renewed the certificate");
    assert!(authority.log().contains("is a replacement of"), "{}", authority.log());

    configure_acme(&format!(
        "names = ['atoll.test', '*.p.atoll.test']\ndns_hook = '{}'",
        authority.hook.display()
    ));
    (0..NODES).for_each(|node| assert_served(node, "3000-x.p.atoll.test"));

    configure_acme("names = ['by-tls.test']\ntls_alpn = true");
    (0..NODES).for_each(|node| assert_served(node, "by-tls.test"));

    let (chain, key) = (authority.dir.path().join("own.pem"), authority.dir.path().join("own.key"));
    let write_files = |number: &str| {
        make_certificate(&chain, &key, "DNS:atoll.test", number);
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
    };
    let wait_for_serial = |number: &str| {
        world.eventually(ISSUE_TIMEOUT, || {
            let current = serial(&world, 0);
            (current == format!("serial=0{number}\n"), current)
        })
    };
    write_files("1");
    configure(0, &format!("chain_file = '{}'\nkey_file = '{}'", chain.display(), key.display()));
    wait_for_serial("1");
    write_files("2");
    wait_for_serial("2");
}

fn make_certificate(chain: &Path, key: &Path, name: &str, serial: &str) {
    let output = Command::new("openssl")
        .args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"])
        .args(["-subj", "/CN=test", "-set_serial", serial, "-addext", &format!("subjectAltName={name}")])
        .args(["-addext", "basicConstraints=critical,CA:FALSE", "-days", "2", "-keyout"])
        .arg(key)
        .arg("-out")
        .arg(chain)
        .output()
        .expect("openssl runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn port_of(url: &str) -> u16 {
    url.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("an address with a port")
}

/// Returns the serial number of the certificate that `node` serves.
fn serial(world: &World, node: usize) -> String {
    let port = port_of(&world.cluster.node(node).https);
    let script = format!(
        "openssl s_client -connect 127.0.0.1:{port} -servername atoll.test </dev/null 2>/dev/null | openssl x509 -noout -serial"
    );
    let output = Command::new("sh").args(["-c", &script]).output().expect("sh runs");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

struct AcmeServer {
    directory: String,
    management: String,
    /// The certificate of the ACME server's own endpoint, as with a private corporate CA.
    ca: PathBuf,
    hook: PathBuf,
    processes: [Child; 2],
    dir: tempfile::TempDir,
}

impl Drop for AcmeServer {
    fn drop(&mut self) {
        for program in &mut self.processes {
            let _ = program.kill();
            let _ = program.wait();
        }
    }
}

impl AcmeServer {
    fn start(bin_dir: &Path, http_port: u16, tls_port: u16) -> AcmeServer {
        let dir = tempfile::tempdir().unwrap();
        // The nodes' users must be able to read this directory.
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
        let file = |name: &str| dir.path().join(name);
        let (ca, key) = (file("ca.pem"), file("key.pem"));
        make_certificate(&ca, &key, "IP:127.0.0.1", "1");

        let [acme, management, dns, records] = free_ports();
        let local = |port: u16| SocketAddr::from((Ipv4Addr::LOCALHOST, port)).to_string();
        let config = json!({ "pebble": {
            "listenAddress": local(acme),
            "managementListenAddress": local(management),
            "certificate": ca,
            "privateKey": key,
            "httpPort": http_port,
            "tlsPort": tls_port,
            "retryAfter": { "authz": 1, "order": 1 },
            "externalAccountBindingRequired": true,
            "externalAccountMACKeys": { "test": EAB_KEY },
            "keyAlgorithm": "ecdsa",
            "profiles": { "default": { "description": "short", "validityPeriod": VALIDITY_S } },
        }});
        std::fs::write(file("pebble.json"), config.to_string()).unwrap();
        let log = std::fs::File::create(file("log")).unwrap();
        let spawn = |program: &mut Command| {
            program.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log.try_clone().unwrap());
            program.spawn().expect("the process starts")
        };
        // Resolve every name to localhost.
        let dns_server = spawn(
            Command::new(bin_dir.join("pebble-challtestsrv"))
                .args(["-dnsserver", &local(dns), "-management", &local(records)])
                .args(["-defaultIPv4", "127.0.0.1", "-defaultIPv6", ""])
                .args(["-http01", "", "-https01", "", "-tlsalpn01", "", "-doh", ""]),
        );
        let pebble = spawn(
            Command::new(bin_dir.join("pebble"))
                .args(["-dnsserver", &local(dns), "-config"])
                .arg(file("pebble.json"))
                .env("PEBBLE_VA_NOSLEEP", "1"),
        );
        let hook = file("hook");
        let script = format!(
            r#"#!/bin/sh
set -eu
case $1 in
  add) curl -fsS -d "{{\"host\":\"$2.\",\"value\":\"$3\"}}" http://{0}/set-txt ;;
  remove) curl -fsS -d "{{\"host\":\"$2.\"}}" http://{0}/clear-txt ;;
esac
"#,
            local(records)
        );
        std::fs::write(&hook, script).unwrap();
        std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755)).unwrap();
        AcmeServer {
            directory: format!("https://{}/dir", local(acme)),
            management: format!("https://{}", local(management)),
            ca,
            hook,
            processes: [dns_server, pebble],
            dir,
        }
    }

    /// Returns the number of certificates issued so far.
    fn issued(&self) -> usize {
        self.log().matches("Issued certificate").count()
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap()
    }

    /// Returns a client that trusts only this CA and resolves `host` to localhost.
    fn browser(&self, world: &World, host: &str, port: u16) -> Client {
        let certificate = |pem: &[u8]| Certificate::from_pem(pem).unwrap();
        let client = || Client::builder().no_proxy().timeout(Duration::from_secs(10));
        let management_client =
            client().tls_certs_only([certificate(&std::fs::read(&self.ca).unwrap())]).build().unwrap();
        let root = world.send(management_client.get(format!("{}/roots/0", self.management))).expect(200).body;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        client().tls_certs_only([certificate(root.as_bytes())]).resolve(host, address).build().unwrap()
    }
}

/// Returns ports that are free for both TCP and UDP.
fn free_ports() -> [u16; 4] {
    // Hold all sockets until the end, so that the ports are distinct.
    let held = [(); 4].map(|()| {
        loop {
            let tcp = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            let port = tcp.local_addr().unwrap().port();
            if let Ok(udp) = UdpSocket::bind((Ipv4Addr::LOCALHOST, port)) {
                break (port, tcp, udp);
            }
        }
    });
    held.each_ref().map(|(port, ..)| *port)
}
