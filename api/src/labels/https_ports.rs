//! The label that lists the ports whose servers speak HTTPS. E2B's clients call it `https_ports`.

use std::collections::{BTreeMap, BTreeSet};

pub const HTTPS_PORTS: &str = "atoll/https-ports";
const PORTS_MAX: usize = 32;

/// Parses a comma-separated list. The error is a user-facing message about the label or field `name`.
pub fn parse(name: &str, list: &str) -> Result<BTreeSet<u16>, String> {
    let port = |text: &str| text.trim().parse::<u16>().ok().filter(|port| *port != 0);
    let ports: Option<BTreeSet<u16>> = list.split_terminator(',').map(port).collect();
    ports.filter(|ports| ports.len() <= PORTS_MAX).ok_or_else(|| {
        format!("{name} must list at most {PORTS_MAX} ports from 1 to 65535, such as 3000,8443")
    })
}

/// Ignores an invalid label, which an earlier release may have stored.
pub fn from_labels(labels: &BTreeMap<String, String>) -> BTreeSet<u16> {
    labels.get(HTTPS_PORTS).and_then(|list| parse(HTTPS_PORTS, list).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_short_list_of_ports_is_valid() {
        assert_eq!(parse("field", "8443, 3000"), Ok(BTreeSet::from([3000, 8443])));
        assert_eq!(parse("field", ""), Ok(BTreeSet::new()));
        let many = (1..=PORTS_MAX + 1).map(|port| port.to_string()).collect::<Vec<_>>().join(",");
        for list in ["0", "65536", "-1", "1,,2", "true", many.as_str()] {
            assert!(parse("field", list).unwrap_err().starts_with("field must"), "{list}");
        }
    }
}
