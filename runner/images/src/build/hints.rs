//! Advice for failed commands whose own output does not explain the cause.

const SETCAP: &str = "Hint: builds on gVisor cannot set file capabilities. Remove the setcap command, or append \
    `|| true` to it. Ports below 1024 need no capability in a sandbox.";

/// Returns advice for a command that failed with this output.
pub(super) fn for_output(output: &str) -> Option<&'static str> {
    // libcap's punctuation differs between versions, and musl's error is "Not supported".
    let is_unsupported_setcap =
        |line: &str| line.contains("to set capabilities on file") && line.contains("ot supported");
    output.lines().any(is_unsupported_setcap).then_some(SETCAP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unsupported_setcap_gets_a_hint() {
        for (output, hint) in [
            ("Failed to set capabilities on file '/a': Operation not supported", Some(SETCAP)),
            ("Failed to set capabilities on file `/a' (Not supported)\nusage: setcap", Some(SETCAP)),
            ("Failed to set capabilities on file '/a': No such file or directory", None),
            ("chattr: Operation not supported", None),
        ] {
            assert_eq!(for_output(output), hint, "{output}");
        }
    }
}
