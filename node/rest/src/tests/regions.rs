//! Tests of requests to a cluster with a domain and several regions.

use atoll_consensus::state::cluster::{ClusterDomainRecord, DomainSettings};

use super::*;

/// Each region has one node. The first region has the sandbox.
fn api_with_domain(regions: &[&str], node_ssh_port: u16) -> TestApi {
    let mut state = cluster_state();
    for (index, name) in (0_u16..).zip(regions) {
        let mut node = cluster_view().nodes.remove(0).record;
        node.region = name.parse().unwrap();
        node.addresses.ssh = format!("node:{node_ssh_port}");
        let ordinal = RegionOrdinal::new(sandbox_id().region().value() + index).unwrap();
        let bootstrap_node = NodeId(index.into());
        state.regions.insert(node.region.clone(), RegionRecord { ordinal, bootstrap_node, created_at_ms: 0 });
        state.nodes.insert(bootstrap_node, node);
    }
    let settings = DomainSettings {
        name: "box.example".parse().unwrap(),
        ssh_port: 22,
        name_servers: Vec::new(),
        addresses: BTreeMap::new(),
        acme: None,
    };
    state.cluster_domain =
        Some(ClusterDomainRecord { settings, certificate: None, failure: None, challenges: Vec::new() });
    TestApi::with_state(LISTENERS_MAX, Default::default(), state)
}

async fn send_to(api: &TestApi, host: &str, method: &str, path: &str) -> Value {
    send_over(api, "https", host, method, path).await
}

async fn send_over(api: &TestApi, scheme: &str, host: &str, method: &str, path: &str) -> Value {
    let request = with_key(method, path).header("x-forwarded-proto", scheme).header("x-forwarded-host", host);
    let request = request.header("content-type", "application/json");
    api.send(request.body(Body::from("{}")).unwrap()).await.body
}

#[tokio::test]
async fn toolbox_urls_name_the_region_for_clients_of_the_domain() {
    let api = api_with_domain(&["eu", "us"], 22);
    for (scheme, host, expected) in [
        // The operator's own certificate may not cover the regions, or only some of them.
        ("https", "box.example", "box.example"),
        ("https", "us.region.box.example", "us.region.box.example"),
        ("http", "box.example", "eu.region.box.example"),
        ("http", "Us.Region.Box.Example:9100", "eu.region.box.example:9100"),
        ("http", "192.0.2.1:9100", "192.0.2.1:9100"),
    ] {
        let v1 = send_over(&api, scheme, host, "GET", "/api/sandbox/box").await;
        assert_eq!(v1["toolboxProxyUrl"], format!("{scheme}://{expected}/toolbox"));
        let v2 = send_over(&api, scheme, host, "GET", &format!("/api/v2/sandboxes/{}", sandbox_id())).await;
        assert_eq!(v2["toolbox_proxy_url"], format!("{scheme}://{expected}/api/v2/toolbox"));
    }
}

#[tokio::test]
async fn ssh_commands_name_one_of_several_regions_if_its_nodes_share_the_port() {
    for (api, host) in [
        (api_with_domain(&["eu", "us"], 22), "@eu.region.box.example"),
        (api_with_domain(&["eu", "us"], 2222), "@ssh.box.example"),
        (api_with_domain(&["eu"], 22), "@ssh.box.example"),
    ] {
        let access = send_to(&api, "box.example", "POST", "/api/sandbox/box/ssh-access").await;
        assert!(access["sshCommand"].as_str().unwrap().ends_with(host), "{access}");
    }
}

#[tokio::test]
async fn only_the_cluster_wide_name_offers_a_choice_of_regions() {
    let api = api_with_domain(&["eu", "us"], 22);

    let config = send_to(&api, "box.example", "GET", "/api/config").await;
    assert_eq!(config["regionApiUrls"]["us"], "https://us.region.box.example/api");
    let config = send_to(&api, "eu.region.box.example", "GET", "/api/config").await;
    assert_eq!(config["regionApiUrls"], Value::Null);
    assert_eq!(config["regionSshHosts"]["us"], "us.region.box.example");
}

#[tokio::test]
async fn only_creates_through_a_cluster_wide_name_get_the_stable_target() {
    let api = api_with_domain(&["eu", "us"], 22);
    for (host, has_target) in [
        ("box.example", true),
        ("api.preview.box.example", true),
        ("us.region.box.example", false),
        ("192.0.2.1", false),
    ] {
        send_to(&api, host, "POST", "/api/sandbox").await;

        let Some(Op::Region(RegionOp::Sandbox(SandboxOp::Create(create)))) = api.last_op() else {
            panic!("no create through {host}");
        };
        assert_eq!(create.0.target.is_some(), has_target, "{host}");
    }
}
