//! Tests for the stored settings.

use super::*;

const FILE_LOGIN: &str =
    "login = { issuer = 'https://old', client_id = 'c', domains = ['a.org'], client_secret_file = '/s' }";
const LOGIN: &str = "login.issuer=https://new login.client_id=1";

fn file(extra: &str) -> Config {
    toml::from_str(&format!("{CLEAN_NODE}\n{extra}")).unwrap()
}

fn set(pairs: &str, extra: &str) -> Result<StoredSettings> {
    let pairs = pairs.split(' ').map(|pair| pair.split_once('=').unwrap());
    let values = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    StoredSettings::default().changed(values, &[], &file(extra))
}

#[test]
fn invalid_changes_are_explained() {
    for (pairs, expected) in [
        ("login.isuer=x", "there is no setting login.isuer"),
        ("runtime.runsc=/x", "change it in node.toml"),
        ("certificate.dns_hook=/x", "change it in node.toml"),
        ("login.client_secret_file=/x", "set login.client_secret instead"),
        ("login.client_secret=x", "issuer"),
        ("names_per_region=maybe", "names_per_region must be"),
        ("webhooks.allow=x", "webhooks.allow"),
        ("timing.self_fence_after_ms=30000", "must be below"),
        ("timing.node_heartbeat_ms=0", "from 100 to 1000"),
        ("timing.election_max_ms=3000 timing.no_leader_ms=6000", "at least 7000"),
        ("mail.server=smtp://u:p@host", "must not contain credentials"),
    ] {
        let error = format!("{:#}", set(pairs, "").map(drop).unwrap_err());
        assert!(error.contains(expected), "{pairs}: {error}");
    }
}

#[test]
fn every_storable_section_overrides_the_file_until_it_is_unset() {
    let pairs = format!(
        "{LOGIN} mail.server=smtp://m mail.from=a@a.org names_per_region=true linux_vm_class=vm \
         webhooks.allow=10.0.0.0/8 timing.no_leader_ms=9000 default_labels=[{{image='*',labels={{a='b'}}}}] \
         certificate.acme=https://ca certificate.names=a.org backups_optional=true e2b_image_key=image"
    );
    let (stored, file) = (set(&pairs, "").unwrap(), file("webhooks.allow = ['192.0.2.1']"));

    let (before, after) = (StoredSettings::default().values(&file).unwrap(), stored.values(&file).unwrap());

    let changed = after.keys().filter(|key| before.get(*key) != after.get(*key));
    assert_eq!(changed.map(|key| section(key)).collect::<BTreeSet<_>>(), BTreeSet::from(STORABLE));
    let unset = stored.changed(BTreeMap::new(), &STORABLE.map(str::to_owned), &file).unwrap();
    assert_eq!(unset.values(&file).unwrap(), before);
}

#[test]
fn a_stored_table_neither_drops_nor_borrows_settings_of_the_file() {
    let error = set(LOGIN, FILE_LOGIN).map(drop).unwrap_err().to_string();
    assert!(error.ends_with("also set login.client_secret, login.domains"), "{error}");

    let stored = set(&format!("{LOGIN} login.domains=a.org login.client_secret=s3"), FILE_LOGIN).unwrap();

    assert_eq!(stored.applied_to(&file(FILE_LOGIN)).unwrap().login.unwrap().client_secret_file, None);
    assert_eq!(stored.values(&file("")).unwrap()[LOGIN_SECRET], HIDDEN);
}

#[test]
fn a_node_keeps_its_other_timeouts_unless_they_contradict_the_stored_ones() {
    let stored = set("timing.node_down_after_ms=8000", "").unwrap();
    for (own, expected) in [(5_000, 5_000), (30_000, 4_000)] {
        let file = file(&format!("timing = {{ self_fence_after_ms = {own}, node_down_after_ms = 40000 }}"));
        let timing = stored.applied_to(&file).unwrap().timing;
        assert_eq!((timing.self_fence_after_ms, timing.node_down_after_ms), (expected, 8_000));
    }
}

#[test]
fn a_joining_node_needs_no_stored_setting_and_starts_with_the_stored_timing() {
    let (stored, own) = (set(&format!("{LOGIN} timing.no_leader_ms=9000"), "").unwrap(), file(FILE_LOGIN));

    let explicit: Settings = "timing.no_leader_ms = 5000".parse().unwrap();
    let inherited = stored.for_joining_node(&own, &own.region, explicit).unwrap();

    assert_eq!(inherited.get("login"), None);
    let copy = StoredSettings::from_timing_copy(&inherited.to_string().parse().unwrap());
    assert_eq!(copy.applied_to(&file("")).unwrap().timing.no_leader_ms, 9_000);
}
