//! Reads the listening TCP ports from the kernel's socket table.

use std::collections::BTreeSet;

const LISTEN: &str = "0A";

pub fn listening() -> BTreeSet<u16> {
    ["/proc/self/net/tcp", "/proc/self/net/tcp6"]
        .iter()
        // The `tcp6` table is missing if IPv6 is disabled.
        .filter_map(|table| std::fs::read_to_string(table).ok())
        .flat_map(|table| parse(&table))
        .collect()
}

/// Parses lines of `sl local_address rem_address st …`, where addresses and ports are hexadecimal.
fn parse(table: &str) -> Vec<u16> {
    let line = |line: &str| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let local = fields.next()?;
        if fields.nth(1)? != LISTEN {
            return None;
        }
        u16::from_str_radix(local.rsplit_once(':')?.1, 16).ok()
    };
    table.lines().skip(1).filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn only_listening_sockets_are_listed() {
        let table = "  sl  local_address rem_address   st tx_queue\n   0: 0100007F:0BB8 00000000:0000 0A 0:0\n   1: 0100007F:0BB9 0100007F:0001 01 0:0\n";

        assert_eq!(parse(table), [3000]);
    }
}
