//! A simulated internet host, for tests that run their cluster in an adjacent network namespace.
//!
//! ```text
//! sandboxes ─ cluster 198.51.100.2 ── 198.51.100.1 internet: 203.0.113.10 with HTTP and HTTPS
//! ```

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use atoll_testkit::Suite;
use atoll_testkit::network::isolated;
use libtest_mimic::Trial;
use serde_json::Value;

use crate::catch_panic;

const SYSTEM_CA_BUNDLE: &str = "/etc/ssl/certs/ca-certificates.crt";
/// Both names refer to the same server.
pub const HOST: &str = "api.example.org";
pub const OTHER_HOST: &str = "other.example.org";

pub type TestCase = (&'static str, fn(&Internet));

pub fn tests(suite: Suite, cases: &[TestCase]) -> Vec<Trial> {
    let test = |(name, test_fn): &TestCase| {
        let test_fn = *test_fn;
        suite.test(&format!("internet::{name}"), move || {
            let result = isolated(|| Ok(catch_panic(|| test_fn(&Internet::new()))));
            result.map_err(|error| format!("{error:#}"))?
        })
    };
    cases.iter().map(test).collect()
}

/// The simulated host, in a network namespace connected to the current thread's.
pub struct Internet {
    host: Child,
    dir: tempfile::TempDir,
}

impl Drop for Internet {
    fn drop(&mut self) {
        let _ = self.host.kill();
        let _ = self.host.wait();
    }
}

impl Internet {
    fn new() -> Internet {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        sh(&format!(
            "cd {} && new='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
            openssl req -x509 $new -days 9 -subj '/CN=An authority' -keyout ca.key -out ca.pem
            openssl req $new -subj /CN={HOST} -keyout host.key -out host.csr
            printf 'basicConstraints=CA:FALSE\\nsubjectAltName=DNS:{HOST},DNS:{OTHER_HOST}' > host.ext
            openssl x509 -req -in host.csr -CA ca.pem -CAkey ca.key -CAcreateserial -days 9 -extfile host.ext -out host.pem
            openssl pkey -in host.key -pubout -outform der | openssl dgst -sha256 -binary | base64 > host.pin
            cat {SYSTEM_CA_BUNDLE} ca.pem > authorities.pem",
            dir.path().display()
        ));
        let request_log = fs::File::create(dir.path().join("seen")).expect("create a file");
        let host = Command::new("unshare")
            .args([
                "--net",
                "python3",
                concat!(env!("CARGO_MANIFEST_DIR"), "/tests/e2e/harness/internet/host.py"),
            ])
            .args([dir.path().join("host.pem"), dir.path().join("host.key")])
            .stdout(request_log)
            .stderr(Stdio::inherit())
            .spawn()
            .expect("python3 starts");
        let pid = host.id();
        let internet = Internet { host, dir };
        sh(&format!(
            "until [ \"$(readlink /proc/{pid}/ns/net)\" != \"$(readlink /proc/$$/ns/net)\" ]; do sleep 0.05; done
            ip link add up0 type veth peer name down0 netns {pid}
            ip address add 198.51.100.2/24 dev up0 && ip link set up0 up
            nsenter --target {pid} --net sh -ec '
                ip link set lo up && ip address add 203.0.113.10/32 dev lo
                ip address add 198.51.100.1/24 dev down0 && ip link set down0 up'
            ip route add default via 198.51.100.1"
        ));
        internet
    }

    /// Makes this host the nameserver of clusters started afterwards. The test has its own mount namespace.
    pub fn use_as_nameserver(&self) {
        let file = self.path("resolv.conf");
        fs::write(&file, "nameserver 198.51.100.1\n").expect("write resolv.conf");
        sh(&format!("mount --bind {} /etc/resolv.conf", file.display()));
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns the hash of the host's public key, for certificate pinning.
    pub fn pin(&self) -> String {
        fs::read_to_string(self.path("host.pin")).expect("read the pin").trim().to_owned()
    }

    /// Returns the number of UDP datagrams that the host received on closed ports.
    pub fn stray_datagrams(&self) -> u64 {
        let counters =
            fs::read_to_string(format!("/proc/{}/net/snmp", self.host.id())).expect("the host's counters");
        let values = counters.lines().filter(|line| line.starts_with("Udp:")).nth(1).expect("UDP counters");
        values.split_whitespace().nth(2).and_then(|count| count.parse().ok()).expect("NoPorts")
    }

    /// Returns the last request that the host received.
    pub fn last_request(&self) -> Value {
        let request_log = fs::read_to_string(self.path("seen")).expect("read the request log");
        serde_json::from_str(request_log.lines().last().expect("a request")).expect("JSON")
    }
}

#[track_caller]
pub fn sh(script: &str) {
    let result = Command::new("sh").args(["-ec", script]).output().expect("sh starts");
    assert!(result.status.success(), "{script}\n{}", String::from_utf8_lossy(&result.stderr));
}
