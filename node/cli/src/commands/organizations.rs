//! `atoll organization`: manages organizations, the tenants of a cluster.

use anyhow::{Context, Result, ensure};
use atoll_api_rest::{
    Organization, OrganizationUsageOverview, OrganizationUser, UpdateOrganizationRegionQuota,
};
use reqwest::Method;
use serde_json::{Value, json};

use crate::args::{OrganizationCommand, Output, QuotaArgs, ShowArgs};
use crate::client::{Client, text};
use crate::output::{Table, say, show};

const FIRST_KEY: &str = "first";

pub async fn run(command: OrganizationCommand) -> Result<()> {
    match command {
        OrganizationCommand::Create { name, region, api } => {
            let client = Client::new(&api)?;
            let body = json!({ "name": name, "defaultRegionId": region });
            let made = client.send(Method::POST, "/organizations", Some(body)).await?;
            let body = json!({ "name": FIRST_KEY, "organizationId": text(&made, "id")? });
            let key = client.send(Method::POST, "/api-keys", Some(body)).await.with_context(|| {
                format!("{name} was created, but has no key yet: use `atoll key create {FIRST_KEY} --organization {name}`")
            })?;
            say(text(&key, "value")?);
        }
        OrganizationCommand::List(ShowArgs { output, api }) => {
            let all = all(&Client::new(&api)?).await?;
            let own = |one: &Organization| if one.personal { "this key's own" } else { "" };
            if let Some(output) = output {
                let rows = all.iter().map(|one| [one.id.to_string(), one.name.clone(), own(one).to_owned()]);
                return show(output, &all, || Table::new(["ID", "NAME", ""], rows));
            }
            for one in all {
                say(format_args!("{} {:<32} {}", one.id, one.name, own(&one)));
            }
        }
        OrganizationCommand::Usage { organization, show: ShowArgs { output, api } } => {
            let client = Client::new(&api)?;
            let path = format!("/organizations/{}/usage", found_or_own(&client, organization).await?.id);
            let usage = client.send(Method::GET, &path, None).await?;
            let usage: OrganizationUsageOverview =
                serde_json::from_value(usage).context("cannot parse the usage response")?;
            show(output.unwrap_or(Output::Table), &usage, || usage_table(&usage))?;
        }
        OrganizationCommand::Members { organization, show: ShowArgs { output, api } } => {
            let client = Client::new(&api)?;
            let path = format!("/organizations/{}/users", found_or_own(&client, organization).await?.id);
            let members = client.send(Method::GET, &path, None).await?;
            let members: Vec<OrganizationUser> =
                serde_json::from_value(members).context("the response is not a list of members")?;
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
        OrganizationCommand::SshAuthorities { organization, files, api } => {
            let mut keys = Vec::new();
            for file in files {
                let key =
                    std::fs::read_to_string(&file).with_context(|| format!("read {}", file.display()))?;
                // Validate locally, so that a private key is never sent to the server.
                keys.push(atoll_ssh::authority(&key).with_context(|| {
                    format!("{} is not a public key: give the .pub file", file.display())
                })?);
            }
            set(&Client::new(&api)?, &organization, "ssh-authorities", json!({ "keys": keys })).await?;
        }
        OrganizationCommand::Domains { organization, domains, api } => {
            set(&Client::new(&api)?, &organization, "domains", json!({ "domains": domains })).await?;
        }
        OrganizationCommand::Delete { organization, api } => {
            let client = Client::new(&api)?;
            let path = format!("/organizations/{}", found(&client, &organization).await?.id);
            client.send(Method::DELETE, &path, None).await?;
        }
    }
    Ok(())
}

async fn set(client: &Client, organization: &str, setting: &str, body: Value) -> Result<()> {
    let path = format!("/organizations/{}/{setting}", found(client, organization).await?.id);
    client.send(Method::PUT, &path, Some(body)).await.map(drop)
}

fn usage_table(usage: &OrganizationUsageOverview) -> Table {
    let of = |used: u64, quota: u32| match quota {
        0 => used.to_string(),
        quota => format!("{used} of {quota}"),
    };
    let rows = usage.region_usage.iter().map(|region| {
        [
            region.region_id.clone(),
            of(region.current_cpu_usage, region.total_cpu_quota),
            of(region.current_memory_usage, region.total_memory_quota),
            of(region.current_disk_usage, region.total_disk_quota),
        ]
    });
    Table::new(["REGION", "CPUS", "MEMORY, GIB", "DISK, GIB"], rows)
}

async fn found_or_own(client: &Client, organization: Option<String>) -> Result<Organization> {
    match organization {
        Some(organization) => found(client, &organization).await,
        None => {
            let own = all(client).await?.into_iter().find(|one| one.personal);
            own.context("this key has no organization; specify one from `atoll organization list`")
        }
    }
}

/// Finds an organization by name or ID.
pub async fn found(client: &Client, organization: &str) -> Result<Organization> {
    let all = all(client).await?;
    if let Some(found) = all.iter().find(|known| known.id.to_string() == organization) {
        return Ok(found.clone());
    }
    // Names are not unique, because personal organizations are named after their users.
    let mut named = all.into_iter().filter(|known| known.name == organization);
    let found = named
        .next()
        .with_context(|| format!("there is no organization {organization}: see `atoll organization list`"))?;
    ensure!(named.next().is_none(), "several organizations are named {organization}: give the id");
    Ok(found)
}

async fn all(client: &Client) -> Result<Vec<Organization>> {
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
    };
    let body = serde_json::to_value(&change)?;
    let answer = Client::new(&api)?.send(Method::PATCH, "/cluster/quota", Some(body)).await?;
    let now: UpdateOrganizationRegionQuota = serde_json::from_value(answer)?;
    let shown = |limit: Option<u32>| match limit.unwrap_or(0) {
        0 => "no limit".to_owned(),
        limit => limit.to_string(),
    };
    let limits = [
        ("CPUs", now.total_cpu_quota, now.max_cpu_per_sandbox),
        ("memory, GiB", now.total_memory_quota, now.max_memory_per_sandbox),
        ("disk, GiB", now.total_disk_quota, now.max_disk_per_sandbox),
    ];
    if let Some(output) = output {
        let rows = limits.map(|(name, total, each)| [name.to_owned(), shown(total), shown(each)]);
        return show(output, &now, || Table::new(["", "IN A REGION", "ONE SANDBOX"], rows));
    }
    say(format_args!("{:<12} {:<16} one sandbox", "", "in a region"));
    for (name, total, each) in limits {
        say(format_args!("{name:<12} {:<16} {}", shown(total), shown(each)));
    }
    Ok(())
}
