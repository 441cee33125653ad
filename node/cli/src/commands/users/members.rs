//! `atoll user list | remove`, which treat members and pending invitations alike.

use anyhow::{Result, bail};
use atoll_api::ids::OrganizationId;
use atoll_api_rest::{Organization, OrganizationInvitation, OrganizationRole, OrganizationUser};
use reqwest::Method;
use serde::Serialize;

use crate::args::{Output, ShowArgs};
use crate::client::{Client, parse};
use crate::commands::{batch, organizations};
use crate::output::{Table, show, state_name};

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    /// The ID of the user or of the invitation.
    id: String,
    email: String,
    name: String,
    status: Status,
    roles: Vec<String>,
    organization: String,
    organization_id: OrganizationId,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
enum Status {
    Active,
    Invited,
}

pub(super) async fn list(organization: Option<String>, ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let client = Client::new(&api)?;
    let organization = organizations::find_or_own(&client, organization).await?;
    print(&fetch(&client, &organization).await?, output)
}

pub(super) async fn list_all(ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let (client, mut entries) = (Client::new(&api)?, Vec::new());
    for organization in organizations::list(&client).await? {
        entries.extend(fetch(&client, &organization).await?);
    }
    print(&entries, output)
}

pub(super) async fn remove(client: &Client, organization: Option<String>, names: &[String]) -> Result<()> {
    let organization = organizations::find_or_own(client, organization).await?;
    let entries = fetch(client, &organization).await?;
    batch::for_each(names, "Removed user", async |name: &str| {
        let Entry { id, status, organization_id, .. } = select(&entries, name)?;
        let (method, path) = match status {
            Status::Active => (Method::DELETE, format!("users/{id}")),
            Status::Invited => (Method::POST, format!("invitations/{id}/cancel")),
        };
        client.send(method, &format!("/organizations/{organization_id}/{path}"), None).await.map(drop)
    })
    .await
}

/// Names do not select users, because users choose their own names.
fn select<'a>(entries: &'a [Entry], user: &str) -> Result<&'a Entry> {
    let is_match =
        |entry: &&Entry| entry.id == user || (!user.is_empty() && entry.email == user.to_lowercase());
    let matches: Vec<&Entry> = entries.iter().filter(is_match).collect();
    match matches[..] {
        [entry] => Ok(entry),
        [] => bail!("the organization has no user {user}; see `atoll user list --all`"),
        _ => {
            let ids: Vec<&str> = matches.iter().map(|entry| entry.id.as_str()).collect();
            bail!("several users have the address {user}; use their IDs: {}", ids.join(" "))
        }
    }
}

async fn fetch(client: &Client, organization: &Organization) -> Result<Vec<Entry>> {
    let base = format!("/organizations/{}", organization.id);
    let members: Vec<OrganizationUser> =
        parse(client.send(Method::GET, &format!("{base}/users"), None).await?)?;
    let invitations: Vec<OrganizationInvitation> =
        parse(client.send(Method::GET, &format!("{base}/invitations"), None).await?)?;
    let members = members.into_iter().map(|member| Entry {
        id: member.user_id.to_string(),
        email: member.email,
        name: member.name,
        status: Status::Active,
        roles: role_names(member.role, member.assigned_roles),
        organization: organization.name.clone(),
        organization_id: organization.id,
    });
    let invited = invitations.into_iter().map(|invitation| Entry {
        id: invitation.id.to_string(),
        email: invitation.email,
        name: String::new(),
        status: Status::Invited,
        roles: role_names(invitation.role, invitation.assigned_roles),
        organization: invitation.organization_name,
        organization_id: invitation.organization_id,
    });
    Ok(members.chain(invited).collect())
}

fn role_names(membership: String, assigned: Vec<OrganizationRole>) -> Vec<String> {
    if membership == "owner" {
        vec![membership]
    } else {
        assigned.into_iter().map(|role| role.name).collect()
    }
}

fn print(entries: &[Entry], output: Option<Output>) -> Result<()> {
    let rows = entries.iter().map(|Entry { id, email, name, status, roles, organization, .. }| {
        [email.clone(), name.clone(), state_name(*status), roles.join(", "), organization.clone(), id.clone()]
    });
    let headings = ["EMAIL", "NAME", "STATUS", "ROLES", "ORGANIZATION", "ID"];
    show(output.unwrap_or(Output::Table), &entries, || Table::new(headings, rows))
}
