//! The isolation level between a sandbox and its host. It is set through a label, which all clients support.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub const ISOLATION: &str = "atoll/isolation";
/// The label that enables Docker inside the sandbox. Requires a kernel of the sandbox's own.
pub const DOCKER: &str = "atoll/docker";
/// Docker's data directory inside the sandbox.
pub const DOCKER_DATA: &str = "/var/lib/docker";

/// An isolation level, ordered from weakest to strongest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Isolation {
    /// Namespaces, cgroups and seccomp filters on the host's kernel.
    #[default]
    SharedKernel,
    /// The same boundaries, plus a user-space kernel (gVisor).
    Gvisor,
    /// The same boundaries around a virtual machine with its own Linux kernel. Experimental.
    Vm,
}

impl Isolation {
    pub const ALL: [Isolation; 3] = [Isolation::SharedKernel, Isolation::Gvisor, Isolation::Vm];
    /// The weakest level of each [class](Isolation::class).
    pub const CLASSES: [Isolation; 2] = [Isolation::SharedKernel, Isolation::Gvisor];
    /// The weakest level of sandboxes with the [`DOCKER`] label.
    pub const FOR_DOCKER: Isolation = Isolation::Gvisor;

    /// Returns the label value.
    pub fn name(self) -> &'static str {
        match self {
            Isolation::SharedKernel => "shared-kernel",
            Isolation::Gvisor => "gvisor",
            Isolation::Vm => "vm",
        }
    }

    /// Parses a label value.
    pub fn from_name(name: &str) -> Option<Isolation> {
        Isolation::ALL.into_iter().find(|level| level.name() == name)
    }

    /// Returns whether both `flock` and `fcntl` locks on a volume hold between sandboxes of these levels.
    pub fn shares_file_locks(self, other: Isolation) -> bool {
        match self {
            // gVisor may not call the host's `flock`, and emulates it with locks that only gVisor tests.
            Isolation::SharedKernel | Isolation::Gvisor => self == other,
            Isolation::Vm => false,
        }
    }

    /// Returns the level's name as it appears in a sentence.
    pub fn title(self) -> &'static str {
        match self {
            Isolation::SharedKernel => "the shared kernel",
            Isolation::Gvisor => "gVisor",
            Isolation::Vm => "virtual machines",
        }
    }

    /// Returns whether pauses, forks and snapshots can include the sandbox's memory.
    pub fn saves_memory(self) -> bool {
        match self {
            Isolation::SharedKernel | Isolation::Vm => false,
            Isolation::Gvisor => true,
        }
    }

    /// Returns the corresponding sandbox class of the public API.
    pub fn class(self) -> &'static str {
        match self {
            Isolation::SharedKernel => "container",
            Isolation::Gvisor | Isolation::Vm => "linux-vm",
        }
    }

    pub fn is_default(&self) -> bool {
        *self == Isolation::default()
    }

    /// Returns the level that the labels name, if any. The error is a user-facing message.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Result<Option<Isolation>, String> {
        let has_docker = wants_docker(labels)? == Some(true);
        let Some(name) = labels.get(ISOLATION) else { return Ok(None) };
        match Isolation::from_name(name) {
            Some(level) if has_docker && level < Isolation::FOR_DOCKER => {
                Err(format!("{DOCKER} requires gVisor or a virtual machine; remove the label {ISOLATION}"))
            }
            Some(level) => Ok(Some(level)),
            None => Err(format!("{ISOLATION} must be `shared-kernel`, `gvisor` or `vm`, not {name:?}")),
        }
    }
}

/// A set of isolation levels.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct IsolationSet(u8);

impl IsolationSet {
    /// Returns `strongest` and all weaker levels.
    pub fn up_to(strongest: Isolation) -> IsolationSet {
        let levels = Isolation::ALL.into_iter().filter(|level| *level <= strongest);
        levels.fold(IsolationSet::default(), IsolationSet::with)
    }

    /// Returns the levels of a node. It offers `vm` independently of the others, of which it reports the strongest.
    pub fn of_node(strongest: Isolation, offers_vm: bool) -> IsolationSet {
        let levels = IsolationSet::up_to(strongest);
        if offers_vm { levels.with(Isolation::Vm) } else { levels }
    }

    pub fn with(self, level: Isolation) -> IsolationSet {
        IsolationSet(self.0 | IsolationSet::from(level).0)
    }

    pub fn contains(self, level: Isolation) -> bool {
        self.with(level) == self
    }

    /// Returns the levels from weakest to strongest.
    pub fn levels(self) -> impl Iterator<Item = Isolation> {
        Isolation::ALL.into_iter().filter(move |level| self.contains(*level))
    }
}

impl From<Isolation> for IsolationSet {
    fn from(level: Isolation) -> IsolationSet {
        IsolationSet(1 << (level as u8))
    }
}

/// Parses the [`DOCKER`] label, if present. The error is a user-facing message.
pub fn wants_docker(labels: &BTreeMap<String, String>) -> Result<Option<bool>, String> {
    let parse = |value: &String| {
        value.parse().map_err(|_| format!("{DOCKER} must be `true` or `false`, not {value:?}"))
    };
    labels.get(DOCKER).map(parse).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_selects_isolation() {
        let parse = |value: &str| Isolation::from_labels(&[(ISOLATION.into(), value.into())].into());
        assert_eq!(parse("gvisor"), Ok(Some(Isolation::Gvisor)));
        assert_eq!(parse("shared-kernel"), Ok(Some(Isolation::SharedKernel)));
        assert_eq!(Isolation::from_labels(&BTreeMap::new()), Ok(None));
        assert!(parse("kata").unwrap_err().contains("kata"));
        assert_eq!(parse("vm"), Ok(Some(Isolation::Vm)));
        assert!(Isolation::ALL.is_sorted());
    }

    #[test]
    fn set_contains_only_its_levels() {
        use Isolation::{Gvisor, SharedKernel, Vm};
        let levels = |set: IsolationSet| set.levels().collect::<Vec<_>>();
        assert!(levels(IsolationSet::default()).is_empty());
        assert_eq!(levels(Gvisor.into()), [Gvisor]);
        assert_eq!(levels(IsolationSet::up_to(SharedKernel)), [SharedKernel]);
        assert_eq!(levels(IsolationSet::up_to(Gvisor)), [SharedKernel, Gvisor]);
        assert_eq!(levels(IsolationSet::of_node(SharedKernel, true)), [SharedKernel, Vm]);
    }

    #[test]
    fn docker_excludes_the_shared_kernel() {
        let parse = |labels: &[(&str, &str)]| {
            Isolation::from_labels(&labels.iter().map(|&(name, value)| (name.into(), value.into())).collect())
        };
        assert_eq!(parse(&[(DOCKER, "true")]), Ok(None));
        assert_eq!(parse(&[(DOCKER, "true"), (ISOLATION, "vm")]), Ok(Some(Isolation::Vm)));
        assert_eq!(parse(&[(DOCKER, "false")]), Ok(None));
        assert!(parse(&[(DOCKER, "yes")]).unwrap_err().contains("yes"));
        assert!(parse(&[(DOCKER, "true"), (ISOLATION, "shared-kernel")]).unwrap_err().contains(ISOLATION));
    }
}
