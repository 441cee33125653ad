//! Tests for links between sandboxes.

use atoll_api::ids::{RegionOrdinal, SandboxId};
use atoll_api::runner::RunnerEgress;
use atoll_api::sandbox::Link;
use atoll_runtime::embedded::network::{Denied, Network, NetworkConfig};
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;

use crate::dns::*;
use crate::world::*;

const APP: &str = "10.88.0.2";
const DB: &str = "10.88.0.3";
const CACHE: &str = "10.88.0.4";
const UNLINKED: &str = "10.88.0.5";

fn id(n: u8) -> SandboxId {
    SandboxId::new(RegionOrdinal::new(0).unwrap(), [n; 14])
}

fn to_app(name: &str) -> Option<Link> {
    Some(Link { to: id(0), to_name: "App".into(), name: name.into() })
}

async fn prepared() -> Network {
    let network = new_network();
    network.prepare().await.unwrap();
    network
}

fn new_network() -> Network {
    let nameservers = vec![NAMESERVER.parse().unwrap()];
    // Links and the resolver work although the sandboxes' range is in a denied network.
    let denied = Denied { networks: vec!["10.0.0.0/8".parse().unwrap()], ..Denied::default() };
    Network::new(NetworkConfig { nameservers, denied, ..config(1, "10.88.0.0/16") }).unwrap()
}

/// Creates an echoing sandbox whose ID is its slot number.
async fn sandbox(network: &Network, slot: u8, egress: &RunnerEgress, link: Option<Link>) -> Namespace {
    sandbox_with_id(network, slot, slot, egress, link).await
}

async fn sandbox_with_id(
    network: &Network,
    slot: u8,
    n: u8,
    egress: &RunnerEgress,
    link: Option<Link>,
) -> Namespace {
    let sandbox = Namespace::for_sandbox(network, slot.into(), egress).await;
    network.register(slot.into(), id(n), link.as_ref()).unwrap();
    network.connect().await.unwrap();
    sandbox.echo("0.0.0.0");
    sandbox
}

#[test]
#[ignore = "needs root"]
fn only_linked_sandboxes_connect_regardless_of_egress() {
    with_world(|_world| async {
        let network = prepared().await;
        let app = sandbox(&network, 0, &allow_all(), None).await;
        let db = sandbox(&network, 1, &block_all(), to_app("db")).await;
        let cache = sandbox(&network, 2, &allow_only(&["203.0.113.10/32"], &[]), to_app("cache")).await;
        let unlinked = sandbox(&network, 3, &allow_all(), None).await;

        for (from, to) in [(&app, DB), (&app, CACHE), (&db, APP), (&db, CACHE), (&cache, APP), (&cache, DB)] {
            assert!(from.reaches(to).await && from.reaches_by_udp(to).await, "{to}");
        }
        for (from, to) in
            [(&unlinked, APP), (&unlinked, DB), (&app, UNLINKED), (&db, UNLINKED), (&cache, UNLINKED)]
        {
            assert!(!from.reaches(to).await && !from.reaches_by_udp(to).await, "{to}");
        }
        assert!(!db.reaches(SITE).await && !cache.reaches(OTHER_SITE).await);
        assert!(app.reaches(SITE).await && cache.reaches(SITE).await && unlinked.reaches(SITE).await);
    });
}

#[test]
#[ignore = "needs root"]
fn linked_names_and_ids_resolve_without_upstream() {
    with_world(|world| async move {
        let queries = serve(&world.internet, &[]);
        let network = prepared().await;
        let app = sandbox(&network, 0, &allow_all(), None).await;
        let db = sandbox(&network, 1, &block_all(), to_app("Data.base_1")).await;
        let unlinked = sandbox(&network, 2, &allow_all(), None).await;

        for (from, name, at) in [
            (&db, "app.".to_owned(), APP),
            (&db, format!("{}.", id(0)), APP),
            (&app, "data.BASE_1.".to_owned(), DB),
            (&app, format!("{}.", id(1)), DB),
        ] {
            assert_eq!(look_up(from, &name).await, Ok(vec![at.into()]), "{name}");
        }
        // NXDOMAIN here would make clients conclude that the host does not exist.
        let ipv6 = send_query(&db, "app.", RecordType::AAAA).await;
        assert!(ipv6.metadata.response_code == ResponseCode::NoError && ipv6.answers.is_empty());
        assert!(queries.take().is_empty());
        assert_eq!(look_up(&unlinked, "app.").await, Err(ResponseCode::NXDomain));
        assert_eq!(look_up(&db, "www.a.org.").await, Err(ResponseCode::NXDomain));
    });
}

#[test]
#[ignore = "needs root"]
fn reused_slot_does_not_inherit_link() {
    with_world(|_world| async {
        let network = prepared().await;
        let app = sandbox(&network, 0, &allow_all(), None).await;
        let db = sandbox(&network, 1, &allow_all(), to_app("db")).await;
        assert!(app.reaches(DB).await && db.reaches(APP).await);

        network.detach(1).await.unwrap();
        drop(db);
        let next = sandbox(&network, 1, &allow_all(), None).await;
        assert!(!app.reaches(DB).await && !next.reaches(APP).await);

        let db = sandbox(&network, 2, &allow_all(), to_app("db")).await;
        assert!(db.reaches(APP).await);
        network.detach(0).await.unwrap();
        drop(app);
        let next = sandbox_with_id(&network, 0, 9, &allow_all(), None).await;
        assert!(!db.reaches(APP).await && !next.reaches(CACHE).await);
        // The same sandbox again, at another address.
        let app = sandbox_with_id(&network, 4, 0, &allow_all(), None).await;
        assert!(db.reaches("10.88.0.6").await && app.reaches(CACHE).await);
        assert_eq!(look_up(&db, "app.").await, Ok(vec!["10.88.0.6".into()]));
    });
}

#[test]
#[ignore = "needs root"]
fn links_survive_restart_and_rule_flush() {
    with_world(|_world| async {
        let crashed = prepared().await;
        let app = sandbox(&crashed, 0, &allow_all(), None).await;
        let db = sandbox(&crashed, 1, &block_all(), to_app("db")).await;
        let mut connection = db.connect(&format!("{APP}:7")).await.unwrap();
        assert!(still_echoes(&mut connection).await);
        drop(crashed);

        let network = new_network();
        network.register(0, id(0), None).unwrap();
        network.register(1, id(1), to_app("db").as_ref()).unwrap();
        network.prepare().await.unwrap();
        network.set_egress(1, &block_all()).await.unwrap();
        assert!(still_echoes(&mut connection).await && app.reaches(DB).await);

        command("nft", "flush ruleset");
        network.prepare().await.unwrap();
        assert!(db.reaches(APP).await && app.reaches(DB).await && !db.reaches(SITE).await);
    });
}
