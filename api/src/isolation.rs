//! What stands between a sandbox and its host. Set by a label, which every client can give.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub const ISOLATION: &str = "atoll/isolation";

/// Ordered: the later ones keep more apart.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema,
)]
#[serde(rename_all = "kebab-case")]
pub enum Isolation {
    /// Namespaces, control groups and filters of system calls on the host's kernel.
    #[default]
    SharedKernel,
    /// Within the same walls, programs talk to a kernel of their own: gVisor.
    Gvisor,
}

impl Isolation {
    pub fn is_default(&self) -> bool {
        *self == Isolation::default()
    }

    /// `None`: whatever the node has. The error is for the user.
    pub fn of_labels(labels: &BTreeMap<String, String>) -> Result<Option<Isolation>, String> {
        match labels.get(ISOLATION).map(String::as_str) {
            None => Ok(None),
            Some("shared-kernel") => Ok(Some(Isolation::SharedKernel)),
            Some("gvisor") => Ok(Some(Isolation::Gvisor)),
            Some(other) => Err(format!("{ISOLATION} is `gvisor` or `shared-kernel`, not {other:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_asks_for_a_kernel_of_ones_own() {
        let of = |value: &str| Isolation::of_labels(&[(ISOLATION.into(), value.into())].into());
        assert_eq!(of("gvisor"), Ok(Some(Isolation::Gvisor)));
        assert_eq!(of("shared-kernel"), Ok(Some(Isolation::SharedKernel)));
        assert_eq!(Isolation::of_labels(&BTreeMap::new()), Ok(None));
        assert!(of("kata").unwrap_err().contains("kata"));
        assert!(Isolation::SharedKernel < Isolation::Gvisor);
    }
}
