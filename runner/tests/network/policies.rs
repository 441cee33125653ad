//! Tests egress policies and the egress log.

use atoll_api::egress::{Action, EgressPolicy};
use atoll_api::ids::{RegionOrdinal, SandboxId};
use atoll_api::runner::{Interception, RunnerEgress};
use atoll_runtime::embedded::network::{Network, NetworkConfig};
use hickory_proto::op::ResponseCode;

use crate::dns::*;
use crate::domains::{ZONE, prepared};
use crate::world::*;

fn policy(rules: &[&str], default: Action) -> RunnerEgress {
    RunnerEgress {
        policy: EgressPolicy::parse(rules, default, true).unwrap().non_empty(),
        ..RunnerEgress::default()
    }
}

fn id(number: u8) -> SandboxId {
    SandboxId::new(RegionOrdinal::new(0).unwrap(), [number; 14])
}

fn log(network: &Network, sandbox_id: SandboxId) -> Vec<String> {
    let lines = network.egress_log(sandbox_id, 0).events.into_iter().map(|event| {
        let to = event.host.or(event.address.map(|address| address.to_string())).unwrap();
        format!(
            "{} {} {to}:{} {}: {}",
            event.action,
            event.protocol,
            event.port.unwrap_or(0),
            event.source,
            event.rule
        )
    });
    lines.collect()
}

#[test]
#[ignore = "needs root"]
fn deny_list_applies_to_open_connections_and_survives_a_restart() {
    with_world(|world| async move {
        serve(&world.internet, ZONE);
        let network = prepared().await;
        let sandbox = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        let mut open = sandbox.connect(&format!("{OTHER_SITE}:{ECHO}")).await.unwrap();

        let egress = policy(&["allow www.a.org", "deny 203.0.113.10/31"], Action::Allow);
        network.set_egress(0, &egress).await.unwrap();

        assert!(!still_echoes(&mut open).await && !sandbox.reaches(SITE).await);
        assert_eq!(look_up(&sandbox, "other.org.").await, Err(ResponseCode::NXDomain));
        assert_eq!(look_up(&sandbox, "www.a.org.").await, Ok(vec![SITE.into()]));

        drop(network);
        tokio::task::yield_now().await;
        let nameservers = vec![NAMESERVER.parse().unwrap()];
        let network = Network::new(NetworkConfig { nameservers, ..config(1, "10.88.0.0/16") }).unwrap();
        network.expect_interception(0, &egress).unwrap();
        network.prepare().await.unwrap();
        assert!(sandbox.reaches_through_proxy(&network, SITE).await && sandbox.reaches("203.0.113.12").await);
        assert!(!sandbox.reaches(OTHER_SITE).await);

        network.set_egress(0, &policy(&["deny 203.0.113.12"], Action::Allow)).await.unwrap();
        assert!(sandbox.reaches(OTHER_SITE).await && !sandbox.reaches("203.0.113.12").await);
    });
}

#[test]
#[ignore = "needs root"]
fn host_with_http_rules_is_reachable_only_through_the_proxy() {
    with_world(|world| async move {
        serve(&world.internet, ZONE);
        let network = prepared().await;
        let interception = Some(Interception { ports: vec![443, 8443], authority_pem: String::new() });
        let egress = RunnerEgress { interception, ..policy(&["allow GET www.a.org"], Action::Deny) };
        let sandbox = Namespace::for_sandbox(&network, 0, &egress).await;
        network.register(0, id(1), None).unwrap();

        assert_eq!(look_up(&sandbox, "www.a.org.").await, Ok(vec![SITE.into()]));

        assert!(!sandbox.reaches(SITE).await && !sandbox.reaches_by_udp(SITE).await);
        assert!(sandbox.connect(&format!("{SITE}:8443")).await.is_err());
        let _open = sandbox.connect(&format!("{SITE}:443")).await.unwrap();
        let (slot, to, _) = network.accept_intercepted().await.unwrap();
        assert_eq!(network.resolved_names(slot, *to.ip()).await, ["www.a.org"]);

        network.set_egress(0, &policy(&["allow www.a.org"], Action::Deny)).await.unwrap();
        assert!(sandbox.reaches_through_proxy(&network, SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn log_names_the_deciding_rule_and_stays_with_its_sandbox() {
    with_world(|world| async move {
        serve(&world.internet, ZONE);
        let network = prepared().await;
        let egress = policy(&["allow *.a.org", "allow 203.0.113.12", &format!("allow {HOST}")], Action::Deny);
        let sandbox = Namespace::for_sandbox(&network, 0, &egress).await;
        network.register(0, id(1), None).unwrap();
        // Logging continues after the rules are reloaded.
        network.prepare().await.unwrap();

        assert!(
            look_up(&sandbox, "www.a.org.").await.is_ok() && look_up(&sandbox, "other.org.").await.is_err()
        );
        assert!(sandbox.reaches("203.0.113.12").await && sandbox.reaches_by_udp(SITE).await);
        assert!(!sandbox.reaches(OTHER_SITE).await && !sandbox.reaches(HOST).await);
        network.detach(0).await.unwrap();
        let successor = Namespace::for_sandbox(&network, 0, &allow_all()).await;
        network.register(0, id(2), None).unwrap();
        assert!(look_up(&successor, "other.org.").await.is_ok() && successor.reaches(OTHER_SITE).await);

        assert_eq!(
            log(&network, id(1)),
            [
                "allow dns www.a.org:0 sandbox: allow *.a.org",
                "deny dns other.org:0 sandbox: default deny",
                "allow tcp 203.0.113.12:7 sandbox: allow 203.0.113.12/32",
                "allow udp www.a.org:7 sandbox: allow *.a.org",
                "deny tcp 203.0.113.11:7 sandbox: default deny",
                "deny tcp 198.51.100.2:7 platform: network isolation or limit",
            ]
        );
        assert!(log(&network, id(2)).is_empty());
    });
}
