//! Tests that the check agrees with what other nftables tables do to sandbox traffic.

use std::process::Command;

use atoll_api::runner::RunnerEgress;
use atoll_runtime::Finding;
use atoll_runtime::embedded::network::{Network, NetworkConfig};

use crate::world::*;

async fn prepared() -> Network {
    let nameservers = vec!["203.0.113.13:53".parse().unwrap()];
    let network = Network::new(NetworkConfig { nameservers, ..config(1, "10.88.0.0/16") }).unwrap();
    network.prepare().await.unwrap();
    network
}

/// Replaces a table with one that has a base chain on `hook`, and an empty chain `other`.
fn install(table: &str, hook: &str, body: &str) {
    let chain = format!("chain {hook} {{ type filter hook {hook} priority 0 ; {body} ; }}");
    command("nft", &format!("add table {table} ; delete table {table}"));
    command("nft", &format!("table {table} {{ chain other {{ }} ; {chain} ; }}"));
}

#[test]
#[ignore = "needs root"]
fn following_the_advice_clears_the_finding_and_lets_traffic_pass() {
    with_world(|_world| async {
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &RunnerEgress::default()).await;
        for hook in ["input", "forward", "output"] {
            install(&format!("inet site_{hook}"), hook, "policy drop");
        }

        let findings = network.check().await.unwrap();
        assert_eq!(findings.len(), 3, "{findings:?}");
        for finding in findings {
            let Finding::Fault(message) = finding else { panic!("{finding:?}") };
            for advice in message.split('`').skip(1).step_by(2) {
                assert!(Command::new("sh").args(["-c", advice]).status().unwrap().success(), "{advice}");
            }
        }

        assert_eq!(network.check().await.unwrap(), []);
        assert!(sandbox.reaches(SITE).await);
        assert!(sandbox.connect("10.88.0.1:53").await.is_ok());
    });
}

#[test]
#[ignore = "needs root"]
fn rules_are_evaluated_in_order() {
    with_world(|_world| async {
        let network = prepared().await;
        for (table, hook, body, expected) in [
            ("inet site", "input", "tcp dport 22 accept ; counter reject", "fault"),
            ("inet site", "input", "drop ; iifname \"atl*\" accept", "fault"),
            ("inet site", "input", "iifname \"atl*\" counter accept ; drop", ""),
            ("inet site", "input", "policy drop ; iifname != \"atl*\" accept", "fault"),
            ("inet site", "input", "policy drop ; ct state established accept", "fault"),
            ("inet site", "input", "policy drop ; jump other", "note"),
            ("inet site", "input", "tcp dport 23 drop", ""),
            ("inet site", "output", "policy drop ; ct state established,related accept", ""),
            ("inet site", "forward", "policy drop ; ip saddr 10.0.0.0/8 accept", "fault"),
            (
                "inet site",
                "forward",
                "policy drop ; ct state { established, related } accept ; ip saddr 10.0.0.0/8 accept",
                "",
            ),
            ("ip filter", "input", "policy drop", "fault"),
            ("ip6 site", "input", "policy drop", ""),
            ("inet firewalld", "input", "policy accept", "note"),
        ] {
            install(table, hook, body);

            let found = match &network.check().await.unwrap()[..] {
                [] => "",
                [Finding::Fault(_)] => "fault",
                [Finding::Limitation(_)] => "note",
                findings => panic!("{body}: {findings:?}"),
            };

            assert_eq!(found, expected, "{table} {hook}: {body}");
            command("nft", &format!("delete table {table}"));
        }
    });
}

#[test]
#[ignore = "needs root"]
fn firewalld_is_reported_until_it_trusts_the_sandboxes() {
    with_world(|_world| async {
        let network = prepared().await;
        for (chain, rule, is_reported) in [
            ("filter_INPUT_POLICIES", "ip saddr 10.88.0.0/16 jump filter_IN_trusted", false),
            ("filter_INPUT_ZONES", "ip saddr 10.0.0.0/8 goto filter_IN_trusted", false),
            ("filter_INPUT_POLICIES", "iifname \"atl*\" jump filter_IN_trusted", false),
            ("filter_INPUT_POLICIES", "ip saddr 10.89.0.0/16 jump filter_IN_trusted", true),
            ("filter_INPUT_POLICIES", "ip saddr 10.88.0.0/16 jump other", true),
        ] {
            install("inet firewalld", "input", "reject");
            command("nft", "add chain inet firewalld filter_IN_trusted");
            command("nft", &format!("add chain inet firewalld {chain}"));
            command("nft", &format!("add rule inet firewalld {chain} {rule}"));

            let findings = network.check().await.unwrap();

            assert_eq!(findings.len(), usize::from(is_reported), "{rule}: {findings:?}");
        }
    });
}
