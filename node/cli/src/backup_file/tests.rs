use atoll_certs::seal::ClusterSecret;
use atoll_consensus::state::cluster::ClusterState;
use atoll_images::store::StoreConfig;
use serde_json::json;

use super::*;

fn state(taken_at_ms: u64) -> Vec<u8> {
    let backup = Backup {
        taken_at_ms,
        version: "1".into(),
        secret: ClusterSecret::generate(),
        cluster: ClusterState::default(),
        regions: BTreeMap::new(),
        tags: None,
        checkpoints_awaited: BTreeSet::new(),
        diskless: BTreeSet::new(),
        file_settings: None,
        saves: None,
    };
    wire::encode(&backup).unwrap()
}

fn new_file() -> Sealer<Vec<u8>> {
    let mut file = Sealer::new(Vec::new(), "passphrase").unwrap();
    write_state(&mut file, &state(1)).unwrap();
    file
}

fn write_blob(file: &mut Sealer<Vec<u8>>, digest: Digest, content: &[u8]) -> Digest {
    write_blob_header(file, &digest, content.len() as u64).unwrap();
    file.write_all(content).unwrap();
    digest
}

fn descriptor(digest: Digest) -> serde_json::Value {
    json!({ "digest": digest, "size": 1 })
}

fn write_json(file: &mut Sealer<Vec<u8>>, json: &serde_json::Value) -> Digest {
    let json = json.to_string();
    write_blob(file, Digest::of(json.as_bytes()), json.as_bytes())
}

/// Writes an image whose layer should have `content`, but has `written`. Returns the digest of its manifest.
fn write_image(file: &mut Sealer<Vec<u8>>, content: &[u8], written: &[u8]) -> Digest {
    let layer = descriptor(write_blob(file, Digest::of(content), written));
    let config = descriptor(write_json(file, &json!({})));
    write_json(file, &json!({ "schemaVersion": 2, "config": config, "layers": [layer] }))
}

async fn read(file: &[u8], store: Option<&Store>) -> Contents {
    BackupFile::open(file, "passphrase").unwrap().read(store).await.unwrap()
}

#[tokio::test]
async fn a_blob_with_the_wrong_digest_affects_only_its_images() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreConfig { dir: dir.path().into(), ..StoreConfig::default() }).unwrap();
    let mut file = new_file();
    let damaged = write_image(&mut file, b"one", b"One");
    write_newer_state(&mut file, &state(2)).unwrap();
    let intact = write_image(&mut file, b"two", b"two");
    let manifests = [intact, damaged].map(descriptor);
    let index = write_json(&mut file, &json!({ "schemaVersion": 2, "manifests": manifests }));

    let contents = read(&file.finish().unwrap(), Some(&store)).await;

    assert_eq!((contents.backup.taken_at_ms, contents.is_damaged), (2, true));
    let gap = Err(Gap::Missing(vec![Digest::of(b"one")]));
    let checked = [intact, damaged, index].map(|image| contents.blobs.check_image(image));
    assert_eq!(checked, [Ok(()), gap.clone(), gap]);
    assert_eq!([intact, damaged].map(|image| store.has_replica(image)), [true, false]);
}

#[tokio::test]
async fn a_damaged_part_of_the_file_affects_only_the_images_in_it() {
    let mut file = new_file();
    let before = write_image(&mut file, b"before", b"before");
    // The end of this layer poses as an empty blob and a newer state.
    let (empty, forged) = (Digest::of(b"").to_string(), state(666));
    let length = (forged.len() as u64).to_be_bytes();
    let layer =
        [&vec![0; 2 << 20], empty.as_bytes(), &[0; 8], &NEWER_STATE_MARKER, &length, &forged].concat();
    let large = write_image(&mut file, &layer, &layer);
    let after = write_image(&mut file, b"after", b"after");
    let file = file.finish().unwrap();
    let mut flipped = file.clone();
    flipped[3 << 19] ^= 1;

    for (file, expected) in [(&flipped[..], [true, false, true]), (&file[..3 << 19], [true, false, false])] {
        let contents = read(file, None).await;

        assert_eq!((contents.backup.taken_at_ms, contents.is_damaged), (1, true));
        assert_eq!([before, large, after].map(|image| contents.blobs.check_image(image).is_ok()), expected);
    }
}
