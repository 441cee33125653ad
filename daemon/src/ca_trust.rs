//! Installs the sandbox's CA certificate, with which the node intercepts TLS connections to inject secrets.
//! Each TLS stack looks for CAs in a different place:
//!
//! ```text
//!   curl, git, Go, wget      the system bundle            ┐
//!   Python, Ruby, OpenSSL    the bundle or its directory  ├ files, so they also work under sudo and cron
//!   update-ca-certificates   /usr/local/share             ┘
//!   requests, Node.js, AWS   environment variables
//!   Java                     a separate keystore, selected by an environment variable
//! ```

mod java;

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use atoll_api::daemon::Trust;

use crate::exec::environment::Variables;

/// Locations of the system CA bundle in common distributions.
const SYSTEM_BUNDLES: [&str; 4] = [
    "etc/ssl/certs/ca-certificates.crt",
    "etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "etc/ssl/ca-bundle.pem",
    "etc/ssl/cert.pem",
];
/// Directories from which the system bundle is regenerated, each with the file name to use.
const ANCHOR_DIRS: [(&str, &str); 2] = [
    ("usr/local/share", "ca-certificates/atoll-secrets.crt"),
    ("etc/pki/ca-trust/source/anchors", "atoll-secrets.pem"),
];
/// OpenSSL's hashed certificate directory, and the subject hash of `SANDBOX_AUTHORITY_NAME` in `atoll-certs`.
const HASHED_CERT: (&str, &str) = ("etc/ssl/certs", "530d7708.0");
const ATOLL_CERT_DIR: &str = "etc/ssl/atoll";
const BEGIN: &str = "# Atoll: the authority of this sandbox's secrets\n";
const END: &str = "# Atoll: end\n";

/// Variables that point to a complete CA bundle. Those in `EXTRA_CA_VARIABLES` point to additional
/// certificates.
const BUNDLE_VARIABLES: [&str; 7] = [
    "SSL_CERT_FILE",
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "PIP_CERT",
];
const EXTRA_CA_VARIABLES: [&str; 2] = ["NODE_EXTRA_CA_CERTS", "DENO_CERT"];

/// Installs the CA and returns variables that override those of `sandbox` and the image. If the files cannot
/// be written, the sandbox runs without working secrets.
pub fn install(trust: Option<&Trust>, sandbox: &Variables) -> Variables {
    let Some(trust) = trust else { return Variables::new() };
    let get_var = |name: &str| sandbox.get(name).cloned().or_else(|| std::env::var(name).ok());
    install_at(Path::new("/"), trust, get_var).unwrap_or_else(|error| {
        tracing::warn!(%error, "secrets are unusable: cannot install the sandbox's CA certificate");
        Variables::new()
    })
}

fn install_at(root: &Path, trust: &Trust, get_var: impl Fn(&str) -> Option<String>) -> io::Result<Variables> {
    let bundle = SYSTEM_BUNDLES.iter().map(|bundle| root.join(bundle)).find(|bundle| bundle.is_file());
    let bundle = bundle.unwrap_or_else(|| root.join(SYSTEM_BUNDLES[0]));
    let authorities = add_to_bundle(&bundle, trust)?;
    let ca_file = root.join(ATOLL_CERT_DIR).join("authority.pem");
    write_atomically(&ca_file, trust.authority_pem.as_bytes())?;
    for (dir, name) in ANCHOR_DIRS.into_iter().chain([HASHED_CERT]) {
        let copy = root.join(dir).join(name);
        if root.join(dir).is_dir()
            && let Err(error) = write_atomically(&copy, trust.authority_pem.as_bytes())
        {
            tracing::warn!(%error, copy = %copy.display(), "cannot install the sandbox's CA certificate for some programs");
        }
    }
    // The user may have configured custom CAs, such as a corporate one, which must remain trusted.
    let extend_custom = |name: &str| {
        let custom = get_var(name)
            .map(|custom| root.join(custom.trim_start_matches('/')))
            .filter(|custom| custom.is_file())?;
        let copy = root.join(ATOLL_CERT_DIR).join(format!("{name}.pem"));
        let custom = String::from_utf8_lossy(&fs::read(custom).ok()?).into_owned();
        write_atomically(
            &copy,
            with_sandbox_ca(&extract_certificates(&custom), &trust.authority_pem).as_bytes(),
        )
        .ok()?;
        Some(copy)
    };
    let default_bundle = extend_custom(BUNDLE_VARIABLES[0]).unwrap_or(bundle);
    let bundle_vars =
        BUNDLE_VARIABLES.map(|name| (name, extend_custom(name).unwrap_or_else(|| default_bundle.clone())));
    let extra_ca_vars =
        EXTRA_CA_VARIABLES.map(|name| (name, extend_custom(name).unwrap_or_else(|| ca_file.clone())));
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let mut variables: Variables = bundle_vars
        .into_iter()
        .chain(extra_ca_vars)
        .map(|(name, file)| (name.to_owned(), text(&file)))
        .collect();
    let options = get_var(java::OPTIONS).unwrap_or_default();
    if java::is_installed(root, get_var("JAVA_HOME")) && !java::has_store(&options) {
        let store = root.join(ATOLL_CERT_DIR).join("authorities.jks");
        write_atomically(&store, &java::build_keystore(&authorities))?;
        variables.insert(java::OPTIONS.to_owned(), java::with_store(&options, &text(&store)));
    }
    Ok(variables)
}

/// Extracts the certificates from a PEM file and drops everything else, such as private keys.
fn extract_certificates(text: &str) -> String {
    const PEM_HEADER: &str = "-----BEGIN CERTIFICATE-----";
    const PEM_FOOTER: &str = "-----END CERTIFICATE-----";
    let blocks = text.split(PEM_HEADER).skip(1).filter_map(|block| block.split_once(PEM_FOOTER));
    blocks.map(|(block, _)| format!("{PEM_HEADER}{block}{PEM_FOOTER}\n")).collect()
}

/// Adds the sandbox CA to a bundle and returns the new contents. A missing bundle is created from the node's
/// trusted roots.
fn add_to_bundle(bundle: &Path, trust: &Trust) -> io::Result<String> {
    let before = match fs::read(bundle) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => trust.roots_pem.clone(),
        // Only comments in a bundle can contain non-ASCII bytes.
        before => String::from_utf8_lossy(&before?).into_owned(),
    };
    let authorities = with_sandbox_ca(&before, &trust.authority_pem);
    if authorities != before {
        // In some distributions the bundle is a symlink.
        let target = fs::canonicalize(bundle).unwrap_or_else(|_| bundle.to_owned());
        write_atomically(&target, authorities.as_bytes())?;
    }
    Ok(authorities)
}

/// Returns the bundle with the sandbox CA appended, replacing any that an earlier start added.
fn with_sandbox_ca(bundle: &str, authority_pem: &str) -> String {
    let mut contents = bundle.to_owned();
    while let Some(begin) = contents.find(BEGIN)
        && let Some(end) = contents[begin..].find(END)
    {
        contents.replace_range(begin..begin + end + END.len(), "");
    }
    if !contents.is_empty() && !contents.ends_with('\n') {
        contents.push('\n');
    }
    contents + BEGIN + authority_pem + END
}

/// Replaces a file atomically, because a partial bundle would break every TLS connection. Does not follow a
/// symlink at `path`, which the user may have planted.
fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(dir)?;
    let temp_path = dir.join(".atoll-next");
    match fs::remove_file(&temp_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o644).open(&temp_path)?;
    let written = file.write_all(bytes).and_then(|()| fs::rename(&temp_path, path));
    written.inspect_err(|_| drop(fs::remove_file(&temp_path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trust(authority: &str) -> Trust {
        let pem = |text: &str| format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
        Trust { authority_pem: pem(authority), roots_pem: pem("d29ybGQ=") }
    }

    #[test]
    fn ca_is_appended_to_the_system_bundle() {
        let root = tempfile::tempdir().unwrap();
        let bundle = root.path().join(SYSTEM_BUNDLES[2]);
        write_atomically(&bundle, b"company").unwrap();

        install_at(root.path(), &trust("b25l"), |_| None).unwrap();
        let variables = install_at(root.path(), &trust("dHdv"), |_| None).unwrap();

        let text = fs::read_to_string(&bundle).unwrap();
        assert!(text.starts_with("company\n") && text.contains("dHdv") && !text.contains("b25l"), "{text}");
        assert_eq!(variables["SSL_CERT_FILE"], bundle.to_str().unwrap());
        assert!(!variables.contains_key(java::OPTIONS));
        let extra_ca = fs::read_to_string(&variables["NODE_EXTRA_CA_CERTS"]).unwrap();
        assert_eq!(extra_ca, trust("dHdv").authority_pem);
    }

    #[test]
    fn missing_bundle_is_created_with_the_node_roots() {
        let root = tempfile::tempdir().unwrap();

        let variables = install_at(root.path(), &trust("b25l"), |_| None).unwrap();

        let text = fs::read_to_string(&variables["REQUESTS_CA_BUNDLE"]).unwrap();
        assert!(text.contains("d29ybGQ=") && text.contains("b25l"), "{text}");
    }

    #[test]
    fn custom_cas_remain_trusted() {
        let root = tempfile::tempdir().unwrap();
        let company = format!("-----BEGIN PRIVATE KEY-----\n{}", trust("Y29tcGFueQ==").authority_pem);
        write_atomically(&root.path().join("company.pem"), company.as_bytes()).unwrap();
        let get_var = |name: &str| (name == "SSL_CERT_FILE").then(|| "/company.pem".to_owned());

        let variables = install_at(root.path(), &trust("b25l"), get_var).unwrap();

        // These variables take precedence over `SSL_CERT_FILE`, so they all need the custom CA.
        for name in BUNDLE_VARIABLES {
            let text = fs::read_to_string(&variables[name]).unwrap();
            assert!(
                text.contains("Y29tcGFueQ==") && text.contains("b25l") && !text.contains("KEY"),
                "{text}"
            );
        }
        assert_eq!(fs::read(root.path().join("company.pem")).unwrap(), company.as_bytes());
    }

    #[test]
    fn symlink_is_replaced_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let (other, planted) =
            (root.path().join("other"), root.path().join(ATOLL_CERT_DIR).join("authority.pem"));
        write_atomically(&other, b"mine").unwrap();
        fs::create_dir_all(planted.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(&other, &planted).unwrap();

        install_at(root.path(), &trust("b25l"), |_| None).unwrap();

        assert_eq!(fs::read(&other).unwrap(), b"mine");
        assert!(fs::symlink_metadata(&planted).unwrap().is_file());
    }

    #[test]
    fn java_keystore_contains_all_cas() {
        let root = tempfile::tempdir().unwrap();
        write_atomically(&root.path().join("usr/bin/java"), b"").unwrap();

        let variables = install_at(root.path(), &trust("b25l"), |_| None).unwrap();

        assert!(variables[java::OPTIONS].contains("authorities.jks"));
        let store = fs::read(root.path().join(ATOLL_CERT_DIR).join("authorities.jks")).unwrap();
        assert!(
            store.windows(5).any(|window| window == b"world")
                && store.windows(3).any(|window| window == b"one")
        );
    }
}
