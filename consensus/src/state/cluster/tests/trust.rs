//! Tests for CA and secret rotation.

use super::*;

fn introduce(state: &ClusterState, pem: &str) -> ClusterCommand {
    let before = state.identity.as_ref().map(|identity| identity.sealed_ca_key.clone()).unwrap_or_default();
    ClusterCommand::IntroduceCa { certificate_pem: pem.into(), before, sealed_key: pem.as_bytes().to_vec() }
}

impl World {
    /// Reports that the node has completed the current rotation stage.
    fn complete_stage(&mut self, node: u64) {
        let cas = self.state.target_cas();
        self.accept(ClusterCommand::NoteCas { node_id: NodeId(node), cas });
    }

    fn signing_ca(&self) -> &str {
        &self.state.identity.as_ref().unwrap().ca_certificate_pem
    }
}

pub(super) fn any_command() -> impl Strategy<Value = ClusterCommand> {
    let a_key = || vec(0..3u8, 1);
    prop_oneof![
        (0..3u8, a_key()).prop_map(|(n, before)| {
            ClusterCommand::IntroduceCa { certificate_pem: n.to_string(), before, sealed_key: vec![n] }
        }),
        (0..3u8).prop_map(|n| {
            let (thumbprint, directory) = (n.to_string(), "https://a.example".to_owned());
            let account = AcmeAccountRecord { directory, thumbprint, sealed_credentials: vec![n] };
            ClusterCommand::Acme(Box::new(AcmeCommand::PutAccount(account)))
        }),
        (1..=5u64, 0..3u32, 0..3u32).prop_map(|(node, certified_by, newest_trusted)| {
            ClusterCommand::NoteCas { node_id: NodeId(node), cas: NodeCas { certified_by, newest_trusted } }
        }),
        (a_key(), a_key()).prop_map(|(before, after)| ClusterCommand::ReplaceSshHostKey { before, after }),
        a_key().prop_map(|secret| ClusterCommand::ReplaceSecret { secret, resealed: Vec::new() }),
    ]
}

#[test]
fn ca_rotation_advances_when_all_nodes_report() {
    let mut world = World::bootstrapped(2);
    world.accept(admit(Some("t"), 2, record("n2", "eu"), NOW_MS));
    world.accept(introduce(&world.state, "new"));
    world.reject(introduce(&world.state, "another"), CaIsBeingReplaced);

    world.complete_stage(1);
    assert_eq!((world.signing_ca(), world.state.nodes_blocking_ca_rotation()), ("pem", vec![NodeId(2)]));
    world.complete_stage(2);
    assert_eq!(
        (world.signing_ca(), world.state.nodes_blocking_ca_rotation()),
        ("new", vec![NodeId(1), NodeId(2)])
    );
    assert_eq!(world.state.ca_change.as_ref().unwrap().other_pem(), "pem");
    assert_eq!(world.state.sealed()[&Sealed::CaKey], b"new");

    world.complete_stage(1);
    world.complete_stage(2);
    assert_eq!((world.signing_ca(), &world.state.ca_change), ("new", &None));
}

#[test]
fn dead_node_blocks_ca_rotation_until_removed() {
    let mut world = World::bootstrapped(2);
    world.accept(admit(Some("t"), 2, record("n2", "eu"), NOW_MS));
    world.accept(introduce(&world.state, "new"));
    world.complete_stage(1);

    world.accept(ClusterCommand::RemoveNode { node_id: NodeId(2), now_ms: NOW_MS });

    assert_eq!((world.signing_ca(), world.state.nodes_blocking_ca_rotation()), ("new", vec![NodeId(1)]));
}

#[test]
fn secret_rotation_must_reseal_every_value() {
    let mut world = World::bootstrapped(1);
    let reseal = |state: &ClusterState| {
        let all = state.sealed().into_iter();
        all.map(|(id, before)| Resealed { id, after: [&before[..], b"'"].concat(), before }).collect()
    };
    let replace = |resealed| ClusterCommand::ReplaceSecret { secret: vec![9], resealed };
    let early: Vec<Resealed> = reseal(&world.state);
    world.accept(put_organization(1));
    let registry = catalogue::registry(1);
    world.accept(ClusterCommand::PutRegistry { registry_id: uuid::Uuid::nil(), registry: registry.clone() });
    let account = AcmeAccountRecord {
        directory: "https://a.example".into(),
        thumbprint: "t".into(),
        sealed_credentials: vec![5],
    };
    world.accept(ClusterCommand::Acme(Box::new(AcmeCommand::PutAccount(account))));
    let public = PublicCertificateRecord {
        chain_pem: "c".into(),
        sealed_key: vec![6],
        names: vec!["a.example".into()],
        directory: "https://a.example".into(),
    };
    world.accept(ClusterCommand::Acme(Box::new(AcmeCommand::PutCertificate(public))));
    let secret = Box::new(catalogue::secret(1, "a"));
    world.accept(ClusterCommand::PutSecret { secret_id: uuid::Uuid::nil(), before: None, secret });
    let (bucket_id, bucket) = (buckets::bucket_id(1), Box::new(buckets::bucket(1, "a")));
    world.accept(ClusterCommand::PutBucket { bucket_id, bucket });

    world.reject(replace(early), SealedChanged);
    let (resealed, early_ca) = (reseal(&world.state), introduce(&world.state, "new"));
    world.accept(replace(resealed));
    // The new CA's key is sealed with the previous secret.
    world.reject(early_ca, SealedChanged);

    assert_eq!(world.state.new_secrets, [[9]]);
    assert_eq!(world.state.sealed()[&Sealed::SshHostKey], [2, b'\'']);
    let password = &world.state.sealed()[&Sealed::RegistryPassword(uuid::Uuid::nil())];
    assert_eq!(*password, [&registry.sealed_password[..], b"'"].concat());
    assert_eq!(world.state.sealed()[&Sealed::Secret(uuid::Uuid::nil())], [7, 7, 7, b'\'']);
    assert_eq!(world.state.sealed()[&Sealed::AcmeAccount], [5, b'\'']);
    assert_eq!(world.state.sealed()[&Sealed::PublicKey], [6, b'\'']);
    assert_eq!(world.state.sealed()[&Sealed::BucketKey(bucket_id)], [3, 3, 3, b'\'']);
}
