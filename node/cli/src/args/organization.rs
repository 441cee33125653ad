//! The arguments of the organization, user, key and domain commands.

#[cfg(feature = "node")]
use std::path::PathBuf;

use atoll_api::isolation::Isolation;
use clap::Subcommand;

use super::{ApiArgs, ShowArgs};

#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Create an API key and print it once.
    Create {
        /// The key's name.
        name: String,
        /// A permission, such as write:sandboxes. Repeatable. Default: those of your own key.
        #[arg(long = "permission", value_name = "PERMISSION")]
        permissions: Vec<String>,
        /// The key's lifetime in days. Default: that of your own key.
        #[arg(long)]
        days: Option<u32>,
        /// Allow the key to administer the cluster.
        #[arg(long)]
        administrator: bool,
        /// Create the key for the organization with this name or ID.
        #[arg(long)]
        organization: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List the organization's keys, with masked values.
    List(ShowArgs),
    /// Delete keys. They stop working immediately.
    Delete {
        /// The keys' names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum DomainCommand {
    /// Route a custom domain to a sandbox port.
    Set {
        /// The domain, such as app.example.org. Its DNS record must point at the nodes.
        name: String,
        /// The sandbox's name or ID.
        sandbox: String,
        /// The port in the sandbox.
        port: u16,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List custom domains with their targets and certificate status.
    List(ShowArgs),
    /// Remove custom domains.
    Delete {
        /// The domains.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Invite a user to an organization, and print the single-use link (owners only).
    Invite {
        /// The user's email address.
        email: String,
        /// The name of a built-in or custom role. Repeatable.
        #[arg(long = "role", value_name = "ROLE", default_value = "Developer")]
        roles: Vec<String>,
        /// Make the user an owner, who has all permissions and manages members.
        #[arg(long, conflicts_with = "roles")]
        owner: bool,
        /// The organization's name or ID. Default: your own.
        #[arg(long)]
        organization: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List an organization's members and pending invitations.
    List {
        /// The organization's name or ID. Default: your own.
        #[arg(long)]
        organization: Option<String>,
        /// List the users of all organizations that you can see.
        #[arg(long, conflicts_with = "organization")]
        all: bool,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Remove members with their keys, or cancel their invitations (owners only).
    Remove {
        /// The users' email addresses or IDs.
        #[arg(required = true, value_name = "USER")]
        names: Vec<String>,
        /// The organization's name or ID. Default: your own.
        #[arg(long)]
        organization: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Create a user with a personal organization, and print their key (administrators only).
    Create {
        /// The user's email address.
        email: String,
        /// The name of the user and their organization. Default: the email address.
        #[arg(long)]
        name: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum OrganizationCommand {
    /// Create an organization and print its first key (administrators only).
    Create {
        /// The organization's name.
        name: String,
        /// The organization's default region. Default: the region of the node that you call.
        #[arg(long)]
        region: Option<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// List your organization, or all organizations for an administrator.
    List(ShowArgs),
    /// Set the minimum isolation of new sandboxes and builds (administrators only).
    Isolation {
        /// The organization's name or ID.
        organization: String,
        /// The isolation level.
        #[arg(value_parser = super::values::isolation_level())]
        level: Isolation,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Show or change the egress policy for all sandboxes (changes: owners only).
    EgressPolicy {
        /// The organization's name or ID. Default: the key's organization.
        organization: Option<String>,
        #[command(flatten)]
        args: super::EgressPolicyArgs,
    },
    /// Replace the trusted SSH certificate authorities (owners only).
    #[cfg(feature = "node")]
    SshAuthorities {
        /// The organization's name or ID.
        organization: String,
        /// The CAs' public key files. Pass none to disable SSH certificates.
        files: Vec<PathBuf>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Replace the domains that an organization may use (administrators only).
    Domains {
        /// The organization's name or ID.
        organization: String,
        /// The domains, including their subdomains. Custom domains outside them stop working.
        domains: Vec<String>,
        #[command(flatten)]
        api: ApiArgs,
    },
    /// Show an organization's usage and quotas in each region.
    Usage {
        /// The organization's name or ID. Default: your own.
        organization: Option<String>,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// List an organization's members and their roles.
    Members {
        /// The organization's name or ID. Default: your own.
        organization: Option<String>,
        #[command(flatten)]
        show: ShowArgs,
    },
    /// Delete an organization and all of its resources.
    Delete {
        /// The organization's name or ID.
        organization: String,
        #[command(flatten)]
        api: ApiArgs,
    },
}
