//! Tests blob and name exchange between real stores over a simulated network with node crashes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::{NodeId, OrganizationId};
use atoll_images::store::{Origin, Reference, Registries, Store, StoreConfig};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::StreamHandler;
use atoll_mesh::sim::{NetworkConditions, SimNetwork};
use atoll_mesh::stream::{StreamHeader, read_message, write_message};
use atoll_runtime::Digest;
use serde_json::json;
use tokio::io::AsyncReadExt;

use super::*;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const BIG_BYTES: usize = 6_000_000;

struct Handler(BlobServer);

#[async_trait]
impl StreamHandler for Handler {
    async fn handle(&self, _peer: NodeId, header: StreamHeader, stream: ByteStream) {
        assert_eq!(header, StreamHeader::Blob);
        let _ = self.0.serve(stream).await;
    }
}

/// A cluster of stores.
struct StoreCluster {
    network: SimNetwork,
    nodes: Vec<(NodeId, Store, PeerStores)>,
    dir: tempfile::TempDir,
}

impl StoreCluster {
    fn new() -> StoreCluster {
        let dir = tempfile::tempdir().unwrap();
        let network = SimNetwork::new(11, NetworkConditions::reliable());
        let ids = [ONE, TWO, THREE];
        let nodes = ids.map(|node_id| {
            let store = store_at(&dir.path().join(node_id.to_string()));
            let others = ids.into_iter().filter(|other| *other != node_id).collect::<Vec<_>>();
            let peers = PeerStores::new(network.link(node_id), move || others.clone());
            store.set_peers(Arc::new(peers.clone()));
            (node_id, store, peers)
        });
        let cluster = StoreCluster { network, nodes: nodes.into(), dir };
        for (node_id, ..) in &cluster.nodes {
            cluster.start(*node_id);
        }
        cluster
    }

    fn start(&self, node_id: NodeId) {
        let store = self.store(node_id).clone();
        let server = BlobServer::new(store.clone(), Arc::new(BlobAccess::new(store)))
            .with_daemons(self.dir.path().join(format!("daemons-{node_id}")));
        self.network.start(node_id, Arc::new(Handler(server)));
    }

    fn store(&self, node_id: NodeId) -> &Store {
        &self.nodes.iter().find(|(id, ..)| *id == node_id).unwrap().1
    }

    fn peers(&self, node_id: NodeId) -> &PeerStores {
        &self.nodes.iter().find(|(id, ..)| *id == node_id).unwrap().2
    }
}

fn store_at(dir: &Path) -> Store {
    let (dir, seeds, registries) = (dir.to_owned(), vec![], Registries::default());
    Store::open(StoreConfig { dir, seeds, registries }).unwrap()
}

fn big() -> Vec<u8> {
    (0..BIG_BYTES).map(|n| (n * 31 % 251) as u8).collect()
}

fn organization(n: u128) -> OrganizationId {
    OrganizationId(uuid::Uuid::from_u128(n))
}

fn name(organization_id: OrganizationId, tag: &str) -> Reference {
    Reference::local(&organization_id.to_string(), "app", tag.parse().unwrap()).unwrap()
}

/// Stores a single-layer image, and returns its manifest and layer digests.
async fn image(store: &Store, layer: &[u8]) -> (Digest, Digest) {
    let layer = (store.put_bytes(layer).await.unwrap(), layer.len());
    let config = (store.put_bytes(b"{}").await.unwrap(), 2);
    let part = |(digest, size): (Digest, usize)| json!({"mediaType": "x", "digest": digest, "size": size});
    let manifest = json!({"schemaVersion": 2, "config": part(config), "layers": [part(layer)]});
    (store.put_manifest(manifest.to_string().as_bytes()).await.unwrap().0, layer.0)
}

#[tokio::test(start_paused = true)]
async fn daemon_is_fetched_from_a_node_that_has_run_it() {
    let cluster = StoreCluster::new();
    let (dir, digest) = (cluster.dir.path().join(format!("daemons-{THREE}")), Digest::of(b"older"));
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join(digest.hex()), "older").unwrap();

    let (file, _) = cluster.store(ONE).fetch_by_digest(digest).await.unwrap();

    assert_eq!(std::io::read_to_string(file).unwrap(), "older");
}

#[tokio::test(start_paused = true)]
async fn blob_is_fetched_from_its_holder() {
    let cluster = StoreCluster::new();
    let digest = cluster.store(THREE).put_bytes(&big()).await.unwrap();

    let (mut file, bytes) = cluster.store(ONE).fetch_by_digest(digest).await.unwrap();

    let mut content = Vec::new();
    std::io::Read::read_to_end(&mut file, &mut content).unwrap();
    assert_eq!((content, bytes), (big(), BIG_BYTES as u64));
    assert!(cluster.store(TWO).open_local(&digest).is_none());
}

#[tokio::test(start_paused = true)]
async fn corrupt_replica_is_dropped_and_another_is_used() {
    let cluster = StoreCluster::new();
    let digest = cluster.store(TWO).put_bytes(&big()).await.unwrap();
    // The last known holder is queried first.
    cluster.peers(ONE).read(digest, 0).await.unwrap();
    cluster.store(THREE).put_bytes(&big()).await.unwrap();
    let path = cluster.dir.path().join(TWO.to_string()).join("blobs/sha256").join(digest.hex());
    std::fs::write(path, vec![1; BIG_BYTES]).unwrap();

    let (file, _) = cluster.store(ONE).fetch_by_digest(digest).await.unwrap();

    assert!(std::io::Read::bytes(std::io::BufReader::new(file)).map(Result::unwrap).eq(big()));
    assert!(cluster.store(TWO).open_local(&digest).is_none());
}

#[tokio::test(start_paused = true)]
async fn blob_can_be_read_from_offset() {
    let cluster = StoreCluster::new();
    let digest = cluster.store(TWO).put_bytes(b"0123456789").await.unwrap();

    for (from, rest) in [(0, "0123456789"), (7, "789"), (10, ""), (11, "")] {
        let (bytes, mut reader) = cluster.peers(ONE).read(digest, from).await.unwrap();
        let mut content = String::new();
        reader.read_to_string(&mut content).await.unwrap();
        assert_eq!((bytes, content.as_str()), (10, rest), "{from}");
    }
}

#[tokio::test(start_paused = true)]
async fn transfer_resumes_when_sender_crashes() {
    let cluster = StoreCluster::new();
    let digest = cluster.store(TWO).put_bytes(&big()).await.unwrap();
    cluster.store(THREE).put_bytes(&big()).await.unwrap();
    let (_, mut reader) = cluster.peers(ONE).read(digest, 0).await.unwrap();
    let mut content = vec![0; 1_000_000];
    reader.read_exact(&mut content).await.unwrap();

    // Crash whichever node is sending.
    let offer = cluster.peers(ONE).find(digest).await.unwrap();
    cluster.network.crash(offer.peer);
    reader.read_to_end(&mut content).await.unwrap();

    assert!(content == big(), "{} bytes", content.len());
}

#[tokio::test(start_paused = true)]
async fn only_copy_is_fetched_from_a_node_that_has_just_restarted() {
    let cluster = StoreCluster::new();
    let digest = cluster.store(TWO).put_bytes(b"{}").await.unwrap();
    cluster.network.crash(TWO);
    let error = cluster.store(ONE).config_json(&digest).await.unwrap_err().to_string();
    assert!(error.contains("try again when all nodes are up"), "{error}");

    cluster.start(TWO);

    assert_eq!(cluster.store(ONE).config_json(&digest).await.unwrap(), b"{}");
}

#[tokio::test(start_paused = true)]
async fn crash_of_only_holder_fails_and_reports_the_node() {
    let cluster = StoreCluster::new();
    let digest = cluster.store(TWO).put_bytes(&big()).await.unwrap();
    let (_, mut reader) = cluster.peers(ONE).read(digest, 0).await.unwrap();
    let mut content = vec![0; 1_000_000];
    reader.read_exact(&mut content).await.unwrap();
    cluster.network.crash(TWO);
    let deadline = Duration::from_secs(60);

    let rest = tokio::time::timeout(deadline, reader.read_to_end(&mut content)).await.expect("timed out");
    let found = tokio::time::timeout(deadline, cluster.peers(ONE).find(digest)).await.expect("timed out");

    assert!(rest.is_err());
    assert_eq!(found.err(), Some(UnreachablePeers(vec![TWO])));
    let fetched = cluster.store(ONE).fetch_by_digest(digest).await;
    assert!(matches!(fetched, Err(atoll_images::store::StoreError::NotFound(_))), "{fetched:?}");

    cluster.start(TWO);
    tokio::time::advance(Duration::from_secs(10)).await;
    assert!(cluster.store(ONE).fetch_by_digest(digest).await.is_ok(), "the holder has restarted");
}

#[tokio::test(start_paused = true)]
async fn busy_holder_is_retried() {
    let cluster = StoreCluster::new();
    let digest = cluster.store(TWO).put_bytes(&big()).await.unwrap();
    // Occupy all transfer permits with unaccepted offers.
    let mut offers = Vec::new();
    for _ in 0..24 {
        offers.push(cluster.peers(THREE).find(digest).await.unwrap());
    }

    let (mut file, _) = cluster.store(ONE).fetch_by_digest(digest).await.unwrap();

    let mut content = Vec::new();
    std::io::Read::read_to_end(&mut file, &mut content).unwrap();
    assert!(content == big());
}

#[tokio::test(start_paused = true)]
async fn latest_name_record_wins() {
    let cluster = StoreCluster::new();
    let name = name(organization(1), "v1");
    let (old, new) = (Digest::of(b"old"), Digest::of(b"new"));
    let first = cluster.store(TWO).set_name(&name, old, Origin::Given).unwrap();
    let resolve = async |node: NodeId| cluster.store(node).latest_name(&name).await.map(|named| named.digest);

    assert_eq!([resolve(ONE).await, resolve(TWO).await, resolve(THREE).await], [Some(old); 3]);
    let second = cluster.store(THREE).set_name_after(&name, new, Origin::Given, first.set_ms).unwrap();
    assert_eq!([resolve(ONE).await, resolve(TWO).await, resolve(THREE).await], [Some(new); 3]);

    cluster.peers(THREE).announce(&second).await;
    assert_eq!(
        cluster.store(TWO).local_name(&name).unwrap().digest,
        new,
        "a node that has the name updates it"
    );
    assert!(cluster.store(ONE).local_name(&name).is_none(), "a node without the name does not store it");

    let tombstone = cluster.store(ONE).set_name_after(&name, new, Origin::Removed, second.set_ms).unwrap();
    assert_eq!([resolve(ONE).await, resolve(TWO).await, resolve(THREE).await], [None; 3]);
    cluster.peers(ONE).announce(&tombstone).await;
    cluster.network.crash(ONE);
    assert_eq!(
        [resolve(TWO).await, resolve(THREE).await],
        [None; 2],
        "nodes that had the name keep the tombstone"
    );
}

#[tokio::test(start_paused = true)]
async fn organization_can_access_only_blobs_of_its_images() {
    let cluster = StoreCluster::new();
    let (manifest, layer) = image(cluster.store(TWO), b"a layer").await;
    let (ours, theirs) = (organization(1), organization(2));
    cluster.store(TWO).set_name(&name(ours, "v1"), manifest, Origin::Given).unwrap();

    for digest in [manifest, layer] {
        assert_eq!(cluster.peers(ONE).check_access(ours, digest).await, Ok(()));
        assert_eq!(cluster.peers(ONE).check_access(theirs, digest).await, Err(UnreachablePeers::default()));
    }
    assert_eq!(
        cluster.peers(ONE).check_access(ours, Digest::of(b"other")).await,
        Err(UnreachablePeers::default())
    );
}

#[tokio::test]
async fn push_grants_access_and_removal_revokes_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let access = BlobAccess::new(store.clone());
    let (ours, theirs) = (organization(1), organization(2));
    let (manifest, layer) = image(&store, b"a layer").await;
    let pushed = store.put_bytes(b"pushed").await.unwrap();
    access.record_push(ours, pushed);

    assert!(access.check_local(ours, pushed).await.unwrap());
    assert!(!access.check_local(theirs, pushed).await.unwrap());
    assert!(!access.check_local(ours, layer).await.unwrap());
    store.set_name(&name(ours, "v1"), manifest, Origin::Given).unwrap();
    access.invalidate(ours);
    assert!(access.check_local(ours, layer).await.unwrap());
    store.set_name(&name(ours, "v1"), manifest, Origin::Removed).unwrap();
    access.invalidate(ours);
    assert!(!access.check_local(ours, layer).await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn malformed_request_closes_only_its_stream() {
    let cluster = StoreCluster::new();
    let digest = cluster.store(TWO).put_bytes(b"a blob").await.unwrap();
    let open = || cluster.network.link(ONE);
    let mut stream = open().open(TWO, StreamHeader::Blob, Duration::from_secs(1)).await.unwrap();
    write_message(&mut stream, "no question").await.unwrap();
    assert!(read_message::<_, BlobResponse>(&mut stream, 1000).await.is_err());
    let mut stream = open().open(TWO, StreamHeader::Blob, Duration::from_secs(1)).await.unwrap();
    write_message(&mut stream, &BlobRequest::NameRecord { name: "../..".to_owned() }).await.unwrap();
    assert!(read_message::<_, BlobResponse>(&mut stream, 1000).await.is_err());
    // Open a stream without sending a request.
    let mut stream = open().open(TWO, StreamHeader::Blob, Duration::from_secs(1)).await.unwrap();
    assert!(read_message::<_, BlobResponse>(&mut stream, 1000).await.is_err());

    assert_eq!(cluster.peers(ONE).find(digest).await.unwrap().bytes, 6);
}
