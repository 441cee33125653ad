//! Views of API keys and organizations.

use atoll_api::permissions::Permission;
use atoll_api_rest::{ApiKeyList, Organization, OrganizationUsageOverview, OrganizationUser};

use crate::terminal::{Cell, Table};

pub fn keys(keys: &[ApiKeyList]) {
    let rows = keys.iter().map(|key| {
        [
            Cell::new(&key.name),
            Cell::dim(&key.value),
            Cell::time(key.last_used_at),
            Cell::time(key.expires_at),
            permissions(key),
        ]
    });
    Table::new(["NAME", "KEY", "LAST USED", "EXPIRES", "PERMISSIONS"], rows)
        .sorted()
        .print_or("No API keys. Create one with `atoll key create NAME`.");
}

pub fn permissions(key: &ApiKeyList) -> Cell {
    let mut ordinary =
        Permission::ALL.iter().filter(|permission| !Permission::ADMIN_ONLY.contains(permission));
    let has_all = ordinary.all(|permission| key.permissions.iter().any(|name| name == permission.name()));
    let mut names = if has_all { vec!["all".to_owned()] } else { key.permissions.clone() };
    if key.administrator {
        names.push("cluster administrator".to_owned());
    }
    Cell::new(names.join(", "))
}

pub fn organizations(organizations: &[Organization]) {
    let rows = organizations.iter().map(|org| {
        [
            Cell::new(&org.name),
            Cell::optional(org.personal.then_some("yes")),
            Cell::time(org.created_at),
            Cell::dim(org.id),
        ]
    });
    Table::new(["NAME", "CURRENT", "CREATED", "ID"], rows).sorted().print();
}

pub fn members(members: &[OrganizationUser]) {
    let rows = members.iter().map(|member| {
        let roles: Vec<&str> = member.assigned_roles.iter().map(|role| role.name.as_str()).collect();
        [&member.name, &member.email, &member.role, &roles.join(", ")].map(Cell::new)
    });
    Table::new(["NAME", "EMAIL", "MEMBERSHIP", "ROLES"], rows)
        .sorted()
        .print_or("No members. Invite users in the dashboard.");
}

pub fn usage(usage: &OrganizationUsageOverview) {
    let amount = |used: u64, quota: u32, unit: &str| match quota {
        0 => Cell::new(format!("{used}{unit}")),
        _ if used >= u64::from(quota) => Cell::error(format!("{used} of {quota}{unit}")),
        _ => Cell::new(format!("{used} of {quota}{unit}")),
    };
    let rows = usage.region_usage.iter().map(|region| {
        [
            Cell::new(&region.region_id),
            amount(region.current_cpu_usage, region.total_cpu_quota, ""),
            amount(region.current_memory_usage, region.total_memory_quota, " GiB"),
            amount(region.current_disk_usage, region.total_disk_quota, " GiB"),
        ]
    });
    Table::new(["REGION", "CPUS", "MEMORY", "DISK"], rows).sorted().print();
}
