//! Allows sandbox traffic through other firewalls on the host. A packet must pass every table, and Docker and
//! ufw drop unknown traffic, so we add accept rules to chains that may drop packets. The sandbox policy
//! itself is in [`super::rules`], which other tables cannot override.

mod position;

use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

use super::interception;
use super::layout::Layout;
use super::nft::PROGRAM_PATH;
use crate::runtime::RuntimeError;

const CALL_TIMEOUT: Duration = Duration::from_secs(15);
const LOCK_WAIT_S: &str = "10";

/// Adds our rules to the chains that have other rules or drop by default, and changes nothing else. Does nothing
/// on a host without iptables.
pub(super) async fn ensure(layout: &Layout) -> Result<(), RuntimeError> {
    for chain in ["FORWARD", "INPUT"] {
        let Some(listed) = list(chain).await? else { return Ok(()) };
        if !is_in_use(&listed, layout) {
            continue;
        }
        for rule in rules(layout).iter().filter(|rule| rule.chain == chain) {
            let exists = call(&rule.arguments("-C")).await?.is_some_and(|result| result.is_ok());
            if !exists && let Some(Err(stderr)) = call(&rule.arguments("-I")).await? {
                return Err(rules_error(&stderr));
            }
        }
        if chain == "FORWARD" {
            ensure_outbound(layout).await?;
        }
    }
    Ok(())
}

/// Adds the rule that accepts the sandboxes' outbound packets, or moves it if the operator's rules have changed.
async fn ensure_outbound(layout: &Layout) -> Result<(), RuntimeError> {
    let Some(Ok(listed)) = call(&["-w", LOCK_WAIT_S, "-S"].map(str::to_owned)).await? else { return Ok(()) };
    let rule = accept(layout, "FORWARD", "-i OURS");
    let is_outbound = |line: &str| line.starts_with("-A FORWARD -i ") && is_ours(line, layout);
    let wanted = position::rules_before(listed.lines().filter(|line| !is_outbound(line)));
    let forward: Vec<&str> = listed.lines().filter(|line| line.starts_with("-A FORWARD ")).collect();
    if let Some(current) = forward.iter().position(|line| is_outbound(line)) {
        // The rules of other nodes on this host may be in between.
        if forward
            .get(wanted..current)
            .is_some_and(|between| between.iter().all(|line| line.ends_with("-j ACCEPT")))
        {
            return Ok(());
        }
        call(&rule.arguments("-D")).await?.transpose().map_err(|stderr| rules_error(&stderr))?;
    }
    let mut insert = rule.arguments("-I");
    insert.insert(insert.len() - rule.matching.len(), (wanted + 1).to_string());
    call(&insert).await?.transpose().map(drop).map_err(|stderr| rules_error(&stderr))
}

/// Removes our rules, including duplicates. Succeeds if there are none.
pub(super) async fn remove(layout: &Layout) -> Result<(), RuntimeError> {
    for chain in ["FORWARD", "INPUT"] {
        let Some(listed) = list(chain).await? else { return Ok(()) };
        for line in listed.lines().filter(|line| is_ours(line, layout)) {
            let Some(rule) = line.strip_prefix("-A ") else { continue };
            let arguments: Vec<String> = ["-w", LOCK_WAIT_S, "-D"]
                .into_iter()
                .chain(rule.split_whitespace())
                .map(str::to_owned)
                .collect();
            if let Some(Err(stderr)) = call(&arguments).await? {
                return Err(rules_error(&stderr));
            }
        }
    }
    Ok(())
}

struct Rule {
    chain: &'static str,
    matching: Vec<String>,
}

impl Rule {
    fn arguments(&self, operation: &str) -> Vec<String> {
        let head = ["-w", LOCK_WAIT_S, operation, self.chain].map(str::to_owned);
        head.into_iter().chain(self.matching.iter().cloned()).collect()
    }
}

fn accept(layout: &Layout, chain: &'static str, matches: &str) -> Rule {
    let (devices, comment) = (format!("{}+", layout.anchor()), layout.comment());
    let tail = ["-m", "comment", "--comment", &comment, "-j", "ACCEPT"].map(str::to_owned);
    let matching = matches.split_whitespace().map(|word| word.replace("OURS", &devices)).chain(tail);
    Rule { chain, matching: matching.collect() }
}

/// The rules that come first in their chains.
fn rules(layout: &Layout) -> Vec<Rule> {
    let rule = |chain, matches: &str| accept(layout, chain, matches);
    vec![
        rule("FORWARD", "-o OURS -m conntrack --ctstate RELATED,ESTABLISHED"),
        rule("INPUT", "-i OURS -p udp -m udp --dport 53"),
        rule("INPUT", "-i OURS -p tcp -m tcp --dport 53"),
        rule("INPUT", &format!("-i OURS -p tcp -m tcp --dport {}", interception::PORT)),
    ]
}

/// Whether the chain drops by default, or has rules that are not ours.
fn is_in_use(listed: &str, layout: &Layout) -> bool {
    listed.lines().any(|line| match line.strip_prefix("-P ") {
        Some(policy) => !policy.ends_with(" ACCEPT"),
        None => line.starts_with("-A ") && !is_ours(line, layout),
    })
}

fn is_ours(line: &str, layout: &Layout) -> bool {
    let comment = layout.comment();
    line.split_whitespace().any(|word| word.trim_matches('"') == comment)
}

/// Returns `None` if iptables is missing or fails, as it does without its tables in the kernel.
async fn list(chain: &str) -> Result<Option<String>, RuntimeError> {
    let listed = call(&["-w", LOCK_WAIT_S, "-S", chain].map(str::to_owned)).await?;
    Ok(listed.and_then(Result::ok))
}

/// Runs `iptables` and returns its stdout, or its stderr on failure. Returns `None` if it is not installed.
async fn call(arguments: &[String]) -> Result<Option<Result<String, String>>, RuntimeError> {
    let spawned = Command::new("iptables")
        .args(arguments)
        .env("PATH", PROGRAM_PATH)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn();
    let child = match spawned {
        Ok(child) => child,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(RuntimeError::Host(format!("cannot run iptables: {error}"))),
    };
    let output = tokio::time::timeout(CALL_TIMEOUT, child.wait_with_output())
        .await
        .map_err(|_| RuntimeError::TimedOut("iptables; another program holds its lock".into()))?
        .map_err(|error| RuntimeError::Host(format!("cannot run iptables: {error}")))?;
    let decode = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    Ok(Some(match output.status.success() {
        true => Ok(decode(&output.stdout)),
        false => Err(decode(&output.stderr)),
    }))
}

fn rules_error(stderr: &str) -> RuntimeError {
    RuntimeError::Host(format!(
        "iptables rejected the rules that allow sandbox traffic through the host's firewall: {stderr}; run \
         as root"
    ))
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::NodeId;

    use super::*;

    #[test]
    fn only_chains_that_may_drop_need_accept_rules() {
        let layout = Layout::new(NodeId(0xabcd), "10.88.0.0/16".parse().unwrap()).unwrap();
        let ours = "-A FORWARD -i atl00000000+ -m comment --comment \"atoll-000000000000abcd\" -j ACCEPT";

        assert!(!is_in_use("-P FORWARD ACCEPT", &layout));
        assert!(!is_in_use(&format!("-P FORWARD ACCEPT\n{ours}"), &layout));
        assert!(is_in_use("-P FORWARD DROP", &layout));
        assert!(is_in_use("-P FORWARD ACCEPT\n-A FORWARD -j DOCKER-USER", &layout));
        assert!(is_ours(ours, &layout));
        assert!(!is_ours("-A FORWARD -m comment --comment atoll-000000000000abcde -j ACCEPT", &layout));
    }
}
