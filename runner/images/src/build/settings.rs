//! Checks the values of EXPOSE and STOPSIGNAL.

/// Ports are stored one by one, so a short range can make a large configuration.
pub const PORTS_MAX: usize = 1 << 17;
const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT SEGV STKFLT \
                       STOP SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ RTMIN RTMAX";

/// Parses `[[ADDRESS:]HOST_PORT:]PORT[-PORT][/PROTOCOL]`. As in Docker, the host's part has no effect.
pub fn parse_ports(text: &str) -> Result<Vec<String>, String> {
    let container = text.rsplit(':').next().unwrap_or(text).to_ascii_lowercase();
    let (range, protocol) = container.split_once('/').unwrap_or((&container, ""));
    let protocol = if protocol.is_empty() { "tcp" } else { protocol };
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    match (first.parse::<u16>(), last.parse::<u16>(), protocol) {
        (Ok(first), Ok(last), "tcp" | "udp" | "sctp") if first <= last => {
            Ok((first..=last).map(|port| format!("{port}/{protocol}")).collect())
        }
        _ => Err(format!("{text} is not a port")),
    }
}

pub fn check_signal(text: &str) -> Result<(), String> {
    let uppercase = text.to_ascii_uppercase();
    // Real-time signals have an offset, as in `SIGRTMIN+3`.
    let name = uppercase.trim_start_matches("SIG").split(['+', '-']).next().unwrap_or_default();
    match text.parse::<u8>().is_ok_and(|number| number > 0) || SIGNALS.split(' ').any(|known| known == name) {
        true => Ok(()),
        false => Err(format!("{text} is not a signal")),
    }
}
