//! `atoll user invite`.

use anyhow::{Context, Result};
use atoll_api::permissions::MemberRole;
use atoll_api_rest::{CreateOrganizationInvitation, NewOrganizationInvitation, OrganizationRole};
use reqwest::Method;

use crate::client::address::is_loopback_url;
use crate::client::probe::NodeConfig;
use crate::client::{Client, parse};
use crate::commands::cluster::login_command::public_url;
use crate::commands::organizations::find_or_own;
use crate::output::print_line;
use crate::terminal;

pub(super) enum Access {
    Owner,
    /// The names of a member's roles.
    Roles(Vec<String>),
}

pub(super) async fn run(
    client: &Client,
    organization: Option<String>,
    email: String,
    access: Access,
) -> Result<()> {
    let base = format!("/organizations/{}", find_or_own(client, organization).await?.id);
    let (role, names) = match access {
        Access::Owner => (MemberRole::Owner, Vec::new()),
        Access::Roles(names) => (MemberRole::Member, names),
    };
    let roles: Vec<OrganizationRole> =
        parse(client.send(Method::GET, &format!("{base}/roles"), None).await?)?;
    let assigned_role_ids =
        names.iter().map(|name| find_role(&roles, name).map(|role| role.id)).collect::<Result<_>>()?;
    // The link is returned only once, so every other request comes first.
    let config: NodeConfig = parse(client.send(Method::GET, "/config", None).await?)?;
    let cluster_url = public_url(client, &config).await?;

    let body = serde_json::to_value(CreateOrganizationInvitation {
        email,
        role,
        assigned_role_ids,
        expires_at: None,
    })?;
    let created: NewOrganizationInvitation =
        parse(client.send(Method::POST, &format!("{base}/invitations"), Some(body)).await?)?;
    print_line(shareable_link(&created.link, &cluster_url));
    let invitation = created.invitation;
    let next_step = if created.mailed { "The link was sent by email" } else { "Send them the link" };
    terminal::success(format_args!(
        "Invited {} to {}. {next_step}; it works once, until {}.",
        invitation.email, invitation.organization_name, invitation.expires_at
    ));
    Ok(())
}

fn find_role<'a>(roles: &'a [OrganizationRole], name: &str) -> Result<&'a OrganizationRole> {
    let exact = roles.iter().find(|role| role.name == name);
    exact.or_else(|| roles.iter().find(|role| role.name.eq_ignore_ascii_case(name))).with_context(|| {
        let names: Vec<&str> = roles.iter().map(|role| role.name.as_str()).collect();
        format!("there is no role {name}; use --owner, or one of these roles: {}", names.join(", "))
    })
}

/// The server builds the link from the inviter's address, which on a node is the loopback address.
fn shareable_link(link: &str, cluster_url: &str) -> String {
    match link.split_once("/dashboard/") {
        Some((_, fragment)) if !is_loopback_url(cluster_url) => {
            format!("{}/dashboard/{fragment}", cluster_url.trim_end_matches('/'))
        }
        _ => link.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_link_names_the_address_for_other_machines() {
        let link = "http://127.0.0.1:9100/dashboard/#invitation=t";

        assert_eq!(
            shareable_link(link, "https://box.example"),
            "https://box.example/dashboard/#invitation=t"
        );
        assert_eq!(shareable_link(link, "https://127.0.0.1:9101"), link);
    }
}
