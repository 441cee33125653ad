//! Builds the Java keystore. Java reads neither the system CA bundle nor a variable that points to it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sha1::{Digest, Sha1};

pub(super) const OPTIONS: &str = "JAVA_TOOL_OPTIONS";
/// The conventional password for keystores that hold no secrets.
const PASSWORD: &str = "changeit";
const MAGIC: u32 = 0xfeed_feed;
const VERSION: u32 = 2;
const TRUSTED_CERTIFICATE: u32 = 2;

/// Returns whether the user has already configured a trust store, which must not be overridden.
pub(super) fn has_store(options: &str) -> bool {
    options.contains("-Djavax.net.ssl.trustStore=")
}

pub(super) fn with_store(options: &str, store: &str) -> String {
    let flags = format!("-Djavax.net.ssl.trustStore={store} -Djavax.net.ssl.trustStoreType=jks");
    [options, &flags].join(" ").trim_start().to_owned()
}

/// Converts a PEM bundle to a JKS keystore.
pub(super) fn build_keystore(authorities_pem: &str) -> Vec<u8> {
    let certificates = certificates(authorities_pem);
    let mut store: Vec<u8> = [MAGIC, VERSION, certificates.len() as u32].map(u32::to_be_bytes).concat();
    for (number, certificate) in certificates.iter().enumerate() {
        store.extend(TRUSTED_CERTIFICATE.to_be_bytes());
        write_string(&mut store, &format!("authority{number}"));
        store.extend(0u64.to_be_bytes());
        write_string(&mut store, "X.509");
        store.extend((certificate.len() as u32).to_be_bytes());
        store.extend(certificate);
    }
    let mut digest = Sha1::new();
    digest.update(PASSWORD.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<u8>>());
    digest.update(b"Mighty Aphrodite");
    digest.update(&store);
    store.extend(digest.finalize());
    store
}

fn write_string(store: &mut Vec<u8>, text: &str) {
    store.extend((text.len() as u16).to_be_bytes());
    store.extend(text.as_bytes());
}

/// Decodes the certificates of a PEM bundle.
pub(super) fn certificates(pem: &str) -> Vec<Vec<u8>> {
    let blocks = pem.split("-----BEGIN CERTIFICATE-----").skip(1);
    let encoded = blocks.filter_map(|block| block.split("-----END").next());
    let encoded = encoded.map(|block| block.chars().filter(|c| !c.is_whitespace()).collect::<String>());
    encoded.filter_map(|block| STANDARD.decode(block).ok()).collect()
}

#[cfg(test)]
mod clients {
    use super::*;

    #[test]
    #[ignore = "deploy/test.sh clients"]
    fn keytool_lists_every_certificate() {
        let authorities = std::fs::read_to_string("/etc/ssl/certs/ca-certificates.crt").unwrap();
        let store = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&store, build_keystore(&authorities)).unwrap();

        let mut keytool = std::process::Command::new("keytool");
        keytool.args(["-list", "-storetype", "jks", "-storepass", PASSWORD, "-keystore"]).arg(store.path());
        let output = keytool.output().expect("run Java's keytool");

        let count = String::from_utf8_lossy(&output.stdout).matches("trustedCertEntry").count();
        assert!(count > 0 && count == authorities.matches("BEGIN CERTIFICATE").count(), "{output:?}");
    }
}
