//! Installs the sandbox's CA certificate, with which the node intercepts TLS connections to inject secrets.
//! Each TLS stack looks for CAs in a different place:
//!
//! ```text
//!   curl, git, Go, wget      the system bundle            ┐
//!   Python, Ruby, OpenSSL    the bundle or its directory  ├ files, so they also work under sudo and cron
//!   update-ca-certificates   /usr/local/share             ┘
//!   requests, Node.js, AWS   environment variables
//!   Java                     a separate keystore, selected by an environment variable
//!   certifi                  its own bundle, which an import hook replaces
//!   Chromium                 the user's NSS database
//!   Firefox                  a policy file
//! ```
//!
//! All of these are prepared whether or not the image has the client, because it may be installed later.

mod firefox;
mod java;
mod nss;
mod sqlite;

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use atoll_api::daemon::Trust;

use crate::child::environment::Variables;
use crate::state_dir::ScratchDir;
use crate::sys::accounts::Account;
use crate::sys::as_user::set_effective_ids;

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
const CA_FILE: &str = "authority.pem";
const BEGIN: &str = "# Atoll: the authority of this sandbox's secrets\n";
const END: &str = "# Atoll: end\n";

/// Variables that point to a complete CA bundle. Those in `EXTRA_CA_VARIABLES` point to additional
/// certificates.
const BUNDLE_VARIABLES: [&str; 12] = [
    "SSL_CERT_FILE",
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "PIP_CERT",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "HTTPLIB2_CA_CERTS",
    "PERL_LWP_SSL_CA_FILE",
    "HEX_CACERTS_PATH",
    "NIX_SSL_CERT_FILE",
];
const EXTRA_CA_VARIABLES: [&str; 2] = ["NODE_EXTRA_CA_CERTS", "DENO_CERT"];

/// Installs the CA for the system and for `users`, and returns variables that override those of `sandbox` and
/// the image. If the disk is full, only clients that read these variables trust the CA.
pub fn install(trust: &Trust, sandbox: &Variables, users: &[Account]) -> Variables {
    let root = Path::new("/");
    let get_var = |name: &str| sandbox.get(name).cloned().or_else(|| std::env::var(name).ok());
    let installed = install_at(root, trust, get_var).inspect(|_| users.iter().for_each(register_with_nss));
    installed.or_else(|_| install_in_memory(root, trust, get_var)).unwrap_or_else(|error| {
        tracing::warn!(%error, "secrets are unusable: cannot install the sandbox's CA certificate");
        Variables::new()
    })
}

fn install_at(root: &Path, trust: &Trust, get_var: impl Fn(&str) -> Option<String>) -> io::Result<Variables> {
    let (bundle, dir) = (system_bundle(root), root.join(ATOLL_CERT_DIR));
    // In some distributions the bundle is a symlink.
    let target = fs::canonicalize(&bundle).unwrap_or_else(|_| bundle.clone());
    write_atomically(&target, extended_bundle(&bundle, trust)?.as_bytes())?;
    let mut variables = write_variable_files(root, &dir, bundle, trust, &get_var)?;
    for (path, contents) in other_stores(root, &dir, trust) {
        if let Err(error) = write_atomically(&path, &contents) {
            tracing::warn!(%error, path = %path.display(), "cannot install the sandbox's CA certificate for some programs");
        }
    }
    if get_var(firefox::PLAYWRIGHT_VARIABLE).is_none() {
        variables.insert(firefox::PLAYWRIGHT_VARIABLE.to_owned(), text(&root.join(firefox::POLICY_FILE)));
    }
    Ok(variables)
}

fn install_in_memory(
    root: &Path,
    trust: &Trust,
    get_var: impl Fn(&str) -> Option<String>,
) -> io::Result<Variables> {
    let dir = ScratchDir::in_memory()?;
    let bundle = dir.join("bundle.pem");
    write_atomically(&bundle, extended_bundle(&system_bundle(root), trust)?.as_bytes())?;
    let variables = write_variable_files(root, &dir, bundle, trust, get_var)?;
    dir.keep();
    Ok(variables)
}

fn system_bundle(root: &Path) -> PathBuf {
    let bundle = SYSTEM_BUNDLES.iter().map(|bundle| root.join(bundle)).find(|bundle| bundle.is_file());
    bundle.unwrap_or_else(|| root.join(SYSTEM_BUNDLES[0]))
}

/// Returns the paths and contents of the files, other than the bundle, that clients find without a variable.
fn other_stores(root: &Path, dir: &Path, trust: &Trust) -> Vec<(PathBuf, Vec<u8>)> {
    let copies =
        ANCHOR_DIRS.into_iter().chain([HASHED_CERT]).filter(|(parent, _)| root.join(parent).is_dir());
    let database = java::certificates(&trust.authority_pem).first().and_then(|ca| nss::build_database(ca));
    let policies = firefox::build_policies(root, &dir.join(CA_FILE));
    copies
        .map(|(parent, name)| (root.join(parent).join(name), trust.authority_pem.clone().into_bytes()))
        .chain(database.map(|database| (dir.join(nss::DATABASE_DIR).join("cert9.db"), database)))
        .chain(policies.map(|policies| (root.join(firefox::POLICY_FILE), policies)))
        .collect()
}

/// Writes the files that clients find through variables to `dir`, and returns those variables.
fn write_variable_files(
    root: &Path,
    dir: &Path,
    bundle: PathBuf,
    trust: &Trust,
    get_var: impl Fn(&str) -> Option<String>,
) -> io::Result<Variables> {
    let write = |name: &str, bytes: &[u8]| write_atomically(&dir.join(name), bytes).map(|()| dir.join(name));
    let ca_file = write(CA_FILE, trust.authority_pem.as_bytes())?;
    // The user may have configured custom CAs, such as a corporate one, which must remain trusted.
    let extend_custom = |name: &str| {
        let custom = get_var(name)
            .map(|custom| root.join(custom.trim_start_matches('/')))
            .filter(|custom| custom.is_file())?;
        let custom = extract_certificates(&String::from_utf8_lossy(&fs::read(custom).ok()?));
        write(&format!("{name}.pem"), with_sandbox_ca(&custom, &trust.authority_pem).as_bytes()).ok()
    };
    let variable = |name: &str, default: &Path| {
        (name.to_owned(), text(extend_custom(name).as_deref().unwrap_or(default)))
    };
    let default_bundle = extend_custom(BUNDLE_VARIABLES[0]).unwrap_or_else(|| bundle.clone());
    let mut variables = Variables::from(BUNDLE_VARIABLES.map(|name| variable(name, &default_bundle)));
    variables.extend(EXTRA_CA_VARIABLES.map(|name| variable(name, &ca_file)));

    let options = get_var(java::OPTIONS).unwrap_or_default();
    if !java::has_store(&options) {
        let store = write("authorities.jks", &java::build_keystore(&fs::read_to_string(bundle)?))?;
        variables.insert(java::OPTIONS.to_owned(), java::with_store(&options, &text(&store)));
    }

    write("python/sitecustomize.py", include_bytes!("ca_trust/sitecustomize.py"))?;
    let mut python_path = vec![text(&dir.join("python"))];
    python_path.extend(get_var("PYTHONPATH").filter(|path| !path.is_empty()));
    variables.insert("PYTHONPATH".to_owned(), python_path.join(":"));
    Ok(variables)
}

/// Uses a thread with the user's credentials, because the user controls the paths in the home directory.
fn register_with_nss(user: &Account) {
    let account = user.clone();
    let thread = std::thread::Builder::new().spawn(move || {
        set_effective_ids(&account)?;
        nss::register(&account.home, &Path::new("/").join(ATOLL_CERT_DIR).join(nss::DATABASE_DIR))
    });
    if let Err(error) = thread.and_then(|thread| thread.join().expect("registration does not panic")) {
        tracing::warn!(%error, user = user.name, "cannot install the sandbox's CA certificate for Chromium");
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Extracts the certificates from a PEM file and drops everything else, such as private keys.
fn extract_certificates(text: &str) -> String {
    const PEM_HEADER: &str = "-----BEGIN CERTIFICATE-----";
    const PEM_FOOTER: &str = "-----END CERTIFICATE-----";
    let blocks = text.split(PEM_HEADER).skip(1).filter_map(|block| block.split_once(PEM_FOOTER));
    blocks.map(|(block, _)| format!("{PEM_HEADER}{block}{PEM_FOOTER}\n")).collect()
}

/// Returns a bundle's contents with the sandbox CA. The node's trusted roots stand in for a missing bundle.
fn extended_bundle(bundle: &Path, trust: &Trust) -> io::Result<String> {
    let before = match fs::read(bundle) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => trust.roots_pem.clone(),
        // Only comments in a bundle can contain non-ASCII bytes.
        before => String::from_utf8_lossy(&before?).into_owned(),
    };
    Ok(with_sandbox_ca(&before, &trust.authority_pem))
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
    // An unchanged file needs no space, so a sandbox can restart with a full disk.
    let has_same_size =
        fs::symlink_metadata(path).is_ok_and(|file| file.is_file() && file.len() == bytes.len() as u64);
    if has_same_size && fs::read(path)? == bytes {
        return Ok(());
    }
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
    fn java_keystore_contains_all_cas_before_java_is_installed() {
        let root = tempfile::tempdir().unwrap();

        let variables = install_at(root.path(), &trust("b25l"), |_| None).unwrap();

        assert!(variables[java::OPTIONS].contains("authorities.jks"));
        let store = fs::read(root.path().join(ATOLL_CERT_DIR).join("authorities.jks")).unwrap();
        assert!(
            store.windows(5).any(|window| window == b"world")
                && store.windows(3).any(|window| window == b"one")
        );
    }

    #[test]
    fn firefox_policies_of_the_image_are_kept() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join(firefox::POLICY_FILE);
        write_atomically(&file, br#"{"policies": {"Certificates": {"Install": ["own.pem"]}}}"#).unwrap();

        install_at(root.path(), &trust("b25l"), |_| None).unwrap();
        let variables = install_at(root.path(), &trust("dHdv"), |_| None).unwrap();

        let document: serde_json::Value = serde_json::from_slice(&fs::read(file).unwrap()).unwrap();
        let expected = serde_json::json!(["own.pem", variables["NODE_EXTRA_CA_CERTS"]]);
        assert_eq!(document["policies"]["Certificates"]["Install"], expected);
    }
}
