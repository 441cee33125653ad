//! Programs that behave as on Linux only with the patches in `deploy/gvisor-patches`.

use super::{GVISOR, LEVELS, create_request, python, run};
use crate::harness::world::World;

/// Runs a command that must succeed, in sandboxes with the default memory of 1 GiB.
fn run_at_both_levels(world: &World, command: &str) -> [String; 2] {
    LEVELS.map(|level| {
        run(world, &world.create_with(0, create_request(level)), &format!("# {level}\n{command}"))
    })
}

fn assert_same_output(world: &World, command: &str) {
    let [linux, gvisor] = run_at_both_levels(world, command);
    for (expected, actual) in linux.lines().zip(gvisor.lines()) {
        assert_eq!(actual, expected);
    }
    assert_eq!(gvisor.len(), linux.len());
}

pub(super) fn line_discipline(world: &World) {
    assert_same_output(world, &python(include_str!("programs/line_discipline.py"), ""));
}

pub(super) fn job_control(world: &World) {
    run_at_both_levels(world, &python(include_str!("programs/job_control.py"), ""));
}

pub(super) fn large_calls(world: &World) {
    let program = include_str!("programs/large_calls.py");
    run_at_both_levels(world, &python(program, "read"));
    // Linux attributes a memfd to no process, so its OOM killer may choose another one.
    run(world, &world.create_with(0, create_request(GVISOR)), &python(program, "fallocate"));
}

pub(super) fn forked_workers(world: &World) {
    run_at_both_levels(world, &python(include_str!("programs/forked_workers.py"), ""));
}

pub(super) fn listeners(world: &World) {
    assert_same_output(world, &python(include_str!("programs/listeners.py"), ""));
}

pub(super) fn vmstat(world: &World) {
    run_at_both_levels(world, "vmstat && vmstat -s && vmstat -d");
}

pub(super) fn watchpoint(world: &World) {
    run_at_both_levels(world, &python(include_str!("programs/watchpoint.py"), ""));
}
