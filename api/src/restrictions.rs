//! The request fields that restrict a sandbox or a credential.
//!
//! The APIs ignore unknown fields, because newer clients send them. However, each API has its own names and letter case
//! for these fields, and ignoring one would grant more than the client asked for.

/// The names from all APIs, in lowercase and without separators.
const FIELDS: [&str; 30] = [
    // Network access
    "allowcidrs",
    "allowdomains",
    "allowinternetaccess",
    "allowout",
    "allowpublictraffic",
    "blockall",
    "denyout",
    "domainallowlist",
    "egresspolicy",
    "network",
    "networkallowlist",
    "networkblockall",
    "networkpolicy",
    "outboundproxy",
    "outboundproxyurl",
    "public",
    "transparenttcp",
    // Isolation and mounts
    "isolation",
    "readonly",
    "sandboxclass",
    "subpath",
    // Credentials and secrets
    "alloweddomains",
    "allowedhosts",
    "expiresat",
    "expiresinminutes",
    "expiresinseconds",
    "hosts",
    "operations",
    "permissions",
    "ttlseconds",
];

/// Returns whether two names differ at most in letter case and separators.
pub fn is_same_field(left: &str, right: &str) -> bool {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(|byte| !matches!(byte, b'_' | b'-')).map(|byte| byte.to_ascii_lowercase())
    }
    letters(left).eq(letters(right))
}

/// Returns whether a request must fail if it has this field and the field would be ignored.
pub fn is_restriction(name: &str) -> bool {
    FIELDS.iter().any(|field| is_same_field(field, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restrictions_are_recognized_in_any_spelling() {
        for name in ["networkBlockAll", "network_block_all", "Network-Block-All", "allowCIDRs", "subPath"] {
            assert!(is_restriction(name), "{name}");
        }
        for name in ["", "_", "networks", "cpu"] {
            assert!(!is_restriction(name), "{name}");
        }
    }
}
