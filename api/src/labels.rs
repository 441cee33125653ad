//! The settings of a sandbox that are stored in its labels, because all clients support labels.

pub mod https_ports;
pub mod request_host;
mod typos;
mod update;

use std::collections::BTreeMap;

use crate::architecture::Architecture;
use crate::durability::{Durability, history_length, wakes_on_request};
use crate::isolation::{Isolation, wants_docker};

use https_ports::HTTPS_PORTS;
use request_host::REQUEST_HOST;
pub use typos::{Typo, find_typo};
pub use update::{LabelUpdate, keep_pinned};

/// The maximum number of labels of a sandbox.
pub const LABELS_MAX: usize = 64;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LabelSettings {
    pub durability: Durability,
    pub wakes_on_request: bool,
    /// The number of automatic checkpoints that are kept for rollbacks.
    pub history_length: usize,
    /// The requested level, if any. Docker implies gVisor.
    pub isolation: Option<Isolation>,
    /// Whether Docker runs in the sandbox, if the labels say so.
    pub docker: Option<bool>,
    pub architecture: Option<Architecture>,
}

impl LabelSettings {
    /// Parses and validates every setting. The error is a user-facing message.
    pub fn parse(labels: &BTreeMap<String, String>) -> Result<LabelSettings, String> {
        labels.get(REQUEST_HOST).map_or(Ok(()), |pattern| request_host::check(REQUEST_HOST, pattern))?;
        labels.get(HTTPS_PORTS).map(|list| https_ports::parse(HTTPS_PORTS, list)).transpose()?;
        Ok(LabelSettings {
            durability: Durability::from_labels(labels)?,
            wakes_on_request: wakes_on_request(labels)?,
            history_length: history_length(labels)?,
            isolation: Isolation::from_labels(labels)?,
            docker: wants_docker(labels)?,
            architecture: Architecture::from_labels(labels)?,
        })
    }

    pub fn has_docker(&self) -> bool {
        self.docker == Some(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::architecture::ARCHITECTURE;
    use crate::durability::{CHECKPOINT_HISTORY, COPIES, WAKE_ON_REQUEST};
    use crate::isolation::{DOCKER, ISOLATION};

    fn parse(labels: &[(&str, &str)]) -> Result<LabelSettings, String> {
        LabelSettings::parse(&labels.iter().map(|&(key, value)| (key.into(), value.into())).collect())
    }

    #[test]
    fn every_setting_is_parsed_and_validated() {
        assert_eq!(parse(&[("team", "a")]), Ok(LabelSettings::default()));
        let expected = LabelSettings {
            durability: Durability { copies: 2, ..Durability::default() },
            wakes_on_request: true,
            history_length: 3,
            isolation: Some(Isolation::Gvisor),
            docker: Some(true),
            architecture: Some(Architecture::Arm64),
        };
        let labels = [
            (COPIES, "2"),
            (WAKE_ON_REQUEST, "true"),
            (CHECKPOINT_HISTORY, "3"),
            (ISOLATION, "gvisor"),
            (DOCKER, "true"),
            (ARCHITECTURE, "arm64"),
        ];
        assert_eq!(parse(&labels), Ok(expected));
        for label in
            [COPIES, WAKE_ON_REQUEST, CHECKPOINT_HISTORY, DOCKER, ISOLATION, ARCHITECTURE, HTTPS_PORTS]
        {
            assert!(parse(&[(label, "maybe")]).unwrap_err().contains(label));
        }
        assert!(parse(&[(REQUEST_HOST, "a b")]).unwrap_err().contains(REQUEST_HOST));
    }
}
