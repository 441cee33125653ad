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
const LISTS: [&str; 4] = [
    "etc/ssl/certs/ca-certificates.crt",
    "etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "etc/ssl/ca-bundle.pem",
    "etc/ssl/cert.pem",
];
/// Directories from which the system bundle is regenerated, each with the file name to use.
const SOURCES: [(&str, &str); 2] = [
    ("usr/local/share", "ca-certificates/atoll-secrets.crt"),
    ("etc/pki/ca-trust/source/anchors", "atoll-secrets.pem"),
];
/// OpenSSL's hashed certificate directory, and the subject hash of `SANDBOX_AUTHORITY_NAME` in `atoll-certs`.
const BY_HASH: (&str, &str) = ("etc/ssl/certs", "530d7708.0");
const OURS: &str = "etc/ssl/atoll";
const BEGIN: &str = "# Atoll: the authority of this sandbox's secrets\n";
const END: &str = "# Atoll: end\n";

/// Variables that point to a complete CA bundle. Those in `EXTRA_CA_VARIABLES` point to additional
/// certificates.
const OF_LIST: [&str; 7] = [
    "SSL_CERT_FILE",
    "CURL_CA_BUNDLE",
    "REQUESTS_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "AWS_CA_BUNDLE",
    "CARGO_HTTP_CAINFO",
    "PIP_CERT",
];
const OF_ONE: [&str; 2] = ["NODE_EXTRA_CA_CERTS", "DENO_CERT"];

/// Installs the CA and returns variables that override those of `sandbox` and the image. If the files cannot
/// be written, the sandbox runs without working secrets.
pub fn install(trust: Option<&Trust>, sandbox: &Variables) -> Variables {
    let Some(trust) = trust else { return Variables::new() };
    let given = |name: &str| sandbox.get(name).cloned().or_else(|| std::env::var(name).ok());
    install_at(Path::new("/"), trust, given).unwrap_or_else(|error| {
        tracing::warn!(%error, "secrets are unusable: cannot install the sandbox's CA certificate");
        Variables::new()
    })
}

fn install_at(root: &Path, trust: &Trust, given: impl Fn(&str) -> Option<String>) -> io::Result<Variables> {
    let list = LISTS.iter().map(|list| root.join(list)).find(|list| list.is_file());
    let list = list.unwrap_or_else(|| root.join(LISTS[0]));
    let authorities = add_to(&list, trust)?;
    let one = root.join(OURS).join("authority.pem");
    replace(&one, trust.authority_pem.as_bytes())?;
    for (folder, name) in SOURCES.into_iter().chain([BY_HASH]) {
        let copy = root.join(folder).join(name);
        if root.join(folder).is_dir()
            && let Err(error) = replace(&copy, trust.authority_pem.as_bytes())
        {
            tracing::warn!(%error, copy = %copy.display(), "cannot install the sandbox's CA certificate for some programs");
        }
    }
    // The user may have configured custom CAs, such as a corporate one, which must remain trusted.
    let beside = |name: &str| {
        let own =
            given(name).map(|own| root.join(own.trim_start_matches('/'))).filter(|own| own.is_file())?;
        let copy = root.join(OURS).join(format!("{name}.pem"));
        let own = String::from_utf8_lossy(&fs::read(own).ok()?).into_owned();
        replace(&copy, with_ours(&certificates_of(&own), &trust.authority_pem).as_bytes()).ok()?;
        Some(copy)
    };
    let general = beside(OF_LIST[0]).unwrap_or(list);
    let lists = OF_LIST.map(|name| (name, beside(name).unwrap_or_else(|| general.clone())));
    let ones = OF_ONE.map(|name| (name, beside(name).unwrap_or_else(|| one.clone())));
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let mut variables: Variables =
        lists.into_iter().chain(ones).map(|(name, file)| (name.to_owned(), text(&file))).collect();
    let options = given(java::OPTIONS).unwrap_or_default();
    if java::is_there(root, given("JAVA_HOME")) && !java::has_store(&options) {
        let store = root.join(OURS).join("authorities.jks");
        replace(&store, &java::store_of(&authorities))?;
        variables.insert(java::OPTIONS.to_owned(), java::with_store(&options, &text(&store)));
    }
    Ok(variables)
}

/// Extracts the certificates from a PEM file and drops everything else, such as private keys.
fn certificates_of(text: &str) -> String {
    const FIRST: &str = "-----BEGIN CERTIFICATE-----";
    const LAST: &str = "-----END CERTIFICATE-----";
    let blocks = text.split(FIRST).skip(1).filter_map(|block| block.split_once(LAST));
    blocks.map(|(block, _)| format!("{FIRST}{block}{LAST}\n")).collect()
}

/// Adds the sandbox CA to a bundle and returns the new contents. A missing bundle is created from the node's
/// trusted roots.
fn add_to(list: &Path, trust: &Trust) -> io::Result<String> {
    let before = match fs::read(list) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => trust.roots_pem.clone(),
        // Only comments in a bundle can contain non-ASCII bytes.
        before => String::from_utf8_lossy(&before?).into_owned(),
    };
    let authorities = with_ours(&before, &trust.authority_pem);
    if authorities != before {
        // In some distributions the bundle is a symlink.
        let target = fs::canonicalize(list).unwrap_or_else(|_| list.to_owned());
        replace(&target, authorities.as_bytes())?;
    }
    Ok(authorities)
}

/// Returns the bundle with the sandbox CA appended, replacing any that an earlier start added.
fn with_ours(list: &str, authority_pem: &str) -> String {
    let mut kept = list.to_owned();
    while let Some(begin) = kept.find(BEGIN)
        && let Some(end) = kept[begin..].find(END)
    {
        kept.replace_range(begin..begin + end + END.len(), "");
    }
    if !kept.is_empty() && !kept.ends_with('\n') {
        kept.push('\n');
    }
    kept + BEGIN + authority_pem + END
}

/// Replaces a file atomically, because a partial bundle would break every TLS connection. Does not follow a
/// symlink at `path`, which the user may have planted.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let folder = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    fs::create_dir_all(folder)?;
    let next = folder.join(".atoll-next");
    match fs::remove_file(&next) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o644).open(&next)?;
    let written = file.write_all(bytes).and_then(|()| fs::rename(&next, path));
    written.inspect_err(|_| drop(fs::remove_file(&next)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trust(authority: &str) -> Trust {
        let pem = |text: &str| format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n");
        Trust { authority_pem: pem(authority), roots_pem: pem("d29ybGQ=") }
    }

    #[test]
    fn the_systems_list_gets_one_more_and_keeps_what_it_has() {
        let root = tempfile::tempdir().unwrap();
        let list = root.path().join(LISTS[2]);
        replace(&list, b"company").unwrap();

        install_at(root.path(), &trust("b25l"), |_| None).unwrap();
        let variables = install_at(root.path(), &trust("dHdv"), |_| None).unwrap();

        let text = fs::read_to_string(&list).unwrap();
        assert!(text.starts_with("company\n") && text.contains("dHdv") && !text.contains("b25l"), "{text}");
        assert_eq!(variables["SSL_CERT_FILE"], list.to_str().unwrap());
        assert!(!variables.contains_key(java::OPTIONS));
        let one = fs::read_to_string(&variables["NODE_EXTRA_CA_CERTS"]).unwrap();
        assert_eq!(one, trust("dHdv").authority_pem);
    }

    #[test]
    fn an_image_without_a_list_gets_one_with_which_everything_else_works_too() {
        let root = tempfile::tempdir().unwrap();

        let variables = install_at(root.path(), &trust("b25l"), |_| None).unwrap();

        let text = fs::read_to_string(&variables["REQUESTS_CA_BUNDLE"]).unwrap();
        assert!(text.contains("d29ybGQ=") && text.contains("b25l"), "{text}");
    }

    #[test]
    fn authorities_that_somebody_has_named_count_as_before() {
        let root = tempfile::tempdir().unwrap();
        let company = format!("-----BEGIN PRIVATE KEY-----\n{}", trust("Y29tcGFueQ==").authority_pem);
        replace(&root.path().join("company.pem"), company.as_bytes()).unwrap();
        let given = |name: &str| (name == "SSL_CERT_FILE").then(|| "/company.pem".to_owned());

        let variables = install_at(root.path(), &trust("b25l"), given).unwrap();

        // These variables take precedence over `SSL_CERT_FILE`, so they all need the custom CA.
        for name in OF_LIST {
            let text = fs::read_to_string(&variables[name]).unwrap();
            assert!(
                text.contains("Y29tcGFueQ==") && text.contains("b25l") && !text.contains("KEY"),
                "{text}"
            );
        }
        assert_eq!(fs::read(root.path().join("company.pem")).unwrap(), company.as_bytes());
    }

    #[test]
    fn a_link_that_a_user_has_planted_is_replaced_and_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let (other, planted) = (root.path().join("other"), root.path().join(OURS).join("authority.pem"));
        replace(&other, b"mine").unwrap();
        fs::create_dir_all(planted.parent().unwrap()).unwrap();
        std::os::unix::fs::symlink(&other, &planted).unwrap();

        install_at(root.path(), &trust("b25l"), |_| None).unwrap();

        assert_eq!(fs::read(&other).unwrap(), b"mine");
        assert!(fs::symlink_metadata(&planted).unwrap().is_file());
    }

    #[test]
    fn java_finds_all_of_them_in_a_store_of_its_own() {
        let root = tempfile::tempdir().unwrap();
        replace(&root.path().join("usr/bin/java"), b"").unwrap();

        let variables = install_at(root.path(), &trust("b25l"), |_| None).unwrap();

        assert!(variables[java::OPTIONS].contains("authorities.jks"));
        let store = fs::read(root.path().join(OURS).join("authorities.jks")).unwrap();
        assert!(
            store.windows(5).any(|window| window == b"world")
                && store.windows(3).any(|window| window == b"one")
        );
    }
}
