//! Acknowledged data survives stops, node failures and changes of membership. Each test has its own cluster.

mod acknowledged;
mod cached_images;
pub mod cluster;
mod model;
mod pruning;
mod pulled;
mod rollbacks;
mod scenarios;
mod unsaved;
pub mod workspaces;

use atoll_testkit::Suite;
use libtest_mimic::Trial;

use self::model::Setup;
use crate::catch_panic;

pub fn tests() -> Vec<Trial> {
    let test = |suite: Suite, name: &str, body: fn()| {
        suite.test(&format!("durability::{name}"), move || catch_panic(body))
    };
    vec![
        test(Suite::Default, "a_failover_keeps_acknowledged_writes", acknowledged::one_kill),
        test(
            Suite::Faults,
            "a_failover_without_the_gate_loses_acknowledged_writes",
            acknowledged::one_kill_without_the_gate,
        ),
        test(Suite::Faults, "many_failovers_keep_acknowledged_writes", acknowledged::many_faults),
        test(
            Suite::Default,
            "background_writes_return_to_one_moment_and_the_rest_are_kept",
            unsaved::background_writes,
        ),
        test(
            Suite::Default,
            "a_failed_save_suspends_failover_until_the_loss_is_accepted",
            unsaved::failed_saves,
        ),
        test(
            Suite::Faults,
            "replies_pass_with_a_true_status_while_the_replica_is_unavailable",
            unsaved::unavailable_replica,
        ),
        test(
            Suite::Default,
            "a_paused_sandbox_resumes_anywhere_with_its_processes",
            workspaces::resume_anywhere,
        ),
        test(Suite::Default, "evicted_sandboxes_start_as_they_were_left", workspaces::eviction),
        test(Suite::Faults, "operations_on_evicted_sandboxes_match_the_model", || {
            model::run(Setup::Evicting, 2, 120)
        }),
        test(Suite::Default, "random_operations_match_the_model", || model::run(Setup::Gvisor, 1, 34)),
        test(Suite::Faults, "a_thousand_operations_on_gvisor_match_the_model", || {
            model::run(Setup::Gvisor, 4, 1000)
        }),
        test(
            Suite::Default,
            "the_model_covers_every_operation",
            model::coverage::every_operation_is_covered_or_exempt,
        ),
        test(Suite::Faults, "many_random_operations_match_the_model", || model::run(Setup::Full, 6, 400)),
        test(Suite::Faults, "every_save_survives_the_loss_of_its_node", model::kill_after_each_save),
        test(Suite::Faults, "pulled_snapshots_and_automatic_history_match_the_model", || {
            model::run(Setup::PulledWithHistory, 2, 80)
        }),
        test(Suite::Default, "checkpoints_succeed_or_fail_visibly", scenarios::checkpoint_failures),
        test(Suite::Default, "the_owner_saves_the_volumes_of_a_sandbox_that_ends", scenarios::volume_saves),
        test(Suite::Default, "volumes_and_pushed_images_outlive_their_nodes", scenarios::volumes_and_images),
        test(Suite::Faults, "a_stop_that_loses_its_node_is_not_acknowledged", scenarios::interrupted_stop),
        test(
            Suite::Faults,
            "a_pause_completes_after_a_brief_crash_of_its_node",
            scenarios::interrupted_pause,
        ),
        test(Suite::Faults, "a_backup_restores_every_region", scenarios::restore_regions),
        test(Suite::Faults, "lost_replicas_are_reported_and_repaired", scenarios::repair),
        test(Suite::Faults, "sandboxes_follow_their_volume_when_their_node_returns", scenarios::left_behind),
        test(Suite::Faults, "a_disk_that_disappears_is_restored", scenarios::missing_disks),
        test(Suite::Faults, "a_rollback_on_a_full_disk_changes_nothing", rollbacks::full_disk),
        test(Suite::Faults, "a_rollback_survives_a_crash_of_its_node", rollbacks::crash),
        test(Suite::Faults, "deleted_data_does_not_count_toward_the_limit", rollbacks::deleted_data),
        test(Suite::Faults, "a_stopped_sandbox_is_usable_after_its_node_has_left", rollbacks::after_leave),
        test(Suite::Faults, "the_removal_of_a_node_names_what_it_loses", rollbacks::removal_warnings),
        test(Suite::Faults, "a_pruned_image_fails_over_and_is_restored", pruning::pruned_blobs),
        test(Suite::Default, "a_full_store_evicts_only_images_without_sandboxes", cached_images::eviction),
    ]
}
