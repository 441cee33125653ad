//! Settings for the publicly trusted TLS certificate.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use atoll_certs::public_tls::PublicName;
use serde::{Deserialize, Serialize};

/// A publicly trusted certificate for `listen.https`, from files or from ACME. Other names use the cluster's CA. See
/// [TLS certificates](../operate/tls.md).
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CertificateConfig {
    /// A PEM file with the certificate and its intermediates. Changes are loaded within 10 seconds.
    pub chain_file: Option<PathBuf>,
    /// A PEM file with the private key, readable only by the node's user.
    pub key_file: Option<PathBuf>,
    /// An ACME directory URL. Setting it accepts the CA's terms of service. The ACME settings must match on all nodes.
    pub acme: Option<String>,
    /// The names to request through ACME, such as `["atoll.example.org", "*.preview.example.org"]`.
    pub names: Vec<String>,
    /// A program that creates TXT records for DNS-01, which wildcards require. Default: use HTTP-01 on port 80.
    pub dns_hook: Option<PathBuf>,
    /// Use TLS-ALPN-01 on port 443 instead of HTTP-01.
    pub tls_alpn: bool,
    /// The contact address of the ACME account.
    pub email: Option<String>,
    /// A PEM file with the CA of a private ACME server.
    pub acme_ca_file: Option<PathBuf>,
    /// The key ID for external account binding (EAB), which some CAs require.
    pub eab_key_id: Option<String>,
    /// A file with the base64url-encoded HMAC key for `eab_key_id`, readable only by the node's user.
    pub eab_key_file: Option<PathBuf>,
}

/// The validated form of [`CertificateConfig`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertificateSource {
    Files { chain: PathBuf, key: PathBuf },
    Acme(AcmeConfig),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcmeConfig {
    pub directory: String,
    /// Sorted, and never empty.
    pub names: Vec<String>,
    pub dns_hook: Option<PathBuf>,
    pub tls_alpn: bool,
    pub email: Option<String>,
    pub ca_file: Option<PathBuf>,
    /// The CA of a private ACME server, if it comes from the cluster state instead of a file.
    pub ca_pem: Option<String>,
    /// The key ID and the key file for external account binding.
    pub external_account: Option<(String, PathBuf)>,
}

impl CertificateConfig {
    pub fn source(&self) -> Result<CertificateSource> {
        match (&self.chain_file, &self.key_file, &self.acme) {
            (Some(chain), Some(key), None) => {
                let has_acme_settings = !self.names.is_empty()
                    || [&self.dns_hook, &self.acme_ca_file, &self.eab_key_file]
                        .iter()
                        .any(|path| path.is_some())
                    || self.tls_alpn
                    || self.eab_key_id.is_some()
                    || self.email.is_some();
                ensure!(
                    !has_acme_settings,
                    "names, dns_hook, tls_alpn, email, acme_ca_file and eab_* are for acme and cannot be used with certificate files"
                );
                ensure!(
                    chain.is_absolute() && key.is_absolute(),
                    "chain_file and key_file must be absolute paths"
                );
                Ok(CertificateSource::Files { chain: chain.clone(), key: key.clone() })
            }
            (None, None, Some(directory)) => self.acme(directory).map(CertificateSource::Acme),
            _ => bail!("give chain_file and key_file, or acme, and not both"),
        }
    }

    fn acme(&self, directory: &str) -> Result<AcmeConfig> {
        let host = directory.strip_prefix("https://");
        ensure!(
            host.is_some_and(|host| !host.is_empty() && !host.starts_with('/')),
            "acme must be an https:// address, and is {directory:?}"
        );
        ensure!(!self.names.is_empty(), "names must list the certificate's host names");
        for name in &self.names {
            let is_host = matches!(name.parse(), Ok(PublicName::Dns(name)) if name.contains('.'));
            ensure!(
                is_host,
                "names: {name:?} must be a public host name in lower case, optionally prefixed with *."
            );
            ensure!(
                !name.starts_with("*.") || self.dns_hook.is_some(),
                "names: {name} requires DNS validation, which needs dns_hook"
            );
        }
        let is_absolute = |path: &Option<PathBuf>| path.as_deref().is_none_or(Path::is_absolute);
        ensure!(
            is_absolute(&self.dns_hook) && is_absolute(&self.acme_ca_file),
            "dns_hook and acme_ca_file must be absolute paths"
        );
        ensure!(
            self.eab_key_id.is_some() == self.eab_key_file.is_some(),
            "give eab_key_id and eab_key_file, or neither"
        );
        ensure!(is_absolute(&self.eab_key_file), "eab_key_file must be an absolute path");
        if let Some(email) = &self.email {
            let is_plain = |c: char| c.is_ascii_graphic() && !matches!(c, ',' | '?' | ':' | '/');
            let (user, domain) = email.split_once('@').context("email must be an address")?;
            let is_address = !user.is_empty() && !domain.is_empty() && email.chars().all(is_plain);
            ensure!(is_address, "email must be one address, and is {email:?}");
        }
        let mut names = self.names.clone();
        names.sort();
        names.dedup();
        Ok(AcmeConfig {
            directory: directory.to_owned(),
            names,
            dns_hook: self.dns_hook.clone(),
            tls_alpn: self.tls_alpn,
            email: self.email.clone(),
            ca_file: self.acme_ca_file.clone(),
            ca_pem: None,
            external_account: self.eab_key_id.clone().zip(self.eab_key_file.clone()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(text: &str) -> Result<CertificateSource> {
        toml::from_str::<CertificateConfig>(text)?.source()
    }

    #[test]
    fn files_and_acme_are_mutually_exclusive() {
        assert!(source("chain_file='/c'\nkey_file='/k'").is_ok());
        for text in [
            "",
            "chain_file='/c'",
            "chain_file='c'\nkey_file='/k'",
            "chain_file='/c'\nkey_file='/k'\nnames=['a.example']",
            "chain_file='/c'\nkey_file='/k'\nacme='https://a.example/d'\nnames=['a.example']",
        ] {
            assert!(source(text).is_err(), "{text}");
        }
    }

    #[test]
    fn acme_settings_are_validated() {
        let acme = |rest: &str| source(&format!("acme='https://a.example/d'\n{rest}"));
        let result =
            acme("names=['b.example','*.a.example','b.example']\ndns_hook='/h'\nemail='a@b.example'");
        let Ok(CertificateSource::Acme(config)) = result else { panic!("{result:?}") };
        assert_eq!(config.names, ["*.a.example", "b.example"]);

        for (rest, expected) in [
            ("", "names must list"),
            ("names=['a.example']\neab_key_id='k'", "or neither"),
            ("names=['a.example']\neab_key_id='k'\neab_key_file='f'", "absolute"),
            ("names=['*.a.example']", "needs dns_hook"),
            ("names=['localhost']", "a public host name"),
            ("names=['127.0.0.1']", "a public host name"),
            ("names=['A.example']", "a public host name"),
            ("names=['a.example']\ndns_hook='h'", "absolute"),
            ("names=['a.example']\nemail='a'", "address"),
            ("names=['a.example']\nemail='a@b,c@d'", "address"),
        ] {
            let error = acme(rest).unwrap_err().to_string();
            assert!(error.contains(expected), "{rest}: {error}");
        }
        assert!(source("acme='http://a.example/d'\nnames=['a.example']").is_err());
    }
}
