//! What can be said about organizations, their people, keys and domains.

use std::path::PathBuf;

use clap::Subcommand;

use super::{ApiArgs, ShowArgs};

#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Make an API key and print it, once.
    Create {
        name: String,
        /// What it may be used for, e.g. write:sandboxes; repeatable. Default: all that the calling key may do.
        #[arg(long = "permission", value_name = "PERMISSION")]
        permissions: Vec<String>,
        /// Expires after so many days. Default: never.
        #[arg(long)]
        days: Option<u32>,
        /// It may administer the cluster.
        #[arg(long)]
        administrator: bool,
        /// For another organization, by its name or id: see `atoll organization create`.
        #[arg(long)]
        organization: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// The organization's keys, by their first and last characters.
    List(ShowArgs),
    /// Delete a key. It stops working at once.
    Delete {
        name: String,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum DomainCommand {
    /// Have a name lead to a port of a sandbox.
    Set {
        /// Such as app.example.org. In the DNS it must lead to the nodes.
        name: String,
        /// Its name or id.
        sandbox: String,
        port: u16,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Where each name leads, and whether it has a certificate.
    List(ShowArgs),
    /// Have a name lead nowhere.
    Delete {
        name: String,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Make a user with an organization of their own, and print their first API key, once. The calling key must be an administrator's.
    Create {
        email: String,
        /// Also that of their organization. Default: the address.
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum OrganizationCommand {
    /// Make an organization and print its first API key, once. The calling key must be an administrator's.
    Create {
        name: String,
        /// The region of its sandboxes that name none. Default: that of the node that is asked.
        #[arg(long)]
        region: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// The key's own organization, or for an administrator's key all.
    List(ShowArgs),
    /// Set the least isolation of an organization's new sandboxes and its builds. For administrators.
    Isolation {
        /// Its name or id.
        organization: String,
        #[arg(value_parser = ["shared-kernel", "gvisor"])]
        level: String,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Replace the authorities whose certificates open an organization's sandboxes by SSH. For its owners.
    SshAuthorities {
        /// Its name or id.
        organization: String,
        /// Their public keys. Without any, no certificate opens anything.
        files: Vec<PathBuf>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Replace the domains within which an organization may use `atoll domain`. For administrators.
    Domains {
        /// Its name or id.
        organization: String,
        /// Each with all names below it. Names outside of them lead nowhere any more.
        domains: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// What an organization uses in each region, and its quotas.
    Usage {
        /// Its name or id. Default: the key's own.
        organization: Option<String>,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Who belongs to an organization, with their roles.
    Members {
        /// Its name or id. Default: the key's own.
        organization: Option<String>,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Delete an organization, by its name or id, with its sandboxes, volumes, keys and everything else.
    Delete {
        organization: String,
        #[command(flatten)]
        api: ApiArgs,
    },
}
