//! The host's firewall rules that isolate sandboxes from the host, its metadata service and each other. Calls
//! `iptables`, which writes to nftables or the legacy tables, whichever the host uses.
//!
//! The rules are in `raw` and `mangle`, where neither Docker nor ufw nor firewalld accepts packets, so that no start
//! order can place an ACCEPT before them. `raw` also comes before address translation, so ports that Docker publishes
//! for other containers are closed to sandboxes, too. Between sandboxes of one bridge, the kernel applies these rules
//! only with br_netfilter, which [`crate::docker::host::require_bridge_filtering`] checks.

use std::process::Stdio;
use std::time::Duration;

use atoll_api::public_address::METADATA_ADDRESSES;
use tokio::process::Command;

use crate::docker::BRIDGE_PREFIX;
use crate::runtime::RuntimeError;

/// Timeout for one `iptables` call, including the wait for its lock.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const LOCK_WAIT_S: &str = "10";
/// Maximum duplicates of one rule that a removal deletes.
const COPIES_MAX: usize = 16;

pub(crate) struct Firewall {
    rules: Vec<Rule>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Rule {
    table: &'static str,
    chain: &'static str,
    matching: Vec<String>,
}

impl Firewall {
    /// `network` becomes the comment that identifies the rules.
    pub(crate) fn new(network: &str, bridge: &str, mesh_ports: &[u16]) -> Firewall {
        let rule = |table, chain, matches: &[&str]| {
            let (head, tail) = (["-i", bridge], ["-m", "comment", "--comment", network, "-j", "DROP"]);
            let args = head.iter().chain(matches).chain(&tail);
            let matching = args.map(|word| (*word).to_owned()).collect();
            Rule { table, chain, matching }
        };
        let any_bridge = format!("{BRIDGE_PREFIX}+");
        let mut rules = vec![
            // Cloud metadata and everything else that is link-local.
            rule("raw", "PREROUTING", &["-d", "169.254.0.0/16"]),
            // Any address of the host, before translation: ports of the node, the mesh, published containers.
            rule("raw", "PREROUTING", &["-m", "addrtype", "--dst-type", "LOCAL"]),
            // Remaining traffic to the host: broadcast and multicast.
            rule("mangle", "INPUT", &[]),
            // Sandboxes of this node and of any other node on the host.
            rule("mangle", "FORWARD", &["-o", &any_bridge]),
        ];
        for address in METADATA_ADDRESSES.map(|address| address.to_string()) {
            // Azure's address is also the host's name server, which containers query themselves.
            rules.push(rule("raw", "PREROUTING", &["-d", &address, "-p", "tcp", "!", "--dport", "53"]));
        }
        for port in mesh_ports {
            rules.push(rule("raw", "PREROUTING", &["-p", "udp", "--dport", &port.to_string()]));
        }
        Firewall { rules }
    }

    /// Inserts each missing rule at the top of its chain.
    pub(crate) async fn ensure(&self) -> Result<(), RuntimeError> {
        for rule in &self.rules {
            if call(&rule.arguments("-C")).await?.is_err() {
                call(&rule.arguments("-I")).await?.map_err(|stderr| rules_error(&stderr))?;
            }
        }
        Ok(())
    }

    /// Removes the rules, including duplicates. Succeeds if there are none.
    pub(crate) async fn remove(&self) -> Result<(), RuntimeError> {
        for rule in &self.rules {
            for _ in 0..COPIES_MAX {
                if call(&rule.arguments("-D")).await?.is_err() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// Checks that iptables works here at all.
    pub(crate) async fn probe(&self) -> Result<(), RuntimeError> {
        for rule in &self.rules {
            let list = ["-w", LOCK_WAIT_S, "-t", rule.table, "-S", rule.chain].map(str::to_owned);
            call(&list).await?.map_err(|stderr| rules_error(&stderr))?;
        }
        Ok(())
    }
}

impl Rule {
    fn arguments(&self, operation: &str) -> Vec<String> {
        let head = ["-w", LOCK_WAIT_S, "-t", self.table, operation, self.chain].map(str::to_owned);
        head.into_iter().chain(self.matching.iter().cloned()).collect()
    }
}

/// Runs `iptables`. If it exits with a failure, the inner error holds its stderr.
async fn call(arguments: &[String]) -> Result<Result<(), String>, RuntimeError> {
    let child = Command::new("iptables")
        .args(arguments)
        // Services often start with a path that lacks sbin.
        .env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| {
            RuntimeError::Host(format!(
                "cannot run iptables, which isolates sandboxes from the host: {error}; install the package \
                 iptables and run the node as root"
            ))
        })?;
    let output = tokio::time::timeout(CALL_TIMEOUT, child.wait_with_output())
        .await
        .map_err(|_| RuntimeError::TimedOut("iptables; another program holds its lock".into()))?
        .map_err(|error| RuntimeError::Host(format!("cannot run iptables: {error}")))?;
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    Ok(if output.status.success() { Ok(()) } else { Err(stderr) })
}

fn rules_error(stderr: &str) -> RuntimeError {
    RuntimeError::Host(format!(
        "iptables rejected the sandbox isolation rules: {stderr}; run the node as root on a kernel with \
         the raw and mangle tables and the addrtype match"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_match_the_bridge_and_carry_the_network_name() {
        let firewall = Firewall::new("atoll-n", "atl-n", &[9103]);

        for rule in &firewall.rules {
            let args = rule.arguments("-I").join(" ");
            assert!(args.contains("-i atl-n ") && args.contains("--comment atoll-n -j DROP"), "{args}");
        }
    }
}
