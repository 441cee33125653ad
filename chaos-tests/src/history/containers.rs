//! Checks that the containers on the host match the expected sandboxes. Performs no I/O.

use std::collections::BTreeMap;

use atoll_testkit::host_sandboxes::Container;

/// A sandbox that clients see as started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Started {
    pub sandbox_id: String,
    pub owner: String,
}

/// Returns a description of each violation. The result is empty if every sandbox runs exactly once, on its
/// owner.
pub fn find_violations(containers: &[Container], started: &[Started]) -> Vec<String> {
    let mut by_sandbox: BTreeMap<&str, Vec<&Container>> = BTreeMap::new();
    for container in containers {
        by_sandbox.entry(&container.sandbox_id).or_default().push(container);
    }
    let mut violations = conflicting_instances(&by_sandbox);
    for Started { sandbox_id, owner } in started {
        let running = by_sandbox.remove(sandbox_id.as_str()).unwrap_or_default();
        if !running.iter().any(|container| container.running && container.node_id == *owner) {
            violations.push(format!("{sandbox_id} is started on {owner} but doesn't run there: {running:?}"));
        }
    }
    violations.extend(
        by_sandbox
            .into_iter()
            .map(|(id, leftovers)| format!("{id} should not exist, but has containers {leftovers:?}")),
    );
    violations
}

fn conflicting_instances(by_sandbox: &BTreeMap<&str, Vec<&Container>>) -> Vec<String> {
    let violation = |(id, all): (&&str, &Vec<&Container>)| {
        let newest = all.iter().map(|container| container.generation).max()?;
        let running: Vec<_> = all.iter().filter(|container| container.running).collect();
        match running[..] {
            [] => None,
            [one] if one.generation == newest => None,
            [_] => Some(format!("{id} runs in an older generation than its newest: {all:?}")),
            _ => Some(format!("{id} runs more than once: {all:?}")),
        }
    };
    by_sandbox.iter().filter_map(violation).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(sandbox_id: &str, node_id: &str, generation: u64, running: bool) -> Container {
        Container { sandbox_id: sandbox_id.into(), node_id: node_id.into(), generation, running }
    }

    #[track_caller]
    fn check(containers: &[Container], expected_violations: usize) {
        let started = Started { sandbox_id: "s".into(), owner: "n1".into() };
        let violations = find_violations(containers, &[started]);
        assert_eq!(violations.len(), expected_violations, "{violations:?}");
    }

    #[test]
    fn single_container_on_owner_is_valid() {
        check(&[container("s", "n1", 1, true)], 0);
    }

    #[test]
    fn older_generation_may_exist_but_not_run() {
        check(&[container("s", "n2", 1, false), container("s", "n1", 2, true)], 0);
        check(&[container("s", "n1", 1, true), container("s", "n2", 2, false)], 1);
    }

    #[test]
    fn two_running_containers_are_a_violation() {
        check(&[container("s", "n1", 1, true), container("s", "n2", 2, true)], 1);
    }

    #[test]
    fn started_sandbox_must_run_on_its_owner() {
        check(&[], 1);
        check(&[container("s", "n1", 1, false)], 1);
        check(&[container("s", "n2", 1, true)], 1);
    }

    #[test]
    fn leftover_container_is_a_violation() {
        check(&[container("s", "n1", 1, true), container("deleted", "n1", 1, false)], 1);
    }
}
