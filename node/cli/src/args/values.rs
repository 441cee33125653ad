//! Parsers for argument values.

use std::str::FromStr;

use atoll_api::isolation::Isolation;
use clap::builder::{PossibleValuesParser, TypedValueParser};

pub fn isolation_level() -> impl TypedValueParser<Value = Isolation> {
    PossibleValuesParser::new(Isolation::ALL.map(Isolation::name))
        .try_map(|name: String| Isolation::from_name(&name).ok_or("unknown isolation level"))
}

/// A memory or disk size. Units are binary, as in Docker, and a bare number is in GiB.
#[derive(Debug, Clone, Copy)]
pub struct Size {
    gib: f64,
}

impl Size {
    /// Returns the size in whole GiB, as the API requires. Prints a notice if that changes `flag`'s value.
    pub fn round_up(self, flag: &str) -> u32 {
        let gib = self.gib.ceil();
        if gib > self.gib {
            eprintln!("atoll: {flag} was rounded up to {gib} GiB, because sizes are whole GiB");
        }
        gib as u32
    }
}

impl FromStr for Size {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Size, Self::Err> {
        const EXPECTED: &str = "expected a size such as 2G, 1.5GiB or 512M";
        let text = text.trim().to_ascii_lowercase();
        let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
        let exponent = match unit {
            "k" | "kb" | "ki" | "kib" => -2,
            "m" | "mb" | "mi" | "mib" => -1,
            "" | "g" | "gb" | "gi" | "gib" => 0,
            "t" | "tb" | "ti" | "tib" => 1,
            _ => return Err(EXPECTED),
        };
        let gib = number.trim().parse::<f64>().map_err(|_| EXPECTED)? * 1024_f64.powi(exponent);
        (0.0..=f64::from(u32::MAX)).contains(&gib).then_some(Size { gib }).ok_or(EXPECTED)
    }
}

/// A local port, and the sandbox port that it forwards to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortMapping {
    pub local: u16,
    pub remote: u16,
}

impl FromStr for PortMapping {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<PortMapping, Self::Err> {
        let (local, remote) = text.split_once(':').unwrap_or((text, text));
        match (local.parse(), remote.parse()) {
            (Ok(local), Ok(remote @ 1..)) => Ok(PortMapping { local, remote }),
            _ => Err("expected PORT or LOCAL:PORT, such as 3000 or 8080:80"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_round_up_to_whole_gibibytes() {
        for text in ["2", "2G", "2gb", "2 GiB", "2Gi", "1.5", "1025M", "2048m"] {
            assert_eq!(text.parse::<Size>().unwrap().round_up("--memory"), 2, "{text}");
        }
        for text in ["", "G", "-1", "1,5G", "2X", "nan", "inf", "1e3", "9999999T"] {
            assert!(text.parse::<Size>().is_err(), "{text}");
        }
    }

    #[test]
    fn local_port_defaults_to_the_sandbox_port() {
        assert_eq!("80".parse(), Ok(PortMapping { local: 80, remote: 80 }));
        assert_eq!("0:80".parse(), Ok(PortMapping { local: 0, remote: 80 }));
        for text in ["0", "80:", "65536", "1:2:3"] {
            assert!(text.parse::<PortMapping>().is_err(), "{text}");
        }
    }
}
