//! Everyday tasks that depend on kernel features which gVisor implements differently.

mod file_capabilities;
mod large_watch;
mod linux_behavior;
mod locks;
mod named_pipes;
mod open_files;
mod processes;
mod volume_watch;

use serde_json::{Value, json};

use crate::TestCase;
use crate::harness::world::{TestSandbox, World};

/// These need a cluster that offers both isolation levels.
pub const TESTS: &[TestCase] = &[
    ("root_manages_user_processes_but_not_the_daemon", processes::managed_by_root),
    ("levels_share_appends_and_fcntl_locks_and_warn_about_flock", locks::between_levels),
    ("node_watches_20000_directories_within_the_hosts_limit", large_watch::with_node),
    ("watch_reports_changes_of_another_sandbox_on_a_volume", volume_watch::sees_other_sandbox),
    ("named_pipe_survives_a_fork_unless_gvisor_omits_memory", named_pipes::in_a_fork),
    ("sqlite_and_git_keep_working_after_memory_is_restored", open_files::database),
    ("open_log_is_rotated_by_another_sandbox_during_a_pause", open_files::rotated_log),
    ("open_files_are_moved_and_swapped_by_another_sandbox_during_a_pause", open_files::moved_files),
    ("terminals_process_random_input_alike_at_both_levels", linux_behavior::line_discipline),
    ("terminals_have_job_control", linux_behavior::job_control),
    ("unread_terminal_input_survives_a_fork_with_memory", open_files::terminal),
    ("system_call_beyond_the_memory_limit_ends_only_its_process", linux_behavior::large_calls),
    ("forked_workers_share_their_parents_memory", linux_behavior::forked_workers),
    ("overlapping_listeners_conflict_alike_at_both_levels", linux_behavior::listeners),
    ("deleted_named_pipe_survives_a_fork_with_memory", open_files::deleted_pipe),
    ("loopback_connections_reuse_their_ports_after_a_pause", open_files::listener),
    ("vmstat_runs_at_both_levels", linux_behavior::vmstat),
    ("hardware_watchpoint_takes_effect_or_fails", linux_behavior::watchpoint),
];

/// These need a cluster whose builds run on gVisor.
pub const GVISOR_TESTS: &[TestCase] =
    &[("setcap_in_a_build_fails_with_advice_that_works", file_capabilities::in_a_build)];

/// These need a cluster that offers gVisor.
pub const VOLUME_TESTS: &[TestCase] = &[
    ("shared_volume_keeps_every_appended_line", locks::appends),
    ("shared_volume_keeps_every_sqlite_commit", locks::databases),
    ("shared_volume_locks_exclude_others_until_their_holder_dies", locks::exclusion),
    ("shared_volume_locks_survive_a_pause_and_are_not_forked", locks::pause_and_fork),
];

const SHARED_KERNEL: &str = "shared-kernel";
const GVISOR: &str = "gvisor";
const LEVELS: [&str; 2] = [SHARED_KERNEL, GVISOR];

fn create_request(level: &str) -> Value {
    json!({ "labels": { "atoll/isolation": level } })
}

/// Returns a create request that mounts a volume at `/data`.
fn request_with_volume(level: &str, volume: &str) -> Value {
    let mut request = create_request(level);
    request["volumes"] = json!([{ "volumeId": volume, "mountPath": "/data" }]);
    request
}

/// Runs a command that must succeed, and returns its output.
#[track_caller]
fn run(world: &World, sandbox: &TestSandbox<'_>, command: &str) -> String {
    let (code, output) = world.exec(0, sandbox, command);
    assert_eq!(code, 0, "{command}: {output}");
    output
}

/// Returns a command that runs a Python program.
fn python(program: &str, arguments: &str) -> String {
    format!("python3 - {arguments} <<'EOF'\n{program}EOF")
}
