//! The kernel's boot ID. PIDs and exit statuses are only valid within one boot.

use std::fs;
use std::io;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

const SOURCE: &str = "/proc/sys/kernel/random/boot_id";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BootId(u128);

impl BootId {
    pub fn current() -> io::Result<BootId> {
        BootId::read(Path::new(SOURCE))
    }

    /// Reads a boot ID from procfs or from a saved copy.
    pub fn read(file: &Path) -> io::Result<BootId> {
        fs::read_to_string(file)?.parse().map_err(|()| io::ErrorKind::InvalidData.into())
    }
}

impl FromStr for BootId {
    type Err = ();

    fn from_str(text: &str) -> Result<BootId, ()> {
        u128::from_str_radix(&text.trim().replace('-', ""), 16).map(BootId).map_err(|_| ())
    }
}

impl TryFrom<String> for BootId {
    type Error = &'static str;

    fn try_from(text: String) -> Result<BootId, &'static str> {
        text.parse().map_err(|()| "not a boot id")
    }
}

impl From<BootId> for String {
    fn from(boot: BootId) -> String {
        format!("{:032x}", boot.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_id_round_trips_through_json() {
        let boot = BootId::current().unwrap();

        let text = serde_json::to_string(&boot).unwrap();

        assert_eq!(serde_json::from_str::<BootId>(&text).unwrap(), boot);
        assert!(serde_json::from_str::<BootId>("\"yesterday\"").is_err());
    }
}
