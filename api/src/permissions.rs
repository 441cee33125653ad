//! API key permissions, named as in the public API.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::ParseIdError;

macro_rules! permissions {
    ($($permission:ident = $name:literal,)*) => {
        /// Includes permissions that have no effect in Atoll. They are stored and returned because clients
        /// may send them.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum Permission {
            $(#[serde(rename = $name)] $permission,)*
        }

        impl Permission {
            pub const ALL: &[Permission] = &[$(Permission::$permission,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Permission::$permission => $name,)*
                }
            }
        }
    };
}

impl Permission {
    /// The permissions that take effect only for administrator keys.
    pub const ADMIN_ONLY: [Permission; 3] =
        [Permission::ReadRunners, Permission::WriteRunners, Permission::DeleteRunners];
}

permissions! {
    WriteSandboxes = "write:sandboxes",
    DeleteSandboxes = "delete:sandboxes",
    WriteSnapshots = "write:snapshots",
    DeleteSnapshots = "delete:snapshots",
    WriteRegistries = "write:registries",
    DeleteRegistries = "delete:registries",
    ReadVolumes = "read:volumes",
    WriteVolumes = "write:volumes",
    DeleteVolumes = "delete:volumes",
    WriteRegions = "write:regions",
    DeleteRegions = "delete:regions",
    ReadRunners = "read:runners",
    WriteRunners = "write:runners",
    DeleteRunners = "delete:runners",
    ReadAuditLogs = "read:audit_logs",
    ManageApiKeys = "manage:api_keys",
    ManageSecrets = "manage:secrets",
    ReadLimits = "read:limits",
    ManageSso = "manage:sso",
    ReadBilling = "read:billing",
    ManageBilling = "manage:billing",
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Permission {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, ParseIdError> {
        const ERROR: ParseIdError =
            ParseIdError { what: "permission", expected: "a name such as write:sandboxes" };
        Permission::ALL.iter().copied().find(|permission| permission.name() == text).ok_or(ERROR)
    }
}

/// A user's role in an organization. Owners have all permissions and can invite members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberRole {
    Owner,
    Member,
}

/// `None` grants all permissions, as for keys created before permissions existed.
pub type Permissions = Option<BTreeSet<Permission>>;

/// Returns the permissions that both sets grant.
pub fn intersect(left: &Permissions, right: &Permissions) -> Permissions {
    match (left, right) {
        (None, rest) | (rest, None) => rest.clone(),
        (Some(left), Some(right)) => Some(left.intersection(right).copied().collect()),
    }
}

pub fn allow(permissions: &Permissions, permission: Permission) -> bool {
    permissions.as_ref().is_none_or(|allowed| allowed.contains(&permission))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_round_trips_by_public_name() {
        for permission in Permission::ALL {
            assert_eq!(permission.to_string().parse(), Ok(*permission));
            assert_eq!(serde_json::to_value(permission).unwrap(), permission.name());
        }
        assert!("write:everything".parse::<Permission>().is_err());
    }

    #[test]
    fn key_without_list_has_all_permissions() {
        let some = Some([Permission::WriteSandboxes].into());

        assert!(allow(&None, Permission::DeleteSandboxes) && allow(&some, Permission::WriteSandboxes));
        assert!(
            !allow(&some, Permission::DeleteSandboxes)
                && !allow(&Some([].into()), Permission::WriteSandboxes)
        );
    }
}
