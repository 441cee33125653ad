//! Checks that a node could start with its configuration: that the files and addresses in it are still usable.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use atoll_common::account::Account;
use atoll_common::config::{Config, Listen, SYSTEM_CONFIG};
use atoll_runtime::Finding;
use rustix::fs::Access;

use super::has_node;
use crate::host::addresses::is_translated;

const DNS_HOOK: &str = "certificate.dns_hook";
const ADDRESS_ADVICE: &str =
    "restore that address, or update [listen] and [advertise] and restart atoll-node";

/// Checks the installed configuration, if there is one.
pub(super) fn check_installed() -> Vec<Finding> {
    let path = Path::new(SYSTEM_CONFIG);
    if path.try_exists().is_ok_and(|exists| !exists) {
        return Vec::new();
    }
    match Config::load(path) {
        Ok(config) => check(&config, path),
        Err(error)
            if error.downcast_ref::<io::Error>().map(io::Error::kind)
                == Some(ErrorKind::PermissionDenied) =>
        {
            vec![Finding::Limitation(format!("{SYSTEM_CONFIG} is checked only with sudo"))]
        }
        Err(error) => vec![Finding::Fault(format!("{error:#}").trim_end().to_owned())],
    }
}

pub(super) fn check(config: &Config, path: &Path) -> Vec<Finding> {
    let mut findings = check_files(config, path);
    findings.extend(check_listeners(&config.listen, is_translated));
    // Before the node exists, the file may have placeholders.
    if has_node(config)
        && let Some(mesh) = &config.advertise.mesh
    {
        let ips: Vec<IpAddr> =
            mesh.to_socket_addrs().into_iter().flatten().map(|socket| socket.ip()).collect();
        findings.extend(check_advertised(mesh, &ips, config.recorded_own_address(), is_translated));
    }
    findings
}

fn check_files(config: &Config, path: &Path) -> Vec<Finding> {
    if !rustix::process::geteuid().is_root() {
        return vec![Finding::Limitation(
            "the node's access to its files is checked only with sudo".to_owned(),
        )];
    }
    let user = config.runtime.node_user.clone().unwrap_or_else(|| Account::from_uid(0));
    let ids = match user.ids() {
        Ok(ids) => ids,
        Err(error) => return vec![Finding::Fault(format!("{error:#}"))],
    };
    let mut files = named_files(config);
    // A node that root starts by hand reads its configuration before it changes its user.
    if path == Path::new(SYSTEM_CONFIG) && path.exists() {
        files.push(("the configuration", path.to_owned()));
    }
    let check = |(setting, file): (&str, PathBuf)| {
        let (action, mode) =
            if setting == DNS_HOOK { ("execute", Access::EXEC_OK) } else { ("read", Access::READ_OK) };
        let error = ids.check_access(&file, mode).err()?;
        Some(Finding::Fault(format!(
            "the user {user} cannot {action} {} ({setting}): {error:#}; correct the path, or give that user access to \
             the file and its directories",
            file.display()
        )))
    };
    files.into_iter().filter_map(check).collect()
}

/// Returns the files that the node opens, each with its setting.
fn named_files(config: &Config) -> Vec<(&'static str, PathBuf)> {
    let certificate = config.certificate.as_ref();
    let files = [
        ("bucket.secret_key_file", config.bucket.as_ref().map(|it| it.secret_key_file.clone())),
        ("login.client_secret_file", config.login.as_ref().and_then(|it| it.client_secret_file.clone())),
        ("mail.password_file", config.mail.as_ref().and_then(|it| it.password_file.clone())),
        ("certificate.chain_file", certificate.and_then(|it| it.chain_file.clone())),
        ("certificate.key_file", certificate.and_then(|it| it.key_file.clone())),
        ("certificate.acme_ca_file", certificate.and_then(|it| it.acme_ca_file.clone())),
        ("certificate.eab_key_file", certificate.and_then(|it| it.eab_key_file.clone())),
        (DNS_HOOK, certificate.and_then(|it| it.dns_hook.clone())),
    ];
    let registries =
        config.runtime.registries.values().map(|it| ("runtime.registries", it.password_file.clone()));
    files.into_iter().chain(registries).filter_map(|(setting, file)| Some((setting, file?))).collect()
}

fn check_listeners(listen: &Listen, is_foreign: impl Fn(IpAddr) -> bool) -> Vec<Finding> {
    [
        ("http", Some(listen.http)),
        ("https", listen.https),
        ("ssh", Some(listen.ssh)),
        ("mesh", Some(listen.mesh)),
    ]
    .into_iter()
    .filter_map(|(name, socket)| Some((name, socket?.ip())))
    .filter(|(_, ip)| is_foreign(*ip))
    .map(|(name, ip)| {
        Finding::Fault(format!("listen.{name} uses {ip}, which this machine does not have; {ADDRESS_ADVICE}"))
    })
    .collect()
}

/// `ips` are the addresses of `mesh`. `recorded` is an address that this machine had when the node started.
fn check_advertised(
    mesh: &str,
    ips: &[IpAddr],
    recorded: Option<IpAddr>,
    is_foreign: impl Fn(IpAddr) -> bool,
) -> Option<Finding> {
    if !ips.iter().copied().all(is_foreign) {
        return None;
    }
    Some(match recorded.filter(|ip| ips.contains(ip)) {
        Some(ip) => Finding::Fault(format!(
            "advertise.mesh uses {ip}, which this machine no longer has; {ADDRESS_ADVICE}"
        )),
        None => Finding::Limitation(format!(
            "advertise.mesh is {mesh}, which is not an address of this machine; unless NAT forwards it, {ADDRESS_ADVICE}"
        )),
    })
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[test]
    fn a_lost_address_is_a_fault_but_nat_is_not() {
        let [old, new] = [1, 2].map(|host: u8| IpAddr::from([192, 0, 2, host]));
        let is_foreign = |ip: IpAddr| ip != new;

        assert!(matches!(check_advertised("n1", &[old], Some(old), is_foreign), Some(Finding::Fault(_))));
        assert!(matches!(check_advertised("n1", &[old], None, is_foreign), Some(Finding::Limitation(_))));
        assert_eq!(check_advertised("n1", &[new], Some(old), is_foreign), None);

        let [lost, own] = [old, new].map(|ip| SocketAddr::new(ip, 1));
        let findings = check_listeners(&Listen { http: own, https: None, ssh: lost, mesh: own }, is_foreign);
        assert!(matches!(&findings[..], [Finding::Fault(line)] if line.starts_with("listen.ssh")));
    }
}
