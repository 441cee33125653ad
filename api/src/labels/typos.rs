//! Finds labels that look like settings but have no effect.
//!
//! This is separate from [`LabelSettings::parse`](super::LabelSettings::parse), which must accept stored labels.

use super::https_ports::HTTPS_PORTS;
use super::request_host::REQUEST_HOST;
use crate::architecture::ARCHITECTURE;
use crate::durability::{
    CHECKPOINT_HISTORY, CHECKPOINT_INTERVAL, COPIES, ON_NODE_LOSS, ON_PARTITION, SAVE_BEFORE_REPLY,
    WAKE_ON_REQUEST,
};
use crate::idle::PAUSE_AFTER_IDLE;
use crate::isolation::{DOCKER, ISOLATION, Isolation};

const NAMESPACE: &str = "atoll";
/// A sandbox that lacks one of these labels runs with weaker isolation.
const SECURITY_LABELS: [&str; 2] = [ISOLATION, DOCKER];
const OTHER_LABELS: [&str; 11] = [
    ARCHITECTURE,
    CHECKPOINT_HISTORY,
    CHECKPOINT_INTERVAL,
    COPIES,
    HTTPS_PORTS,
    ON_NODE_LOSS,
    ON_PARTITION,
    PAUSE_AFTER_IDLE,
    REQUEST_HOST,
    SAVE_BEFORE_REPLY,
    WAKE_ON_REQUEST,
];
/// A name of at most this length tolerates only one edit, so that `worker` is not a typo of `docker`.
const SHORT_NAME_CHARS: usize = 6;

/// A label without an effect. Each variant has a user-facing message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Typo {
    /// A near miss of a security label, which must be rejected.
    Unsafe(String),
    /// Any other label that was probably meant as a setting, which causes a warning.
    Harmless(String),
}

pub fn find_typo(key: &str, value: &str) -> Option<Typo> {
    if SECURITY_LABELS.contains(&key) || OTHER_LABELS.contains(&key) {
        return None;
    }
    let letters = normalize(key);
    let namespace = key.split_once('/').map(|(namespace, _)| namespace.trim().to_lowercase());
    // Kubernetes users may write a domain, such as `atoll.io`.
    let is_in_namespace = namespace.is_some_and(|namespace| namespace.split('.').next() == Some(NAMESPACE));
    let names_level = |level: Isolation| value.trim().eq_ignore_ascii_case(level.name());
    let wants_own_kernel = names_level(Isolation::Gvisor) || names_level(Isolation::Vm);
    let is_about_isolation = wants_own_kernel || letters.contains("isolat") || letters.contains("gvisor");
    let names = names_after_namespace(&letters);
    let is_similar = |label: &&str| names.iter().any(|name| resembles(name, label));
    let security_label = SECURITY_LABELS.into_iter().find(is_similar);
    if let Some(label) = security_label.or((is_in_namespace && is_about_isolation).then_some(ISOLATION)) {
        return Some(Typo::Unsafe(format!(
            "the label {key} has no effect, so the sandbox may be less isolated than intended; did you mean {label}?"
        )));
    }
    // Without the namespace, this may be the user's own label.
    let lacks_namespace = letters == "isolation" && wants_own_kernel;
    let similar = OTHER_LABELS.into_iter().find(is_similar);
    let hint = match similar.or(lacks_namespace.then_some(ISOLATION)) {
        Some(label) => format!("did you mean {label}?"),
        None if is_in_namespace => "use another prefix for your own labels".to_owned(),
        None => return None,
    };
    Some(Typo::Harmless(format!("the label {key} has no effect; {hint}")))
}

/// Removes differences in letter case and punctuation.
fn normalize(text: &str) -> String {
    text.chars().filter(|c| c.is_alphanumeric()).flat_map(char::to_lowercase).collect()
}

/// Returns what follows each prefix that resembles the namespace. The namespace and the name are compared separately,
/// so that `tool/isolation` is not a typo.
fn names_after_namespace(letters: &str) -> Vec<&str> {
    let splits = letters.char_indices().skip(NAMESPACE.len() - 1).take(3).map(|(at, _)| letters.split_at(at));
    splits.filter(|(start, _)| is_within(start, NAMESPACE, 1)).map(|(_, rest)| rest).collect()
}

fn resembles(name: &str, label: &str) -> bool {
    let known = normalize(label.trim_start_matches(NAMESPACE));
    is_within(name, &known, if known.len() <= SHORT_NAME_CHARS { 1 } else { 2 })
}

fn is_within(text: &str, ascii: &str, edits: usize) -> bool {
    text.chars().count().abs_diff(ascii.len()) <= edits && strsim::osa_distance(text, ascii) <= edits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_misses_of_security_labels_are_unsafe() {
        let isolation = "atoll/isolaton Atoll/isolation ATOLL/ISOLATION atol/isolation atlol/isolation atoll.isolation \
            atoll_isolation atoll//isolation atoll/isloation atoll.dev/isolation atoll/isolation-level atoll/gvisor \
            \u{430}toll/isolation";
        let docker = "atoll/doker Atoll/Docker atoll-docker attoll/dcoker";
        let others = [(" atoll/isolation ", "x", ISOLATION), ("atoll/runtime", "gVisor", ISOLATION)];
        let isolation = isolation.split(' ').map(|key| (key, "true", ISOLATION));
        for (key, value, meant) in
            isolation.chain(docker.split(' ').map(|key| (key, "true", DOCKER))).chain(others)
        {
            let typo = find_typo(key, value);
            let hint = format!("did you mean {meant}?");
            assert!(matches!(&typo, Some(Typo::Unsafe(text)) if text.ends_with(&hint)), "{key}: {typo:?}");
        }
    }

    #[test]
    fn other_unknown_labels_are_harmless() {
        for (key, value, hint) in [
            ("atoll/copie", "2", COPIES),
            ("Atoll/onPartition", "fence", ON_PARTITION),
            ("isolation", "gvisor", ISOLATION),
            ("atoll/worker", "1", "another prefix"),
            ("atoll/", "", "another prefix"),
        ] {
            let typo = find_typo(key, value);
            assert!(matches!(&typo, Some(Typo::Harmless(text)) if text.contains(hint)), "{key}: {typo:?}");
        }
    }

    #[test]
    fn unrelated_labels_are_not_typos() {
        for key in
            ["team", "docker", "isolation", "tool/isolation", "all/docker", "atoll", "atoll-test", "é", ""]
        {
            assert_eq!(find_typo(key, "true"), None, "{key}");
        }
        assert_eq!(find_typo("runtime", "gvisor"), None);
    }

    #[test]
    fn every_documented_label_is_known() {
        let manual = include_str!("../../../docs/reference/labels.md");
        let rows = manual.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
        let mut documented: Vec<&str> = rows.collect();
        let mut known = [&SECURITY_LABELS[..], &OTHER_LABELS[..]].concat();
        documented.sort_unstable();
        known.sort_unstable();
        assert_eq!(documented, known);
        assert!(known.iter().all(|label| find_typo(label, "gvisor").is_none()));
    }
}
