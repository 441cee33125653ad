//! `atoll organization`: manages organizations, the tenants of a cluster.

use anyhow::{Context, Result, ensure};
use atoll_api_rest::{
    Organization, OrganizationUsageOverview, OrganizationUser, UpdateOrganizationRegionQuota,
};
use reqwest::Method;
use serde_json::{Value, json};

use crate::args::{OrganizationCommand, Output, QuotaArgs, ShowArgs};
use crate::client::responses::{Identified, NewKey};
use crate::client::{Client, Received};
use crate::output::{Table, print_line, show};
use crate::{terminal, views};

const FIRST_KEY_NAME: &str = "first";

pub async fn run(command: OrganizationCommand) -> Result<()> {
    match command {
        OrganizationCommand::Create { name, region, api } => {
            let client = Client::new(&api)?;
            let body = json!({ "name": name, "defaultRegionId": region });
            let created: Identified = client.post("/organizations", body).await?;
            let body = json!({ "name": FIRST_KEY_NAME, "organizationId": created.id });
            let key = client.post::<NewKey>("/api-keys", body).await.with_context(|| {
                format!("{name} was created, but has no key yet: use `atoll key create {FIRST_KEY_NAME} --organization {name}`")
            })?;
            print_line(key.value);
            terminal::success("Created the organization. Copy its API key now; it is shown only once.");
        }
        OrganizationCommand::List(ShowArgs { output, api }) => {
            let organizations: Received<Vec<Organization>> = Client::new(&api)?.get("/organizations").await?;
            if terminal::wants_view(output) {
                views::access::organizations(&organizations);
                return Ok(());
            }
            let marker = |org: &Organization| if org.personal { "this key's own" } else { "" };
            if let Some(output) = output {
                let rows = organizations
                    .iter()
                    .map(|org| [org.id.to_string(), org.name.clone(), marker(org).to_owned()]);
                return show(output, &organizations, || Table::new(["ID", "NAME", ""], rows));
            }
            for org in organizations.typed {
                print_line(format_args!("{} {:<32} {}", org.id, org.name, marker(&org)));
            }
        }
        OrganizationCommand::Usage { organization, show: ShowArgs { output, api } } => {
            let client = Client::new(&api)?;
            let path = format!("/organizations/{}/usage", find_or_own(&client, organization).await?.id);
            let usage: Received<OrganizationUsageOverview> = client.get(&path).await?;
            if terminal::wants_view(output) {
                views::access::usage(&usage);
                return Ok(());
            }
            show(output.unwrap_or(Output::Table), &usage, || usage_table(&usage))?;
        }
        OrganizationCommand::Members { organization, show: ShowArgs { output, api } } => {
            let client = Client::new(&api)?;
            let path = format!("/organizations/{}/users", find_or_own(&client, organization).await?.id);
            let members: Received<Vec<OrganizationUser>> = client.get(&path).await?;
            if terminal::wants_view(output) {
                views::access::members(&members);
                return Ok(());
            }
            let rows = members.iter().map(|member| {
                let roles: Vec<&str> = member.assigned_roles.iter().map(|role| role.name.as_str()).collect();
                [member.name.clone(), member.email.clone(), member.role.clone(), roles.join(", ")]
            });
            let table = Table::new(["NAME", "E-MAIL", "MEMBERSHIP", "ROLES"], rows);
            show(output.unwrap_or(Output::Table), &members, || table)?;
        }
        OrganizationCommand::Isolation { organization, level, api } => {
            set(&Client::new(&api)?, &organization, "isolation", json!({ "isolation": level })).await?;
        }
        OrganizationCommand::EgressPolicy { organization, args } => {
            let client = Client::new(&args.api)?;
            super::egress::organization_policy(&client, find_or_own(&client, organization).await?, &args)
                .await?;
        }
        #[cfg(feature = "node")]
        OrganizationCommand::SshAuthorities { organization, files, api } => {
            let mut keys = Vec::new();
            for file in files {
                let key = crate::input::read_text(&file)?;
                // Validate locally, so that a private key is never sent to the server.
                keys.push(atoll_ssh::normalize_ca_key(&key).with_context(|| {
                    format!("{} is not a public key; pass the .pub file", file.display())
                })?);
            }
            set(&Client::new(&api)?, &organization, "ssh-authorities", json!({ "keys": keys })).await?;
        }
        OrganizationCommand::Domains { organization, domains, api } => {
            set(&Client::new(&api)?, &organization, "domains", json!({ "domains": domains })).await?;
        }
        OrganizationCommand::Delete { organization, api } => {
            let client = Client::new(&api)?;
            let path = format!("/organizations/{}", find(&client, &organization).await?.id);
            client.send(Method::DELETE, &path, None).await?;
            terminal::success(format_args!("Deleted organization {organization}"));
        }
    }
    Ok(())
}

async fn set(client: &Client, organization: &str, setting: &str, body: Value) -> Result<()> {
    let path = format!("/organizations/{}/{setting}", find(client, organization).await?.id);
    client.send(Method::PUT, &path, Some(body)).await?;
    terminal::success(format_args!("Updated organization {organization}"));
    Ok(())
}

fn usage_table(usage: &OrganizationUsageOverview) -> Table {
    let format_usage = |used: u64, quota: u32| match quota {
        0 => used.to_string(),
        quota => format!("{used} of {quota}"),
    };
    let rows = usage.region_usage.iter().map(|region| {
        [
            region.region_id.clone(),
            format_usage(region.current_cpu_usage, region.total_cpu_quota),
            format_usage(region.current_memory_usage, region.total_memory_quota),
            format_usage(region.current_disk_usage, region.total_disk_quota),
        ]
    });
    Table::new(["REGION", "CPUS", "MEMORY, GIB", "DISK, GIB"], rows)
}

pub(super) async fn find_or_own(client: &Client, organization: Option<String>) -> Result<Organization> {
    match organization {
        Some(organization) => find(client, &organization).await,
        None => {
            let own = list(client).await?.into_iter().find(|org| org.personal);
            own.context("this key has no organization; specify one from `atoll organization list`")
        }
    }
}

/// Finds an organization by name or ID.
pub async fn find(client: &Client, organization: &str) -> Result<Organization> {
    let organizations = list(client).await?;
    if let Some(found) = organizations.iter().find(|org| org.id.to_string() == organization) {
        return Ok(found.clone());
    }
    // Names are not unique, because personal organizations are named after their users.
    let mut matches = organizations.into_iter().filter(|org| org.name == organization);
    let found = matches.next().ok_or_else(|| {
        client.error(format!("there is no organization {organization}: see `atoll organization list`"))
    })?;
    ensure!(matches.next().is_none(), "several organizations are named {organization}; use the ID");
    Ok(found)
}

pub(super) async fn list(client: &Client) -> Result<Vec<Organization>> {
    let organizations = client.send(Method::GET, "/organizations", None).await?;
    serde_json::from_value(organizations).context("the response is not a list of organizations")
}

/// Shows or updates the default quota, which applies to organizations without their own.
pub async fn quota(quota: QuotaArgs, ShowArgs { output, api }: ShowArgs) -> Result<()> {
    let QuotaArgs { cpu, memory, disk, cpu_per_sandbox, memory_per_sandbox, disk_per_sandbox } = quota;
    let change = UpdateOrganizationRegionQuota {
        total_cpu_quota: cpu,
        total_memory_quota: memory,
        total_disk_quota: disk,
        max_cpu_per_sandbox: cpu_per_sandbox,
        max_memory_per_sandbox: memory_per_sandbox,
        max_disk_per_sandbox: disk_per_sandbox,
        sandbox_class: None,
    };
    let body = serde_json::to_value(&change)?;
    let response = Client::new(&api)?.send(Method::PATCH, "/cluster/quota", Some(body)).await?;
    let current: Received<UpdateOrganizationRegionQuota> = serde_json::from_value(response)?;
    if terminal::wants_view(output) {
        views::cluster::quota(&current);
        return Ok(());
    }
    let format_limit = |limit: Option<u32>| match limit.unwrap_or(0) {
        0 => "no limit".to_owned(),
        limit => limit.to_string(),
    };
    let limits = [
        ("CPUs", current.total_cpu_quota, current.max_cpu_per_sandbox),
        ("memory, GiB", current.total_memory_quota, current.max_memory_per_sandbox),
        ("disk, GiB", current.total_disk_quota, current.max_disk_per_sandbox),
    ];
    if let Some(output) = output {
        let rows = limits.map(|(name, total, per_sandbox)| {
            [name.to_owned(), format_limit(total), format_limit(per_sandbox)]
        });
        return show(output, &current, || Table::new(["", "IN A REGION", "ONE SANDBOX"], rows));
    }
    print_line(format_args!("{:<12} {:<16} one sandbox", "", "in a region"));
    for (name, total, per_sandbox) in limits {
        print_line(format_args!("{name:<12} {:<16} {}", format_limit(total), format_limit(per_sandbox)));
    }
    Ok(())
}
