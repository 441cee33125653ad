//! API v1, served under `/api`: handlers grouped by resource, and the route table that generates the OpenAPI
//! document.

pub(crate) mod buckets;
pub(crate) mod images;
mod infrastructure;
pub(crate) mod sandboxes;
pub(crate) mod secrets;
pub(crate) mod service;
pub(crate) mod tenancy;
mod volumes;
mod webhooks;

use atoll_api_rest::{
    SandboxCreatedWebhook, SandboxStateUpdatedWebhook, SnapshotCreatedWebhook, SnapshotRemovedWebhook,
    SnapshotStateUpdatedWebhook, VolumeCreatedWebhook, VolumeStateUpdatedWebhook,
};
use axum::Router;
use http::Method;
use utoipa::OpenApi;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::images::{build_logs, object_storage, push_access, registries, snapshots};
use self::infrastructure::{backup, cluster, cluster_config, cluster_domain, credentials, regions, runners};
use self::sandboxes::{
    checkpoints, diffs, disk, domains, egress, listing, metrics, rule_sets, sandbox, sandbox_services,
    ssh_tokens, warm_pools,
};
use self::tenancy::{account, api_keys, audit, invitations, members, organizations, quotas, settings, usage};
use crate::{RestState, bearer_scheme};

#[derive(OpenApi)]
#[openapi(
    info(title = "Atoll", description = "The Daytona-compatible API for managing sandboxes."),
    servers((url = "/api")),
    components(schemas(
        SandboxCreatedWebhook,
        SandboxStateUpdatedWebhook,
        SnapshotCreatedWebhook,
        SnapshotStateUpdatedWebhook,
        SnapshotRemovedWebhook,
        VolumeCreatedWebhook,
        VolumeStateUpdatedWebhook,
    )),
)]
struct Document;

/// Returns the v1 routes that modify state.
pub(crate) fn mutating_routes(version: &str) -> Vec<(Method, String)> {
    let (_, document) = api(version);
    let routes = document.paths.paths.into_iter().flat_map(|(path, item)| {
        let methods = [
            (Method::POST, item.post.is_some()),
            (Method::PUT, item.put.is_some()),
            (Method::PATCH, item.patch.is_some()),
            (Method::DELETE, item.delete.is_some()),
        ];
        let is_served = |(method, is_served): (Method, bool)| is_served.then_some(method);
        methods.into_iter().filter_map(is_served).map(move |method| (method, path.clone()))
    });
    routes.collect()
}

/// Every documented route. The OpenAPI document is generated from this list.
pub(crate) fn api(version: &str) -> (Router<RestState>, utoipa::openapi::OpenApi) {
    let mut document = Document::openapi();
    document.info.version = version.to_owned();
    document.components.get_or_insert_default().add_security_scheme("bearer", bearer_scheme());
    OpenApiRouter::with_openapi(document)
        .routes(routes!(sandbox::create, listing::list))
        .routes(routes!(listing::list_numbered))
        .routes(routes!(sandbox::validate_ssh))
        .routes(routes!(sandbox::read, sandbox::delete))
        .routes(routes!(sandbox::start))
        .routes(routes!(sandbox::stop))
        .routes(routes!(sandbox::termination))
        .routes(routes!(sandbox::events))
        .routes(routes!(sandbox::pause))
        .routes(routes!(sandbox::resize))
        .routes(routes!(sandbox::recover))
        .routes(routes!(sandbox::set_ttl))
        .routes(routes!(metrics::show))
        .routes(routes!(sandbox_services::list))
        .routes(routes!(sandbox_services::read, sandbox_services::set, sandbox_services::delete))
        .routes(routes!(sandbox_services::restart))
        .routes(routes!(sandbox_services::logs))
        .routes(routes!(disk::snapshot))
        .routes(routes!(disk::fork))
        .routes(routes!(disk::list_forks, checkpoints::fork_many))
        .routes(routes!(disk::read_parent))
        .routes(routes!(disk::list_ancestors))
        .routes(routes!(disk::archive))
        .routes(routes!(disk::back_up))
        .routes(routes!(checkpoints::list, checkpoints::create))
        .routes(routes!(checkpoints::delete))
        .routes(routes!(checkpoints::restore))
        .routes(routes!(checkpoints::list_rollbacks))
        .routes(routes!(diffs::between_checkpoints))
        .routes(routes!(diffs::with_live_disk))
        .routes(routes!(build_logs::sandbox_log_url))
        .routes(routes!(build_logs::sandbox_log))
        .routes(routes!(build_logs::snapshot_log_url))
        .routes(routes!(build_logs::snapshot_log))
        .routes(routes!(sandbox::update_network_settings))
        .routes(routes!(egress::read_policy, egress::set_policy, egress::update_policy))
        .routes(routes!(egress::read_log))
        .routes(routes!(rule_sets::list))
        .routes(routes!(rule_sets::read, rule_sets::set, rule_sets::update, rule_sets::delete))
        .routes(routes!(egress::set_organization_policy, egress::update_organization_policy))
        .routes(routes!(sandbox::replace_labels, sandbox::update_labels))
        .routes(routes!(sandbox::set_secrets))
        .routes(routes!(sandbox::set_public))
        .routes(routes!(sandbox::set_auto_stop))
        .routes(routes!(sandbox::set_auto_pause))
        .routes(routes!(sandbox::set_auto_archive))
        .routes(routes!(sandbox::set_auto_delete))
        .routes(routes!(sandbox::touch))
        .routes(routes!(sandbox::toolbox_proxy_url))
        .routes(routes!(sandbox::signing_key))
        .routes(routes!(sandbox::rotate_signing_key))
        .routes(routes!(sandbox::preview_url))
        .routes(routes!(sandbox::signed_preview_url))
        .routes(routes!(sandbox::expire_signed_preview_url))
        .routes(routes!(sandbox::issue_ssh, sandbox::revoke_ssh, ssh_tokens::list))
        .routes(routes!(ssh_tokens::revoke))
        .routes(routes!(snapshots::create, snapshots::list))
        .routes(routes!(snapshots::read, snapshots::remove))
        .routes(routes!(snapshots::activate))
        .routes(routes!(snapshots::deactivate))
        .routes(routes!(snapshots::warm))
        .routes(routes!(registries::create, registries::list))
        .routes(routes!(registries::read, registries::update, registries::remove))
        .routes(routes!(secrets::create, secrets::list))
        .routes(routes!(secrets::page))
        .routes(routes!(secrets::read, secrets::update, secrets::remove))
        .routes(routes!(regions::list_regions))
        .routes(routes!(regions::list_shared_regions))
        .routes(routes!(regions::read_region))
        .routes(routes!(push_access::grant))
        .routes(routes!(volumes::list, volumes::create_volume))
        .routes(routes!(volumes::read, volumes::delete))
        .routes(routes!(volumes::read_by_name))
        .routes(routes!(warm_pools::list, warm_pools::create))
        .routes(routes!(warm_pools::resize, warm_pools::delete))
        .routes(routes!(api_keys::create, api_keys::list))
        .routes(routes!(api_keys::current))
        .routes(routes!(api_keys::read, api_keys::delete))
        .routes(routes!(api_keys::delete_for_user))
        .routes(routes!(account::current_user))
        .routes(routes!(account::create_user))
        .routes(routes!(members::link_login))
        .routes(routes!(organizations::create, organizations::list))
        .routes(routes!(organizations::read, organizations::delete))
        .routes(routes!(organizations::set_default_region))
        .routes(routes!(organizations::set_default_queue_timeout))
        .routes(routes!(organizations::suspend))
        .routes(routes!(organizations::unsuspend))
        .routes(routes!(settings::set_collector, settings::remove_collector))
        .routes(routes!(settings::require_isolation))
        .routes(routes!(settings::set_ssh_authorities))
        .routes(routes!(settings::set_domains))
        .routes(routes!(domains::list))
        .routes(routes!(domains::point, domains::delete))
        .routes(routes!(members::list))
        .routes(routes!(members::set_access))
        .routes(routes!(members::remove))
        .routes(routes!(members::leave))
        .routes(routes!(members::list_roles, members::create_role))
        .routes(routes!(members::update_role, members::delete_role))
        .routes(routes!(invitations::list, invitations::create))
        .routes(routes!(invitations::update))
        .routes(routes!(invitations::cancel))
        .routes(routes!(invitations::list_own))
        .routes(routes!(invitations::count_own))
        .routes(routes!(invitations::accept))
        .routes(routes!(invitations::decline))
        .routes(routes!(invitations::read))
        .routes(routes!(invitations::redeem))
        .routes(routes!(quotas::usage))
        .routes(routes!(quotas::days))
        .routes(routes!(usage::periods))
        .routes(routes!(usage::by_sandbox))
        .routes(routes!(usage::aggregated))
        .routes(routes!(quotas::set_everywhere))
        .routes(routes!(quotas::set_in_region))
        .routes(routes!(quotas::classes))
        .routes(routes!(object_storage::push_access))
        .routes(routes!(audit::list))
        .routes(routes!(audit::scenarios))
        .routes(routes!(webhooks::portal))
        .routes(routes!(webhooks::status))
        .routes(routes!(webhooks::initialize))
        .routes(routes!(webhooks::refresh))
        .routes(routes!(webhooks::list, webhooks::create))
        .routes(routes!(webhooks::read, webhooks::update, webhooks::delete))
        .routes(routes!(webhooks::secret))
        .routes(routes!(webhooks::rotate_secret))
        .routes(routes!(webhooks::test))
        .routes(routes!(webhooks::messages))
        .routes(routes!(webhooks::dead_letters))
        .routes(routes!(webhooks::resend))
        .routes(routes!(runners::list))
        .routes(routes!(runners::read, runners::remove))
        .routes(routes!(runners::set_scheduling))
        .routes(routes!(cluster::status))
        .routes(routes!(cluster::create_token))
        .routes(routes!(credentials::list))
        .routes(routes!(credentials::revoke))
        .routes(routes!(cluster::remove_node))
        .routes(routes!(cluster::cordon_node, cluster::uncordon_node))
        .routes(routes!(cluster::drain_node))
        .routes(routes!(cluster::evacuate_node))
        .routes(routes!(cluster::replication))
        .routes(routes!(cluster::diagnostics))
        .routes(routes!(cluster::remove_region))
        .routes(routes!(cluster_domain::status, cluster_domain::enable, cluster_domain::disable))
        .routes(routes!(cluster::set_default_isolation))
        .routes(routes!(cluster_config::list, cluster_config::update))
        .routes(routes!(cluster::hold, cluster::end_hold))
        .routes(routes!(quotas::set_default))
        .routes(routes!(cluster::rotate))
        .routes(routes!(backup::state))
        .routes(routes!(backup::blob))
        .routes(routes!(backup::schedule, backup::set_schedule, backup::delete_schedule))
        .routes(routes!(service::config))
        .routes(routes!(service::alive))
        .routes(routes!(service::ready))
        .split_for_parts()
}
